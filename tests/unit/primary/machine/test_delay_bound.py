"""--max-output-delay in simulated time: no client waits longer, on any link, and a guest that fits is protected."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace

import pytest

from checkpointd.primary.machine import PrimaryState, admission, policy
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven
from tests.support.rigs.busy_guests import GIB, GIGABIT, MIB, RING, SECOND, Guest, Host, Load
from tests.support.rigs.primary_machine import BASE, MS

LIMIT = BASE.max_output_delay_ns
MEGABIT = GIGABIT / 1000
IDLE = Load(MIB // 32, 1e9)


def client_of(load: Load, ram: int) -> Guest:
    return Guest(load, ram, request_ns=2 * MS, think_ns=200 * MS)


def slowed(guest: Guest, link: float) -> Host:
    """Protect the guest on a fast link while it is idle. Then slow the link down, and start its load."""
    load, guest.load = guest.load, IDLE
    host = Host([guest], 100 * GIGABIT)
    host.protect()
    host.link, guest.load = link, load
    return host


def restart_secondary(host: Host) -> None:
    for guest in host.guests:
        guest.inbox.append((host.now, e.HelloAcked(same_process=False, has_image=False)))
    host.run(0.1)


def stalls(guest: Guest) -> int:
    return sum(wait > SECOND for wait in guest.waits)


@pytest.mark.representative
@pytest.mark.parametrize("megabits", [1, 10, 100, 1000, 10_000])
@pytest.mark.parametrize("working_set", [4 * MIB, 64 * MIB, GIB, 32 * GIB])
@pytest.mark.parametrize("rate", [4e9, 1e12])
def test_no_client_waits_beyond_the_limit(megabits: int, working_set: int, rate: float) -> None:
    guest = client_of(Load(working_set, rate), max(working_set, 48 * MIB))
    host = slowed(guest, megabits * MEGABIT)
    host.run(15)
    restart_secondary(host)
    host.run(min(3 * guest.ram / host.link, 150))
    assert guest.longest_wait(host.now) <= LIMIT


@pytest.mark.parametrize("megabits", [1, 20])
@pytest.mark.parametrize("suspend_ms", [400, 900])
def test_limit_includes_the_time_that_a_guest_takes_to_suspend(megabits: int, suspend_ms: int) -> None:
    guest = Guest(Load(64 * MIB, 4e9), 96 * MIB, suspend_ns=suspend_ms * MS, request_ns=2 * MS, think_ns=200 * MS)
    host = slowed(guest, megabits * MEGABIT)
    host.run(60)
    assert guest.longest_wait(host.now) <= LIMIT


@pytest.mark.parametrize(("round_trip_ms", "limit_ms"), [(600, 5000), (300, 2000), (150, 1000)])
def test_limit_includes_the_round_trip_of_the_invalidation(round_trip_ms: int, limit_ms: int) -> None:
    guest = Guest(IDLE, 96 * MIB, request_ns=2 * MS, think_ns=200 * MS, max_output_delay_ns=limit_ms * MS)
    host = Host([guest], GIGABIT, round_trip_ms * MS)
    host.protect()
    host.link, guest.load = MEGABIT, Load(64 * MIB, 4e9)
    host.run(20)
    assert PrimaryState.INVALIDATING in guest.states
    assert guest.longest_wait(host.now) <= limit_ms * MS


def check_random_site(seed: int) -> None:
    """Loads, the link and the secondary's speed change at random. Finally the guests are idle, and have to fit."""
    rng = random.Random(seed)

    def between(low: float, high: float) -> float:
        return math.exp(rng.uniform(math.log(low), math.log(high)))

    link = between(MEGABIT, 10 * GIGABIT)
    rams = [min(max(round(link * between(2, 30) / MIB), 8) * MIB, 32 * GIB) for _ in range(rng.randint(1, 3))]
    host = Host([client_of(IDLE, ram) for ram in rams], link, round(between(MS / 10, 50 * MS)))
    for _ in range(6):
        for guest in host.guests:
            guest.load = rng.choice([IDLE, *2 * [Load(round(between(guest.ram / 64, guest.ram)), between(1e6, 1e12))]])
        host.link = max(link * between(0.05, 2), MEGABIT)
        host.apply_rate = rng.choice([math.inf, math.inf, host.link * between(0.3, 2)])
        if rng.random() < 0.3:
            restart_secondary(host)
        host.run(between(2, 40))
    for guest in host.guests:
        guest.load = IDLE
    host.link, host.apply_rate = link, math.inf
    host.protect(within_s=1000 + 3 * sum(rams) / link)
    for guest in host.guests:
        assert guest.longest_wait(host.now) <= LIMIT
        assert PrimaryState.STOPPED not in guest.states


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 40))])
def test_bound_holds_while_loads_and_links_change(seed: int) -> None:
    check_random_site(seed)


