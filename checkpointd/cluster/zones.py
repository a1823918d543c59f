"""Decides whether a guest would survive the loss of a zone: of all hosts and etcd members in it. Pure.

Zones count as soon as any host has one. A host or a member without a zone may then be in any of them.
See docs/design/health.md, "Zones".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import product

from checkpointd.cluster.quorum import HostMembers, obstacle_after_loss
from checkpointd.cluster.reports import HostReport, MemberReport
from checkpointd.ha.schema import ClusterState, Host
from checkpointd.ha.term import HostId
from checkpointd.util.problem import Problem


def shared_zone_problem(state: ClusterState, guest: str, owner: Host, standby: Host) -> Problem | None:
    """Return why the loss of one zone may take both copies of a guest; None: the hosts are in different zones, or the
    cluster has no zones.
    """
    if not state.has_zones or owner.is_apart_from(standby):
        return None
    if unknown := next((host for host in (owner, standby) if not host.zone), None):
        message = f"Both copies of {guest} may be in one zone, because {unknown.name} has none."
        return Problem("shared-zone", message, "Repeat `checkpointd cluster join` there with --zone.")
    return Problem(
        "shared-zone",
        f"Both copies of {guest} are in the zone {owner.zone}, on {owner.name} and {standby.name}. The loss of that "
        "zone would stop it.",
        "A host in another zone replaces the standby automatically. See `checkpointd runbook shared-zone`.",
    )


def zone_quorum_problem(
    state: ClusterState, reports: Mapping[HostId, HostReport], owner: Host, standby: Host
) -> Problem | None:
    """Return why a guest's owner or standby may have no quorum in etcd after the loss of another zone. None: both would
    have one, or there are no zones. A host without a report is skipped, because the guest is not protected then.
    """
    if not state.has_zones:
        return None
    zones = {zone for host in state.hosts.values() for zone in (host.zone, *host.etcd_zones.values()) if zone}
    for zone, host in product(sorted(zones), (owner, standby)):
        if host.id in reports and host.zone != zone and (found := _obstacle(zone, host, state, reports)):
            cause, hint = found
            message = f"After the loss of the zone {zone}, {host.name} may have no quorum in etcd for a failover."
            return Problem("no-zone-quorum", f"{message} {cause}", hint)
    return None


def _obstacle(
    zone: str, host: Host, state: ClusterState, reports: Mapping[HostId, HostReport]
) -> tuple[str, str] | None:
    """Return why `host` could not write to etcd after the loss of `zone`, and the remedy, or else None."""
    survivor = HostMembers.of(host.name, reports[host.id])
    if not survivor.members:
        return f"{host.name} has no current list of the members.", "If this lasts, check its agent and its network."
    zones = {id_: _zones_of(id_, member, state, reports) for id_, member in survivor.members.items()}
    lost = {id_ for id_, each in zones.items() if zone in each or not each}
    majority = len(zones) // 2 + 1
    if len(zones) - len(lost) < majority:
        if unknown := sorted(survivor.members[id_].name for id_, each in zones.items() if not each):
            return (
                f"Members whose zone is not known: {', '.join(unknown)}.",
                "A member on a host needs that host to be up, and to have a --zone. For another one, repeat "
                f"`checkpointd cluster join` with `--etcd-zone {unknown[0]}=ZONE`.",
            )
        if several := sorted(survivor.members[id_].name for id_ in lost if len(zones[id_]) > 1):
            declaring = ", ".join(sorted(each.name for each in state.hosts.values() if several[0] in each.etcd_zones))
            hint = f"Repeat `checkpointd cluster join` on {declaring} with the right --etcd-zone."
            return f"The hosts give the member {several[0]} different zones.", hint
        names = ", ".join(sorted(survivor.members[id_].name for id_ in lost))
        hint = "Run the members in three zones. See `checkpointd runbook no-zone-quorum`."
        return f"A quorum needs {majority} of {len(zones)}. Members in that zone: {names}.", hint
    # The rest is the test for the loss of one host, which has all members and addresses of the zone.
    inside = (each for each in state.hosts.values() if each.zone in (zone, "") and each is not host)
    addresses = [address for each in inside for address in (reports.get(each.id) or each).addresses]
    members = {id_: replace(member, local=id_ in lost) for id_, member in survivor.members.items()}
    return obstacle_after_loss(HostMembers(f"the zone {zone}", members, addresses), survivor)


def _zones_of(id_: str, member: MemberReport, state: ClusterState, reports: Mapping[HostId, HostReport]) -> set[str]:
    """Return the zones in which the etcd member `id_` may be: that of the host that runs it, and any that an operator
    has given for it. The set is empty if its zone is unknown.
    """
    zones = {host.etcd_zones.get(member.name, "") for host in state.hosts.values()}
    for host, report in reports.items():
        if host in state.hosts and id_ in report.etcd_members and report.etcd_members[id_].local:
            zones.add(state.hosts[host].zone)
    return zones - {""}
