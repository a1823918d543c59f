"""Flow control in simulated time: any load is protected, and only a load that does not fit is throttled."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from checkpointd.daemon.status import ThrottleCause
from checkpointd.hypervisor.base import PAGE_SIZE, EndReason, SuspendState
from checkpointd.primary.machine import PrimaryState, flow_control, problems, sizing
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven
from checkpointd.util.fitness import OK, Evidence, Fitness
from tests.support.rigs.busy_guests import GIB, GIGABIT, MIB, RING, SECOND, Guest, Host, Load, SharedBudget
from tests.support.rigs.primary_machine import MS, kinds

HEAVY = Load(GIB, 2e9)
COPY = Load(GIB, 3e8, disk_rate=5e8)
IDLE = Load(MIB // 4, 1e9)
ALWAYS_PROTECTED = [PrimaryState.SYNCING, PrimaryState.PROTECTED]
each_failure = pytest.mark.parametrize(
    "failure", [e.SuspendDelayed(SuspendState.RUNNING, MS), e.StageFailed("EBUSY")], ids=["refusal", "error"]
)
each_schedule = pytest.mark.parametrize("interval", [OutputDriven(), Fixed(100 * MS)], ids=["output", "fixed"])


def protected(guest: Guest, link: float = GIGABIT) -> tuple[Host, Guest]:
    host = Host([guest], link)
    host.protect()
    host.run(3)  # until its output counts as clients
    return host, guest


def throttled(*, oversized: bool, limit_s: int = 5) -> tuple[Host, Guest]:
    """Return a guest that is suspended: after a checkpoint, or in the middle of an epoch of 8 arenas."""
    host, guest = protected(Guest(IDLE, max_output_delay_ns=limit_s * SECOND))
    guest.load = Load(GIB, 1e12) if oversized else HEAVY
    host.run(2)
    while not guest.suspended:
        host.run(0.01)
    assert guest.machine.flow.is_oversized == oversized
    return host, guest


def check_random_host(seed: int, most_guests: int) -> None:
    rng = random.Random(seed)

    def between(low: float, high: float) -> float:
        return math.exp(rng.uniform(math.log(low), math.log(high)))

    def load(ram: int) -> Load:
        disk_rate = rng.choice([0, 0, between(1e6, 3e9)])
        return rng.choice([IDLE, *3 * [Load(round(between(ram / 64, ram)), between(1e7, 1e11), disk_rate)]])

    link, count = between(GIGABIT / 100, GIGABIT * 25), rng.randint(1, most_guests)
    share = link / count
    rams = [max(round(share * between(1, 12) / MIB), 48) * MIB for _ in range(count)]
    schedules: list[IntervalPolicy] = [OutputDriven(), Fixed(20 * MS), Fixed(100 * MS), Fixed(SECOND)]
    guests = [
        Guest(
            load(ram),
            ram,
            rng.choice([32, 128]) * MIB,
            round(between(MS / 5, 50 * MS)),
            rng.choice(schedules),
            max_output_delay_ns=0,  # test_delay_bound.py has the loads that do not fit within a limit
        )
        for ram in rams
    ]
    for guest in guests:
        guest.think_ns = 50 * MS  # or quiet guests would take most of the test's time
    host = Host(guests, link, round(between(MS / 10, 20 * MS)))
    part_s = 8 * MIB / share + host.round_trip_ns / SECOND + 0.01
    host.protect(within_s=(3 * max(rams) / (8 * MIB) + 8) * (part_s + RING / share))
    for _ in range(4):  # bursts, and a link that changes its speed
        for guest in guests:
            guest.load = load(guest.ram)
        host.link = link * between(0.1, 2)
        host.run(between(0.01, 3))
    host.link = link
    host.measure(0)
    deadline = host.now + 4 * ((max(rams) + RING) / (8 * MIB) * part_s + 1) * SECOND
    while not all(len(guest.waits) >= 3 and guest.work_ns for guest in guests):
        assert host.now < deadline, "a guest starves"
        host.run(0.5)
    for guest in guests:
        assert (guest.states, guest.log) == (ALWAYS_PROTECTED, [])


@pytest.mark.parametrize("seed", range(8))
def test_any_load_on_any_link_is_protected_and_served(seed: int) -> None:
    check_random_host(seed, most_guests=2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [101, 104, 105])
def test_any_number_of_busy_guests_is_protected_and_served(seed: int) -> None:
    check_random_host(seed, most_guests=11)


def test_sync_of_32_gib_of_busy_memory_takes_three_passes_and_serves_clients() -> None:
    guest = Guest(Load(32 * GIB, 4e9), 32 * GIB, suspend_ns=5 * MS)
    Host([guest], 10 * GIGABIT).protect()
    assert guest.sent < 3.1 * guest.ram
    assert max(guest.waits) < SECOND / 2


def test_planted_ceiling_that_never_falls_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "CONVERGENCE", 0)
    with pytest.raises(AssertionError, match="does not complete"):
        Host([Guest(HEAVY)]).protect(within_s=60)


@each_schedule
@pytest.mark.parametrize(("load", "cause"), [(HEAVY, ThrottleCause.MEMORY), (COPY, ThrottleCause.DISKS)])
def test_throttle_bounds_the_wait_and_uses_the_link(load: Load, cause: ThrottleCause, interval: IntervalPolicy) -> None:
    host, guest = protected(Guest(load, interval=interval))
    sent = guest.sent
    host.measure(5)
    assert max(guest.waits) <= 250 * MS
    assert guest.sent - sent > 0.8 * 5 * GIGABIT
    status = guest.machine.flow.status(host.now)
    assert status
    assert (status.cause, status.at_limit) == (cause, False)
    assert status.share == pytest.approx(1 - guest.work_ns / (5 * SECOND), abs=0.03)
    assert status.bytes_per_s == pytest.approx(GIGABIT, rel=0.05)


@pytest.mark.representative
@each_schedule
@pytest.mark.parametrize(
    ("load", "link"),
    [
        (Load(4 * MIB, 1e10), GIGABIT / 20),  # what the suspend itself dirties
        (Load(GIB, 0.8 * GIGABIT), GIGABIT),
        (Load(disk_rate=0.8 * GIGABIT), GIGABIT),
        (Load(52 * MIB, 5e9), 10 * GIGABIT),  # a Java service
    ],
)
def test_guest_that_fits_is_not_throttled(load: Load, link: float, interval: IntervalPolicy) -> None:
    host, guest = protected(Guest(IDLE, ram=256 * MIB, interval=interval), link)
    guest.load = load
    host.measure(3)
    assert not guest.throttles


@each_schedule
def test_throttle_begins_and_ends_with_the_load(interval: IntervalPolicy) -> None:
    host, guest = protected(Guest(IDLE, interval=interval))
    guest.load = HEAVY
    host.measure(3)
    assert max(guest.waits) <= 1.1 * SECOND
    guest.load = IDLE
    host.run(0.2)
    host.measure(2.1)
    assert (guest.throttles, guest.suspended, guest.machine.flow.status(host.now)) == (0, False, None)


@pytest.mark.parametrize("suspend_ms", [5, 50])
def test_pages_that_each_resume_dirties_do_not_sustain_the_throttle(suspend_ms: int) -> None:
    host, guest = protected(Guest(HEAVY, 256 * MIB, 32 * MIB, suspend_ms * MS, thaw_bytes=19 * MIB))
    guest.load = IDLE
    host.run(4)
    host.measure(3)
    assert not guest.throttles
    guest.load = HEAVY
    host.measure(3)
    assert guest.throttles


def test_busy_guest_at_most_doubles_the_wait_of_a_quiet_neighbour() -> None:
    quiet, busy = Guest(IDLE, ram=64 * MIB), Guest(IDLE, ram=256 * MIB)
    host = Host([quiet, busy])
    host.protect()
    host.measure(1)
    alone, busy.load = max(quiet.waits), HEAVY
    host.measure(3)
    assert max(quiet.waits) <= 2 * alone
    assert busy.throttles
    assert not quiet.throttles


@pytest.mark.representative
@pytest.mark.parametrize("oversized", [False, True])
@pytest.mark.parametrize(
    "event",
    [
        e.StopRequested(),
        e.DetachRequested(),
        e.PeerShutdownRequested(),
        e.ReplicaRejected("audit"),
        e.ReplicaUnreadable(problems.STALLED),
        e.HelloAcked(same_process=False, has_image=False),
        e.RefusedReceived("storage", ""),
        e.VolumeFailed(problems.STALLED),
        e.Unprotectable(problems.STALLED),
        e.GuestEnded(EndReason.CRASH),
    ],
    ids=lambda event: type(event).__name__,
)
def test_end_of_replication_resumes_the_guest_at_once(event: e.PrimaryEvent, oversized: bool) -> None:
    host, guest = throttled(oversized=oversized)
    assert guest.machine.handle(event, host.now)[0] == e.ResumeGuest()


@pytest.mark.representative
@pytest.mark.parametrize("oversized", [False, True])
@pytest.mark.parametrize("heartbeats", [False, True], ids=["lost", "hung"])
def test_guest_is_not_kept_suspended_for_a_secondary_without_progress(heartbeats: bool, oversized: bool) -> None:
    host, guest = throttled(oversized=oversized)
    host.link, host.heartbeats = 0, heartbeats
    host.run(5.2)
    host.measure(10)
    assert guest.work_ns == 10 * SECOND
    assert (e.SendInvalidate in kinds(guest.log)) == heartbeats
    host.link, host.heartbeats = GIGABIT, True
    guest.load = HEAVY  # a burst of 1 GiB takes longer than --max-output-delay, so such a guest is not admitted
    host.protect()


def test_short_outage_under_load_keeps_the_replica() -> None:
    host, guest = throttled(oversized=False)
    host.link, host.heartbeats = 0, False
    host.run(4)
    host.link, host.heartbeats = GIGABIT, True
    host.run(10)
    assert guest.states == [*ALWAYS_PROTECTED, PrimaryState.DISCONNECTED, PrimaryState.PROTECTED]


def outage(load: Load, seconds: int, limit_s: int) -> Guest:
    """Return a guest 11 s after an outage of the link."""
    host, guest = protected(Guest(IDLE, ram=GIB, interval=Fixed(100 * MS), max_output_delay_ns=limit_s * SECOND))
    guest.load = load
    host.run(2)
    host.link, host.heartbeats = 0, False
    host.run(seconds)
    host.link, host.heartbeats = GIGABIT, True
    host.measure(11)
    return guest


@pytest.mark.parametrize(("rate", "seconds"), [(2e9, 8), (1e12, 8), (GIGABIT / 2, 20)])
def test_backlog_of_a_long_outage_is_sent_as_one_epoch(rate: float, seconds: int) -> None:
    guest = outage(Load(GIB, rate), seconds, limit_s=seconds + 15)
    assert e.SendInvalidate not in kinds(guest.log)
    assert guest.machine.state is PrimaryState.PROTECTED
    assert guest.waits


def test_clients_do_not_wait_for_a_backlog_that_outlasts_the_limit() -> None:
    guest = outage(HEAVY, 8, limit_s=5)
    assert PrimaryState.INVALIDATING in guest.states
    assert max(guest.waits) < 10 * SECOND  # the outage, and the grace after it


@each_failure
def test_passing_failure_under_load_keeps_the_protection(failure: e.PrimaryEvent) -> None:
    host, guest = throttled(oversized=False, limit_s=15)  # the guest dirties all of its memory meanwhile
    guest.failures = 5 * [failure]
    host.run(12)
    assert guest.states == ALWAYS_PROTECTED


@each_failure
def test_lasting_failure_under_load_releases_output(failure: e.PrimaryEvent) -> None:
    host, guest = throttled(oversized=False)
    guest.failures = 5 * [failure]
    while not guest.machine.flow.is_oversized:
        host.run(0.01)
    guest.failures = 1000 * [failure]
    host.run(16)
    assert e.SendInvalidate in kinds(guest.log)


def test_deferred_sync_does_not_keep_the_guest_suspended() -> None:
    host = Host([guest := Guest(HEAVY, 256 * MIB)])
    while not (guest.suspended and guest.part):
        host.run(0.01)
    host.link = 0
    for _ in range(40):
        guest.inbox.append((host.now, e.Deferred(guest.part.epoch, guest.part.part)))
        host.measure(0.5)
    assert guest.work_ns == SECOND / 2
    host.link = GIGABIT
    host.protect()


def test_yield_waits_for_a_large_part_on_a_shared_link() -> None:
    host, guest = protected(Guest(IDLE, ram=256 * MIB), GIGABIT / 11)
    guest.load = Load(100 * MIB, 1e12)
    unfit = Fitness(OK, OK, Evidence.of(problems.STALLED))
    guest.inbox.append((host.now, e.FitnessChanged(unfit, Fitness(OK, OK, OK))))
    host.run(22)
    assert guest.states == [*ALWAYS_PROTECTED, PrimaryState.HANDED_OVER]
    assert e.SwitchoverFailed not in kinds(guest.log)


@pytest.mark.parametrize("oversized", [False, True])
def test_switchover_completes_under_load(oversized: bool) -> None:
    host, guest = throttled(oversized=oversized, limit_s=30)
    guest.inbox.append((host.now, e.SwitchoverRequested()))
    host.run(12 if oversized else 0.5)
    assert (guest.machine.state, guest.suspended) == (PrimaryState.HANDED_OVER, True)


@pytest.mark.representative
@pytest.mark.parametrize("limit", [0, 0.3, 0.8])
def test_max_throttle_keeps_the_speed_and_loses_protection_until_the_load_ends(limit: float) -> None:
    host, guest = protected(Guest(IDLE, max_throttle=limit))
    guest.load = HEAVY
    host.measure(60)
    assert guest.work_ns >= 0.95 * (1 - limit) * 60 * SECOND
    assert max(guest.waits) < 7 * SECOND
    assert guest.machine.state is PrimaryState.SYNCING
    status = guest.machine.flow.status(host.now)
    assert status
    assert status.at_limit
    guest.load = IDLE
    host.protect()


def test_max_throttle_above_the_need_changes_nothing() -> None:
    host, guest = protected(Guest(Load(GIB, 2 * GIGABIT), max_throttle=0.9))
    host.measure(10)
    assert max(guest.waits) <= 250 * MS
    assert guest.states == ALWAYS_PROTECTED


def test_reload_of_max_throttle_ends_a_suspension() -> None:
    host, guest = throttled(oversized=True)
    changed = e.PolicyChanged(replace(guest.machine.policy, max_throttle=0))
    assert guest.machine.handle(changed, host.now) == [e.ResumeGuest()]


def test_pages_that_the_guest_has_not_dirtied_do_not_keep_it_suspended() -> None:
    host, guest = throttled(oversized=True)
    flow, part = guest.machine.flow, e.Staged(0, pages=1 << 15, left=1 << 18)
    for _ in range(18):
        flow.precopied(part, host.now)
    assert flow.resume_at <= host.now


@each_schedule
def test_pages_are_hot_only_while_the_guest_fits_its_window(interval: IntervalPolicy) -> None:
    host, guest = protected(Guest(IDLE, interval=interval))
    for load in (HEAVY, IDLE):
        guest.load, hot = load, 0
        host.run(1)
        for _ in range(20):
            host.run(0.1)
            hot += guest.hot > 0
        assert hot >= 19 if load is IDLE else hot == 0


def test_hot_pages_beyond_the_window_throttle_only_once_they_change() -> None:
    host, guest = protected(Guest(Load(4 * MIB, 1e9), interval=Fixed(100 * MS)))
    flow = guest.machine.flow
    flow.hot.reset()
    flow.hot.keep_log, guest.hot = True, 3 * flow.window.nbytes // PAGE_SIZE
    flow.hot.checkpointed(guest.hot, guest.hot, 0)
    host.measure(1)
    assert guest.hot * PAGE_SIZE > 2 * flow.window.nbytes
    assert not guest.throttles
    guest.load = Load(guest.hot * PAGE_SIZE, 1e9)
    host.measure(0.25)
    assert guest.throttles
    host.run(1)
    assert (guest.hot, guest.states, guest.log) == (0, ALWAYS_PROTECTED, [])


# ---------------------------------------------------------------- long epochs

BATCH = Load(18 * MIB, 2e9)  # between the two windows of 1 Gb/s


@pytest.mark.parametrize("probe_s", [3, 5, 1000])
def test_batch_job_keeps_its_speed_beside_occasional_output(probe_s: int) -> None:
    host, guest = protected(Guest(BATCH, think_ns=probe_s * SECOND))
    host.measure(20)
    assert guest.work_ns > 0.9 * 20 * SECOND
    assert max(guest.waits, default=0) <= 500 * MS


@pytest.mark.parametrize("load", [BATCH, HEAVY])
def test_first_client_waits_for_two_long_epochs_and_then_shortens_them(load: Load) -> None:
    host, guest = protected(Guest(load, think_ns=1000 * SECOND))
    guest.think_ns = guest._next_request = 0
    host.measure(5)
    assert 150 * MS < max(guest.waits) <= 500 * MS
    host.measure(3)
    assert max(guest.waits) <= 250 * MS


def test_wait_is_bounded_when_deltas_stop_working() -> None:
    host, guest = protected(Guest(IDLE, arena=GIB, think_ns=2 * SECOND))
    guest.load, guest.delta_share = Load(450 * MIB, 4e9), 0.01
    host.run(5)
    assert guest.machine.flow.window.nbytes > 100 * MIB
    guest.delta_share = 1
    host.measure(15)
    assert max(guest.waits) < 3.5 * SECOND
    assert (guest.states, guest.log) == (ALWAYS_PROTECTED, [])


def test_start_of_colo_ends_long_epochs() -> None:
    host, guest = protected(Guest(BATCH, think_ns=1000 * SECOND))
    guest.machine.handle(e.ColoChanged(active=True), host.now)
    assert guest.machine.flow.window.target_ns == 100 * MS


def test_fixed_interval_has_no_long_epochs() -> None:
    _, guest = protected(Guest(HEAVY, interval=Fixed(100 * MS), think_ns=1000 * SECOND))
    assert guest.machine.flow.window.target_ns == 100 * MS


@pytest.mark.parametrize("apply_rate", [1.5 * GIGABIT, 5e8])
def test_sync_uses_the_link_while_the_secondary_applies_a_part(apply_rate: float) -> None:
    host = Host([guest := Guest(IDLE, ram=2 * GIB, arena=32 * MIB)], apply_rate=apply_rate)
    host.protect()
    assert guest.sent > 0.95 * GIGABIT * host.now / SECOND


# ---------------------------------------------------------------- the buffers' budget


def compete(seed: int, guests: int) -> None:
    rng = random.Random(seed)
    host = Host([Guest(IDLE, 512 * MIB, 32 * MIB, think_ns=300 * MS) for _ in range(guests)], guests * 10 * GIGABIT)
    budget = SharedBudget(host, rng.randint(200, 300) * guests * MIB, rng)
    host.protect()
    for _ in range(4):
        for guest in host.guests:
            guest.load = rng.choice([IDLE, Load(rng.randint(40, 400) * MIB, 1e9), Load(400 * MIB, 1e10, 1e8)])
        budget.run(rng.uniform(0.3, 2))
    for guest in host.guests:
        guest.load = Load(400 * MIB, 2e9)
    host.measure(0)
    budget.run(5)
    totals = [each.sizes.total * PAGE_SIZE for each in budget.sizings]
    assert 190 * MIB < 0.95 * max(totals) < min(totals)
    for guest in host.guests:
        assert (guest.states, guest.log) == (ALWAYS_PROTECTED, [])
        assert guest.work_ns
        assert max(guest.waits) < SECOND
        guest.load = IDLE
    budget.run(2)
    assert all(each.sizes == each.least for each in budget.sizings)


@pytest.mark.parametrize(("seed", "guests"), [(0, 2), (1, 3), pytest.param(2, 10, marks=pytest.mark.slow)])
def test_competing_guests_share_the_budget_stay_protected_and_return_their_memory(seed: int, guests: int) -> None:
    compete(seed, guests)


def test_planted_grant_that_ignores_the_neighbours_reservations_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    grant = sizing.BudgetShare.grant
    monkeypatch.setattr(
        sizing.BudgetShare,
        "grant",
        lambda self, others, *memory: grant(self, [each._replace(reserved=0) for each in others], *memory),
    )
    with pytest.raises(AssertionError, match="budget is exceeded"):
        compete(1, 3)