def too_busy() -> tuple[Host, Guest]:
    """Return a guest that rewrites 64 MiB, a while after its sync on 8 Mb/s has started."""
    guest = client_of(Load(64 * MIB, 4e9), 96 * MIB)
    host = Host([guest], 8 * MEGABIT)
    host.run(300)
    return host, guest


def test_guest_that_cannot_be_protected_keeps_its_speed_and_spares_the_link() -> None:
    host, guest = too_busy()
    sent = guest.sent
    host.measure(600)
    assert (guest.work_ns, guest.states) == (600 * SECOND, [PrimaryState.SYNCING])
    assert guest.sent - sent < 0.15 * 600 * host.link


def test_guest_that_stays_too_busy_reports_a_backoff_so_that_its_agent_tries_another_standby() -> None:
    guest = client_of(Load(8 * MIB, 4e9), 12 * MIB)
    host = Host([guest], 8 * MEGABIT)
    host.run(25)
    assert (bool(guest.machine.shortfall), guest.machine.backs_off) == (True, False)
    host.run(70)
    for _ in range(30):
        host.run(1)
        assert guest.machine.backs_off
    guest.load = IDLE
    host.protect(within_s=40)
    assert not guest.machine.backs_off


def test_backoff_is_reported_without_gaps_although_the_samples_vary() -> None:
    """A sample that is smaller than the last one does not extend its validity."""
    guest = client_of(Load(8 * MIB, 4e9), 12 * MIB)
    host = Host([guest], 8 * MEGABIT)
    host.run(95)
    for second in range(60):
        guest.load = Load(8 * MIB - second * MIB // 16, 4e9)
        host.run(1)
        assert guest.machine.backs_off


def test_short_bursts_that_are_far_apart_in_one_sync_report_no_backoff() -> None:
    """The agent would replace the standby, and so discard the sync."""
    guest = client_of(Load(128 * MIB, 4e5), 256 * MIB)
    host = Host([guest], 8 * MEGABIT)
    host.run(300)
    for _ in range(2):
        guest.machine.flow.admission.sampled(8 * MIB, host.now)
        for _ in range(60):
            host.run(1)
            assert not guest.machine.backs_off
    assert guest.states == [PrimaryState.SYNCING]


def test_single_failed_throttle_reports_no_backoff() -> None:
    """The agent would copy the disks to another standby, although the next throttle may succeed."""
    guest = client_of(Load(16 * MIB, 16 * MEGABIT), 16 * MIB)
    host = Host([guest], 8 * MEGABIT)
    host.run(18)
    guest.machine.flow.admission.failed(GIB, host.now)
    for _ in range(90):
        host.run(1)
        assert not guest.machine.backs_off


def backing_off() -> tuple[Host, Guest]:
    """Return a guest whose samples are small, but whose throttle has stalled it for too long on 8 Mb/s."""
    guest = client_of(Load(64 * MIB, 2e6), 96 * MIB)
    guest.thaw_bytes = 64 * MIB
    host = Host([guest], 8 * MEGABIT)
    host.run(600)
    assert guest.machine.flow.admission.is_backing_off(host.now + 120 * SECOND)
    assert not guest.machine.flow.admission.is_overloaded(host.now)
    return host, guest


def test_sync_spares_the_link_while_its_throttle_backs_off() -> None:
    host, guest = backing_off()
    sent = guest.sent
    host.run(120)
    assert guest.sent - sent < 0.3 * 120 * host.link


@pytest.mark.parametrize("round_trip_ms", [150, 600])
def test_sync_spares_a_long_link_while_its_throttle_backs_off(round_trip_ms: int) -> None:
    guest = client_of(Load(16 * MIB, 16 * MEGABIT), 16 * MIB)
    guest.machine.flow.admission.failed(GIB, 600 * SECOND)
    host = Host([guest], 8 * MEGABIT, round_trip_ms * MS)
    host.run(80)
    sent = guest.sent
    host.run(120)
    assert guest.sent - sent < 0.3 * 120 * host.link


def test_sync_completes_soon_after_the_load_ends_although_its_throttle_backs_off() -> None:
    host, guest = backing_off()
    guest.load, guest.thaw_bytes = Load(), 0
    host.protect(within_s=15 + 64 * MIB / host.link)


@pytest.mark.parametrize("share", [0.3, 0.6, 0.8])
def test_sync_that_converges_without_a_throttle_does_not_pause_while_that_backs_off(share: float) -> None:
    """The guest writes at `share` of the link's speed."""
    guest = client_of(Load(2 * GIB, share * GIGABIT), 2 * GIB)
    guest.machine.flow.admission.failed(GIB, 600 * SECOND)
    Host([guest]).protect(within_s=1.2 * guest.ram / GIGABIT / (1 - share))


def test_precopy_of_a_protected_guest_does_not_pause_while_its_throttle_backs_off() -> None:
    guest = Guest(Load(64 * MIB, 4e9), 96 * MIB, arena=8 * MIB, request_ns=2 * MS, think_ns=200 * MS)
    host = slowed(guest, GIGABIT)
    guest.machine.flow.admission.failed(GIB, host.now)
    host.run(1)
    guest.load = IDLE
    host.run(10)
    assert guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED]


