"""Schedules whose faults become permanent (docs/design/testing.md, "Permanent faults"), after the liveness mode of
TigerBeetle's simulator.

The oracle reads the injected faults, the client's replies, the copies of the guest, the hosts' stable storage and
etcd's record, and no state machine. If a working host has every confirmed write, the guest must serve.
"""

from __future__ import annotations

import random
from enum import Enum
from functools import partial

from checkpointd.ha.term import Cause
from tests.support.simulation.cluster import Cluster, ClusterHost
from tests.support.simulation.event_loop import SECOND, TICK, require
from tests.support.simulation.host import Host
from tests.support.simulation.network import Link
from tests.support.simulation.oracles import contains
from tests.support.simulation.pair import Pair, PairHost
from tests.support.simulation.schedules import LEVEL_SHARE, LEVELS, MODES, PAUSES, Fault, apply_all, create, draw, pause
from tests.support.simulation.world import World

BOUND = 120  # s until the guest must serve. A poweroff takes up to 60 of them, and a hung disk 15
FAULTS_MAX = 4  # in one schedule; with more, few would leave a working host
STABLE = 3  # s for which the guest must then serve
DISTURBANCE_NS = 20 * SECOND  # for which a fault can still cause the removal of a standby; a hung disk takes 15 s
HANDOVER_WAIT = 5  # s for which the runbook lets a restarted secondary return the guest, before `xl create`
DETECTION_NS = 3 * SECOND // 2  # after which an owner has found that its storage hangs or fails
FLAP = 3  # s for which a flapping link is down; longer than a poll and than the peer timeouts
FLAP_PERIODS = (9, 25, 50)  # s; each is shorter than one of the product's waits


class Excuse(Enum):
    """Why safety forbids a start from a copy that happens to have every confirmed write."""

    OUTDATED = "The owner has continued without this copy, and cannot send its disks. It may have confirmed writes."
    OVERRIDDEN = "An operator has forced a failover. This copy may have later writes, so only `discard` replaces it."
    SPLIT_BRAIN = "A rolled-back standby has booted, and may have confirmed writes. Only `discard` chooses a copy."
    NO_ARBITER = "Without a quorum or a fence, the other host may be running the guest."
    ONE_OF_A_PAIR = "A host of a pair that has lost its memory cannot tell what the other has done since."
    POSSIBLY_OUTDATED = "The owner of a pair may have released output without the standby, and cannot send its disks."
    DAMAGED = "The guest has received I/O errors, so a standby that is down may have the only sound copy."
    PENDING_TAKEOVER = "The other host of a pair has begun to take the guest over, and may have run it or still do so."


