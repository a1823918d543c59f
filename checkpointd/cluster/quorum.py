"""Decides whether a host could still write to etcd after the loss of another host and its etcd members. Pure.

A write that succeeds now does not show that: the lost host's member may be part of every majority, or be the only one
that is connected to all others. See docs/design/health.md, "Spare quorum".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import combinations, permutations
from typing import Final, NamedTuple

from checkpointd.cluster.reports import HostReport, MemberReport, Route
from checkpointd.util.problem import Problem

NO_SPARE_QUORUM: Final = "no-spare-quorum"


class HostMembers(NamedTuple):
    """One host's evidence about etcd: its name, its reports of the members, and its own IP addresses."""

    name: str
    members: Mapping[str, MemberReport]
    addresses: Sequence[str] = ()

    @classmethod
    def of(cls, name: str, report: HostReport | None) -> HostMembers:
        """Return the etcd members and IP addresses that the host `name` lists in `report`, if there is one."""
        return cls(name, report.etcd_members, report.addresses) if report else cls(name, {})


def spare_quorum_problem(owner: HostMembers, standby: HostMembers) -> Problem | None:
    """Return why either host may have no quorum after the loss of the other one; None: both would have one.

    The caller checks that both can write to etcd now.
    """
    for host, other in ((owner, standby), (standby, owner)):
        if not host.members or other.members.keys() - host.members.keys():
            return Problem(
                NO_SPARE_QUORUM,
                f"etcd may not survive the loss of a host: {host.name} has no current list of its members.",
                f"If this lasts, check the agent on {host.name}, and its network to etcd.",
            )
    for lost, survivor, consequence in (
        (owner, standby, "the guest would not fail over"),
        (standby, owner, "the guest's output would be blocked"),
    ):
        if found := obstacle_after_loss(lost, survivor):
            cause, hint = found
            message = f"After the loss of {lost.name}, {survivor.name} would have no quorum in etcd, and {consequence}."
            return Problem(NO_SPARE_QUORUM, f"{message} {cause}", hint)
    return None


def obstacle_after_loss(lost: HostMembers, survivor: HostMembers) -> tuple[str, str] | None:
    """Return (reason, remedy) if the host `survivor` could not write to etcd after the loss of the host `lost`, and
    otherwise None. The etcd members on `lost` and the routes through it are lost too. Both must list the same members.
    """
    return _after_loss(lost, survivor) or _after_loss_of_routes(lost, survivor)


def _after_loss_of_routes(lost: HostMembers, survivor: HostMembers) -> tuple[str, str] | None:
    """Return why `survivor` could not write to etcd once it also loses the connections for which `lost` is a proxy or a
    router, and the remedy. None: `survivor` could still write.
    """
    gone = set(lost.addresses).difference(survivor.addresses)  # one that both have is private to each

    def are_lost(routes: Sequence[Route]) -> bool:
        return bool(routes) and all(each.destination in gone or each.next_hop in gone for each in routes)

    after = {
        id_: replace(
            member,
            usable=member.usable and not are_lost(member.client_routes),
            cut_off=member.cut_off or are_lost(member.peer_routes),
        )
        for id_, member in survivor.members.items()
    }
    relayed = [
        each.name for id_, each in after.items() if each != survivor.members[id_] and not lost.members[id_].local
    ]
    if not relayed or not _after_loss(lost, survivor._replace(members=after)):
        return None
    return (
        f"Members that {survivor.name} reaches only through {lost.name}: {', '.join(sorted(relayed))}.",
        f"Add a direct route on {survivor.name}, or run `checkpointd cluster join --etcd URLS` there with the members' "
        "own URLs.",
    )


def _after_loss(lost: HostMembers, survivor: HostMembers) -> tuple[str, str] | None:
    """Return why `survivor` could not write to etcd without the members on the host `lost`, and the remedy, or None."""
    members, reports = lost.members, (lost.members, survivor.members)
    majority = len(members) // 2 + 1

    def names(ids: Iterable[str]) -> str:
        return ", ".join(sorted(members[each].name for each in ids))

    def unreachable(ids: Iterable[str]) -> tuple[str, str]:
        return (
            f"Members that {survivor.name} does not reach, or whose URLs it was not given: {names(ids)}.",
            f"Repair the network to their client ports, or run `checkpointd cluster join --etcd URLS` on "
            f"{survivor.name} with the URLs of all members.",
        )

    def connected(one: str, other: str) -> bool:
        if any(
            each[here].local and each[there].cut_off for each in reports for here, there in permutations((one, other))
        ):
            return False
        return one == other or any(other in each[one].peers or one in each[other].peers for each in reports)

    remaining = {id_ for id_, member in members.items() if member.local is False}
    if remaining == members.keys() and not any(each.cut_off for each in survivor.members.values()):  # etcd is unchanged
        return None if any(each.usable for each in survivor.members.values()) else unreachable(members)
    if len(remaining) < majority:
        if unknown := names(id_ for id_, member in members.items() if member.local is None):
            return (
                f"Members that advertise no IP address to their peers: {unknown}.",
                "Run `etcdctl member update ID --peer-urls=https://IP:2380` for each.",
            )
        local = names(members.keys() - remaining)
        return (
            f"A quorum needs {majority} of {len(members)}. Members on {lost.name}: {local}.",
            "Run three members on three machines. See `checkpointd runbook no-spare-quorum`.",
        )

    healthy = sorted(id_ for id_ in remaining if any(each[id_].healthy for each in reports))
    if len(healthy) < majority:
        return (
            f"Members that do not respond, or have no leader: {names(remaining.difference(healthy))}.",
            "Run `systemctl restart etcd` there, or repair the network to their client and peer ports.",
        )

    # Only the member with the longest log may be able to win an election, so a majority must be fully connected.
    cuts = [set(pair) for pair in combinations(healthy, 2) if not connected(*pair)]
    if all(any(cut.issubset(group) for cut in cuts) for group in combinations(healthy, majority)):
        return (
            f"Members that are not connected to each other: {'; '.join(map(names, cuts))}.",
            "Repair the network between their peer ports. If it works, run `systemctl restart etcd` on one of them.",
        )

    # Any member that is connected to a majority can become the leader, and only its followers forward writes to it.
    for leader in healthy:
        group = [each for each in healthy if connected(leader, each)]
        if len(group) >= majority and not any(survivor.members[each].usable for each in group):
            return unreachable(group)
    return None