@dataclass
class DiskWriter(Guest):
    """Without backpressure, its writes overflow a full write log instead of waiting."""

    has_overflowed: bool = False

    def run(self, start: int, end: int) -> None:
        super().run(start, end)
        self.has_overflowed |= self._ring_used >= RING - 1 and not self.machine.backpressure

    def _execute(self, step: e.Instruction, now: int) -> None:
        if isinstance(step, e.CaptureDisks) and step.start_resync:
            self._writes, self.has_overflowed = 0, False
        if isinstance(step, e.CaptureDisks | e.Precopy) and self.has_overflowed:
            self._result = now, e.WriteLogOverflow()
        else:
            super()._execute(step, now)


@pytest.mark.parametrize("megabits", [10, 50])
def test_sync_whose_write_log_keeps_overflowing_spares_the_link_until_the_load_ends(megabits: int) -> None:
    guest = DiskWriter(Load(disk_rate=10 * megabits * MEGABIT), GIB, think_ns=1000 * SECOND)
    host = Host([guest], megabits * MEGABIT)
    host.run(900)
    sent = guest.sent
    host.run(900)
    assert guest.sent - sent < 0.2 * 900 * host.link
    guest.load = Load()
    host.protect(within_s=(11 * RING + 1.1 * guest.ram) / host.link)


def test_link_of_the_reported_rate_protects_the_guest() -> None:
    host, guest = too_busy()
    problem = guest.machine.shortfall
    assert problem
    assert "needs about 15.3MiB/s" in problem.message
    assert "gets 914KiB/s" in problem.message
    host.link = 15.4 * MIB
    host.protect(within_s=180)
    host.measure(60)
    assert guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED]


