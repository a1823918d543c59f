"""The ownership record of one guest on one host, and all of its transitions. Pure.

store.py stores the record, and start_rules.py decides by it.

A *generation* is one host's uninterrupted period of running the guest, named by a random identifier (compare DRBD's
user guide, "Generation Identifiers"). A new one begins whenever this host may accept writes that no other host will
have: at a boot, a failover, and when the guest continues without its secondary. The record lists the generations
whose acknowledged writes this host's copy contains, oldest first. A replica contains only a prefix of the last one.

A failover inherits the generation that it interrupts. The old host's volumes may have later writes, but output commit
has kept those from every client, or the secondary VM has made them too. If that is not certain, nothing is inherited.

A disk can be removed from the guest, and then its volumes stay behind. So each disk has a separate lineage:

- A volume records the last generation of which it has all writes. For a removed disk, the guest carries that generation
  from host to host. So the owner can tell without any other host whether its volume is the newest.
- All copies of a disk share a random *disk ID*. Only the newest volume continues it, and any other gets a new one. So
  the guest's generations order two volumes only if they have the same ID.

A failover is the same with either arbiter (term.py): the standby stores claimed(), and then adopted() of the next term.
If the guest cannot start, promotion_cancelled() and a further term relinquish it to the former owner.

No generation begins while a cluster's guest is stopped, and that of a boot begins only when the start gate admits it.
So two copies with the same complete_generation are equal, and a record shows whether the guest has booted.
A pair moves a stopped guest by an offline switchover: the owner stores offered_to(), and its peer then stores
took_over_offline().
"""

# ruff: noqa: SLF001 - a transition continues on the instance that its last step has returned

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import StrEnum
from typing import Final

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking.write_evidence import ContentId
from checkpointd.ha.term import BEFORE_BOOT, THIS_HOST, UNKNOWN_HOST, Cause, HostId, TermRecord
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import GENERATIONS_MAX, ArbiterKind, DiskLineage
from checkpointd.util.errors import OwnershipError
from checkpointd.util.fitness import Resource
from checkpointd.util.problem import Problem

# Added to the term when an operator overrides the peer. The peer may take term n + 1 by a failover, so this is 2.
OVERRIDE_TERM_STEP: Final = 2
_OVERRIDE: Final = "forced-"  # the prefix of a generation that was begun without the other host's consent
_BOOT_FROM_DISKS: Final = re.compile(r".*@(?P<term>\d+)\.(?P<epoch>\d+)", re.ASCII)  # see boots_from_disks()
NO_GENERATION: Final = "unknown"  # of a removed disk of which no volume is known to be the newest


def origin_of(generations: tuple[str, ...]) -> str | None:
    """Return the *origin* of a list of generations: the last one that an override has begun, or else the first one.

    A record never drops its origin. Only an override lets two copies diverge. So of two copies with the same origin,
    one descends from the other.
    """
    overrides = (each for each in reversed(generations) if each.startswith(_OVERRIDE))
    return next(overrides, generations[0] if generations else None)


def boots_from_disks(generations: tuple[str, ...]) -> tuple[EpochId, ...]:
    """Return one epoch for each generation that a standby has begun by booting from its disks, without the memory.

    It is the epoch that those disks had reached, and is part of the generation's name.
    """
    matches = filter(None, map(_BOOT_FROM_DISKS.fullmatch, generations))
    return tuple(EpochId(int(each["term"]), int(each["epoch"])) for each in matches)


class Copy(StrEnum):
    """Whether this host's copy of the guest has the latest writes. Even the owner's copy is not always current."""

    CURRENT = "current"  # the guest has last run here, or has failed over to this host
    STALE = "stale"  # another host has, or may have, later writes
    UNKNOWN = "unknown"  # the record was lost or restored


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """The addresses, ports and public key of the guest's other host."""

    host: str
    port: int = 0  # control port of its secondary; 0: it has only connected as a primary, and cannot be queried
    key: str = ""  # public key of its secondary, as `checkpointd keys show` prints it
    bulk_port: int = 0  # of its secondary
    fallbacks: tuple[str, ...] = ()  # further IP addresses, in order of preference

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.host, *self.fallbacks

    def is_same_secondary(self, other: PeerAddress) -> bool:
        """Return whether both name the same secondary: the same key and port, and at least one common IP address."""
        return (self.key, self.port) == (other.key, other.port) and not set(self.addresses).isdisjoint(other.addresses)


class VolumeContent(StrEnum):
    """The kind of data on a volume, such as the guest's own disk or a replica, as the ownership record lists it."""

    GUEST = "guest"  # the record's generations, written by the guest on this host
    REPLICA = "replica"  # the record's generations, written by the secondary; the last one may be incomplete
    FINAL = "final-replica"  # a replica with every write up to the guest's clean shutdown
    DETACHED = "detached"  # a disk that was removed from the guest, as this host last had it
    UNKNOWN = "unknown"  # data of unknown ancestry: the secondary overwrites it only if it is blank
    BLANK = "blank"  # a block device of which `disk assign` has read every byte, and found only zeros
    DISCARDED = "discarded"  # an operator has allowed its data to be destroyed, or it was just created


REPLICAS: Final = (VolumeContent.REPLICA, VolumeContent.FINAL)
TRACKED: Final = (VolumeContent.GUEST, *REPLICAS)  # the contents that the record's generations describe
WITH_LINEAGE: Final = (*TRACKED, VolumeContent.DETACHED)  # the contents whose disk ID and generation are valid


