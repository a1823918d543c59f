"""Decides from the ownership record which host may start a guest, and which copy may be overwritten. Pure.

A wrong permission runs a guest twice or destroys its only current copy. A wrong refusal costs an operator one command.
So every uncertain case is refused. Terms and epoch numbers never decide: they repeat once a state directory is lost.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING

from checkpointd.ha.ownership import TRACKED, Lineage, Side, VolumeContent, origin_of
from checkpointd.util.domain_info import GENERATIONS_MAX
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from collections.abc import Sequence

    from checkpointd.ha.ownership import Ownership


class RefusalCode(StrEnum):
    """The Problem codes of refusals. They are stable: the peer receives them, and `status --json` shows them."""

    NOT_OWNER = "not-owner"  # the peer has the current disks
    RESTORED = "restored"  # the record may be out of date
    VOLUME_CHANGED = "volume-changed"  # a volume was replaced or overwritten
    MIGRATION = "migration"  # a live migration would leave the disks behind
    PEER_UNREACHABLE = "peer-unreachable"  # the peer may have failed over
    REPLICA = "replica"  # a replica of the guest's memory exists, and may be started
    RUNNING = "running"  # the guest runs on the peer
    STALE = "stale"  # the peer's disks descend from these
    SPLIT_BRAIN = "split-brain"  # neither copy descends from the other
    NOT_ASSIGNED = "not-assigned"  # the administrator of this host has not given the volume to the guest
    NO_PERMIT = "no-permit"  # the cluster has not confirmed since this host's boot that it owns the guest
    LATER_TERM = "later-term"  # the standby has adopted a record that this host has not


class Ancestry(Enum):
    """The relation of one copy of a guest to another."""

    ANCESTOR = auto()  # the other copy contains every acknowledged write of this one
    DESCENDANT = auto()
    DIVERGED = auto()  # both were written to after a common generation
    UNRELATED = auto()  # no common generation: a clone, a lost record, or a forced start from an old replica


def ancestry(target: Lineage, source: Lineage) -> Ancestry:
    """Return the relation of `target` to `source`. A replica of a domain is its ancestor, even if that domain's host
    has lost its record.
    """
    ours, theirs = target.generations, source.generations
    if ours == theirs or (ours and ours[-1] in theirs) or (target.domain and target.domain == source.domain):
        return Ancestry.ANCESTOR
    if theirs and theirs[-1] in ours:
        return Ancestry.DESCENDANT
    return Ancestry.DIVERGED if set(ours) & set(theirs) else Ancestry.UNRELATED


@dataclass(frozen=True, slots=True)
class VolumeProbe:
    """The current state of a volume."""

    disk: str  # the guest's name for it
    path: str
    identity: str  # "": it does not exist
    blank: bool = False
    modified: bool = False  # its content is not what was last written to it through checkpointd


def is_changed(record: Ownership, probe: VolumeProbe) -> bool:
    """Return whether a volume of the guest was replaced or overwritten, so that the record does not describe it."""
    known = record.volume(probe.path)
    return known is not None and (known.identity != probe.identity or probe.modified)


# -------------------------------------------------------------------- starting a guest


@dataclass(frozen=True, slots=True)
class StartAttempt:
    """A domain that is about to run on this host."""

    domain: str  # its identity_of(); "": it does not exist yet
    volumes: Sequence[VolumeProbe] = ()
    incoming: bool = False  # the toolstack receives its memory from another host: a failover or a live migration


def may_start(record: Ownership, start: StartAttempt, peer: Problem | None) -> Problem | None:
    """Return why a domain of the guest may not run on this host; None: it may.

    `peer`: the objection() of the guest's other host, PEER_UNREACHABLE if the query has failed, or None.
    """
    guest = shlex.quote(record.display_name)
    force = f"`checkpointd standalone {guest} --force`"
    failover = record.failover is not None and record.failover.is_of(record)
    if refusal := _cluster_refusal(record, start, failover=failover):
        return refusal
    if start.incoming and start.volumes and not failover:
        return Problem(
            RefusalCode.MIGRATION,
            f"Neither `xl migrate` nor a recording transfers the disks of {guest}, so the guest is not started.",
            f"To move it, protect it to this host, and run `checkpointd switchover {guest}` on its host.",
        )
    if record.owner is None:
        return Problem(
            RefusalCode.RESTORED,
            f"The ownership record of {guest} was lost, restored or copied, so another host may have newer data. The "
            "guest is not started.",
            f"Check `checkpointd status` on its other host. To start it here, run {force}.",
        )
    if record.secondary is Side.LOCAL:
        return Problem(
            RefusalCode.REPLICA,
            f"This host is the secondary of {guest}, so the guest is not started.",
            f"If its primary is lost, run `checkpointd failover {guest} --force`.",
        )
    if record.owner is Side.PEER and (record.volumes or start.volumes):
        override = f"`checkpointd failover {guest} --force`" if record.replicas else force
        return Problem(
            RefusalCode.NOT_OWNER,
            f"{record.peer.host if record.peer else 'Another host'} owns {guest}, so the disks here may be stale. The "
            "guest is not started.",
            f"Start it on its owner, or run {override} to start it from the disks here.",
        )
    for probe in start.volumes:
        if record.term and is_changed(record, probe) and not probe.blank:
            return Problem(
                RefusalCode.VOLUME_CHANGED,
                f"{probe.path} was replaced or modified while {guest} was not running, so it may be stale. The guest "
                "is not started.",
                f"Put the right volume back, or run {force} to start the guest from this one.",
            )
    if peer is None or (peer.code == RefusalCode.PEER_UNREACHABLE and record.secondary is None):
        return None
    if peer.code == RefusalCode.PEER_UNREACHABLE:
        return Problem(
            peer.code,
            f"{guest} was protected, and its secondary may have failed over. {peer.message} The guest is not started.",
            f"Start the secondary. If its host is lost, make sure that the host is off and run {force}.",
        )
    where = record.peer.host if record.peer else "its secondary"
    return Problem(peer.code, f"{guest} is not started, because of its copy on {where}. {peer.message}", peer.hint)


def _cluster_refusal(record: Ownership, start: StartAttempt, *, failover: bool) -> Problem | None:
    """Apply the rules for a managed guest, with or without disks. The start gate also checks its permit."""
    if record.cluster is None:
        return None
    guest = shlex.quote(record.display_name)
    if not record.cluster.is_owner:
        return Problem(
            RefusalCode.NOT_OWNER,
            f"Another host of the cluster owns {guest}. The guest is not started.",
            f"Run `checkpointd start {guest}` to start it there, or `checkpointd switchover {guest}` to move it.",
        )
    if start.incoming and (not failover or record.is_promotion_cancelled):
        return Problem(
            RefusalCode.MIGRATION,
            f"{guest} belongs to the cluster, so it is not started by `xl migrate` or from a recording.",
            f"To move it, run `checkpointd switchover {guest}`.",
        )
    if record.never_ran and not start.incoming:
        return Problem(
            RefusalCode.REPLICA,
            f"A failover of {guest} to this host is in progress, so the guest is not started from its disks.",
            "Check `checkpointd status`.",
        )
    return None


def no_permit(record: Ownership) -> Problem:
    """Return the refusal for a managed guest without a permit (permits.py)."""
    guest = shlex.quote(record.display_name)
    return Problem(
        RefusalCode.NO_PERMIT,
        f"{guest} belongs to the cluster, and may have failed over while this host was down. The guest is not started.",
        f"The agent starts it if this host is still the owner. Check `checkpointd status`, or run `checkpointd start "
        f"{guest}`.",
    )


def must_query_peer(record: Ownership, start: StartAttempt) -> bool:
    """Return whether may_start() needs the peer's objection. It does not for a further device of a running domain."""
    running = record.owner is Side.LOCAL and start.domain != "" and start.domain == record.domain
    return record.peer is not None and record.peer.port != 0 and not running and not start.incoming


