"""The ownership record of one guest on one host, and all of its transitions. Pure.

store.py stores the record, and arbiter.py decides by it.

A *generation* is one host's uninterrupted period of running the guest, named by a random identifier (compare DRBD's
user guide, "Generation Identifiers"). A new one begins whenever this host may accept writes that no other host will
have: at a boot, a failover, and when the guest continues without its secondary. The record lists the generations
whose acknowledged writes this host's copy contains, oldest first. A replica contains only a prefix of the last one.

A failover inherits the generation that it interrupts. The old host's volumes may have later writes, but output commit
has kept those from every client.
"""

from __future__ import annotations

import secrets
import time
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from checkpointd.ha.cluster_record import StoredRecord
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import GENERATIONS_MAX
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from collections.abc import Iterable

# Added to the term when an operator overrides the peer. The peer may take term n + 1 by a failover, so this is 2.
OVERRIDE_TERM_STEP: Final = 2


class Side(StrEnum):
    """One of the guest's two hosts, as seen from the host that has the record."""

    LOCAL = "local"
    PEER = "peer"


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """The guest's other host."""

    host: str
    port: int = 0  # control port of its secondary; 0: it has only connected as a primary, and cannot be queried
    key: str = ""  # public key of its secondary, as `checkpointd keys show` prints it


class VolumeContent(StrEnum):
    """What a volume contains."""

    GUEST = "guest"  # the record's generations, written by the guest on this host
    REPLICA = "replica"  # the record's generations, written by the secondary; the last one may be incomplete
    FINAL = "final-replica"  # a replica with every write up to the guest's clean shutdown
    UNKNOWN = "unknown"  # data of unknown ancestry: the secondary overwrites it only if it is blank
    DISCARDED = "discarded"  # an operator has allowed the secondary to overwrite it


REPLICAS: Final = (VolumeContent.REPLICA, VolumeContent.FINAL)
TRACKED: Final = (VolumeContent.GUEST, *REPLICAS)  # the contents that the record's generations describe


@dataclass(frozen=True, slots=True)
class VolumeRecord:
    """A volume that belongs to the guest. The secondary writes to no other."""

    path: str
    identity: str  # as block.volume.identity() returned it; a replacement under the same path has another
    content: VolumeContent
    disk: str = ""  # the guest's name for it, such as xvda; "": it was assigned and has not been used yet


class FailoverPhase(StrEnum):
    """The steps of a failover, in order. A stored phase has begun, and may not have completed."""

    FENCING = "fencing"  # fencing was requested; the old guest may still be running
    FEEDING = "feeding"  # the old guest is stopped; the new domain receives the rest of the last acked epoch
    SEALED = "sealed"  # the new domain has all of that epoch, and the toolstack completes the restore
    FINISHED = "finished"  # the guest may have run on this host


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
    proof: str = ""  # from FEEDING on: the evidence that the old guest has stopped, or that it was not fenced
    domid: int | None = None  # from SEALED on: the new domain's
    paused: bool = False  # from SEALED on: the new domain stays paused (promote-paused)

    def is_of(self, record: Ownership) -> bool:
        """Return whether `record` holds the term of this failover. Then only this host may run the guest."""
        return record.promoted and record.term == self.term

    def is_ahead_of(self, record: Ownership) -> bool:
        """Return whether the secondary died before it stored the new term. Then the guest was never started here, but
        the old guest may have been stopped.
        """
        return record.term < self.term