@dataclass(frozen=True, slots=True)
class VolumeRecord:
    """A volume that belongs to the guest. The secondary writes to no other."""

    path: str
    identity: str  # as block.volume.identity() returned it; a replacement under the same path has another
    content: VolumeContent
    disk: str = ""  # the guest's name for it, such as xvda; "": it was assigned and has not been used yet
    disk_id: str = ""  # shared by the copies of one disk; "": it has never been one
    generation: str = ""  # the last one in which the guest had it; "": a replica with only a part of that one
    expendable: ContentId | None = None  # with DISCARDED or BLANK: the data that may be destroyed (consent.py)


@dataclass(frozen=True, slots=True)
class AcceptedVolume:
    """An operator's consent to boot from a volume that may not have the guest's last writes."""

    path: str
    identity: str  # as in VolumeRecord; "": it is absent, and the boot may create a blank one
    content: ContentId | None  # None: it is absent
    replaces: str = ""  # the removed disk whose place it takes; "": the entire copy was accepted


class FailoverPhase(StrEnum):
    """The steps of a failover, in order. A stored phase has begun, and may not have completed."""

    FENCING = "fencing"  # fencing was requested, or a claim is stored; the old guest may still be running
    RESTORING = "restoring"  # the old guest is stopped; the new domain receives the rest of the last acked epoch
    SEALED = "sealed"  # the new domain has all of that epoch, and the toolstack completes the restore
    FINISHED = "finished"  # the guest may have run on this host
    CANCELLED = "cancelled"  # in place of FINISHED: the guest has not run here, and is never started from the replica


@dataclass(frozen=True, slots=True)
class FailoverRecord:
    """The progress of a failover to this host, from before the fence until the guest runs."""

    uuid: str
    name: str
    address: str  # of the host that the old guest ran on
    term: int  # in which the guest will run here
    epoch: int  # the last acked epoch, from which the guest continues
    phase: FailoverPhase
    boot_id: str  # the secondary's boot_id() at that time: after a reboot the new domain is gone
    proof: str = ""  # from RESTORING on: the evidence that the old guest has stopped, or that it was not fenced
    domid: int | None = None  # from SEALED on: the new domain's
    generations: tuple[str, ...] = ()  # once the term is stored: those of the replica, for a relinquish
    _: KW_ONLY
    handover: bool = False  # the old guest is paused, and may be resumed while this one never_ran
    complete: bool = True  # of a claim: the copy here is known to have every write that the old guest has confirmed
    booted: bool = False  # the start gate has admitted a boot since, so the replica is older than the volumes

    @property
    def is_sealed(self) -> bool:
        """Whether the failover's new domain has all of the last acked epoch, and has not been allowed to run yet."""
        return self.phase is FailoverPhase.SEALED

    def is_of(self, record: Ownership) -> bool:
        """Return whether this failover has made this host the owner in the current term of `record`."""
        return record.promoted and record.term == self.term

    def is_ahead_of(self, record: Ownership) -> bool:
        """Return whether `record` is still in a term before this failover's, as when the secondary died before it
        stored the new term. The guest was then never started here, but may have been stopped on its old host.
        """
        return record.term < self.term


@dataclass(frozen=True, slots=True)
class LastYield:
    """The time and the cause of a guest's last yield to this host. The hold-down period starts at that time."""

    resource: Resource  # that had failed there
    at_ns: int  # by this host's monotonic clock
    boot_id: str = ""  # for which that clock is valid; set when the claim is stored