def objection(record: Ownership, source: Lineage, *, running: bool, replica: bool, term: int = 0) -> Problem | None:
    """Return why the peer, which has the copy `source`, must not start the guest; None: it may. `record`: this host's.

    `running`: the guest runs on this host. `replica`: this host has or is receiving a replica of its memory.
    `term`: the peer's cluster_term. The text is for the operator of the peer.
    """
    guest = shlex.quote(record.display_name)
    if term and record.cluster and record.owner is not None:
        # The owner's disks are the current ones. A stale domain here, or a replica of an earlier term, can never run.
        hint = "Check `checkpointd status`."
        if record.term > term:
            return Problem(RefusalCode.LATER_TERM, f"The guest is in term {record.term} there, not in {term}.", hint)
        if record.term == term and (replica or record.cluster.has_claim):
            return Problem(RefusalCode.REPLICA, "The standby has a replica, and may fail over to it.", hint)
        return None
    if running:
        return Problem(RefusalCode.RUNNING, "The guest runs on the peer.", "Protect it from that host.")
    if replica:
        return Problem(
            RefusalCode.REPLICA,
            "The peer has a replica of the running guest, and may fail over to it.",
            f"On the peer, run `checkpointd failover {guest} --force` to resume the guest, or `checkpointd discard "
            f"{guest}` to drop the replica.",
        )
    if not any(volume.content in TRACKED for volume in record.volumes):
        return None
    relation = ancestry(Lineage(record.generations, record.domain), source)
    if relation is Ancestry.ANCESTOR:
        return None
    if relation is Ancestry.DESCENDANT:
        return Problem(
            RefusalCode.STALE,
            "The peer has newer disks.",
            f"Start the guest on the peer, or run `checkpointd discard {guest}` there to drop the newer data.",
        )
    return split_brain(record.display_name, relation, "its disks")


