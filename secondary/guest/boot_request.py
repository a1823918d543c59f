"""The parts of the reply to a start gate that concern unreadable volumes and a takeover. Runs on the server thread.

If a pair's former owner asks to boot the guest, this host relinquishes it if it cannot start it (machine/takeover.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.states import SecondaryState
from checkpointd.devices.block.tracking.write_evidence import INTACT, Integrity
from checkpointd.ha import containment
from checkpointd.ha.containment import Comparison, Reason, VolumeProbe
from checkpointd.ha.ownership import WITH_LINEAGE, Lineage, Ownership
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.ha.term import Cause
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import StartReply, StartRequest

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore

TAKING_OVER: Final = Problem(
    RefusalCode.REPLICA,
    "The peer is taking the guest over, and returns it if it cannot start it.",
    "Retry in 20 s, unless `checkpointd status` on the peer shows the guest as running.",
)


def unread_volumes(record: Ownership) -> list[VolumeProbe]:
    """Return the guest's volumes as `record` lists them, marked as unreadable."""
    listed = (each for each in record.volumes if each.content in WITH_LINEAGE)
    return [VolumeProbe(each.disk, each.path, each.identity, unreadable=True) for each in listed]


def compare(record: Ownership, volumes: Sequence[VolumeProbe], request: StartRequest, *, never_ran: bool) -> Comparison:
    """Return whether the sender's disks contain this host's, for a boot. The result must not permit an overwrite.

    For an unreadable volume, `record` alone decides. A readable one that is changed or unverified is an objection,
    because the guest may have run on it before the state directory was rolled back. `never_ran`: this process has proof
    that it has not, so `record` decides for such a volume too.
    """
    recorded = {each.path: replace(each, evidence=INTACT) for each in unread_volumes(record)}
    compared = []
    for volume in volumes:
        is_waived = volume.unreadable or (never_ran and volume.evidence.integrity is not Integrity.INTACT)
        if is_waived and record.not_contained_in in request.generations:  # found while the volume was sound
            return Comparison(Reason.WRITES_MISSING, volume.path)
        compared.append(recorded.get(volume.path, volume) if is_waived else volume)
    source = Lineage(request.generations, request.domain, request.disks)
    return containment.compare(record, compared, source, request.content or {})


def reply_in_takeover(
    machine: SecondaryMachine,
    handle: Callable[[ev.SecondaryEvent], None],
    record: Ownership,
    request: StartRequest,
    volumes: Sequence[VolumeProbe],
    *,
    rebooted: bool,
) -> StartReply | None:
    """Pass a request to boot the guest to `handle`, if `machine` could relinquish the guest to the sender. Return the
    objection for the meantime, or None if the usual rules decide.

    The sender must be starting a domain, and its disks must contain those of this host as they were before the claim.
    `rebooted`: the result of proves_reboot(), which is needed if no claim has proven that the old guest has stopped.
    """
    if request.arbiter is not record.arbiter or arbiter_of(record).needs_agent:
        return None
    if record.is_promotion_cancelled:
        return StartReply(TAKING_OVER)
    is_stopped = machine.has_claimed or (rebooted and machine.state is SecondaryState.PEER_LOST)
    if not (request.machine and is_stopped):
        return None
    if record.failover and record.never_ran:
        record = replace(record, generations=record.failover.generations)
    if containment.ancestry(record.generations, request.generations):
        return None
    reason = compare(record, volumes, request, never_ran=True).reason
    if reason is Reason.NOT_COMPARED:
        return StartReply(TAKING_OVER, containment.extents_of(volumes))
    if reason not in (None, Reason.OTHER_DISK):
        return None
    handle(ev.BootRequested())
    return StartReply(TAKING_OVER) if machine.has_claimed else None


def sync_relinquish(records: OwnershipStore, record: Ownership, request: StartRequest) -> Problem | None:
    """Sync the records if a relinquish is what lets the sender boot the guest. Return the objection if that fails,
    because a power failure could then make this host the owner again.
    """
    is_returned = record.cause is Cause.RELINQUISH and record.term > request.adopted_term
    if is_returned and not arbiter_of(record).needs_agent and record.generations[-1:] == request.generations[-1:]:
        try:
            records.sync()
        except StateError as error:
            return Problem(RefusalCode.REPLICA, f"The peer cannot store that it has returned the guest. {error}")
    return None
