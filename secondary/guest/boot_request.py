"""Answers START_REQUEST, with which the start gate of a guest's other host asks whether it may boot the guest.

If a pair's former owner asks, this host relinquishes a guest that it cannot start (machine/takeover.py), or that it has
not booted since an offline switchover.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol

from checkpointd.daemon.states import SecondaryState
from checkpointd.devices.block.tracking.write_evidence import INTACT, Integrity
from checkpointd.ha import containment, start_rules
from checkpointd.ha.containment import Comparison, Reason, VolumeProbe
from checkpointd.ha.ownership import WITH_LINEAGE, Lineage, Ownership, VolumeContent
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of, may_become_up_to_date
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.ha.term import Cause
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import StartReply, StartRequest

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.secondary.guest.quarantine import Quarantine

TAKING_OVER: Final = Problem(
    RefusalCode.REPLICA,
    "The peer is taking the guest over, and returns it if it cannot start it.",
    "Retry in 20 s, unless `checkpointd status` on the peer shows the guest as running.",
)
_MOVED: Final = Problem(
    RefusalCode.MOVED, "The stopped guest was switched over to the peer.", "Start it on either host with `xl create`."
)


class Driver(Protocol):
    """The part of a guest's driver that a START_REQUEST needs."""

    @property
    def machine(self) -> SecondaryMachine: ...

    def handle(self, event: ev.SecondaryEvent) -> None: ...


def reply(
    driver: Driver | None,
    record: Ownership,
    request: StartRequest,
    volumes: Sequence[VolumeProbe],
    *,
    key: str,
    rebooted: bool,
    running: bool | None,
    quarantine: Quarantine | None = None,
) -> StartReply:
    """Return the reply to the start gate of the host with the public `key`, and report the request to the guest's
    driver, if it has one. If the reply is a consent and needs_relinquish(), call relinquish() before it is sent.

    `volumes`: this host's. `rebooted`: the result of proves_reboot(). `running`: whether the guest has another domain
    here; None: unknown.
    """
    if driver and not running and (early := _reply_in_takeover(driver, record, request, volumes, rebooted=rebooted)):
        return early
    refusal = start_rules.objection(
        record,
        _compare(record, volumes, request, never_ran=driver is not None and driver.machine.has_relinquished),
        running=running is not False,
        replica=driver.machine.may_promote if driver else quarantine is not None and quarantine.may_have_replica,
        arbiter=request.arbiter,
        term=request.adopted_term,
    )
    if refusal:
        return StartReply(refusal, containment.extents_of(volumes) if refusal.code == RefusalCode.NOT_COMPARED else {})
    if record.awaits_first_boot and not request.machine:  # only a boot returns the guest
        return StartReply(_MOVED)
    if driver:
        driver.handle(ev.BootPermitted(Sender(request.arbiter, key, request.adopted_term)))
        is_up_to_date = driver.machine.up_to_date.may_be_set
    else:  # the failed driver of a quarantined guest may still be storing the flag
        is_up_to_date = record.up_to_date or (quarantine is not None and may_become_up_to_date(record))
    return StartReply(start_rules.UP_TO_DATE if is_up_to_date else None)


def unread_volumes(record: Ownership) -> list[VolumeProbe]:
    """Return the guest's volumes as `record` lists them, also discarded ones, marked as unreadable."""
    listed = (each for each in record.volumes if each.content in (*WITH_LINEAGE, VolumeContent.DISCARDED))
    return [VolumeProbe(each.disk, each.path, each.identity, unreadable=True) for each in listed]


def _compare(
    record: Ownership, volumes: Sequence[VolumeProbe], request: StartRequest, *, never_ran: bool
) -> Comparison:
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


def _reply_in_takeover(
    driver: Driver, record: Ownership, request: StartRequest, volumes: Sequence[VolumeProbe], *, rebooted: bool
) -> StartReply | None:
    """Pass a request to boot the guest to `driver`, if that could relinquish the guest to the sender. Return the
    objection for the meantime, or None if the usual rules decide.

    The sender must be starting a domain, and its disks must contain those of this host as they were before the claim.
    `rebooted`: the result of proves_reboot(), which is needed if no claim has proven that the old guest has stopped.
    """
    if request.arbiter is not record.arbiter or arbiter_of(record).needs_agent:
        return None
    if record.is_promotion_cancelled:
        return StartReply(TAKING_OVER)
    machine = driver.machine
    is_stopped = machine.has_claimed or (rebooted and machine.state is SecondaryState.PEER_LOST)
    if not (request.machine and is_stopped):
        return None
    if record.failover and record.never_ran:
        record = replace(record, generations=record.failover.generations)
    if containment.ancestry(record.generations, request.generations):
        return None
    reason = _compare(record, volumes, request, never_ran=True).reason
    if reason is Reason.NOT_COMPARED:
        return StartReply(TAKING_OVER, containment.extents_of(volumes))
    if reason not in (None, Reason.OTHER_DISK):
        return None
    driver.handle(ev.BootRequested())
    return StartReply(TAKING_OVER) if machine.has_claimed else None


def needs_relinquish(record: Ownership, request: StartRequest) -> bool:
    """Return whether the sender may boot the guest only once a relinquish is on stable storage here. Until then this
    host is the owner, or a power failure could make it the owner again.
    """
    is_returned = record.cause is Cause.RELINQUISH and record.term > request.adopted_term
    is_same_copy = record.generations[-1:] == request.generations[-1:]
    return record.awaits_first_boot or (is_returned and is_same_copy and not arbiter_of(record).needs_agent)


def relinquish(records: OwnershipStore, record: Ownership) -> StartReply:
    """Store the relinquish of the guest of `record`, or sync an earlier one, and return the reply to the start gate.
    Blocks on the state directory.
    """

    def returned(current: Ownership) -> Ownership:
        new = record.adopted(record.relinquish_record())
        if current not in (record, new):  # each disk of one domain sends a request, and they can overlap
            raise OwnershipError("Its ownership record has just changed.")
        return new

    try:
        if record.awaits_first_boot:
            records.update(record.uuid, returned)
        else:
            records.sync()
    except (OwnershipError, StateError) as error:
        text = f"The peer cannot store that it has returned the guest. {error}"
        return StartReply(Problem(RefusalCode.REPLICA, text, "Retry."))
    return StartReply(None)