# A schedule begins with one of these: during a hold-down, with a slow standby, or with neither.
BEGINNINGS = ("storage a hangs; wait 5; storage a works; recover", "storage b slow", "", "")
_SITE_FAILURE = "cut {running} - all replication; wait {instant}; power-off a; power-off b; {third}; reconnect a - all"
_RETURN = "reconnect b - all; power-on {host}; wait {seconds}"
_OWNER_RETURNS = "wait 5; power-on {running}"
_STANDBY_FAILS = "until-standby-is {step}; storage {standby} {storage}"
_BOOT_FAILS = "until-boot-term-of {standby}; storage {standby} {storage}"
_STEPS = ("claiming", "claimed", "promoting")  # the secondary's states in a takeover
SHARED = (
    Fault(5, "power-off {host}", "power-on {host}"),
    Fault(6, f"{_SITE_FAILURE}; {_RETURN}", "power-on a; power-on b"),
    Fault(3, f"{_SITE_FAILURE}; toolstack {{host}} fails; {_RETURN}; power-on a; power-on b"),
    Fault(3, f"{_SITE_FAILURE}; storage {{host}} fails; {_RETURN}; power-on a; power-on b"),
    Fault(4, "storage {running} fails", "storage {running} works"),
    Fault(3, "storage {running} hangs", "storage {running} works"),
    Fault(1, "storage {host} fails", "storage {host} works"),
    Fault(1, "storage {host} hangs", "storage {host} works"),
    Fault(2, "storage {running} {storage}; storage {standby} hangs; wait 20; storage {standby} works"),
    Fault(2, "storage {running} {storage}; wait 1.6; kill {standby} secondary", "storage {running} works"),
    Fault(4, "storage {host} slow", "storage {host} fast"),
    Fault(2, "storage {running} hangs; wait 5; storage {running} works; recover"),
    Fault(3, "uplink {running} down", "uplink {running} up"),
    Fault(2, "toolstack {host} fails", "toolstack {host} works"),
    Fault(1, "state-dir {host} dead", "state-dir {host} works"),
    Fault(2, "cut {host} - all", "reconnect {host} - all"),
    Fault(1, "cut {host} - all replication", "reconnect {host} - all replication"),
    Fault(1, "kill {host} secondary"),
    Fault(1, "kill {running} engine"),
    Fault(3, "client idle; wait 1; kill {running} engine; wait {instant}; power-off {running}", "client active"),
    Fault(1, "guest {running} reboot"),
)
FAULTS = {
    "pair": (
        *SHARED,
        Fault(2, "switchover {running}"),
        Fault(
            3,
            "storage {running} {storage}; wait 1.6; power-off {standby}; wait {seconds}; power-on {standby}",
            "storage {running} works",
        ),
        Fault(1, "fence-of {host} fails", "fence-of {host} works"),
        # The standby's takeover fails or hangs.
        Fault(2, f"power-off {{running}}; toolstack {{standby}} fails; {_OWNER_RETURNS}", "toolstack {standby} works"),
        Fault(
            3,
            f"power-off {{running}}; wait {{instant}}; storage {{standby}} {{storage}}; {_OWNER_RETURNS}",
            "storage {standby} works",
        ),
        Fault(3, "switchover {running}; wait {moment}; storage {standby} {storage}", "storage {standby} works"),
    ),
    "cluster": (
        *SHARED,
        Fault(2, "switchover-to {host}"),
        Fault(1, "guest {running} crash"),
        Fault(1, "drain {host}", "undrain {host}"),
        Fault(1, "quorum lost", "quorum regained"),
        Fault(2, "shut-down {host}", "power-on {host}"),
        Fault(
            5,
            "client {client}; shut-down {host}; wait {instant}; shut-down a; shut-down b; shut-down c; wait 15; "
            "power-on {host}",
            "power-on a; power-on b; power-on c",
        ),
        Fault(
            4,
            "snapshot a; snapshot b; snapshot c; wait {seconds}; power-off a; power-off b; power-off c; "
            "roll-back a; roll-back b; roll-back c; power-on {host}; wait {seconds}",
            "power-on a; power-on b; power-on c",
        ),
        Fault(
            3,
            "quorum lost; power-off {other}; wait 3; force-standalone {running}; wait {seconds}; quorum regained; "
            "wait 9; kill {running} agent",
            "start-agent {running}",
        ),
        Fault(
            2,
            "quorum lost; power-off a; power-off b; power-off c; power-on {host}; wait 3; force-standalone {host}; "
            "force-failover {host}; wait {seconds}; quorum regained",
        ),
        # The standby's takeover fails or hangs.
        Fault(2, f"power-off {{running}}; toolstack {{standby}} fails; {_OWNER_RETURNS}", "toolstack {standby} works"),
        Fault(1, "toolstack {standby} fails; switchover-to {standby}", "toolstack {standby} works"),
        Fault(4, f"power-off {{running}}; {_STANDBY_FAILS}; {_OWNER_RETURNS}", "storage {standby} works"),
        Fault(3, f"switchover-to {{standby}}; {_STANDBY_FAILS}", "storage {standby} works"),
        Fault(2, f"uplink {{running}} down; {_STANDBY_FAILS}", "uplink {running} up"),
        Fault(2, f"storage {{running}} {{storage}}; {_STANDBY_FAILS}", "storage {host} works"),
        # The new owner's storage fails after it has begun the term of a boot.
        Fault(
            3,
            f"power-off {{running}}; kill {{standby}} secondary; {_BOOT_FAILS}; {_OWNER_RETURNS}",
            "storage {standby} works",
        ),
        Fault(
            2,
            f"power-off {{running}}; toolstack {{standby}} fails; {_BOOT_FAILS}; {_OWNER_RETURNS}",
            "storage {standby} works; toolstack {standby} works",
        ),
        Fault(
            1,
            f"toolstack {{running}} fails; guest {{running}} crash; {_BOOT_FAILS}; toolstack {{running}} works",
            "storage {standby} works",
        ),
    ),
}