@serializable
@dataclass(frozen=True, slots=True)
class Ownership:
    """What one host has on stable storage about one guest. The defaults describe a guest that was never protected."""

    uuid: str
    term: int = 0  # grows with each change of ownership; 0: the guest was never protected
    owner: Side | None = Side.LOCAL  # the host that may boot the guest; None: unknown, the record was restored
    secondary: Side | None = None  # the host that may have a replica of the guest's memory, and fail over to it
    next_epoch: int = 1  # the first epoch number that is not reserved
    promoted: bool = False  # this host became the owner in this term, by a failover
    failover: FailoverRecord | None = None  # a failover to this host that is not finished
    generations: tuple[str, ...] = ()
    since: float = 0.0  # when this host began the last generation, in s since 1970; 0: another host began it
    domain: str = ""  # identity_of() the domain that writes the last generation; "": not known
    volumes: tuple[VolumeRecord, ...] = ()
    peer: PeerAddress | None = None  # the last one; None: there was none, or an operator has overridden it
    conflict: Problem | None = None  # an unresolved split brain
    name: str = ""
    cluster: StoredRecord | None = None  # None: the guest is not in a cluster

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

    # ------------------------------------------------------------ as the owner

    def started(self, domain: str, volumes: Iterable[VolumeRecord], *, inherit: bool) -> Ownership:
        """Return the record for a domain that runs here with these volumes. `inherit`: its data descends from the
        record's generations; otherwise it begins an unrelated history.
        """
        same = domain == self.domain and self.owner is Side.LOCAL and inherit
        record = self if same else self._next_generation(inherit=inherit)
        return replace(record, domain=domain).with_volumes(volumes)

    def protected_by(self, peer: PeerAddress, disks: Iterable[str]) -> Ownership:
        """Return the record from the moment at which `peer` may have a replica of the guest and of these disks. A
        failover would leave a detached disk behind, so later generations do not describe it.
        """
        attached = set(disks)
        volumes = (
            each if each.disk in attached else replace(each, content=VolumeContent.UNKNOWN) for each in self.volumes
        )
        return replace(self, term=max(self.term, 1), secondary=Side.PEER, peer=peer, volumes=tuple(volumes))

    def in_term(self, term: int) -> Ownership:
        """Return the record in `term`, unless it is in that term or a later one."""
        return self if term <= self.term else replace(self, term=term, promoted=False, failover=None)

    def standalone(self, term: int, *, inherit: bool) -> Ownership:
        """Return the record of a guest that continues or boots here without its peer. For `inherit` see started()."""
        record = self._next_generation(inherit=inherit).in_term(term)
        domain = self.domain if self.owner is Side.LOCAL else ""  # a secondary's record names the peer's domain
        return replace(
            record, secondary=None, peer=None, domain=domain, volumes=self._relabel(TRACKED, VolumeContent.GUEST)
        )

    def superseded(self) -> Ownership:
        """Return the record of a guest that has failed over to the peer."""
        return replace(self, owner=Side.PEER, secondary=Side.PEER, promoted=False, domain="")

    # ------------------------------------------------------------ as the secondary

    def standing_by(self, peer: str, source: Lineage, volumes: Iterable[VolumeRecord]) -> Ownership:
        """Return the record from the moment at which the secondary may write the source's data to these volumes."""
        record = replace(self, volumes=self._relabel(TRACKED, VolumeContent.UNKNOWN)).with_volumes(volumes)
        return replace(
            record,
            owner=Side.PEER,
            secondary=Side.LOCAL,
            generations=source.generations,
            since=0.0,
            domain=source.domain,
            peer=PeerAddress(peer),
            conflict=None,
        )

    def without_replica(self, *, final: bool = False) -> Ownership:
        """Return the record once this host has no replica of the guest's memory. `final`: the guest has shut down, and
        the volumes have all its writes.
        """
        volumes = self._relabel(REPLICAS, VolumeContent.FINAL) if final else self.volumes
        return replace(self, secondary=None if self.secondary is Side.LOCAL else self.secondary, volumes=volumes)

    def failed_over(self, term: int) -> Ownership:
        """Return the record of a guest that continues here from its replica, whose disks are synced."""
        record = self._next_generation(inherit=True)
        volumes = self._relabel(REPLICAS, VolumeContent.GUEST)
        return replace(record, term=max(term, self.term), promoted=True, secondary=None, domain="", volumes=volumes)

    # ------------------------------------------------------------ by an operator, or by accident

    def discarded(self) -> Ownership:
        """Return the record of a copy that the peer may overwrite, and that must not boot."""
        volumes = self._relabel(tuple(VolumeContent), VolumeContent.DISCARDED)
        return replace(self.restored(), owner=Side.PEER, secondary=None, volumes=volumes, conflict=None)

    def restored(self) -> Ownership:
        """Return what is still true of a record that may be out of date: anything may have happened since."""
        volumes = self._relabel(tuple(VolumeContent), VolumeContent.UNKNOWN)
        return replace(
            self, owner=None, promoted=False, failover=None, generations=(), since=0.0, domain="", volumes=volumes
        )

    def with_volumes(self, volumes: Iterable[VolumeRecord]) -> Ownership:
        """Return the record with these volumes. Each replaces an entry with its path or its identity."""
        new = tuple(volumes)
        taken = {name for volume in new for name in (volume.path, volume.identity)}
        kept = (volume for volume in self.volumes if not {volume.path, volume.identity} & taken)
        return replace(self, volumes=tuple(sorted((*kept, *new), key=lambda volume: volume.path)))

    def _next_generation(self, *, inherit: bool) -> Ownership:
        generations = (*(self.generations if inherit else ()), secrets.token_hex(8))
        return replace(self, owner=Side.LOCAL, generations=generations[-GENERATIONS_MAX:], since=time.time())

    def _relabel(self, old: tuple[VolumeContent, ...], new: VolumeContent) -> tuple[VolumeRecord, ...]:
        return tuple(replace(volume, content=new) if volume.content in old else volume for volume in self.volumes)


@dataclass(frozen=True, slots=True)
class Lineage:
    """A copy of the guest on another host, described by its ancestry."""

    generations: tuple[str, ...]
    domain: str = ""  # identity_of() its domain; "": it does not run
