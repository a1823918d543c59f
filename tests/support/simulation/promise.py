"""Rounds of partial failures, which check what each level promises (docs/design/testing.md, "The promise").

The reports come from the product's predicate. What they are checked against comes from the client and the injected
faults, and never from a host's fitness or from a state machine.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import NamedTuple

from checkpointd.daemon.states import GuestState
from tests.support.simulation.event_loop import SECOND, TICK, require
from tests.support.simulation.host import HANG_NS, Host
from tests.support.simulation.pair import PairHost
from tests.support.simulation.primary import POLICY
from tests.support.simulation.schedules import MODES, Fault, apply_all, draw
from tests.support.simulation.world import World

DETECTION = 20.0  # s; the longest time in docs/design/fitness.md and docs/design/health.md
REPLACEMENT = 25.0  # s more, in which an unfit standby is replaced
TAKEOVER = 30.0  # s from a power failure until the client must be served again
PROBE_DELAY = 1.5  # s; the most that a probe is late
RECENT_NS = 5 * SECOND  # a fault justifies a move if it has ended no earlier than this before the host's last reply
HOLD_DOWN_NS = POLICY.hold_down_ns - TICK * SECOND  # the secondary dates a handover by its last tick
STARTS = ("guest resumes from the replica", "guest boots")

PARTIAL = (
    Fault(4, "uplink {host} down", "uplink {host} up"),
    Fault(2, "storage {host} hangs", "storage {host} works"),
    Fault(2, "storage {host} fails", "storage {host} works"),  # also a full thin pool
    Fault(2, "state-dir {host} dead", "state-dir {host} works"),
    Fault(1, "state-dir {host} on-reserve", "state-dir {host} works"),
    Fault(1, "uplink {host} down; uplink {other} down", "uplink {host} up; uplink {other} up"),
    Fault(2, "uplink {host} down; uplink {other} up", "uplink {host} up; uplink {other} down"),
    Fault(1, "storage {host} hangs; storage {other} hangs", "storage {host} works; storage {other} works"),
    Fault(4, "cut {links}", "reconnect {links}"),
    Fault(2, "freeze {host} {process}", "thaw {host} {process}"),
    Fault(1, "drop {message}", "deliver {message}"),
)
FAULTS = {
    "pair": PARTIAL,
    "cluster": (
        *PARTIAL,
        Fault(2, "etcd-alarm raised", "etcd-alarm cleared"),
        Fault(1, "quorum lost", "quorum regained"),
        Fault(2, "cut {host} - all etcd", "reconnect {host} - all etcd"),
        Fault(1, "uplink {host} down; cut {host} - all etcd", "uplink {host} up; reconnect {host} - all etcd"),
        Fault(2, "freeze {host} agent", "thaw {host} agent"),
        Fault(1, "kill {host} agent", "start-agent {host}"),
        Fault(2, "etcd-stop w", "etcd-start w"),
        Fault(1, "etcd-stop {host}", "etcd-start {host}"),
        Fault(2, "etcd-cut {host} w peer client", "etcd-reconnect {host} w peer client"),
        Fault(1, "etcd-cut {host} w peer", "etcd-reconnect {host} w peer"),
        Fault(1, "etcd-cut {host} w client", "etcd-reconnect {host} w client"),
        Fault(1, "etcd-cut {host} {other} peer client", "etcd-reconnect {host} {other} peer client"),
    ),
}
DISKS_EVERY = 5  # seeds, of which the last has a guest in --mode disks
# The machines of etcd's members, by seed. The first one of each is the first leader.
MEMBERS = ("a b w", "b w a", "a b c", "w a b", "a w x", "a b c w x")


def faults_of(host: Host) -> set[str]:
    present = {
        "damaged": host.domain is not None and host.domain.damaged,
        "storage": host.storage != "works",
        "state directory": host.store.condition == "dead",
        "uplink": not host.uplink,
    }
    return {fault for fault, is_present in present.items() if is_present}


def is_unfit(host: Host) -> bool:
    return bool(faults_of(host))


class _Yield(NamedTuple):
    time_ns: int
    for_storage: bool


class MoveOracle:
    """Checks each start of the guest: that it has a cause, a better host, and respects the hold-down."""

    def __init__(self, world: World) -> None:
        self.counts = Counter[str]()
        self._world = world
        self._owner = world.hosts[0]
        self._fault_ns = dict.fromkeys(world.hosts, 0)  # when each was last unfit, or unresponsive
        self._outage_ns = dict.fromkeys(world.hosts, -RECENT_NS)  # when each last had a fault that stops a guest
        self._began_ns: dict[Host, dict[str, int]] = {host: {} for host in world.hosts}  # of each present fault
        self._handover: _Yield | None = None  # by the present owner
        self._last: _Yield | None = None  # that has brought the guest to it
        world.listeners.append(self._on_event)
        self._sample()

    def _sample(self) -> None:
        self._world.after(TICK, self._sample)
        self._observe()

    def _observe(self) -> None:
        world = self._world
        for host in world.hosts:
            failed = is_unfit(host)
            is_cut = any(channel == "replication" and host.name in ends for channel, *ends in world.network.cut)
            if failed or is_cut or "engine" in host.frozen or not host.powered:
                self._fault_ns[host] = world.now
            has_failed_disk = host.storage == "fails" or host.storage_has_hung_for(HANG_NS / SECOND)
            if has_failed_disk or (host.domain and host.domain.damaged) or not host.uplink:
                self._outage_ns[host] = world.now
            self._began_ns[host] = {fault: self._began_ns[host].get(fault, world.now) for fault in faults_of(host)}

    def _on_event(self, entry: str) -> None:
        name, _, event = entry.partition(": ")
        if event in STARTS:
            self._on_start(self._world.host(name))
        elif (name, event) == (self._owner.name, "guest paused") and self._owner.domain and self._owner.domain.handover:
            self._on_handover()
        elif event == "guest unpaused":
            self._owner, self._handover = self._world.host(name), None

    def _on_handover(self) -> None:
        now, owner, last = self._world.now, self._owner, self._last
        assert owner.record.peer is not None
        standby = self._world.host(owner.record.peer.host)
        self._observe()
        require(self._has_cause(), f"needless move: {owner} yields, and has no fault")
        unfit_for = (now - min(self._began_ns[standby].values(), default=now)) / SECOND
        require(unfit_for < PROBE_DELAY + 2, f"futile move: {standby} has been unfit for {unfit_for:.1f} s")
        assert owner.domain is not None
        assert owner.domain.handover is not None
        fault = owner.domain.handover.fault
        self._handover = this = _Yield(now, fault is not None and fault.resource == "storage")
        can_serve = now - self._outage_ns[owner] >= RECENT_NS
        if last and can_serve and (last.for_storage or not this.for_storage):  # see docs/design/switchover.md
            require(now - last.time_ns >= HOLD_DOWN_NS, f"hold-down: {owner} yields too soon after the last move")

    def _on_start(self, host: Host) -> None:
        require(self._has_cause(), f"needless move: {host} starts the guest, and {self._owner} has had no fault")
        self.counts["yields" if self._handover else "failovers"] += 1
        self._owner, self._last, self._handover = host, self._handover, None

    def _has_cause(self) -> bool:
        return self._fault_ns[self._owner] >= self._world.oracles.last_reply_ns - RECENT_NS


def check_round(mode: str, seed: int) -> Counter[str]:
    """Run one round, and return what has happened in it. If the guest is reported at its level, the round is repeated,
    so that each of its hosts loses power in the same situation. Raises as explore() does.
    """
    counts = play_round(mode, seed, "owner")[1]
    if not counts["not protected"]:
        play_round(mode, seed, "standby")
    return counts


def play_round(mode: str, seed: int, victim: str, faults: str = "") -> tuple[World, Counter[str]]:
    """`victim`: "owner" or "standby". `faults`: commands that take the place of the random faults."""
    level = GuestState.MIRRORED if seed % DISKS_EVERY == DISKS_EVERY - 1 else GuestState.PROTECTED
    world = MODES[mode].create(seed, "mode disks" if level is GuestState.MIRRORED else "")
    with world.reporting(f"Seed {seed}. Replay it with: python -m tests.support.simulation promise {mode} {seed}"):
        apply_all(world, world.schedule_rng.choice(MODES[mode].configurations))
        if mode == "cluster":
            world.apply(f"etcd-members {MEMBERS[seed % len(MEMBERS)]}")
        require(_await_report(world, level, DETECTION), f"liveness: a healthy guest is not reported as {level}")
        world.run(2)
        moves = MoveOracle(world)
        _restart_primaries(world)
        apply_all(world, faults)
        world.run((0 if faults else _inject(world, FAULTS[mode])) + DETECTION)
        reporters = _await_report(world, level, REPLACEMENT)
        counts = moves.counts + Counter([level.value if reporters else "not protected"])
        if reporters:
            world.log(f"{level}, according to {', '.join(reporters)}")
            _verify(world, level, victim)
    return world, counts


def _inject(world: World, faults: tuple[Fault, ...]) -> float:
    """Schedule up to three faults, each of which lasts, ends or flaps. Return the seconds until the last change."""
    rng, last = world.schedule_rng, 0.0
    for host in world.hosts:
        host.probe_interval = rng.uniform(0, PROBE_DELAY)
    for fault in rng.choices(faults, [fault.weight for fault in faults], k=rng.randint(1, 3)):
        fields, time = draw(world), rng.choice((0, 3, 20)) * rng.random()
        period = rng.choice((1, 4, 10, 20))
        for change in range(rng.choice((1, 1, 1, 2, 2, 5, 6))):
            world.after(time, partial(apply_all, world, (fault.commands, fault.repair)[change % 2].format_map(fields)))
            last, time = max(last, time), time + period * rng.uniform(0.5, 1.5)
    return last


def _restart_primaries(world: World) -> None:
    """Protect a pair's guest again after each move, as its operator would."""
    world.after(2, partial(_restart_primaries, world))
    for host in world.hosts:
        if isinstance(host, PairHost) and host.domain and host.other.powered and not host.other.domain:
            host.start_primary()


def _await_report(world: World, level: GuestState, seconds: float) -> list[str]:
    """Return who is the first to report the guest at a level within this time."""
    for _ in range(round(seconds)):
        if reporters := [each for host in world.hosts for each in host.reports_protected(level)]:
            return reporters
        world.run(1)
    return []


def _verify(world: World, level: GuestState, victim: str) -> None:
    serving = world.serving(4 * TICK)
    require(serving, f"promise: the guest is reported as {level}, and does not reply")
    owner, start = serving[0], len(world.history)
    assert owner.record.peer is not None
    world.apply(f"power-off {owner if victim == 'owner' else owner.record.peer.host}")
    for _ in range(round(TAKEOVER)):
        if serving := world.serving(1):
            break
        if isinstance(owner, PairHost) and owner.world.fence_delay_ns is None:
            owner.force_standalone()  # --on-peer-loss block waits for the operator
    require(serving, f"promise: the guest does not survive the loss of its {victim}")
    booted = any(entry.endswith("guest boots") for entry in world.history[start:])
    may_boot = level is GuestState.MIRRORED and victim == "owner"
    require(may_boot or not booted, f"promise: the guest has lost its memory with its {victim}")