# The links that may flap, as the arguments of `cut`.
FLAPPING = {
    "pair": ("a - b",),
    "cluster": (
        *("{running} - {standby} agents", "{host} - all agents", "{running} - {standby} replication"),
        *("{running} - all etcd", "{standby} - all etcd", "{host} - all"),
    ),
}


def explore(mode: str, seed: int, *, flaps: bool = False) -> tuple[World, str]:
    """Apply random faults, make those permanent that are present at a random moment, and check the outcome. Then repair
    them, and wait for protection. Returns the world and the outcome. Raises as schedules.explore() does.

    `flaps`: a link also flaps for as long as the faults are permanent.
    """
    world = create(MODES[mode], seed)
    rng, faults, repairs, levels = world.schedule_rng, FAULTS[mode], [], random.Random(f"levels {seed}")
    command = f"{'flapping' if flaps else 'liveness'} {mode} {seed}"
    with world.reporting(f"Seed {seed}. Replay it with: python -m tests.support.simulation {command}"):
        apply_all(world, "on-peer-loss fence" if isinstance(world, Pair) else "")
        apply_all(world, rng.choice(BEGINNINGS))
        oracle = LivenessOracle(world)
        for fault in rng.choices(faults, [fault.weight for fault in faults], k=rng.randint(1, FAULTS_MAX)):
            if levels.random() < LEVEL_SHARE:
                change = levels.choices(LEVELS, [each.weight for each in LEVELS])[0]
                apply_all(world, change.commands.format_map(draw(world)))
                world.run(levels.choice(PAUSES[:5]))
            fields = draw(world) | {
                "instant": rng.choice((0, 0.1, 0.5, 1, 3)),
                "client": rng.choice(("idle", "active")),
                "storage": rng.choice(("fails", "hangs")),
                "moment": rng.uniform(0, 0.3) if isinstance(world, Pair) else 0,  # a switchover takes about as long
                "step": rng.choice(_STEPS) if isinstance(world, Cluster) else "",
                "third": "power-off c" if isinstance(world, Cluster) else "wait 0",
            }
            apply_all(world, fault.commands.format_map(fields))
            repairs.append(repair := [fault.repair.format_map(fields)])
            world.after(rng.choice(PAUSES[2:]) * rng.choice((1, 3, 10)), partial(_repair, world, repair))
            pause(world)
        for repair in repairs:
            repair.clear()
        if flaps:
            oracle.flap(rng.choice(FLAPPING[mode]).format_map(draw(world)), rng.choice(FLAP_PERIODS))
        outcome = oracle.check()
        world.apply("recover")
    return world, outcome


def _repair(world: World, commands: list[str]) -> None:
    apply_all(world, "; ".join(commands))