@pytest.mark.parametrize(
    ("megabits", "round_trip_ms", "factor"), [(10, 1, 30), (40, 150, 3), (100, 40, 100), (100, 600, 0.4)]
)
def test_admitted_guest_stays_protected_after_its_sync(megabits: int, round_trip_ms: int, factor: float) -> None:
    """The guest writes `factor` times as fast as the link."""
    link = megabits * MEGABIT
    ram = round(12 * link / MIB) * MIB
    guest = client_of(Load(3 * ram // 4, factor * link), ram)
    host = Host([guest], link, round_trip_ms * MS)
    host.run(90)
    assert guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED]
    assert guest.longest_wait(host.now) <= LIMIT


@pytest.mark.parametrize("interval_ns", [SECOND, 2 * SECOND])
def test_long_interval_does_not_cost_a_busy_guest_its_protection(interval_ns: int) -> None:
    guest = Guest(Load(GIB, 4e8), 5 * GIB // 4, 512 * MIB, interval=Fixed(interval_ns), request_ns=2 * MS)
    host = Host([guest])
    host.run(70)
    assert guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED]
    assert guest.longest_wait(host.now) <= LIMIT


def test_sync_completes_soon_after_the_load_ends() -> None:
    host, guest = too_busy()
    guest.load = IDLE
    host.protect(within_s=30 + 64 * MIB / host.link)


def test_sync_completes_if_the_shortest_run_overfills_an_arena() -> None:
    """The round trip makes each wait for the last parts long enough to let the guest run."""
    guest = Guest(Load(4 * MIB, 1e12), 16 * MIB, arena=2 * MIB, request_ns=2 * MS, think_ns=200 * MS)
    host = Host([guest], 100 * MEGABIT, 600 * MS)
    host.protect(within_s=60)
    assert guest.longest_wait(host.now) <= LIMIT


def test_guest_that_only_a_throttle_shows_to_be_too_busy_is_rarely_stalled() -> None:
    """No sample of the running guest has the pages that each resume dirties."""
    guest = client_of(Load(64 * MIB, 2e6), 96 * MIB)
    guest.thaw_bytes = 64 * MIB
    host = Host([guest], 8 * MEGABIT)
    host.run(300)
    assert guest.longest_wait(host.now) <= LIMIT
    host.measure(300)
    assert stalls(guest) <= 8
    assert guest.work_ns > 0.95 * 300 * SECOND


@pytest.mark.parametrize("apply_rate", [40e3, 1e6])
def test_slow_volume_on_the_standby_does_not_freeze_the_guest(apply_rate: float) -> None:
    guest = client_of(Load(MIB, 1e8, disk_rate=5e7), 48 * MIB)
    host = slowed(guest, GIGABIT)
    host.apply_rate = apply_rate
    host.run(120)
    assert guest.longest_wait(host.now) <= LIMIT


@pytest.mark.parametrize("megabits_before", [1000, 20])
def test_switchover_that_would_exceed_the_limit_is_cancelled(megabits_before: int) -> None:
    """A request arrives when the guest stops. Earlier ones may have waited for the epochs before."""
    guest = Guest(Load(4 * MIB, 1e12), 48 * MIB, request_ns=2 * MS)
    host = slowed(guest, megabits_before * MEGABIT)
    host.run(1)
    guest.inbox.append((host.now, e.SwitchoverRequested()))
    while not guest.machine.guest_stopped:
        host.run(0.001)
    host.link = MEGABIT
    host.run(60)
    assert PrimaryState.HANDED_OVER not in guest.states
    assert guest.longest_wait(host.now) <= LIMIT


def test_without_a_limit_any_guest_is_protected() -> None:
    guest = Guest(Load(64 * MIB, 4e9), 96 * MIB, max_output_delay_ns=0)
    Host([guest], 8 * MEGABIT).protect()


@pytest.mark.parametrize("megabits", [1, 10])
def test_syncs_that_share_a_slow_link_are_never_abandoned(megabits: int) -> None:
    host = Host([Guest(Load(), 8 * MIB, think_ns=1000 * SECOND) for _ in range(4)], megabits * MEGABIT)
    host.protect(within_s=1.1 * 32 * MIB / host.link)
    assert all(guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED] for guest in host.guests)


