"""Rounds that end with the loss of a zone: of its hosts and its etcd members, at one instant.

Where each machine stands is known only to this module. The product gets what an operator would declare, which may be
incomplete. A guest that `status` or `check` report as safe must keep running, whichever zone is lost.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from checkpointd.admin.cluster.client import Survey
from checkpointd.admin.cluster.guest_check import quorum_result, zone_results
from checkpointd.cluster.summary import EtcdSummary, summarize
from checkpointd.daemon.states import GuestState
from checkpointd.util.check_result import Verdict
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import TICK, require
from tests.support.simulation.host import UUID
from tests.support.simulation.promise import DETECTION, MEMBERS, TAKEOVER
from tests.support.simulation.schedules import apply_all

ZONES = "123"
# The zones of the hosts a, b and c, and of the machines w, x and y, which have only an etcd member.
LAYOUTS = ("123123", "121323", "112323", "122313", "112112", "121212", "111232")
MACHINES = "abcwxy"
# Each lasts until the end of the round.
FAULTS = ("", "", "", "etcd-stop w", "etcd-cut b w peer", "etcd-cut a w client", "etcd-cut w x peer", "power-off c")
UNDECLARED = 0.1  # the share of the machines whose zone the operator omits


def check_round(seed: int) -> Counter[str]:
    """Run one round, and repeat it for each zone if the guest is reported as safe. Raises ViolationError."""
    is_safe = all(_play(seed, zone) for zone in ZONES)
    return Counter(["safe" if is_safe else "not safe"])


def _play(seed: int, lost: str) -> bool:
    world, rng = Cluster(seed), random.Random(seed)
    with world.reporting(f"Seed {seed}, with the loss of the zone {lost}."):
        zones = dict(zip(MACHINES, rng.choice(LAYOUTS), strict=True))
        world.apply(f"etcd-members {rng.choice((*MEMBERS, 'w x y', 'a b c w x y'))}")
        declared = {name: zone for name, zone in zones.items() if name == "a" or rng.random() > UNDECLARED}
        others = {name: zone for name, zone in declared.items() if name not in "abc"}
        world.log(f"zones: {zones}; declared: {declared}")
        for host in world.hosts:
            host.member = replace(host.member, zone=declared.get(host.name, ""), etcd_zones=others)
            world.etcd.hosts[host.id] = host.member
        world.run(DETECTION)
        apply_all(world, rng.choice(FAULTS))
        world.run(DETECTION)
        if reporters := list(_reports_safe(world)):
            world.log(f"safe, according to {', '.join(reporters)}")
            _lose(world, [name for name, zone in zones.items() if zone == lost])
    return bool(reporters)


def _reports_safe(world: Cluster) -> Iterator[str]:
    for host in (each for each in world.hosts if each.agent and each.can_write_etcd()):
        state, reports = world.etcd.read(), {each.id: each.observe() for each in host.reachable_agents()}
        survey = Survey(state, reports, summarize(state, reports, EtcdSummary(quorum=True)))
        if all(each.state is GuestState.PROTECTED and not each.zone_problem for each in survey.summary.guests):
            yield f"`status` on {host}"
        results = quorum_result(survey, host.id, UUID), *zone_results(survey, host.id, UUID)
        if host.domain and world.is_protected() and all(each.verdict is Verdict.OK for each in results):
            yield f"`check` on {host}"


def _lose(world: Cluster, machines: list[str]) -> None:
    start = len(world.history)
    for name in machines:
        world.apply(f"power-off {name}" if name in "abc" else f"etcd-stop {name}")
    world.run(4 * TICK)
    require(any(world.serving(1) for _ in range(round(TAKEOVER))), "zone: the guest does not survive its loss")
    require(not any(each.endswith("guest boots") for each in world.history[start:]), "zone: the guest has rebooted")
