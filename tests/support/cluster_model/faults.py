"""Seeded random schedules of faults."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.cluster.schema import Desired, Drain
from checkpointd.util.domain_info import EndReason
from tests.support.cluster_model.world import CHANNELS, PROCESSES, World

if TYPE_CHECKING:
    from collections.abc import Callable

FAULTS = 12  # per schedule
PAUSES = (0.0, 0.01, 0.1, 1.0, 3.0, 6.0, 12.0)  # s between two faults, or until a repair


def explore(seed: int) -> World:
    """Apply random faults, repair everything, and wait for protection. Raises AssertionError at a violation."""
    world = World.protected(seed)
    rng = world.rng
    kinds = rng.choices(_KINDS, k=FAULTS)
    for kind in kinds:
        if repair := _inject(world, kind):
            world.after(rng.choice(PAUSES[2:]) * rng.choice((1, 1, 3)), repair)
        if rng.random() < 0.5:  # most steps of the protocol take milliseconds, so aim at them
            steps = world.steps + rng.randrange(1, 8)
            world.run(6, until=lambda steps=steps: world.steps >= steps)  # type: ignore[misc]
        else:
            world.run(rng.choice(PAUSES))
    world.repair()
    if "poweroff" in kinds:  # otherwise the guest must not be stopped
        world.run(max(PAUSES) + 5)  # until late writes have been applied
        world.etcd.edit_spec(desired=Desired.RUNNING)
    world.settle()
    return world


def _inject(world: World, kind: str) -> Callable[[], object] | None:
    """Apply one fault, and return its repair."""
    rng, etcd = world.rng, world.etcd
    roles = (etcd.record.owner, etcd.record.standby)
    host = rng.choice([each for each in world.hosts for _ in range(3 if each.id in roles else 1)])
    other = rng.choice([each for each in world.hosts if each is not host])
    world.log(f"fault: {kind} {host.name} {other.name}")
    match kind:
        case "power":
            host.power_off()
            return host.power_on
        case "partition":
            channels = rng.sample(CHANNELS, rng.choice((1, 1, 2, 3)))
            links = world.links(host, rng.choice((other, None)), *channels)
            cut = links if rng.random() < 0.6 else {link for link in sorted(links) if rng.random() < 0.5}
            world.cut |= cut
            return lambda: world.cut.difference_update(cut)
        case "quorum":
            etcd.quorum = False
            return lambda: setattr(etcd, "quorum", True)
        case "late swaps":
            etcd.delay = rng.choice(PAUSES[3:])
            return lambda: setattr(etcd, "delay", 0.0)
        case "freeze":
            process = rng.choice(PROCESSES)
            host.frozen.add(process)
            return lambda: host.frozen.discard(process)
        case "kill agent":
            host.kill_agent()
            return host.start_agent
        case "kill engine":
            host.kill_engine()
        case "kill secondary":
            host.kill_secondary()
        case "start fails":
            host.start_fails = True
            return lambda: setattr(host, "start_fails", False)
        case "switchover":
            etcd.edit_spec(move_to=rng.choice((etcd.record.standby or host.id, host.id)))
        case "drain":
            etcd.hosts[host.id] = replace(host.member, drain=Drain.OPERATOR)
            return lambda: etcd.hosts.update({host.id: host.member})
        case "reboot":
            host.end_guest(EndReason.REBOOT)
        case "poweroff":
            host.end_guest(EndReason.POWEROFF)
            return lambda: etcd.edit_spec(desired=Desired.RUNNING)
        case "xl create" if host.record.volumes:  # elsewhere the guest has no disk
            host.create_domain()
    return None


_KINDS = (
    *("power", "partition", "switchover") * 3,
    *("late swaps", "freeze", "kill secondary", "start fails") * 2,
    *("quorum", "kill agent", "kill engine", "drain", "reboot", "poweroff", "xl create"),
)
