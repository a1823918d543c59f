"""Decides from the ownership record which host may start a guest, and which copy may be overwritten. Pure.

A wrong permission runs a guest twice or destroys its only current copy. A wrong refusal costs an operator one command.
So every uncertain case is refused. containment.py compares the two hosts' copies.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.ha.containment import Comparison, Reason, Verdict, VolumeProbe
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem


class RefusalCode:
    """The Problem codes of refusals. The peer receives them, so they are part of the protocol."""

    NOT_OWNER: Final = "not-owner"  # the peer has the current disks
    RESTORED: Final = "restored"  # the record may be out of date
    VOLUME_CHANGED: Final = "volume-changed"  # a volume was replaced or overwritten
    VOLUME_UNVERIFIED: Final = "volume-unverified"  # a volume's change log, or the peer, cannot verify it
    MIGRATION: Final = "migration"  # a live migration would leave the disks behind
    PEER_UNREACHABLE: Final = "peer-unreachable"  # the peer may have failed over
    PEER_UNVERIFIED: Final = "peer-unverified"  # the peer's record is an ancestor, but the volumes cannot be compared
    PEER_UNKNOWN: Final = "peer-unknown"  # the peer has lost its record, so it may have run the guest
    NOT_COMPARED: Final = "not-compared"  # the peer needs checksums of the volumes here
    REPLICA: Final = "replica"  # a replica of the guest's memory exists, and may be started
    RUNNING: Final = "running"  # the guest runs on the peer
    MOVED: Final = "moved"  # the stopped guest was switched over to the peer, and has not booted there
    STALE: Final = "stale"  # the peer's disks descend from these, or it owns the guest in a later term
    SPLIT_BRAIN: Final = "split-brain"  # neither copy descends from the other
    UNREADABLE: Final = "storage"  # an I/O error on either host has prevented the comparison of the copies
    NOT_ASSIGNED: Final = "not-assigned"  # the administrator of this host has not given the volume to the guest
    NO_PERMIT: Final = "no-permit"  # the cluster has not confirmed since this host's boot that it owns the guest
    STOPPED: Final = "guest-stopped"  # either host of a stopped guest may boot it, so only etcd can permit that
    LATER_TERM: Final = "later-term"  # the standby has adopted a record that this host has not


# Replies that are no evidence for or against a start. This host's own record then has to rule a failover out.
INCONCLUSIVE: Final = (RefusalCode.PEER_UNREACHABLE, RefusalCode.PEER_UNVERIFIED)
_REPLICA_MAY_BE_STALE: Final = "If the guest stopped unprotected, the replica may be missing confirmed writes."


def integrity_of(record: Ownership, probe: VolumeProbe) -> Integrity:
    """Return whether a volume has what the guest last wrote to its disk, or what an operator has accepted instead. For
    a disk that the guest has never had, any volume that is not another disk's is intact.
    """
    expected = record.accepted_volumes.get(probe.disk) or record.newest_volume(probe.disk)
    if expected and expected.identity in (probe.identity, ""):
        return probe.evidence.integrity
    known = {*record.removed_disks, *record.accepted_volumes}
    replaces = any(disk in known or record.newest_volume(disk) for disk in disks_of(record, probe))
    return Integrity.MODIFIED if replaces else Integrity.INTACT


def displaced_disks(record: Ownership, probe: VolumeProbe) -> list[str]:
    """Return the disks that were removed from the guest, and that the volume `probe` would bring back although it is
    not their newest, intact volume. The guest may use such a volume only after an operator has accepted it.
    """
    if integrity_of(record, probe) is Integrity.INTACT:
        return []
    return [disk for disk in disks_of(record, probe) if disk in record.removed_disks]


def disks_of(record: Ownership, probe: VolumeProbe) -> list[str]:
    """Return the name of the disk that a volume is attached as, and of any disk that `record` lists it for, sorted."""
    return sorted({probe.disk, *(each.disk for each in record.volumes if each.identity == probe.identity)})


# -------------------------------------------------------------------- starting a guest


@dataclass(frozen=True, slots=True)
class StartAttempt:
    """A domain that is about to run on this host."""

    domain: str  # its identity_of(); "": it does not exist yet
    volumes: Sequence[VolumeProbe] = ()
    incoming: bool = False  # the toolstack receives its memory from another host: a failover or a live migration


def may_start(record: Ownership, start: StartAttempt, peer: Problem | None) -> Problem | None:
    """Return why a domain of the guest may not run on this host; None: it may.

    `peer`: the objection of the guest's other host, or PEER_UNREACHABLE if the query has failed; None: there is none.
    """
    guest = shlex.quote(record.display_name)
    force = f"`checkpointd standalone {guest} --force`"
    in_cluster = record.arbiter is ArbiterKind.CLUSTER
    promoting = record.failover is not None and record.failover.is_of(record) and not record.is_promotion_cancelled
    # A guest of a pair that has no disks leaves nothing behind, so it may start on any host.
    owner_only = in_cluster or bool(record.volumes or start.volumes)
    is_current = record.is_owner and record.copy is Copy.CURRENT
    if start.incoming and not promoting and (in_cluster or start.volumes):
        return Problem(
            RefusalCode.MIGRATION,
            f"Neither `xl migrate` nor a recording transfers the disks or the ownership of {guest}, so the guest is "
            "not started.",
            f"To move it, protect it to this host, and run `checkpointd switchover {guest}` on its host.",
        )
    if record.copy is Copy.UNKNOWN or record.has_replica or record.has_claim or (owner_only and not is_current):
        return _not_current(record)
    # In a pair, a boot ends a promotion that has failed. In a cluster, the agent decides between that and a relinquish.
    if record.awaits_etcd and not start.incoming:
        return Problem(
            RefusalCode.REPLICA,
            f"A failover of {guest} to this host is in progress, so the guest is not started from its disks.",
            "Check `checkpointd status`.",
        )
    if record.is_promotion_cancelled:
        return Problem(
            RefusalCode.REPLICA,
            f"A switchover has failed, and this host is returning {guest} to its former owner. It is not started.",
            f"Start the secondary here, which completes that. If the other host is lost, make sure that it is off and "
            f"run {force}.",
        )
    if refusal := _volume_refusal(record, start):
        return refusal
    if peer is None or (peer.code in INCONCLUSIVE and not record.replicated):
        return None
    if peer.code == RefusalCode.SPLIT_BRAIN and record.is_accepted:
        return None  # the acceptance has made the copies unrelated
    if peer.code == RefusalCode.PEER_UNREACHABLE:
        return Problem(
            peer.code,
            f"{guest} was protected, and its secondary may have failed over. {peer.message} The guest is not started.",
            f"Start the secondary. If its host is lost, make sure that the host is off and run {force}.",
        )
    where = record.peer.host if record.peer else "its secondary"
    return Problem(peer.code, f"{guest} is not started, because of its copy on {where}. {peer.message}", peer.hint)


def may_offer(record: Ownership, start: StartAttempt) -> Problem | None:
    """Return why a pair's stopped guest may not be switched over from this host; None: it may.

    The copy here must be one that could boot, and that the former owner cannot still get back by a relinquish.
    """
    if record.never_ran or record.awaits_first_boot:
        return Problem(
            RefusalCode.NOT_OWNER,
            "It has not run on this host, so its former owner can still start it.",
            "Run `xl create` there.",
        )
    return may_start(record, start, None)


def _not_current(record: Ownership) -> Problem:
    """Return the refusal to start a guest whose copy on this host is stale, of unknown origin, or a replica."""
    guest = shlex.quote(record.display_name)
    standalone, failover = f"`checkpointd standalone {guest} --force`", f"`checkpointd failover {guest} --force`"
    if record.arbiter is ArbiterKind.CLUSTER and not record.is_owner:
        return Problem(
            RefusalCode.NOT_OWNER,
            f"Another host of the cluster owns {guest}. The guest is not started.",
            f"Run `checkpointd start {guest}` to start it there, or `checkpointd switchover {guest}` to move it.",
        )
    if record.copy is Copy.UNKNOWN:
        return Problem(
            RefusalCode.RESTORED,
            f"The ownership record of {guest} was lost, restored or copied, so another host may have newer data. The "
            "guest is not started.",
            f"Check `checkpointd status` on its other host. To start it here, run {standalone}.",
        )
    if record.has_replica or record.has_claim:
        return Problem(
            RefusalCode.REPLICA,
            f"This host is the secondary of {guest}, so the guest is not started.",
            f"If its primary is lost, run {failover}.",
        )
    hint = f"Start it on its owner. If that host cannot start it, run `checkpointd switchover {guest}` there. If "
    if record.replicas:
        hint += f"its disks are lost, run {failover} here. {_REPLICA_MAY_BE_STALE}"
    else:
        hint += f"its disks are lost, run {standalone} to start it from the disks here."
    return Problem(
        RefusalCode.NOT_OWNER,
        f"{record.peer.host if record.peer else 'Another host'} owns {guest}, so the disks here may be stale. The "
        "guest is not started.",
        hint,
    )


def _volume_refusal(record: Ownership, start: StartAttempt) -> Problem | None:
    if not record.term:
        return None  # never protected, so no other copy exists
    guest, if_lost = shlex.quote(record.display_name), ""
    if record.arbiter is ArbiterKind.PAIR and record.peer and record.standby:
        if_lost = (
            f" If the data is lost, run `checkpointd failover {guest} --force` on {record.peer.host}. "
            f"{_REPLICA_MAY_BE_STALE}"
        )
    for probe in start.volumes:
        accept = f"`checkpointd disk accept {guest}{_volume_option(record, probe)}`"
        if refusal := removed_disk_refusal(record, probe):
            return refusal
        match integrity_of(record, probe):
            case Integrity.MODIFIED:
                return Problem(
                    RefusalCode.VOLUME_CHANGED,
                    f"{probe.path} was replaced or modified while {guest} was not running, so it may be stale. The "
                    "guest is not started.",
                    f"Put the right volume back, or run {accept} to use this one.{if_lost}",
                )
            case Integrity.UNKNOWN:
                return Problem(
                    RefusalCode.VOLUME_UNVERIFIED,
                    f"{probe.path} cannot be verified, because it is unreadable, or its change log is missing, damaged "
                    f"or restored. It may be stale, so {guest} is not started.",
                    f"If it has the right data, run {accept}.{if_lost}",
                )
    return None


def _volume_option(record: Ownership, probe: VolumeProbe) -> str:
    """Return the text " --volume DISK=PATH" for a suggested `disk accept` command; "" if `record` has that path."""
    is_default = record.paths.get(probe.disk) == probe.path
    return "" if is_default else f" --volume {shlex.quote(f'{probe.disk}={probe.path}')}"


def removed_disk_refusal(record: Ownership, probe: VolumeProbe, host: str = "this host") -> Problem | None:
    """Return why a volume may not take the place of a removed disk; None: it may, or it replaces no such disk.
    `host`: the name of this host in the text.
    """
    if not (displaced := displaced_disks(record, probe)):
        return None
    guest, disk = shlex.quote(record.display_name), probe.disk if probe.disk in displaced else displaced[0]
    # `disk accept` covers one removed disk, so a volume of a second one has to leave that first.
    paths = (each.path for each in record.volumes if each.identity == probe.identity)
    commands = [f"checkpointd disk unassign {guest} {shlex.quote(path)}" for path in paths if len(displaced) > 1]
    commands.append(f"checkpointd disk accept {guest} --disk {disk}{_volume_option(record, probe)}")
    newest = record.newest_volume(disk)
    if newest is None:
        finding = f"{probe.path} is not known to have its last writes"
        remedy = "Move the guest without that disk to the host on which it last had it, and add the disk there."
    elif (newest.disk, newest.identity) != (probe.disk, probe.identity):
        finding = f"{probe.path} as {probe.disk} is another volume or another disk"
        remedy = f"Add the volume that was at {newest.path} as {disk}, and any new volume under an unused name."
    else:
        finding = f"{probe.path} was modified since, or cannot be verified"
        remedy = "Check its data."
    return Problem(
        RefusalCode.VOLUME_CHANGED,
        f"The disk '{disk}' was removed from {guest}, and {finding}. The guest does not run with this volume.",
        f"{remedy} To use this volume as it is, run `{' && '.join(commands)}` on {host}.",
    )


def no_permit(record: Ownership) -> Problem:
    """Return the refusal for a guest of a cluster without a permit (permits.py)."""
    guest = shlex.quote(record.display_name)
    if record.is_stopped:
        return Problem(
            RefusalCode.STOPPED,
            f"{guest} is stopped in the cluster, and another host may start it. The guest is not started.",
            f"Run `checkpointd start {guest}`. Without etcd, see `checkpointd runbook guest-stopped`.",
        )
    return Problem(
        RefusalCode.NO_PERMIT,
        f"{guest} belongs to the cluster, and may have failed over while this host was down. The guest is not started.",
        f"The agent starts it if this host is still the owner. Check `checkpointd status`, or run `checkpointd start "
        f"{guest}`.",
    )


def must_query_peer(record: Ownership, start: StartAttempt) -> bool:
    """Return whether the guest's other host must be asked before this start. Not if there is none to ask, in a
    failover, or for a further device of a running domain.
    """
    running = record.copy is Copy.CURRENT and start.domain != "" and start.domain == record.domain
    return record.peer is not None and record.peer.port != 0 and not running and not start.incoming


# The reply of a standby that has no other objection, until it has stored that its disks are outdated.
UP_TO_DATE: Final = Problem(RefusalCode.REPLICA, "The standby may boot the guest.", "Check `checkpointd status`.")


def objection(
    record: Ownership,
    disks: Comparison,
    *,
    running: bool,
    replica: bool,
    arbiter: ArbiterKind = ArbiterKind.PAIR,
    term: int = 0,
) -> Problem | None:
    """Return why the peer must not start the guest; None: it may. `record`: this host's.

    `disks`: whether the peer's disks contain this host's. `running`: the guest runs on this host. `replica`: this host
    has or is receiving a replica of its memory. `arbiter`, `term`: the peer's. The text is for the peer's operator.
    """
    guest = shlex.quote(record.display_name)
    in_cluster = arbiter is ArbiterKind.CLUSTER
    if in_cluster and record.arbiter is arbiter and record.copy is not Copy.UNKNOWN:
        # A stale domain here, or a replica of an earlier term, can never run.
        hint = "Check `checkpointd status`."
        if record.term > term:
            return Problem(RefusalCode.LATER_TERM, f"The guest is in term {record.term} there, not in {term}.", hint)
        if record.term == term and (replica or record.has_claim):
            return Problem(RefusalCode.REPLICA, "The standby has a replica, and may fail over to it.", hint)
    elif running:
        return Problem(RefusalCode.RUNNING, "The guest runs on the peer.", "Protect it from that host.")
    elif replica or record.has_claim:
        return Problem(
            RefusalCode.REPLICA,
            "The peer has a replica of the running guest, and may fail over to it.",
            f"On the peer, run `checkpointd failover {guest} --force` to resume the guest, or `checkpointd discard "
            f"{guest}` to drop the replica.",
        )
    elif in_cluster:
        return Problem(RefusalCode.PEER_UNREACHABLE, "The standby has no current record of the guest.")
    # In a cluster, etcd is the evidence that no other host has run the guest. It has none about the owner's volumes.
    if disks.reason is None or (in_cluster and disks.reason not in (Reason.WRITES_MISSING, Reason.NOT_COMPARED)):
        return None
    text = f"The secondary's copy ({disks.path}) {disks.reason.text}."
    force = f"If the disks here are the current ones, run `checkpointd standalone {guest} --force`."
    match disks.reason:
        case Reason.OTHER_DISK:
            return None  # the peer's record descends from this one, so its own gate has the lineage of that disk
        case Reason.NEWER:
            hint = f"Start the guest on the peer, or run `checkpointd discard {guest}` there to drop the newer data."
            return Problem(RefusalCode.STALE, "The peer has newer disks.", hint)
        case Reason.WRITES_MISSING:
            hint = (
                f"Put the right volume back, or run `checkpointd failover {guest} --force` on the peer to boot from "
                f"its copy. To use the volume here, run `checkpointd disk accept {guest}`."
            )
            return Problem(RefusalCode.VOLUME_CHANGED, text, hint)
        case Reason.UNRELATED if record.is_owner and 0 < term < record.term:
            # This host has taken the guest over. `disk accept` on the peer would waive SPLIT_BRAIN.
            return replace(split_brain(record.display_name, disks.reason, disks.path), code=RefusalCode.STALE)
        case Reason.BOTH_CHANGED | Reason.UNRELATED | Reason.UNBUFFERED:
            return split_brain(record.display_name, disks.reason, disks.path)
        case Reason.NOT_COMPARED:
            return Problem(RefusalCode.NOT_COMPARED, text, "Retry.")
        case Reason.NO_RECORD:
            return Problem(RefusalCode.PEER_UNKNOWN, f"{text} It may be newer.", force)
        case Reason.MODIFIED | Reason.UNVERIFIED | Reason.SOURCE_UNREADABLE:
            return Problem(RefusalCode.PEER_UNVERIFIED, text, force)


def unreadable_record(guest: str, arbiter: ArbiterKind) -> Problem:
    """Return the objection to the peer's start of a guest when this host cannot read its own ownership record."""
    return Problem(
        RefusalCode.PEER_UNREACHABLE if arbiter is ArbiterKind.CLUSTER else RefusalCode.PEER_UNKNOWN,
        "The secondary cannot read its ownership record, so it may have run the guest.",
        f"See its log. If the disks here are the current ones, run `checkpointd standalone {guest} --force`.",
    )