# -------------------------------------------------------------------- overwriting a copy


def may_overwrite(
    record: Ownership, source: Lineage, volumes: Sequence[VolumeProbe], *, created: bool
) -> Problem | None:
    """Return why the secondary may not write the data of `source` to these volumes; None: it may.

    `created`: the secondary creates volumes of this kind itself, so they need no assignment.
    """
    relation = ancestry(Lineage(record.generations, record.domain), source)
    # Every term of a cluster adds a generation, so the source may have dropped all common ones but its origin.
    if record.cluster and relation is Ancestry.DIVERGED and len(source.generations) == GENERATIONS_MAX:
        origin, common = origin_of(record.generations), set(record.generations) & set(source.generations)
        if common == {origin} and origin == origin_of(source.generations):
            relation = Ancestry.ANCESTOR
    paths = {probe.path for probe in volumes}
    for probe in volumes:
        known = record.volume(probe.path)
        same = known is not None and known.identity == probe.identity
        if not (same or created):
            what = "was replaced, and the new volume is" if known else "is"
            return Problem(
                RefusalCode.NOT_ASSIGNED,
                f"{probe.path} on the secondary {what} not assigned to {record.display_name}, so nothing is written to "
                "it.",
                f"On the secondary's host, run `checkpointd disk assign {record.uuid} {shlex.quote(probe.path)}`.",
            )
        content = known.content if known and same else VolumeContent.UNKNOWN
        if probe.blank or content is VolumeContent.DISCARDED:
            continue
        if content not in TRACKED or probe.modified:
            return split_brain(record.display_name, Ancestry.UNRELATED, probe.path)
        if relation is not Ancestry.ANCESTOR:
            return split_brain(record.display_name, relation, probe.path)
    # The record describes all volumes together, so it cannot take on an unrelated history for some of them.
    others = [each for each in record.volumes if each.content in TRACKED and each.path not in paths]
    if others and relation is not Ancestry.ANCESTOR:
        return split_brain(record.display_name, relation, others[0].path)
    return None


def split_brain(name: str, relation: Ancestry, what: str) -> Problem:
    """Return the refusal to replace `what`, the secondary's copy of a guest, which is `relation` to the primary's."""
    how = {
        Ancestry.DESCENDANT: "is newer than the primary's",
        Ancestry.DIVERGED: "and the primary's have both changed since they were last identical",
    }.get(relation, "has no known history in common with the primary's (a clone, a restore, or a forced start)")
    return Problem(
        RefusalCode.SPLIT_BRAIN,
        f"Split brain: the secondary's copy of {name} ({what}) {how}. Nothing is overwritten.",
        f"Choose the copy to discard, and run `checkpointd discard {shlex.quote(name)}` on its host.",
    )