@pytest.mark.parametrize("megabits", [1, 3, 10, 30])
@pytest.mark.parametrize("ram", [MIB // 2, MIB, 3 * MIB // 2, 4 * MIB, 12 * MIB])
@pytest.mark.parametrize("was_fast", [False, True])
def test_sync_that_starts_with_too_large_a_window_is_not_abandoned(megabits: int, ram: int, was_fast: bool) -> None:
    """The initial window, or that of a link that was faster, would hold all of the guest's memory."""
    guest = Guest(IDLE, ram, request_ns=2 * MS, think_ns=200 * MS, in_cluster=True)
    host = Host([guest], megabits * MEGABIT, first_ack_ns=1500 * MS)
    if was_fast:
        host = replace(slowed(guest, host.link), first_ack_ns=host.first_ack_ns)
        guest.inbox.append((host.now, e.ReplicaRejected("audit")))
        host.run(0.1)
    host.protect(within_s=5 + 1.5 * ram / host.link)
    host.run(5)
    assert PrimaryState.INVALIDATING not in guest.states
    assert not [step for step in guest.log if isinstance(step, e.Warn)], "the guest does not write too fast"
    assert guest.longest_wait(host.now) <= LIMIT


@pytest.mark.parametrize("in_cluster", [False, True])
def test_sync_continues_as_precopy_while_acks_take_seconds(in_cluster: bool) -> None:
    """The parts are too small for a measurement of the rate, so admission control does not apply."""
    guest = Guest(IDLE, IDLE.working_set, request_ns=2 * MS, think_ns=200 * MS, in_cluster=in_cluster)
    host = Host([guest], ack_ns=3500 * MS)
    host.run(15)
    assert not guest.machine.output.buffering
    host.ack_ns = 0
    host.protect(within_s=5)
    assert guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED]


@pytest.mark.parametrize("ack_ms", [1000, 1500])
def test_parts_of_a_sync_do_not_shrink_if_a_starved_host_delays_each_ack(ack_ms: int) -> None:
    """The delay does not depend on a part's size, so parts of 64 KiB would take that long for each 64 KiB."""
    guest = Guest(IDLE, 64 * MIB, request_ns=1000 * SECOND)
    Host([guest], ack_ns=ack_ms * MS, delay_ns=ack_ms * MS // 5).protect(within_s=80 * ack_ms / 1000)


@pytest.mark.parametrize("megabits", [1, 10, 100])
@pytest.mark.parametrize("delay_ms", [100, 1000])
def test_late_heartbeats_on_a_slow_link_delay_no_client_at_the_end_of_a_sync(megabits: int, delay_ms: int) -> None:
    guest = client_of(IDLE, 16 * MIB)
    host = Host([guest], megabits * MEGABIT, delay_ns=delay_ms * MS)
    host.protect(within_s=10 + 1.5 * guest.ram / host.link)
    host.run(5)
    assert PrimaryState.INVALIDATING not in guest.states
    assert guest.longest_wait(host.now) <= LIMIT


@pytest.mark.parametrize("interval", [OutputDriven(), Fixed(100 * MS)])
@pytest.mark.parametrize("ack_ms", [150, 500, 1300])
def test_client_waits_for_only_two_slow_acks(interval: IntervalPolicy, ack_ms: int) -> None:
    """Each request just misses a checkpoint. Three acks of 1.3 s would cost the guest its protection."""
    guest = Guest(IDLE, 4 * MIB, interval=interval, request_ns=2 * MS, in_cluster=True)
    host = slowed(guest, GIGABIT)
    host.run(5)
    for host.ack_ns in (ack_ms * MS // 2, ack_ms * MS):
        host.run(10)
    host.measure(20)
    assert guest.states == [PrimaryState.SYNCING, PrimaryState.PROTECTED]
    assert guest.longest_wait(host.now) <= 2.1 * host.ack_ns


def test_sync_of_a_guest_without_clients_completes_although_acks_stay_slow() -> None:
    guest = Guest(IDLE, IDLE.working_set, request_ns=1000 * SECOND)
    Host([guest], ack_ns=3500 * MS).protect(within_s=60)


def test_planted_suspension_without_a_limit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "SUSPENSION_FRACTION", math.inf)
    with pytest.raises(AssertionError):
        test_guest_that_only_a_throttle_shows_to_be_too_busy_is_rarely_stalled()


def test_planted_admission_of_every_guest_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "BURST_SHARE", 1000)
    with pytest.raises(AssertionError):
        test_guest_that_cannot_be_protected_keeps_its_speed_and_spares_the_link()
