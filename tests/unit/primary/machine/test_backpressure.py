"""A Linux guest whose fsync delays its suspend, in simulated time (docs/design/disks.md#backpressure)."""

from __future__ import annotations

import math
from dataclasses import dataclass

import pytest

from checkpointd.hypervisor.base import SuspendState
from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine import events as e
from tests.support.rigs.busy_guests import GIB, GIGABIT, MIB, RING, SECOND, TICK, Guest, Host, Load

STOCK, SETTINGS = 20 * SECOND, SECOND // 2  # pm_freeze_timeout
freeze_timeouts = pytest.mark.parametrize("timeout_ns", [STOCK, SETTINGS], ids=["stock", "settings"])


@dataclass
class FsyncGuest(Guest):
    """Calls fsync for one file after the other. Its tasks can be frozen only in between."""

    suspend_ns: int = TICK
    freeze_timeout_ns: int = STOCK
    files: int = 0  # left to write
    file_bytes: float = GIB
    _written: float = 0  # bytes of the current file
    _refuses_at: int | None = None  # None: no request is pending
    _late: bool = False  # it has suspended for that request

    def run(self, start: int, end: int) -> None:
        if self._late:
            return
        self.load, before = Load(disk_rate=500e6 if self.files else 0), self._writes
        super().run(start, end)
        self._written += self._writes - before
        if self._written >= self.file_bytes:
            self.files, self._written = self.files - 1, 0
            if self._refuses_at is not None:
                self._late, self._refuses_at = True, None
        elif self._refuses_at is not None and end >= self._refuses_at:
            self._refuses_at = None
            self.inbox.append((end, e.SuspendDelayed(SuspendState.RUNNING)))

    def step(self, now: int, last_contact: int, round_trip_ns: int, delay_ns: int) -> None:
        if reports := self._late and not self._result:
            self._result = now, e.SuspendDelayed(SuspendState.SUSPENDED)
        super().step(now, last_contact, round_trip_ns, delay_ns)
        if reports:
            self._late = False  # the driver resumes it, unless an instruction has used the suspend

    def wakes_at(self) -> int:
        late_request, self._request = self._request, None if self._late else self._request
        at, self._request = super().wakes_at(), late_request
        return at

    def _execute(self, step: e.Instruction, now: int) -> None:
        if isinstance(step, e.Checkpoint | e.SuspendGuest) and self.files and not (self.suspended or self._late):
            assert self._refuses_at is None, "a request is pending"
            self._refuses_at, self._request = now + self.freeze_timeout_ns, self._request or now
            self._result = now + 2 * TICK, e.SuspendDelayed(SuspendState.PENDING, 2 * TICK, disks_full=True)
        else:
            super()._execute(step, now)


def protected(
    timeout_ns: int = STOCK, link: float = GIGABIT, ram: int = 2 * GIB, limit_s: int = 5
) -> tuple[FsyncGuest, Host]:
    guest = FsyncGuest(freeze_timeout_ns=timeout_ns, ram=ram, max_output_delay_ns=limit_s * SECOND)
    host = Host([guest], link=10 * GIGABIT)
    host.protect()
    host.link = link
    guest.log.clear()
    guest.states.clear()
    return guest, host


@freeze_timeouts
@pytest.mark.parametrize("link", [GIGABIT, GIGABIT / 40])
def test_large_fsyncs_use_the_link_and_stay_protected(timeout_ns: int, link: float) -> None:
    guest, host = protected(timeout_ns, link, limit_s=120)
    guest.files, guest.file_bytes = 2, 12 * link + RING
    for _ in range(math.ceil(1.1 * guest.files * guest.file_bytes / link)):
        host.run(1)
        assert guest.machine.backpressure
    assert not guest.files
    host.run(RING / link + 3)
    assert not guest._replies or host.now - guest._replies[0][2] < SECOND
    assert (guest.states, guest.log) == ([PrimaryState.PROTECTED], [])


@freeze_timeouts
def test_fsync_that_outlasts_the_limit_releases_waiting_output(timeout_ns: int) -> None:
    guest, host = protected(timeout_ns)
    guest.files, guest.file_bytes = 1, 12 * GIGABIT
    host.run(5)
    assert not guest.machine.output.buffering
    host.protect()


def test_writes_do_not_wait_for_a_sync_on_a_slow_link() -> None:
    guest = Guest(Load(disk_rate=50e6), ram=48 * MIB)
    host = Host([guest], GIGABIT / 100)
    host.run(6)
    assert not guest.machine.backpressure


def test_late_suspend_without_a_free_arena_gets_its_checkpoint() -> None:
    guest, host = protected()
    guest.files, guest.file_bytes = 100, 200 * MIB
    host.measure(20)
    assert len(guest.waits) > 5
    assert max(guest.waits) < 5 * SECOND


@freeze_timeouts
def test_sync_and_switchover_complete_between_fsyncs(timeout_ns: int) -> None:
    guest = FsyncGuest(freeze_timeout_ns=timeout_ns, files=1000, file_bytes=600 * MIB, max_output_delay_ns=20 * SECOND)
    host = Host([guest])
    host.protect(within_s=120)
    guest.inbox.append((host.now, e.SwitchoverRequested()))
    host.run(30)
    assert guest.machine.state is PrimaryState.HANDED_OVER, guest.log


@freeze_timeouts
def test_guest_that_writes_and_never_suspends_gets_its_output_released(timeout_ns: int) -> None:
    guest, host = protected(timeout_ns, ram=256 * MIB)
    guest.files, guest.file_bytes = 1, math.inf
    host.run(11)
    assert not guest.machine.output.buffering


@pytest.mark.parametrize("heartbeats", [True, False], ids=["hung", "lost"])
def test_backpressure_ends_without_progress_of_the_secondary(heartbeats: bool) -> None:
    guest = FsyncGuest(files=1000)
    host = Host([guest])
    host.run(2)
    host.link, host.heartbeats = 0, heartbeats
    applied = []
    for seconds in (2, guest.machine.policy.ack_timeout_ns / SECOND):
        host.run(seconds)
        applied.append(guest.machine.backpressure)
    assert applied == [True, False]


def test_backpressure_ends_while_no_capture_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    guest = Guest(Load(disk_rate=50e6))
    host = Host([guest])
    host.run(2)
    with monkeypatch.context() as broken:
        broken.setattr(guest, "_stage", lambda *_: e.StageFailed("cannot map a page"))
        host.run(guest.machine.policy.ack_timeout_ns / SECOND + 5)
    applied = guest.machine.backpressure
    host.run(1)
    assert (applied, guest.machine.backpressure) == (False, True)
