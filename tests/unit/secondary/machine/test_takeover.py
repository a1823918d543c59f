"""The timers that decide when a pair's secondary discards the only copy of a guest's memory."""

from __future__ import annotations

from checkpointd.ha.takeover import RETRY_GRACE, Outcome, Start, decide
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.secondary.machine.takeover import BOOT_EXPIRY_NS, TakeoverTimers

SECOND_NS = 1_000_000_000


def run(timers: TakeoverTimers, duration_ns: float) -> None:
    for _ in range(int(duration_ns // SECOND_NS)):
        timers.tick(timers.now_ns + SECOND_NS, in_attempt=True)


def is_boot_due(timers: TakeoverTimers) -> bool:
    return decide(Start.FAILED, *timers.boot_request(), can_boot=False) is Outcome.RELINQUISH


def test_request_to_boot_expires_unless_it_is_repeated() -> None:
    timers = TakeoverTimers()
    timers.on_boot_request()
    due = [is_boot_due(timers)]
    for duration_ns in (RETRY_GRACE, BOOT_EXPIRY_NS):
        run(timers, duration_ns)
        due.append(is_boot_due(timers))
    timers.on_boot_request()
    assert [*due, is_boot_due(timers)] == [False, True, False, True]


def test_memory_is_kept_for_as_long_as_xl_may_take() -> None:
    timers, limits = TakeoverTimers(), XlTimeouts()
    run(timers, (limits.domain + limits.exit + limits.destroy) * SECOND_NS)
    assert timers.is_attempt_overdue(loses_memory=False)
    assert not timers.is_attempt_overdue(loses_memory=True)
    run(timers, 60 * SECOND_NS)
    assert timers.is_attempt_overdue(loses_memory=True)