class LivenessOracle:
    """Create it before the first fault."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._disturbed_ns = -DISTURBANCE_NS  # when the owner last had a reason to continue without its standby
        self._ended_ns = -DISTURBANCE_NS  # when the guest was last down because it had crashed or rebooted
        self._standbys: list[Host] = []  # the hosts that could take over at the last sample
        self._since_ns = dict.fromkeys(world.hosts, -DISTURBANCE_NS)  # the last sample at which each host could not
        self._current: list[Host] = []  # those of them that had every confirmed write
        self._wasted: list[Host] = []  # those that were then dropped by an owner whose storage has not worked since
        self._repairs = {host: host.storage_repairs for host in world.hosts}  # a repair may not last until a sample
        self._in_session_ns: dict[Host, int] = {}  # the last sample at which a pair's standby had a replica's session
        self._secondaries: dict[Host, object] = {}  # the processes at that sample
        self._dropped: list[Host] = []  # those that have lost that ability without such a reason
        self._left_behind: set[Host] = set()  # another has run the guest with open output since they were standbys
        self._term, self._term_ns = 0, 0  # etcd's term at the last sample, and when it began
        self._flapping: set[Link] = set()
        self._sample()

    def flap(self, links: str, period: float) -> None:
        """Cut `links`, as in the command `cut`, for FLAP s at the end of every `period` s, until check() has its
        result. They count as working.
        """
        world, (name, direction, other, *channels) = self._world, links.split()
        world.publish(f"{links} flaps every {period} s")
        self._flapping = world.select(name, direction, other, channels) - world.network.cut

        def cut() -> None:
            if self._flapping:
                world.log("the flapping links are down")
                world.network.cut |= self._flapping
                world.after(FLAP, lambda: world.network.cut.difference_update(self._flapping))
                world.after(period, cut)

        world.after(period - FLAP, cut)

    def check(self) -> str:
        """Run without further faults or repairs. Return "serves", "no current copy" or the name of an Excuse."""
        world, start = self._world, len(self._world.history)
        world.publish("the faults are permanent")
        world.apply("client active")
        for host in world.hosts:
            if isinstance(host, ClusterHost):
                host.start_agent()  # as systemd does
        copies = {host: host.disk for host in world.hosts}
        memories = [host for host in world.hosts if self._has_memory(host) and self._can_run(host)]
        serves = self._await_service()
        world.network.cut -= self._flapping
        self._flapping = set()
        working = [host for host in world.hosts if self._can_run(host)]
        if any(entry.endswith("guest boots") for entry in world.history[start:]):
            lost = [host for host in memories if host in working and not self._excuse(host, had_memory=True)]
            require(not lost, f"liveness: the guest has booted, although {lost} had its memory")
        if serves:
            return "serves"
        wasted = [
            host for host in self._wasted if host in working and _has_arbiter(host) and not self._is_awaited(host)
        ]
        require(not wasted, f"liveness: the guest is on failed storage, and its owner has dropped {wasted}")
        is_current = world.oracles.is_current
        working = [host for host in working if not self._is_kept_empty(host)]
        excuses = {host: self._excuse(host) for host in working if is_current(host.disk) or is_current(copies[host])}
        for host, excuse in excuses.items():
            require(excuse, f"liveness: the guest does not serve, although {host} works and has every confirmed write")
        targets = [host for host in working if self._can_receive(host) and not self._excuse(host)]
        require(not targets, f"liveness: the guest does not serve, although its owner can send it to {targets}")
        return next((excuse.name for excuse in excuses.values() if excuse), "no current copy")

    def _await_service(self) -> bool:
        world, served = self._world, 0
        for second in range(BOUND + STABLE):
            for host in world.hosts:
                if isinstance(host, PairHost) and host.record.volumes:
                    _start_in_pair(host, second)
            serving = world.serving(1)
            served = served + 1 if serving and not any(map(_is_shutting_down, serving)) else 0
            if served == STABLE:
                return True
        return False

    # ------------------------------------------------------------ hosts and their copies

    def _is_up(self, host: Host) -> bool:
        """Return whether a host can read its disks, store its state, and reach the others."""
        is_cut = all(self._is_cut(host, other) for other in self._world.hosts if other is not host)
        has_storage = host.storage == host.store.condition == "works"
        return host.powered and has_storage and not (_is_shutting_down(host) or (is_cut and not _has_arbiter(host)))

    def _can_run(self, host: Host) -> bool:
        return self._is_up(host) and host.uplink and (host.domain is not None or not host.start_fails)

    def _is_kept_empty(self, host: Host) -> bool:
        """Return whether an operator has drained a host that is neither the guest's owner nor its standby. Its disks
        may be removed at any time, so it must not receive the only copy of later writes.
        """
        if not isinstance(host, ClusterHost) or host.domain or host in (*self._standbys, *self._dropped):
            return False
        etcd = host.world.etcd
        return bool(etcd.hosts[host.id].after_boot.drain) and host.id not in (etcd.record.owner, etcd.record.standby)

    def _can_receive(self, host: Host) -> bool:
        """Return whether the guest's owner can send a host a copy with every confirmed write."""
        if isinstance(host, PairHost):
            owner: Host = host.other
            has_primary = (host.other.engine or host.other.primary_due_ns) is not None
            is_sending = has_primary if owner.domain else owner.record.is_owner  # by an offline switchover
        else:
            assert isinstance(host, ClusterHost)
            owner, is_sending = _owner(host.world), True  # the agents also copy the disks of a guest that is down
        is_able = owner is not host and self._is_up(owner) and _has_arbiter(owner) and not self._is_cut(host, owner)
        return is_sending and is_able and self._world.oracles.is_current(owner.disk)

    def _is_cut(self, host: Host, other: Host) -> bool:
        return not self._world.network.connects("replication", host.name, other.name)

    def _has_memory(self, host: Host) -> bool:
        if domain := host.domain:
            is_latest = self._world.oracles.last_runner is host  # otherwise the other host may have replied since
            return is_latest and not domain.damaged and self._world.oracles.is_current(domain.memory)
        runs = any(each.domain or each.rebooting for each in self._world.hosts)  # it may just be ending
        is_current = (
            host.secondary is not None
            and host.secondary.has_checkpoint
            and self._world.oracles.is_current(host.secondary.acked)
        )
        return is_current and not runs and not self._world.has_guest_ended

    def _excuse(self, host: Host, *, had_memory: bool = False) -> Excuse | None:
        if not _has_arbiter(host) and self._needs_arbiter(host):
            return Excuse.NO_ARBITER
        if self._must_keep_standby(host):
            return Excuse.DAMAGED
        if isinstance(host, PairHost):
            return self._excuse_in_pair(host, had_memory=had_memory)
        assert isinstance(host, ClusterHost)
        owner = _owner(host.world)
        if host is owner or host in self._standbys or host in self._dropped:
            return None
        abandoned = host.world.oracles.abandoned
        if abandoned is not None and host.disk and contains(host.disk, abandoned):
            return Excuse.SPLIT_BRAIN
        own = set(host.record.generations)
        if host.world.oracles.overridden and own and own.isdisjoint(owner.record.generations):
            return Excuse.OVERRIDDEN
        if not (self._can_receive(host) or self._must_return(owner, host)):
            return Excuse.OUTDATED
        return Excuse.DAMAGED if self._must_keep_standby(owner) else None

    def _must_return(self, owner: ClusterHost, former: ClusterHost) -> bool:
        """Return whether `owner` has lost its storage before the guest that it has taken from `former` has run there,
        and is able to give it back. It need not once it has named a third host as the standby of the stopped guest.
        """
        world, since = owner.world, []
        for record in reversed(world.etcd.history):
            if record.owner != owner.id:
                break
            since.append(record)
        if record.owner != former.id or world.oracles.last_runner is owner or owner.storage == "works":
            return False
        if any(
            each.cause in (Cause.FORCED, Cause.RELINQUISH) or each.standby not in (None, former.id) for each in since
        ):
            return False
        is_able = owner.powered and owner.store.condition == "works" and _has_arbiter(owner)
        return is_able and former in owner.reachable_agents()

    def _needs_arbiter(self, host: Host) -> bool:
        """Return False if a host runs the guest as its owner, and has no standby or one that can acknowledge."""
        if not (host.domain and host.record.is_owner) or host.domain.held:
            return True
        if not isinstance(host, ClusterHost):
            return host.record.replicated and host.domain.buffering  # without an arbiter, the peer is unreachable
        if host.record.term_record != host.world.etcd.record:
            return True
        standby = _standby(host.world)
        if standby is None:
            return False
        return not self._is_up(standby) or self._is_cut(host, standby) or standby.record.has_claim

    def _must_keep_standby(self, host: Host) -> bool:
        """Return whether the guest has received I/O errors on a host, and its standby may have a copy without them."""
        if not (host.domain.damaged if host.domain else host.rebooting and host.ended_damaged):
            return False
        if isinstance(host, ClusterHost):
            standby: Host | None = _standby(host.world)
        else:
            assert isinstance(host, PairHost)
            standby = host.other if host.record.replicated else None
        if standby is None:
            return False
        return standby in self._standbys or not standby.powered or self._is_cut(host, standby)

    def _excuse_in_pair(self, host: PairHost, *, had_memory: bool) -> Excuse | None:
        other = host.other
        replies = other.powered and not self._is_cut(host, other)
        has_replica = other.promotable_replica() is not None
        can_cancel = replies and other.store.condition == "works"  # a claim whose write has failed may be on the disk
        if host.domain and host.domain.handover and not can_cancel:
            return Excuse.PENDING_TAKEOVER
        if host.domain is None:
            is_claim_stuck = other.store.durable.has_claim and other.store.condition != "works"
            if is_claim_stuck or (has_replica and not can_cancel):
                return Excuse.PENDING_TAKEOVER
        if had_memory or self._has_memory(host) or host in self._dropped or (replies and host in self._standbys):
            return None
        is_owner = host.record.is_owner and host.record.term >= other.record.term
        if is_owner and (replies or not host.record.replicated):
            return None
        if self._can_receive(host):
            return None
        if not replies:
            return Excuse.ONE_OF_A_PAIR
        has_moved = host.record.is_owner and host.world.oracles.last_runner is other  # perhaps between two samples
        if other.domain or has_moved or host in self._left_behind:
            return Excuse.OUTDATED
        if self._can_run(other):
            return None
        if host.record.is_owner:
            return None if can_cancel else Excuse.PENDING_TAKEOVER
        if not other.record.is_owner or other.record.never_ran:
            return None
        # Neither host stores that output was released, so only the owner's volume can rule out a later write.
        return None if self._is_up(other) else Excuse.POSSIBLY_OUTDATED

    # ------------------------------------------------------------ the loss of a standby

    def _sample(self) -> None:
        world = self._world
        world.after(TICK / 10, self._sample)
        if self._is_disturbed():
            self._disturbed_ns = world.now
        if world.has_guest_ended or any(host.rebooting for host in world.hosts):
            self._ended_ns = world.now
        elif world.guest_ended_ns is not None:  # a reboot can begin and end between two samples
            self._ended_ns = max(self._ended_ns, world.guest_ended_ns)
        standbys = [host for host in world.hosts if host.promotable_replica() is not None]
        for host in self._standbys:
            has_taken_over = host.store.durable.is_owner or host.store.durable.has_claim
            if host in standbys or has_taken_over:
                continue
            is_obsolete = self._ended_ns > self._since_ns[host]  # its replica was of the domain that has ended
            if world.now - max(self._disturbed_ns, self._ended_ns if is_obsolete else -DISTURBANCE_NS) > DISTURBANCE_NS:
                world.log(f"{host} can no longer take over, and nothing has required that")
                self._dropped.append(host)
            if self._is_only_sound_copy(host):
                world.log(f"{host} can no longer take over, although the owner's storage has failed")
                self._wasted.append(host)
        if isinstance(world, Cluster) and world.etcd.record.term != self._term:
            self._wasted += self._returned_to_failed_storage(world)
            self._term, self._term_ns = world.etcd.record.term, world.now
        self._since_ns |= {host: world.now for host in world.hosts if host not in standbys}
        unblocked = [host for host in world.hosts if host.domain and not (host.domain.buffering or host.domain.held)]
        self._left_behind = set(world.hosts if unblocked else self._left_behind) - {*standbys, *unblocked}
        self._current = [host for host in standbys if world.oracles.is_current(host.promotable_replica())]
        repairs, self._repairs = self._repairs, {host: host.storage_repairs for host in world.hosts}
        if any(each.domain and (each.storage == "works" or each.storage_repairs > repairs[each]) for each in repairs):
            self._wasted = []
        for host in standbys:
            if isinstance(host, PairHost) and host.other.engine and host.other.engine.peer_process is host.secondary:
                self._in_session_ns[host] = world.now
        self._wasted = [host for host in self._wasted if not self._is_unproven(host)]
        self._standbys, self._secondaries = standbys, {host: host.secondary for host in world.hosts}
        self._dropped = [host for host in self._dropped if host not in standbys and world.oracles.is_current(host.disk)]

    def _returned_to_failed_storage(self, world: Cluster) -> list[Host]:
        """Return the host, if any, that has just relinquished a current copy to storage that had failed earlier."""
        owner, record = _owner(world), world.etcd.record
        has_failed = owner.storage != "works" and self._term_ns - owner.storage_since_ns >= DETECTION_NS
        if record.cause is not Cause.RELINQUISH or not has_failed:
            return []
        former = world.etcd.history[-2].owner
        return [host for host in world.hosts if host.id == former and world.oracles.is_current(host.disk)]

    def _has_lost_secondary(self, host: Host) -> bool:
        return host.secondary is None or host.secondary is not self._secondaries[host]

    def _is_unproven(self, host: Host) -> bool:
        """Return whether a pair's standby has lost its secondary, and its owner the last engine that had a session with
        that. No other process had evidence that the standby's disks have every confirmed write.
        """
        if not isinstance(host, PairHost):
            return False
        return min(host.secondary_lost_ns, host.other.engine_lost_ns) >= self._in_session_ns.get(host, 0)

    def _is_awaited(self, host: Host) -> bool:
        """Return whether a pair's owner has released no output since this standby's secondary was lost, and cannot
        reach the next one. It has then not dropped the standby, and only the ordinary exceptions apply.
        """
        if not isinstance(host, PairHost) or host in self._left_behind:
            return False
        return self._is_cut(host, host.other) and host.secondary_lost_ns >= self._in_session_ns.get(host, 0)

    def _is_only_sound_copy(self, standby: Host) -> bool:
        """Return whether the owner's storage has failed, so that it could serve no client without this standby."""
        world = self._world
        if any(each.is_kept_off for each in world.hosts) or standby not in self._current:
            return False  # an operator has overridden it, or it was rolled back
        owners = (each for each in world.hosts if each.powered and each.store.durable.is_owner and each is not standby)
        failed = (each for each in owners if each.storage != "works" and each.record.term >= standby.record.term)
        return any(world.now - each.storage_since_ns >= DETECTION_NS for each in failed)

    def _is_disturbed(self) -> bool:
        """Return whether the owner has a reason to continue without its standby. The death of its engine is none while
        no client waits, and neither is the poweroff of all hosts.
        """
        world = self._world
        owner = next((host for host in world.hosts if host.domain or host.rebooting), None)
        owners = [host for host in world.hosts if host.domain or (host.record.term and host.record.is_owner)]
        involved = [*owners, *self._standbys]
        ends = {"etcd", *(host.name for host in involved)}
        if any({one, other} <= ends for _, one, other in world.network.cut):
            return True
        if any(each.is_kept_off for each in world.hosts):
            return True
        if owner and owner.domain and owner.domain.buffer and not owner.engine:
            return True
        for host in world.hosts:
            if host in self._standbys and host.secondary and host.secondary.is_stopping:
                return True
            is_fit = host.storage == host.store.condition == "works" and host.uplink and not host.is_slow
            if host in self._standbys and (not is_fit or self._has_lost_secondary(host) or host.start_fails):
                return True
        if isinstance(world, Cluster):
            is_drained = any(each.after_boot.drain and each.name in ends for each in world.etcd.hosts.values())
            up = [host for host in world.hosts if host.powered]
            is_last_shutdown = all(map(_is_shutting_down, up)) or not any(map(_is_shutting_down, involved))
            return bool(world.etcd.spec.move_to) or is_drained or not world.etcd.quorum or not is_last_shutdown
        return False