# -------------------------------------------------------------------- overwriting a copy


def may_overwrite(
    record: Ownership, volumes: Sequence[VolumeProbe], comparison: Comparison, *, created: bool
) -> Problem | None:
    """Return why the secondary may not write a primary's data to these volumes; None: it may. `comparison`: whether
    that primary's disks contain these volumes' data. `created`: the secondary creates such volumes itself, so they need
    no `disk assign`.
    """
    for probe in volumes:
        known = record.volume(probe.path)
        if not created and (known is None or known.identity != probe.identity):
            what = "was replaced, and the new volume is" if known else "is"
            return Problem(
                RefusalCode.NOT_ASSIGNED,
                f"{probe.path} on the secondary {what} not assigned to {record.display_name}, so nothing is written to "
                "it.",
                f"On the secondary's host, run `checkpointd disk assign {record.uuid} {shlex.quote(probe.path)}`.",
            )
    error = next((each.evidence.error for each in volumes if each.path == comparison.path), "")
    if comparison.reason is Reason.SOURCE_UNREADABLE or (comparison.reason is Reason.UNVERIFIED and error):
        # No evidence of a split brain, which would be stored and outlast the error.
        cause = f"cannot be verified: {error}" if comparison.reason is Reason.UNVERIFIED else comparison.reason.text
        return Problem(
            RefusalCode.UNREADABLE,
            f"The secondary's copy of {record.display_name} ({comparison.path}) {cause}. Nothing is overwritten.",
            f"Check `dmesg` on both hosts. If the error is permanent, `checkpointd discard "
            f"{shlex.quote(record.display_name)}` on the secondary's host permits a resync without the comparison.",
        )
    return split_brain(record.display_name, comparison.reason, comparison.path) if comparison.reason else None


def split_brain(name: str, reason: Reason, what: str) -> Problem:
    """Return the split-brain refusal to overwrite the secondary's copy of the guest `name`. For the message, `what`
    names that copy, such as by its path, and `reason` is the finding of the containment check.
    """
    finding = "Split brain" if reason.verdict is Verdict.DIVERGED else "Split brain cannot be ruled out"
    return Problem(
        RefusalCode.SPLIT_BRAIN,
        f"{finding}: the secondary's copy of {name} ({what}) {reason.text}. Nothing is overwritten.",
        f"Choose the copy to discard, and run `checkpointd discard {shlex.quote(name)}` on its host.",
    )
