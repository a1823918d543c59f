"""Seeded random schedules of the commands in world.py, pair.py and cluster.py."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from tests.support.simulation.cluster import Cluster
from tests.support.simulation.dirty_log import LOADS
from tests.support.simulation.event_loop import LATENCY
from tests.support.simulation.host import DOMAIN_TAKES
from tests.support.simulation.pair import Pair
from tests.support.simulation.primary import POLICIES
from tests.support.simulation.world import STABLE, World

FAULTS = 12  # per schedule
PAUSES = (0.0, 0.01, 0.1, 1.0, 3.0, 6.0, 12.0)  # s between two faults, or until a repair; on both sides of each timeout
RELOAD_SHARE = 0.25  # of the faults, during or after which the options change
BUSY_EVERY = 4  # the seeds that are multiples of this have a busy guest, which takes longer to simulate
LOAD_CHANGE_SHARE = 0.25  # of their faults, during or after which the load changes
LEVEL_SHARE = 0.4  # of the faults, which one of LEVELS precedes
# That a schedule drops.
MESSAGES = ("Ack", "Epoch", "HelloAck", "Handover", "HandoverReply", "Invalidated", "MemoryRequest", "MemoryReport")
# By seed. Their number has no common factor with BUSY_EVERY.
SETUPS = (
    "",
    "guest-uses 64",  # a sync of the memory has many parts
    "mode disks",
    "protocol a 17",
    "",
    "guest-uses 64",
    "guest-type diskless",
    "protocol b 17",
    "guest-type mirror-only",
)


class Fault(NamedTuple):
    """Templates of commands, separated by semicolons. draw() supplies the fields."""

    weight: int
    commands: str
    repair: str = ""


# What moves a guest between `mirrored` and `protected`.
LEVELS = (
    Fault(3, "mode disks", "mode remus"),
    Fault(1, "mode disks"),
    Fault(2, "mode remus"),
    Fault(2, "mode disks; wait {moment}; mode remus"),
    Fault(3, "memory {standby} full", "memory {standby} free"),
    Fault(2, "memory {standby} fails-audit"),
    Fault(2, "memory {standby} damaged"),
    Fault(1, "memory {standby} takes {seconds}; memory {standby} damaged", f"memory {{standby}} takes {DOMAIN_TAKES}"),
    Fault(2, "guest {running} fsfreeze {seconds} timeout 20"),
    Fault(2, "link 10", "link 100"),
    Fault(2, "link 1", "link 100"),
)
SHARED = (
    Fault(4, "power-off {host}", "power-on {host}"),
    Fault(2, "power-off {host}; power-on {host}; xl-create {host}"),
    Fault(6, "cut {links}", "reconnect {links}"),
    Fault(1, "delay {host} > {other} {seconds}", f"delay {{host}} > {{other}} {LATENCY}"),
    Fault(1, "drop {message}", "deliver {message}"),
    Fault(3, "freeze {host} {process}", "thaw {host} {process}"),
    Fault(2, "freeze {host}", "thaw {host}"),
    Fault(2, "kill {running} engine"),
    Fault(4, "kill {host} secondary"),
    Fault(3, "toolstack {host} fails", "toolstack {host} works"),
    Fault(1, "memory {host} full", "memory {host} free"),
    Fault(1, "state-dir {host} full", "state-dir {host} works"),
    Fault(1, "state-dir {host} dead", "state-dir {host} works"),
    Fault(2, "uplink {running} down; wait 2", "uplink {running} up"),
    Fault(1, "storage {running} fails; wait 2", "storage {running} works"),
    Fault(1, "storage {host} hangs", "storage {host} works"),
    Fault(2, "guest {running} reboot"),
    Fault(1, "guest {running} fsfreeze {seconds} timeout 0.5"),
    Fault(1, "guest {running} sync {seconds} timeout 20"),
    Fault(2, "xl-create {host}"),
)
PAIR = (
    Fault(2, "state-dir {host} unsynced", "state-dir {host} works"),
    Fault(2, "fence-of {host} fails", "fence-of {host} works"),
    Fault(1, "fence-of {host} hangs", "fence-of {host} works"),
    Fault(3, "fence-of {host} takes {seconds}", "fence-of {host} works"),
    Fault(2, "fence-of {running} takes 6; fence-of {host} takes {seconds}; cut {links}", "reconnect {links}"),
    Fault(1, "fence-of {running} fails; cut {links}", "fence-of {running} works; reconnect {links}"),
    Fault(1, "fence-of {running} hangs; cut {running} - all; wait 11", "fence-of {running} works; reconnect a - b"),
    Fault(5, "switchover {running}"),
    Fault(1, "recover; toolstack {host} fails; switchover {running}; wait 2", "toolstack {host} works"),
    Fault(4, "power-on a; power-on b; xl-create {host}; start-primary a; start-primary b"),
    Fault(1, "stop-primary {running}", "start-primary {running}"),
    Fault(1, "guest {running} poweroff", "xl-create {host}"),
    Fault(2, "force-standalone {running}; force-failover {host}"),
    Fault(6, "recover"),  # without an operator, most faults would hit an unprotected guest
)
CLUSTER = (
    Fault(6, "switchover-to {host}"),
    Fault(4, "etcd-takes {seconds}", "etcd-takes 0"),
    Fault(  # a secondary restarts while the compare-and-swap of its claim is in flight, and the old engine reconnects
        2,
        "freeze {running} agent; etcd-takes {seconds}; cut {running} - all replication; wait 3; "
        "kill {host} secondary; etcd-takes 0; reconnect {running} - all replication",
        "thaw {running} agent",
    ),
    Fault(2, "quorum lost", "quorum regained"),
    Fault(2, "kill {host} agent", "start-agent {host}"),
    Fault(3, "power-off a; power-off b; power-off c; power-on {host}; wait 25", "power-on a; power-on b; power-on c"),
    Fault(1, "state-dir {host} unsynced", "state-dir {host} works"),
    Fault(2, "drain {host}", "undrain {host}"),
    Fault(1, "guest {running} poweroff", "start-guest"),
    Fault(1, "guest {running} crash"),
    Fault(1, "stop-guest", "start-guest"),
    Fault(1, "destroy-guest", "start-guest"),
    Fault(1, "configure {seconds}"),
    Fault(1, "configure unbootable"),
)
STOPPED = (  # in the cluster's schedules, a guest is rarely off for long
    Fault(30, "stop-guest; wait {seconds}"),
    Fault(10, "start-guest"),
    Fault(5, "power-off {host}; start-guest; wait 15", "power-on {host}"),
    Fault(5, "cut {host} - all; start-guest; wait 15; xl-create {host}", "reconnect {host} - all"),
    Fault(5, "etcd-takes {seconds}; switchover-to {host}; wait 2; etcd-takes 0; start-guest"),
    Fault(10, "drain {host}; wait {seconds}", "undrain {host}"),
)


@dataclass(frozen=True)
class Mode:
    create: Callable[..., World]  # from a seed, and optionally the commands of a setup
    faults: tuple[Fault, ...]
    configurations: tuple[str, ...] = ("",)  # a schedule starts with one of these commands


MODES = {
    "pair": Mode(Pair, SHARED + PAIR, ("on-peer-loss block", "on-peer-loss fence")),
    "cluster": Mode(Cluster, SHARED + CLUSTER),
}
SCHEDULES = MODES | {"stopped": Mode(Cluster, SHARED + CLUSTER + STOPPED, ("stop-guest; wait 3",))}


def create(mode: Mode, seed: int) -> World:
    """Return a world with the one of SETUPS that belongs to the seed."""
    return mode.create(seed, SETUPS[seed % len(SETUPS)])


def explore(name: str, seed: int) -> World:
    """Apply random faults of one of the SCHEDULES, repair them, and wait for protection. Raises ViolationError, or
    what the product raises, with the trace and the seed as a note.
    """
    mode = SCHEDULES[name]
    world = create(mode, seed)
    rng, reloads, levels = world.schedule_rng, random.Random(f"reloads {seed}"), random.Random(f"levels {seed}")
    loads = random.Random(f"loads {seed}") if seed % BUSY_EVERY == 0 else None
    with world.reporting(f"Seed {seed}. Replay it with: python -m tests.support.simulation replay {name} {seed}"):
        apply_all(world, rng.choice(mode.configurations))
        if loads:
            apply_all(world, f"load {loads.choice(('busy', 'oversized'))}; wait 1")
        for fault in rng.choices(mode.faults, [fault.weight for fault in mode.faults], k=FAULTS):
            if levels.random() < LEVEL_SHARE:
                inject(world, levels.choices(LEVELS, [each.weight for each in LEVELS])[0])
                pause(world)
            inject(world, fault)
            if reloads.random() < RELOAD_SHARE:
                change = f"reload {reloads.choice(list(POLICIES))}; {reloads.choice(mode.configurations)}"
                world.after(reloads.choice(PAUSES[:5]), partial(apply_all, world, change))
            if loads and loads.random() < LOAD_CHANGE_SHARE:
                world.after(loads.choice(PAUSES[:5]), partial(world.apply, f"load {loads.choice(list(LOADS))}"))
            pause(world)
        world.apply("recover")
    return world


def inject(world: World, fault: Fault) -> None:
    """Apply a fault, and schedule its repair."""
    fields, rng = draw(world), world.schedule_rng
    apply_all(world, fault.commands.format_map(fields))
    duration = rng.choice(PAUSES[2:]) * rng.choice((1, 1, 3))
    world.after(duration, partial(apply_all, world, fault.repair.format_map(fields)))


def apply_all(world: World, commands: str) -> None:
    for command in filter(None, commands.split("; ")):
        world.apply(command)


def draw(world: World) -> dict[str, object]:
    rng, hosts = world.schedule_rng, world.hosts
    host = rng.choices(hosts, [3 if each.domain or each.promotable_replica() else 1 for each in hosts])[0]
    other = rng.choice([each for each in hosts if each is not host])
    channels = " ".join(each for each in world.CHANNELS if rng.random() < 0.5)  # none: all
    return {
        "host": host,
        "other": other,
        "running": rng.choice([each for each in hosts if each.domain] or hosts),
        "standby": max(hosts, key=lambda each: (each.promotable_replica() is not None, each.record.has_replica)),
        "moment": rng.uniform(0, 0.6),
        "links": f"{host} {rng.choice('---<>')} {rng.choice((other, 'all'))} {channels}".strip(),
        "process": rng.choice(world.PROCESSES),
        "message": rng.choice(MESSAGES),
        "seconds": rng.choice(PAUSES[3:]),
    }


def pause(world: World) -> None:
    """Run until the next fault is due."""
    if world.schedule_rng.random() < 0.5:  # most steps of the protocol take milliseconds, so aim at them
        steps = len(world.trace) + world.schedule_rng.randrange(1, 10)
        world.run(6, until=lambda: len(world.trace) >= steps)
    else:
        seconds = world.schedule_rng.choice(PAUSES)
        world.run(min(seconds, STABLE))
        if seconds > STABLE and not world.is_protected():  # undisturbed epochs cost the most, and show nothing
            world.run(seconds - STABLE)