def _start_in_pair(host: PairHost, second: int) -> None:
    """Follow the runbook for a guest that is down, because a pair has no agent that boots one: run `xl create`, or
    `switchover` on a host that cannot run the guest. Neither is an override.
    """
    is_promoting = host.secondary is not None and host.secondary.acked is not None
    if not host.powered or host.domain or is_promoting or (second < HANDOVER_WAIT and _may_relinquish(host)):
        return
    if host.start_fails or not host.uplink:
        host.switch_over_offline()
    elif host.check_boot() is None:
        host.create_domain()


def _owner(world: Cluster) -> ClusterHost:
    return next(host for host in world.hosts if host.id == world.etcd.record.owner)


def _standby(world: Cluster) -> ClusterHost | None:
    return next((host for host in world.hosts if host.id == world.etcd.record.standby), None)


def _may_relinquish(host: Host) -> bool:
    failover = host.record.failover
    return failover is not None and failover.handover and host.record.never_ran


def _is_shutting_down(host: Host) -> bool:
    return isinstance(host, ClusterHost) and host.poweroff_announced


def _has_arbiter(host: Host) -> bool:
    """Return whether a host has a quorum, or can fence or query its peer."""
    if isinstance(host, ClusterHost):
        return host.can_write_etcd()
    assert isinstance(host, PairHost)
    is_reachable = host.other.powered and host.world.network.connects("replication", host.name, host.other.name)
    return is_reachable or host.other.switch.condition == "works"
