"""Whether each host of a guest has a quorum in etcd after the loss of the other one."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest

from checkpointd.cluster.quorum import HostMembers, spare_quorum_problem
from checkpointd.cluster.reports import Route
from checkpointd.util.problem import Problem
from tests.support.fakes.etcd_members import ELSEWHERE
from tests.support.simulation.etcd_members import Members


def members_with(names: str, faults: str, lost: str = "") -> Members:
    """`faults`: such as "stop w, peer b w, client a w"."""
    members = Members(lambda machine: machine != lost)
    members.names = names.split()
    for kind, *machines in map(str.split, filter(None, faults.split(", "))):
        if kind == "stop":
            members.stopped.update(machines)
        else:
            members.cut.add((kind, machines[0], machines[1]))
    return members


def problem_of(members: Members) -> Problem | None:
    return spare_quorum_problem(HostMembers("a", members.probe("a")), HostMembers("b", members.probe("b")))


@pytest.mark.parametrize(
    ("names", "faults"),
    [
        ("w", ""),
        ("w x y", "stop w"),
        ("a b w", ""),
        ("a b w", "client b w"),
        ("w a b", "peer a b, client a b"),
        ("a w x", "stop a"),
        ("a b w x y", "stop w"),
        ("a b w x y", "peer b w"),
        ("a1 a2 b1 b2 w", ""),
    ],
)
def test_majority_without_either_host_is_a_spare_quorum(names: str, faults: str) -> None:
    assert problem_of(members_with(names, faults)) is None


@pytest.mark.parametrize(
    ("names", "faults", "lost", "cause"),
    [
        ("a", "", "a", "needs 1 of 1. Members on a: a."),
        ("b w", "", "b", "needs 2 of 2. Members on b: b."),
        ("a1 a2 w", "", "a", "Members on a: a1, a2."),
        ("a b w", "stop w", "a", "have no leader: w."),
        ("a b w", "stop a", "b", "have no leader: a."),
        ("a b w x", "stop x", "a", "have no leader: x."),
        ("a b w x y", "stop w x", "a", "have no leader: w, x."),
        ("a b w", "peer b w", "a", "not connected to each other: b, w."),
        ("b a w", "peer a w", "b", "not connected to each other: a, w."),
        ("a w x", "peer w x", "a", "not connected to each other: w, x."),
        ("a w x", "client b w, client b x", "a", "was not given: w, x."),
    ],
)
def test_missing_spare_quorum_names_the_host_and_the_members(names: str, faults: str, lost: str, cause: str) -> None:
    problem = problem_of(members_with(names, faults))
    assert problem is not None
    assert problem.message.startswith(f"After the loss of {lost},")
    assert cause in problem.message


@pytest.mark.parametrize("names", ["a b w", "a w x", "a b w x", "a b w x y"])
def test_spare_quorum_with_any_two_faults_survives_either_host_with_any_leader(names: str) -> None:
    machines = names.split()
    faults = [f"stop {each}" for each in machines] + [f"peer {one} {other}" for one, other in combinations(machines, 2)]
    faults += [f"client {host} {each}" for host in "ab" for each in machines]
    faults.append(", ".join(f"client b {each}" for each in machines[2:]))
    promised = 0
    for chosen in map(", ".join, combinations(faults, 2)):
        before = members_with(names, chosen)
        if before.serving("a") and before.serving("b") and problem_of(before) is None:
            promised += 1
            for first in range(len(machines)):
                order = " ".join(machines[first:] + machines[:first])
                assert members_with(order, chosen, lost="a").serving("b"), chosen
                assert members_with(order, chosen, lost="b").serving("a"), chosen
    assert promised


def test_failed_peer_port_counts_although_etcd_lists_the_peer_as_active() -> None:
    a, b = map(members_with("a b w", "").probe, "ab")
    b["w"] = replace(b["w"], cut_off=True)
    assert "not connected to each other: b, w." in str(spare_quorum_problem(HostMembers("a", a), HostMembers("b", b)))


DIRECT, PROXY, ROUTED, OWN_PROXY = Route("w", "w"), Route("a", "router"), Route("w", "a"), Route("lo", "lo")


@pytest.mark.parametrize(
    ("names", "client", "peer", "survives"),
    [
        ("w", (PROXY,), (), False),
        ("w x y", (ROUTED,), (), False),
        ("a w x", (PROXY, ROUTED), (), False),
        ("a b w", (DIRECT,), (ROUTED,), False),
        ("b w x", (ROUTED,), (ROUTED,), False),
        ("w", (OWN_PROXY,), (), True),
        ("w", (PROXY, DIRECT), (), True),
        ("a b w", (PROXY,), (DIRECT,), True),
        ("b w x", (DIRECT,), (ROUTED,), True),
    ],
)
def test_proxy_or_router_on_a_host_is_lost_with_it(
    names: str, client: tuple[Route, ...], peer: tuple[Route, ...], survives: bool
) -> None:
    """`client`, `peer`: b's routes to the members on other machines than a."""
    a, b = map(members_with(names, "").probe, "ab")
    b |= {id_: replace(b[id_], client_routes=client, peer_routes=peer) for id_ in b.keys() - {"a", "b"}}
    hosts = HostMembers("a", a, ["a", "lo"]), HostMembers("b", b, ["b", "lo"])
    for problem in (spare_quorum_problem(*hosts), spare_quorum_problem(*reversed(hosts))):
        assert problem is None if survives else "b reaches only through a: w" in str(problem)


def test_missing_evidence_is_no_spare_quorum() -> None:
    known, member = HostMembers("a", ELSEWHERE), ELSEWHERE["1"]
    assert "b has no current list" in str(spare_quorum_problem(known, HostMembers("b", {})))
    assert "a has no current list" in str(spare_quorum_problem(known, HostMembers("b", ELSEWHERE | {"2": member})))
    unresolved = HostMembers("b", {"1": replace(member, local=None)})
    assert "no IP address to their peers: etcd0" in str(spare_quorum_problem(known, unresolved))
