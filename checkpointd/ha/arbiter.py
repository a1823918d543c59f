"""Decides by the ownership record who may start a guest, and whose data may be overwritten. Pure.

A wrong permission runs a guest twice or destroys its only current copy. A wrong refusal costs an operator one command.
So whatever is not certain is refused. Terms and epoch numbers never decide: they repeat once a state directory is lost.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING

from checkpointd.ha.ownership import TRACKED, Lineage, Side, VolumeContent

if TYPE_CHECKING:
    from collections.abc import Sequence

    from checkpointd.ha.ownership import Ownership


class RefusalCode(StrEnum):
    """Why something is refused. The values are stable: they are sent to the peer and shown by `status --json`."""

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


@dataclass(frozen=True, slots=True)
class Refusal:
    reason: RefusalCode
    text: str  # what happened, the consequence, and the command to run


class Ancestry(Enum):
    """What one copy of a guest is to another."""

    ANCESTOR = auto()  # the other copy contains every acknowledged write of this one
    DESCENDANT = auto()
    DIVERGED = auto()  # both were written to after a common generation
    UNRELATED = auto()  # no common generation: a clone, a lost record, or a forced start from an old replica


def ancestry(target: Lineage, source: Lineage) -> Ancestry:
    """Return what `target` is to `source`. A replica of a domain is its ancestor, even if that domain's host has lost
    its record.
    """
    ours, theirs = target.generations, source.generations
    if ours == theirs or (ours and ours[-1] in theirs) or (target.domain and target.domain == source.domain):
        return Ancestry.ANCESTOR
    if theirs and theirs[-1] in ours:
        return Ancestry.DESCENDANT
    return Ancestry.DIVERGED if set(ours) & set(theirs) else Ancestry.UNRELATED


@dataclass(frozen=True, slots=True)
class VolumeProbe:
    """A volume as it is now."""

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


def may_start(record: Ownership, start: StartAttempt, peer: Refusal | None) -> Refusal | None:
    """Return why a domain of the guest may not run on this host; None: it may.

    `peer`: the objection() of the guest's other host, PEER_UNREACHABLE if the query has failed, or None.
    """
    guest = shlex.quote(record.called)
    force = f"`checkpointd standalone {guest} --force`"
    failover = record.activation is not None and record.activation.is_of(record)
    if start.incoming and start.volumes and not failover:
        return Refusal(
            RefusalCode.MIGRATION,
            f"Neither `xl migrate` nor a recording transfers the disks of {guest}, so it is not started. To move it, "
            f"protect it to this host, shut it down, and run `checkpointd failover {guest} --force` here",
        )
    if record.owner is None:
        return Refusal(
            RefusalCode.RESTORED,
            f"The ownership record of {guest} was lost, restored or copied, so another host may have newer data. The "
            f"guest is not started. Check `checkpointd status` on its other host; to start it here, run {force}",
        )
    if record.standby is Side.LOCAL:
        return Refusal(
            RefusalCode.REPLICA,
            f"This host is the standby of {guest}, so the guest is not started. If its primary is lost, run "
            f"`checkpointd failover {guest} --force`",
        )
    if record.owner is Side.PEER and (record.volumes or start.volumes):
        override = f"`checkpointd failover {guest} --force`" if record.replicas else force
        return Refusal(
            RefusalCode.NOT_OWNER,
            f"{record.peer.host if record.peer else 'Another host'} owns {guest}, so the disks here may be stale. The "
            f"guest is not started. Start it there, or run {override} to start it from these disks",
        )
    for probe in start.volumes:
        if record.term and is_changed(record, probe) and not probe.blank:
            return Refusal(
                RefusalCode.VOLUME_CHANGED,
                f"{probe.path} was replaced or modified while {guest} was not running, so it may be stale. The guest "
                f"is not started. Put the right volume back, or run {force} to start it from this one",
            )
    if peer is None or (peer.reason is RefusalCode.PEER_UNREACHABLE and record.standby is None):
        return None
    if peer.reason is RefusalCode.PEER_UNREACHABLE:
        return Refusal(
            peer.reason,
            f"{guest} was protected, and its standby may have failed over, but {peer.text}. The guest is not started. "
            f"Start the secondary there; if that host is lost, make sure that it is off and run {force}",
        )
    where = record.peer.host if record.peer else "its standby"
    return Refusal(peer.reason, f"{guest} is not started, because of its copy on {where}. {peer.text}")


def must_query_peer(record: Ownership, start: StartAttempt) -> bool:
    """Return whether may_start() needs the peer's objection. It does not for a further device of a running domain."""
    running = record.owner is Side.LOCAL and start.domain != "" and start.domain == record.domain
    return record.peer is not None and record.peer.port != 0 and not running and not start.incoming