@serializable
@dataclass(frozen=True, slots=True)
class Ownership:
    """What one host has on stable storage about one guest. The defaults describe a guest that was never protected."""

    uuid: str
    # The last TermRecord that this host has adopted.
    term: int = 0  # 0: the guest was never protected
    _: KW_ONLY
    owner: HostId = THIS_HOST
    standby: HostId | None = None
    cause: Cause = Cause.PROTECT
    previous: HostId | None = None
    generation: str = ""

    host: HostId = THIS_HOST
    arbiter: ArbiterKind = ArbiterKind.PAIR
    cluster_uuid: str = ""  # of the cluster whose terms these are; "" in a pair
    # The highest term that this host may have requested. Stored first, because a request that has timed out can still
    # be applied. On the standby, an intent above `term` is its *claim*: the secondary then sends nothing that could
    # release the owner's output, until a later term is adopted.
    intent: int = 0

    # What only this host can determine.
    copy: Copy = Copy.CURRENT
    has_replica: bool = False  # this host may have a replica of the guest's memory
    # On the standby of a cluster: the disks here have every confirmed write, and the owner confirms no other in this
    # term. So the guest may boot from them (secondary/machine/up_to_date.py).
    up_to_date: bool = False
    up_to_date_epoch: int = 0  # before whose ack that was last set
    replicated: bool = False  # the peer may have a replica or up-to-date disks, or have started the guest from them
    next_epoch: int = 1  # the first epoch number that is not reserved
    promoted: bool = False  # this host became the owner in this term, by a failover
    failover: FailoverRecord | None = None  # a failover to this host that is not finished
    generations: tuple[str, ...] = ()
    since: float = 0.0  # when this host began the last generation, in s since 1970; 0: another host began it
    domain: str = ""  # identity_of() the domain that writes the last generation; "": not known
    ungated_domain: str = ""  # the last domain that has bypassed the start gate while the peer could have a replica
    volumes: tuple[VolumeRecord, ...] = ()
    removed_disks: Mapping[str, str] = field(default_factory=dict)  # as DiskLineage.removed
    accepted_volumes: Mapping[str, AcceptedVolume] = field(default_factory=dict)  # by disk, until a boot uses them
    peer: PeerAddress | None = None  # the last one; None: there was none, or an operator has overridden it
    conflict: Problem | None = None  # an unresolved split brain
    # A generation whose session was refused for its volumes' content. Its guest can overwrite the evidence.
    not_contained_in: str = ""
    name: str = ""
    last_yield: LastYield | None = None  # None: this host's last claim had another cause
    crashed: bool = False  # `domain` has crashed while it was protected
    unbuffered: bool = False  # output may have left this host before its epoch was acked, unknown to the peer
    colo: bool = False  # in a pair: the peer has protected the guest in COLO mode, and no --mode was given here since

    def volume(self, path: str) -> VolumeRecord | None:
        """Return the guest's volume at this path; None: it has none there."""
        return next((volume for volume in self.volumes if volume.path == path), None)

    @property
    def display_name(self) -> str:
        """The guest's name for messages and commands, or its UUID while the name is not known."""
        return self.name or self.uuid

    @property
    def replicas(self) -> dict[str, str]:
        """The path of each volume that the secondary has written, by the guest's name for the disk."""
        return {volume.disk: volume.path for volume in self.volumes if volume.content in REPLICAS}

    @property
    def paths(self) -> dict[str, str]:
        """The path of each disk's volume, also of a removed disk. An accepted volume replaces the recorded one."""
        recorded = {each.disk: each.path for each in self.volumes if each.disk}
        return recorded | {disk: each.path for disk, each in self.accepted_volumes.items()}

    @property
    def lineage(self) -> Lineage:
        """The generations, domain and disk IDs of this host's copy, which another host needs to check containment."""
        attached = {each.disk: each.disk_id for each in self.volumes if each.content in TRACKED and each.disk_id}
        return Lineage(self.generations, self.domain, DiskLineage(attached, self.removed_disks))

    def newest_volume(self, disk: str) -> VolumeRecord | None:
        """Return this host's volume that has all writes of the record's generations to `disk`; None: there is none."""
        if disk in self.accepted_volumes:
            return None
        for volume in self.volumes:
            kept = volume.content is VolumeContent.DETACHED and volume.generation == self.removed_disks.get(disk)
            if volume.disk == disk and (volume.content in TRACKED or kept):
                return volume
        return None

    @property
    def is_accepted(self) -> bool:
        """Whether an operator has accepted this entire copy with `disk accept`, and the guest has not booted since."""
        return any(not each.replaces for each in self.accepted_volumes.values())

    @property
    def term_record(self) -> TermRecord:
        return TermRecord(self.term, self.owner, self.standby, self.cause, self.previous, self.generation)

    @property
    def is_stopped(self) -> bool:
        """Whether the guest is stopped in a cluster, so that no host may boot it until etcd has a new record."""
        return self.arbiter is ArbiterKind.CLUSTER and self.cause is Cause.STOP

    @property
    def complete_generation(self) -> str:
        """The last generation, if this host's volumes have all of its writes; otherwise "".

        The result is meaningful only for a guest that does not run here.
        """
        is_known = self.copy is (Copy.CURRENT if self.is_owner else Copy.STALE) and not self.has_replica
        # A replica keeps the generation of a clean shutdown until the next session, even if it is no longer final.
        last = "".join(self.generations[-1:])
        is_partial = any(each.content is VolumeContent.REPLICA and each.generation != last for each in self.volumes)
        return last if is_known and not is_partial else ""

    @property
    def base_generation(self) -> str:
        """As `complete_generation`, but without the generation of a failover whose guest has never run here."""
        return "".join(self._inherited[-1:]) if self.never_ran else self.complete_generation

    @property
    def _inherited(self) -> tuple[str, ...]:
        """The generations of the replica from which this host has taken the guest over. Valid only if `never_ran`."""
        return self.failover.generations if self.failover else self.generations[:-1]

    @property
    def is_owner(self) -> bool:
        return self.owner == self.host

    @property
    def is_standby(self) -> bool:
        return self.standby == self.host

    @property
    def has_claim(self) -> bool:
        return self.is_standby and self.intent > self.term and not self.is_stopped

    def is_foreign(self, cluster_uuid: str, host: HostId) -> bool:
        """Return whether this is a cluster's record that names another cluster or host than the given ones."""
        return self.arbiter is ArbiterKind.CLUSTER and (self.cluster_uuid, self.host) != (cluster_uuid, host)

    def is_past(self, arbiter: ArbiterKind, term: int) -> bool:
        """Return whether a session of `arbiter` in `term` is obsolete: `self` has another arbiter or a later term."""
        return self.arbiter is not arbiter or self.term > term

    @property
    def needs_shutdown_monitor(self) -> bool:
        """Whether a domain of this guest needs a monitor while it has no engine. Only in a pair, which has no agent."""
        return self.arbiter is ArbiterKind.PAIR

    @property
    def standby_may_boot(self) -> bool:
        """Whether the standby may boot the guest from its disks by itself. In a pair, only an operator does."""
        return self.arbiter is ArbiterKind.CLUSTER

    @property
    def pending_boots(self) -> tuple[EpochId, ...]:
        """The epoch that a standby's disks had reached when it claimed the guest without its memory, as a tuple.

        It is empty if there was no such claim, and once the guest has booted from those disks.
        """
        return boots_from_disks(tuple({each.generation for each in self.volumes}))

    @property
    def never_ran(self) -> bool:
        """Whether a failover has made this host the owner, and the guest has not run here since.

        In the failover's term, its record shows that. In a cluster's later terms the generations do: only that of the
        failover follows the former owner's, until the start gate admits a boot or an operator changes this copy.
        """
        if failover := self.failover:
            return failover.is_of(self) and failover.phase is not FailoverPhase.FINISHED
        return self.is_owner and self._has_unused_generation

    @property
    def _has_unused_generation(self) -> bool:
        """Whether the last generation is that of a failover which a relinquish can still undo, in a later term."""
        may_return = self.previous is not None and self.cause in BEFORE_BOOT
        return may_return and self.generations[-2:-1] == (self.generation,)

    @property
    def awaits_first_boot(self) -> bool:
        """Whether an offline switchover has made this host a pair's owner, and the guest has not booted here since.

        The former owner's copy is then current too, so the guest can still be relinquished to that host.
        """
        return self.arbiter is ArbiterKind.PAIR and self.is_owner and self.generations[-1:] == (self.generation,)

    @property
    def awaits_etcd(self) -> bool:
        """Whether etcd may still apply a claim or a relinquish of this host. Until then its copy must stay as it is."""
        is_undecided = self.never_ran and (self.failover is not None or self.intent > self.term)
        return self.arbiter is ArbiterKind.CLUSTER and (self.has_claim or is_undecided)

    def yield_since_boot(self, boot_id: str) -> LastYield | None:
        """Return the last yield of the guest to this host; None: there was none in the host's boot `boot_id`."""
        return self.last_yield if self.last_yield and self.last_yield.boot_id == boot_id else None

    def has_booted_since(self, term: int) -> bool:
        """Return whether the guest has booted from this host's disks since the failover that began `term`."""
        return bool((self.failover and self.failover.booted) or (self.term > term and self.domain))

    def has_not_taken_over(self, term: int) -> bool:
        """Return whether this record proves that the guest has not run on this host since `term`, or that an operator
        has discarded that run. It is not enough that the copy here is stale: the guest may have run here and moved on.
        """
        if self.copy is not Copy.STALE or self.has_claim:
            return False
        if not self.generations:
            return all(volume.content is VolumeContent.DISCARDED for volume in self.volumes)
        relinquished = self.cause is Cause.RELINQUISH and self.term == term + 2  # its claim had won term + 1
        return self.term <= term or relinquished

    @property
    def is_promotion_cancelled(self) -> bool:
        return self.failover is not None and self.failover.phase is FailoverPhase.CANCELLED

    # ------------------------------------------------------------ as the owner

    def started(self, domain: str, volumes: Iterable[VolumeRecord], *, inherit: bool) -> Ownership:
        """Return a new record in which `domain` runs here on `volumes`. A new domain begins a new generation.

        `inherit`: its data descends from the record's generations; otherwise it begins an unrelated history.
        """
        same = domain == self.domain and self.copy is Copy.CURRENT and inherit
        record = self if same else self._next_generation(inherit=inherit)
        attached, removed, accepted = [], dict(self.removed_disks), dict(self.accepted_volumes)
        for volume in volumes:
            newest = self.newest_volume(volume.disk) if inherit else None
            disk_id = newest.disk_id if newest and newest.identity == volume.identity else secrets.token_hex(8)
            attached.append(replace(volume, disk_id=disk_id, generation=record.generations[-1]))
            removed.pop(volume.disk, None)
            accepted.pop(volume.disk, None)
        if self.is_accepted and self.arbiter is ArbiterKind.PAIR:
            record = replace(record, peer=None)  # it would object to each later boot, and still refuses an overwrite
        return replace(record, domain=domain, removed_disks=removed, accepted_volumes=accepted).with_volumes(attached)

    def protected_by(self, peer: PeerAddress, disks: Iterable[str]) -> Ownership:
        """Return a new record for the owner, in which `peer` is the standby and may have a replica with these `disks`.

        Any other disk is marked as removed from the guest, because a failover would leave it behind.
        """
        attached, volumes, removed = set(disks), [], dict(self.removed_disks)
        for volume in self.volumes:
            if volume.disk in attached or volume.content is VolumeContent.DETACHED:
                volumes.append(volume)
            elif volume.content is VolumeContent.GUEST and volume.generation:
                volumes.append(replace(volume, content=VolumeContent.DETACHED))
                removed[volume.disk] = volume.generation
            else:
                volumes.append(replace(volume, content=VolumeContent.UNKNOWN))
        record = replace(self._with_roles(self.host, peer.host), term=max(self.term, 1), volumes=tuple(volumes))
        # A session can begin at any time between `disk accept --disk` and the boot that adds the disk.
        accepted = {disk: each for disk, each in self.accepted_volumes.items() if each.replaces}
        return replace(
            record._with_removed(removed), replicated=True, has_replica=False, peer=peer, accepted_volumes=accepted
        )

    def offered_to(self, peer: PeerAddress) -> Ownership:
        """Return a new record for the owner of a pair's stopped guest, which `peer` may take over from now on.

        A boot here then needs that host's consent. The new term voids a consent that the start gate has already got.
        """
        return replace(self.in_term(self.term + 1), replicated=True, peer=peer)

    def standalone(self, term: int, *, inherit: bool) -> Ownership:
        """Return a new record that makes this host the owner in `term`, without a standby and without the consent of
        its peer or of etcd. It begins a new generation, which descends from the earlier ones only if `inherit`.
        """
        record = self._next_generation(inherit=inherit, override=True).in_term(term)
        return replace(
            record._with_term_record(TermRecord(record.term, self.host, None, Cause.FORCED)),
            has_replica=False,
            replicated=False,
            peer=None,
            domain=self.domain if self.copy is Copy.CURRENT else "",  # a secondary's record names the peer's domain
            volumes=self._relabel(REPLICAS, VolumeContent.GUEST, record.generations[-1]),
        )

    def with_unrelated_history(self) -> Ownership:
        """Return a new record whose only generation is a new one, for an owner whose volumes may not match its record.

        No other host's copy is then an ancestor of this one, so none is overwritten until an operator discards it.
        """
        return self._next_generation(inherit=False)

    def diverged(self, conflict: Problem) -> Ownership:
        """Return a new record for an owner whose volumes differ from their replica: it stores the split brain
        `conflict`, and replaces the generations by a new one, so that no resync overwrites the other copy.
        """
        return replace(self.with_unrelated_history(), conflict=conflict)

    def superseded(self) -> Ownership:
        """Return a new record that marks this host's copy as stale, because the guest has failed over to the peer."""
        return replace(self.outdated(), has_replica=False, replicated=True, promoted=False, domain="")

    # ------------------------------------------------------------ as the secondary

    def with_peer_mode(self, *, colo: bool) -> Ownership:
        """Return a new record that notes whether a pair's peer protects the guest in COLO mode. False in a cluster."""
        return replace(self, colo=colo and self.arbiter is ArbiterKind.PAIR)

    def standing_by(
        self, peer: str, source: Lineage, volumes: Iterable[VolumeRecord], *, colo: bool = False
    ) -> Ownership:
        """Return a new record that makes this host the standby of `peer`, whose copy has the lineage `source`.

        Store it before the secondary writes that copy's data to `volumes`.
        """
        is_ancestor = bool(self.generations) and self.generations[-1] in source.generations

        def left_behind(volume: VolumeRecord) -> VolumeRecord:
            # The source's generations replace this record's, and must not vouch for a volume of another history.
            related = is_ancestor or volume.generation == source.disks.removed.get(volume.disk)
            return replace(volume, content=VolumeContent.DETACHED if related else VolumeContent.UNKNOWN)

        others = tuple(left_behind(each) if each.content in WITH_LINEAGE else each for each in self.volumes)
        replicas = (replace(each, disk_id=source.disks.attached.get(each.disk, ""), generation="") for each in volumes)
        record = replace(self, volumes=others).with_volumes(replicas)._with_removed(source.disks.removed)
        return replace(
            record._with_roles(peer, self.host).with_peer_mode(colo=colo),
            copy=Copy.STALE,
            has_replica=True,
            replicated=False,
            generations=source.generations,
            since=0.0,
            domain=source.domain,
            peer=PeerAddress(peer),
            conflict=None,
            not_contained_in="",
            unbuffered=False,
            accepted_volumes={},
        )

    def without_replica(self, *, final: bool = False) -> Ownership:
        """Return a new record with `has_replica` cleared, because this host has dropped the guest's memory.

        `final`: the guest has shut down, so also mark the replica's volumes as having all of its writes.
        """
        last = self.generations[-1] if self.generations else ""
        volumes = self._relabel(REPLICAS, VolumeContent.FINAL, last) if final else self.volumes
        return replace(self, has_replica=False, volumes=volumes)

    def took_over_offline(self, term: int) -> Ownership:
        """Return a new record that makes this host the owner of a pair's stopped guest, whose final disks it has.

        `term`: the former owner's, before its offered_to(). The volumes must have change logs by now. No generation
        begins before the boot. Raises OwnershipError unless the volumes have all writes of the last generation.
        """
        if not (self.is_standby and (last := self.complete_generation)) or self.has_claim:
            raise self._not_in_role("standby", term)
        won = TermRecord(max(term + 1, self.term) + 1, self.host, None, Cause.SWITCHOVER, self.owner, last)
        volumes = self._relabel(REPLICAS, VolumeContent.GUEST)
        record = replace(self, copy=Copy.CURRENT, domain="", volumes=volumes, promoted=False, failover=None)
        return record._with_term_record(won)

    # ------------------------------------------------------------ requesting a term

    def with_intent(self, term: int) -> Ownership:
        """Return a new record with the owner's intent to request `term` from etcd. Store it before that request.

        Raises OwnershipError unless this host is the owner in a cluster, and `term` is the next term.
        """
        if self.arbiter is not ArbiterKind.CLUSTER or not self.is_owner or term != self.term + 1:
            raise self._not_in_role("owner", term - 1)
        return replace(self, intent=term)

    def with_disks_claimed(self, term: int) -> Ownership:
        """Return a new record with the intent to request `term` from etcd, so that this host owns a stopped guest.

        On the standby, this also marks the replica's volumes as the guest's own, so they must have change logs by now.
        Nothing has to be undone if the request loses. Raises OwnershipError unless `term` is the next term, and this
        host is the owner, or the standby with all of the guest's writes.
        """
        if self.is_owner:
            return self.with_intent(term)
        if not (self._has_final_disks and term == self.term + 1):
            raise self._not_in_role("standby", term - 1)
        return replace(self, intent=term, domain="", volumes=self._relabel(REPLICAS, VolumeContent.GUEST))

    @property
    def _has_final_disks(self) -> bool:
        return self.is_stopped and self.is_standby and self.complete_generation == self.generation != ""

    def claimed(
        self,
        term: int,
        epoch: int,
        boot_id: str = "",
        *,
        complete: bool = True,
        proof: str = "",
        handover: bool = False,
    ) -> Ownership:
        """Return a new record with this host's claim to the guest, as the standby of `term` that no longer sends acks.

        `epoch`: the last one on its volumes. `complete`: they have every confirmed write. `proof`: the evidence that
        the primary's guest has stopped. `handover`: this is a switchover.

        Raises OwnershipError in a cluster unless this host is that standby. A pair requires a `proof` instead, because
        the replica is then all that is left of the guest, even if the record was lost or is shared with the primary.
        """
        if self.arbiter is ArbiterKind.PAIR:
            valid = proof != "" and self.term <= term
        else:
            valid = self.is_standby and self.term == term and self.copy is not Copy.UNKNOWN
        if not valid:
            raise self._not_in_role("standby", term)
        failover = FailoverRecord(
            self.uuid,
            name=self.display_name,
            address=self._peer_address,
            term=term + 1,
            epoch=epoch,
            phase=FailoverPhase.RESTORING if proof else FailoverPhase.FENCING,
            boot_id=boot_id,
            proof=proof,
            handover=handover,
            complete=complete,
        )
        return replace(self.outdated().in_term(term), standby=self.host, failover=failover, intent=term + 1)

    def claimed_without_memory(
        self, term: int, last: EpochId | None = None, boot_id: str = "", *, required: int = 0
    ) -> Ownership:
        """Return a new record with the claim of a standby that has only the guest's disks, and so has to boot it.

        `last`: the last epoch in their journal. `required`: the owner's position (position.py), if it is known. Raises
        OwnershipError unless the disks are up to date, have reached that position, and are not used by a session.
        """
        if not self.up_to_date or self.has_replica:
            raise self._not_in_role("up-to-date standby", term)
        epoch = max(last.number if last and last.term == term else 0, self.up_to_date_epoch)
        if epoch < required:
            raise OwnershipError(
                f"The disks of {self.display_name} are at epoch {epoch} here, and its owner has confirmed epoch "
                f"{required}. This host was probably rolled back, so the guest is left to its owner."
            )
        record = self.claimed(term, epoch, boot_id)
        assert record.failover is not None, "a claim has one"
        return replace(record, failover=replace(record.failover, phase=FailoverPhase.CANCELLED), last_yield=None)

    def promotion_cancelled(self) -> Ownership:
        """Return a new record whose failover is marked as cancelled, so that the guest never starts from the replica.

        Raises OwnershipError if the guest may already have run here.
        """
        if self.failover is None or not self.never_ran:
            raise OwnershipError(
                f"The failover of {self.display_name} cannot be cancelled, because the guest may have run on this "
                "host. Nothing was changed. Check `checkpointd status`."
            )
        return replace(self, failover=replace(self.failover, phase=FailoverPhase.CANCELLED))

    def claim_record(self) -> TermRecord:
        """Return the TermRecord that makes this host the owner if its claim wins."""
        cause = Cause.SWITCHOVER if self.failover and self.failover.handover else Cause.FAILOVER
        return TermRecord(self.term + 1, self.host, None, cause, previous=self.owner)

    def relinquish_record(self) -> TermRecord:
        """Return the TermRecord that gives the guest back to its former owner, if it has never run here."""
        return self.term_record.next(self.previous or UNKNOWN_HOST, None, Cause.RELINQUISH)

    def override_record(self) -> TermRecord:
        """Return the TermRecord with which an operator's override makes this host the owner."""
        return TermRecord(self.term + OVERRIDE_TERM_STEP, self.host, None, Cause.FORCED)

    # ------------------------------------------------------------ adopting a term

    def adopted(self, record: TermRecord) -> Ownership:
        """Return a new record with the term, owner and standby of `record`, which the arbiter has decided. Idempotent.

        If this host becomes the owner, its copy is bootable only if it is also known to be current. Raises
        OwnershipError if `record` is obsolete.
        """
        if record == self.term_record:
            return self
        self._require_later(record)
        # A pair consists of the same hosts in every term.
        return self._adopted(self.host, record, self.peer if self.arbiter is ArbiterKind.PAIR else None)

    def adopted_in_cluster(self, host: HostId, record: TermRecord, peer: PeerAddress | None) -> Ownership:
        """Return a new record with the term, owner and standby of `record`, which is from etcd. Raises OwnershipError.

        A guest of a pair thereby joins the cluster. `host`: this host's ID. `peer`: the standby if this host is the
        owner, otherwise the owner. The `colo` flag is cleared, because a cluster keeps the mode in etcd.
        """
        if self.arbiter is ArbiterKind.CLUSTER:
            if (self.host, self.term_record) == (host, record):
                return replace(self, peer=peer or self.peer)
            self._require_later(record)
            return replace(self, colo=False)._adopted(host, record, peer)
        if record.owner == host and self.copy is Copy.CURRENT and self.replicated:
            raise OwnershipError(
                f"{self.display_name} is not added to the cluster, because its secondary in a pair may have a replica. "
                "Stop its primary while that secondary is running, or run `checkpointd standalone --force`."
            )
        return replace(self, arbiter=ArbiterKind.CLUSTER, intent=0, colo=False)._adopted(host, record, peer)

    def left_cluster(self) -> Ownership:
        """Return this record converted to a pair's, for a guest that has left the cluster. Idempotent.

        Raises OwnershipError while a failover to this host is in progress (`awaits_etcd`).
        """
        if self.arbiter is ArbiterKind.PAIR:
            return self
        if self.awaits_etcd:
            raise OwnershipError(
                f"{self.display_name} stays in the cluster, because a failover to this host is in progress. Retry when "
                "`checkpointd status` shows its result."
            )
        record = replace(self, arbiter=ArbiterKind.PAIR, cluster_uuid="", host=THIS_HOST, previous=None, generation="")
        return replace(record, up_to_date=False)._with_roles(THIS_HOST if self.is_owner else self._peer_address, None)

    def orphaned(self) -> Ownership:
        """Return this record converted to a pair's with an unknown owner, for a host that leaves its cluster and may
        have lost the guest to another host. The copy here then boots only after an override. It keeps its generations,
        so that a resync overwrites it only if it is contained.
        """
        if self.arbiter is ArbiterKind.PAIR:
            return self
        return replace(self._as_other_host(), owner=UNKNOWN_HOST, intent=0, has_replica=False).left_cluster()

    def in_term(self, term: int) -> Ownership:
        """Return the record with its term raised to `term`, or unchanged if it is in that term or a later one.

        The owner and the standby stay: `term` comes from a message of the peer, which proves that a term is in use, but
        not that the peer's copy may replace this one.
        """
        if term <= self.term:
            return self
        record = replace(self, term=term, cause=Cause.STANDBY, previous=None)
        return replace(record, promoted=False, failover=None, up_to_date=False)

    def _require_later(self, record: TermRecord) -> None:
        if record.term <= self.term:
            raise OwnershipError(
                f"Term {record.term} of {self.display_name} is not adopted, because this host is already in term "
                f"{self.term}. If etcd was restored, run `checkpointd cluster rebuild`."
            )

    def _adopted(self, host: HostId, record: TermRecord, peer: PeerAddress | None) -> Ownership:
        if record.owner != host:
            new = self._as_learner(record)._as_other_host(is_stopped=record.is_stopped)
        elif self.has_claim and self.failover and self.copy is not Copy.UNKNOWN:
            new = self._promoted(record, self.failover)
        else:
            new = self._as_owner(record)
        is_taken_over = record.previous is not None and record.cause in BEFORE_BOOT  # perhaps from a partial replica
        if record.generation and record.generation == self.complete_generation and not is_taken_over:
            new = replace(new, unbuffered=False)  # another host has every write of this copy
        return replace(new._with_term_record(record), host=host, peer=peer, replicated=False)

    def _promoted(self, record: TermRecord, claim: FailoverRecord) -> Ownership:
        failover = replace(
            claim,
            term=record.term,
            phase=claim.phase if self.is_promotion_cancelled else FailoverPhase.RESTORING,
            proof=claim.proof or "its claim has won",
            generations=self.generations,
        )
        # Unless the copy is complete, the old host's is not its ancestor.
        suffix = f"@{self.term}.{claim.epoch}" if self.is_promotion_cancelled else ""
        new = self._next_generation(inherit=claim.complete, override=record.cause is Cause.FORCED, suffix=suffix)
        volumes = self._relabel(REPLICAS, VolumeContent.GUEST, new.generations[-1])
        return replace(new, promoted=True, failover=failover, has_replica=False, domain="", volumes=volumes)

    def _as_owner(self, record: TermRecord) -> Ownership:
        if self.copy is Copy.CURRENT:  # also by default, if the record was removed
            current = self.term > 0 or record.cause is Cause.PROTECT
        elif record.is_stopped:
            current = self._has_final_disks and self.intent == record.term and not self.replicas
        else:  # the volumes of a former owner have all writes, unless a session has overwritten them since
            returned = record.cause in (Cause.RELINQUISH, Cause.FORCED)
            current = returned and self.copy is Copy.STALE and not self.replicas and bool(self.generations)
        if current and record.cause in BEFORE_BOOT:
            new = replace(self, copy=Copy.CURRENT)
        elif current:
            new = self._next_generation(inherit=True, override=record.cause is Cause.FORCED)
        else:  # a replica still needs `failover --force`, which recovers its journal
            new = self if self.replicas and self.copy is Copy.STALE else self.restored()
        return replace(new, promoted=False, failover=None, has_replica=False)

    def _as_learner(self, record: TermRecord) -> Ownership:
        """Return the record without a last generation that a relinquish may have undone before `record`. A learner
        has one if it was copied from a new owner before the guest's first boot there.
        """
        if not (self.replicas and self._has_unused_generation) or record.generation in self.generations[-2:]:
            return self
        volumes = self._relabel(REPLICAS, VolumeContent.REPLICA, generation="")
        return replace(self, generations=self.generations[:-1], volumes=volumes)

    def _as_other_host(self, *, is_stopped: bool = False) -> Ownership:
        if self.never_ran:  # the volumes are a replica again, which the owner may overwrite
            volumes = self._relabel((VolumeContent.GUEST,), VolumeContent.REPLICA, generation="")
            new = replace(self, generations=self._inherited, since=0.0, domain="", volumes=volumes)
        elif is_stopped:
            new = self
        else:
            # The guest may boot elsewhere from now on, so no replica stays final. The domain stays in the record,
            # because the guest may be relinquished to this host.
            new = replace(self, volumes=self._relabel(REPLICAS, VolumeContent.REPLICA))
        copy = Copy.UNKNOWN if self.copy is Copy.UNKNOWN else Copy.STALE
        return replace(new, copy=copy, promoted=False, failover=None)

    def _with_term_record(self, new: TermRecord) -> Ownership:
        record = replace(self, term=new.term, owner=new.owner, standby=new.standby, cause=new.cause, intent=0)
        return replace(record, previous=new.previous, generation=new.generation, up_to_date=False)

    def _with_roles(self, owner: HostId, standby: HostId | None) -> Ownership:
        """Return a pair's record with this owner and standby. A cluster's is unchanged: only etcd assigns its roles."""
        return replace(self, owner=owner, standby=standby, intent=0) if self.arbiter is ArbiterKind.PAIR else self

    @property
    def _peer_address(self) -> str:
        return self.peer.host if self.peer else UNKNOWN_HOST

    def _not_in_role(self, role: str, term: int) -> OwnershipError:
        return OwnershipError(
            f"This host is not the {role} of {self.display_name} in term {term}. Nothing was changed. Check "
            "`checkpointd status`."
        )

    # ------------------------------------------------------------ by an operator, or by accident

    def outdated(self) -> Ownership:
        """Return a new record that marks this host's copy as stale, so it cannot boot: another host has the guest."""
        record = self._with_roles(self._peer_address, None) if self.is_owner else self
        return replace(record, copy=Copy.STALE)

    def discarded(self) -> Ownership:
        """Return a new record that marks this host's copy as discarded: it may be overwritten, and cannot boot."""
        volumes = self._relabel(tuple(VolumeContent), VolumeContent.DISCARDED)
        record = replace(self.restored()._with_roles(self._peer_address, None), conflict=None, not_contained_in="")
        return replace(record, copy=Copy.STALE, has_replica=False, replicated=False, volumes=volumes)

    def accepted(self) -> Ownership:
        """Return a new record for a stopped guest whose volumes an operator has accepted as they are (`disk accept`).

        The guest's disks, except removed ones, begin a history that is unrelated to any other host's copy.
        """
        volumes = self._relabel((*TRACKED, VolumeContent.BLANK, VolumeContent.DISCARDED), VolumeContent.UNKNOWN)
        replicated = self.replicated and self.arbiter is ArbiterKind.CLUSTER
        return replace(self.with_unrelated_history(), domain="", volumes=volumes, replicated=replicated)

    def with_accepted(self, volumes: Mapping[str, AcceptedVolume]) -> Ownership:
        """Return a new record with an operator's consent to boot from `volumes`, whose keys are the disks' names.

        These disks then boot from no other volume, and each gets a new disk ID at that boot.
        """
        return replace(self, accepted_volumes={**self.accepted_volumes, **volumes})

    def without_volume(self, identity: str) -> Ownership:
        """Return the record without the volume that has this identity, because it is deleted or another guest uses it.

        Its disk is marked as removed, so that the start gate does not take another volume of that name for a new disk.
        """
        removed = dict(self.removed_disks)
        for each in self.volumes:
            if each.identity == identity and each.disk and (each.content in TRACKED or each.disk not in removed):
                removed[each.disk] = NO_GENERATION
        rest = tuple(each for each in self.volumes if each.identity != identity)
        was_used = any(each.identity == identity and each.content in TRACKED for each in self.volumes)
        return replace(self, volumes=rest, removed_disks=removed, up_to_date=self.up_to_date and not was_used)

    def unassigned(self, volume: VolumeRecord) -> Ownership:
        """Return a new record without `volume`, which an operator has unassigned from the guest. Its data stays.

        If it held one of the guest's disks, this host's copy becomes unknown, unless it is current and has other disks.
        An unknown copy never counts as contained in the peer's. All of its disks are marked as removed, because a
        forced start would otherwise accept any volume for them.
        """
        record = self.without_volume(volume.identity)
        others = [each.disk for each in record.volumes if each.content in TRACKED]
        if volume.content not in TRACKED or (others and self.copy is Copy.CURRENT):
            return record
        return replace(
            record.restored(), removed_disks={**record.removed_disks, **dict.fromkeys(others, NO_GENERATION)}
        )

    def restored(self) -> Ownership:
        """Return the record with its copy and volumes marked as unknown, and without its generations.

        This is for a record that may be out of date, such as one from a backup: anything may have happened since.
        """
        volumes = self._relabel(tuple(VolumeContent), VolumeContent.UNKNOWN)
        return replace(
            self,
            copy=Copy.UNKNOWN,
            up_to_date=False,
            promoted=False,
            failover=None,
            generations=(),
            since=0.0,
            domain="",
            volumes=volumes,
            accepted_volumes={},
        )

    def with_volumes(self, volumes: Iterable[VolumeRecord]) -> Ownership:
        """Return a new record with `volumes` added. Each replaces any entry with the same path or identity.

        A disk has only one volume, so a previous one stays assigned with unknown content. A disk that is left without a
        valid volume is marked as removed, so that the start gate does not take its next volume for a new disk.
        """
        new = tuple(volumes)
        taken = {name for volume in new for name in (volume.path, volume.identity)}
        disks = {volume.disk for volume in new if volume.disk}
        kept = (
            VolumeRecord(volume.path, volume.identity, VolumeContent.UNKNOWN) if volume.disk in disks else volume
            for volume in self.volumes
            if not {volume.path, volume.identity} & taken
        )
        result = tuple(sorted((*kept, *new), key=lambda volume: volume.path))
        identities = {each.identity for each in result}
        lost = {each.disk for each in self.volumes if each.content in TRACKED and each.identity not in identities}
        lost -= {each.disk for each in result if each.content in TRACKED}
        removed = {**self.removed_disks, **dict.fromkeys(sorted(lost), NO_GENERATION)}
        return replace(self, volumes=result, removed_disks=removed)

    def _with_removed(self, known: Mapping[str, str]) -> Ownership:
        """Return the record with `removed_disks` set to `known`, which maps each removed disk to its last generation.

        Any other disk that the guest no longer uses, but that still has a volume here, is added without a generation.
        """
        left = (each.disk for each in self.volumes if each.disk_id and each.content not in TRACKED)
        return replace(self, removed_disks={**dict.fromkeys(left, NO_GENERATION), **known})

    def _next_generation(self, *, inherit: bool, override: bool = False, suffix: str = "") -> Ownership:
        new = (_OVERRIDE if override else "") + secrets.token_hex(8) + suffix
        generations = (*(self.generations if inherit else ()), new)
        if len(generations) > GENERATIONS_MAX:
            dropped = 1 if generations[0] == origin_of(generations) else 0
            generations = generations[:dropped] + generations[dropped + 1 :]
        record = self if self.is_owner else self._with_roles(self.host, None)
        return replace(record, copy=Copy.CURRENT, generations=generations, since=time.time(), crashed=False)

    def _relabel(
        self, old: tuple[VolumeContent, ...], new: VolumeContent, generation: str | None = None
    ) -> tuple[VolumeRecord, ...]:
        def relabelled(volume: VolumeRecord) -> VolumeRecord:
            last = volume.generation if generation is None else generation
            return replace(volume, content=new, generation=last, expendable=None)

        return tuple(relabelled(volume) if volume.content in old else volume for volume in self.volumes)


@dataclass(frozen=True, slots=True)
class Lineage:
    """The ancestry of one host's copy of a guest: its generations, its domain, and the IDs of its disks."""

    generations: tuple[str, ...]
    domain: str = ""  # identity_of() its domain; "": it does not run
    disks: DiskLineage = field(default_factory=DiskLineage)