def objection(record: Ownership, source: Lineage, *, running: bool, replica: bool) -> Refusal | None:
    """Return why the peer, which has the copy `source`, must not start the guest; None: it may. `record`: this host's.

    `running`: the guest runs on this host. `replica`: this host has or is receiving a replica of its memory. The
    text is for the operator of the peer.
    """
    guest = shlex.quote(record.called)
    if running:
        return Refusal(RefusalCode.RUNNING, "The guest runs there. Protect it from there")
    if replica:
        return Refusal(
            RefusalCode.REPLICA,
            f"That host has a replica of the running guest, and may fail over to it. There, run `checkpointd failover "
            f"{guest} --force` to resume it, or `checkpointd discard {guest}` to drop it",
        )
    if not any(volume.content in TRACKED for volume in record.volumes):
        return None
    relation = ancestry(Lineage(record.generations, record.domain), source)
    if relation is Ancestry.ANCESTOR:
        return None
    if relation is Ancestry.DESCENDANT:
        return Refusal(
            RefusalCode.STALE,
            f"That host has newer disks. Start the guest there, or run `checkpointd discard {guest}` there to lose "
            "their changes",
        )
    return split_brain(record.called, relation, "its disks")


# -------------------------------------------------------------------- overwriting a copy


def may_overwrite(
    record: Ownership, source: Lineage, volumes: Sequence[VolumeProbe], *, created: bool
) -> Refusal | None:
    """Return why the secondary may not write the data of `source` to these volumes; None: it may.

    `created`: the secondary creates volumes of this kind itself, so they need no assignment.
    """
    relation = ancestry(Lineage(record.generations, record.domain), source)
    paths = {probe.path for probe in volumes}
    for probe in volumes:
        known = record.volume(probe.path)
        same = known is not None and known.identity == probe.identity
        if not (same or created):
            what = "was replaced, and the new volume is" if known else "is"
            return Refusal(
                RefusalCode.NOT_ASSIGNED,
                f"{probe.path} on the secondary {what} not assigned to {record.called}, so nothing is written to it. "
                f"On the secondary's host, run `checkpointd disk assign {record.uuid} {shlex.quote(probe.path)}`",
            )
        content = known.content if known and same else VolumeContent.UNKNOWN
        if probe.blank or content is VolumeContent.DISCARDED:
            continue
        if content not in TRACKED or probe.modified:
            return split_brain(record.called, Ancestry.UNRELATED, probe.path)
        if relation is not Ancestry.ANCESTOR:
            return split_brain(record.called, relation, probe.path)
    # The record describes all volumes together, so it cannot take on an unrelated history for some of them.
    others = [each for each in record.volumes if each.content in TRACKED and each.path not in paths]
    if others and relation is not Ancestry.ANCESTOR:
        return split_brain(record.called, relation, others[0].path)
    return None


def split_brain(name: str, relation: Ancestry, what: str) -> Refusal:
    """Return the refusal to replace `what`, the secondary's copy of a guest, which is `relation` to the primary's."""
    how = {
        Ancestry.DESCENDANT: "is newer than the primary's",
        Ancestry.DIVERGED: "and the primary's have both changed since they were last identical",
    }.get(relation, "has no known history in common with the primary's (a clone, a restore, or a forced start)")
    return Refusal(
        RefusalCode.SPLIT_BRAIN,
        f"Split brain: the secondary's copy of {name} ({what}) {how}. Nothing is overwritten. Choose the copy to "
        f"discard, and run `checkpointd discard {shlex.quote(name)}` on its host",
    )
