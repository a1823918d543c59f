"""Formats the summary of the cluster for `checkpointd status`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from checkpointd.cli import colo_status
from checkpointd.cli.stdio import printable
from checkpointd.cli.tables import WIDTH, duration, table, wrapped

if TYPE_CHECKING:
    from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, GuestSummary, HostSummary

HEADS: Final = ("GUEST", "STATE", "HOST", "STANDBY", "LAG")
COLO_HEADS: Final = ("MODE", "COMPARED")  # only if a guest uses --mode colo
MIN_DETAIL_WIDTH: Final = 30  # columns that long names leave for DETAIL


def page(cluster: ClusterSummary) -> list[str]:
    """Format the heading, one line per guest, and the notes."""
    if not cluster.guests:
        return [*preamble(cluster), "The cluster has no guest. Add one with `checkpointd protect GUEST`."]
    heads = HEADS + COLO_HEADS * any(guest.primary and guest.primary.colo for guest in cluster.guests)
    lines = table(heads, [_row(guest) for guest in cluster.guests], WIDTH - MIN_DETAIL_WIDTH)
    start = max(map(len, lines)) + 2
    cells, notes = ["DETAIL"], list(_cluster_notes(cluster))
    for guest in cluster.guests:
        colo = guest.primary.colo if guest.primary else None
        detail = printable(str(guest.detail or (colo_status.why_remus(colo) if colo else "")))
        if len(detail) > WIDTH - start:
            notes.append(f"{guest.name}: {detail}")
            first = detail.partition(". ")[0] + "."
            detail = first if len(first) <= WIDTH - start else "See below."
        cells.append(detail)
    lines = [f"{line:{start}}{detail}".rstrip() for line, detail in zip(lines, cells, strict=True)]
    return [*heading(cluster), *lines, *(line for note in notes for line in wrapped(note))]


def details(guest: GuestSummary) -> list[str]:
    """Format one guest, one field per line."""
    fields = {
        "Guest": f"{guest.name} ({guest.uuid})",
        "State": f"{guest.state}. {guest.detail}" if guest.detail else guest.state,
        "Host": guest.host,
        "Standby": guest.standby or "none",
        "Term": f"{guest.term} ({guest.cause or 'unknown'})",
        "Options": " ".join(guest.options) or "none",
    }
    return [line for name, text in fields.items() for line in wrapped(f"{name + ':':9}{text}", indent=9)]


def preamble(cluster: ClusterSummary) -> list[str]:
    """Format the heading and the notes on the whole cluster."""
    return [*heading(cluster), *(line for note in _cluster_notes(cluster) for line in wrapped(note))]


def heading(cluster: ClusterSummary) -> list[str]:
    """Format the health of the cluster, of etcd and of each host, on as few lines as fit."""
    lines = [f"Cluster: {cluster.health.upper()}{', frozen' * bool(cluster.frozen)}   etcd: {_etcd(cluster.etcd)}"]
    for host in map(_host, cluster.hosts):
        if len(lines[-1]) + 3 + len(host) > WIDTH:
            lines.append(f"  {host}")
        else:
            lines[-1] += f"   {host}"
    return lines


def _etcd(etcd: EtcdSummary) -> str:
    return f"{etcd.members - len(etcd.unhealthy)} of {etcd.members}" if etcd.quorum else "no quorum"


def _host(host: HostSummary) -> str:
    return printable(f"{host.name}: {'up' if host.up else 'down'}{', drained' * bool(host.drain)}")


def _row(guest: GuestSummary) -> dict[str, str]:
    cells = (guest.name, guest.state, guest.host, guest.standby or "-", duration(guest.lag_ns))
    row = dict(zip(HEADS, cells, strict=True))
    if guest.primary:
        colo = guest.primary.colo
        row |= {"MODE": colo.mode, "COMPARED": colo_status.compared(colo)} if colo else {"MODE": "remus"}
    return row


def _cluster_notes(cluster: ClusterSummary) -> Iterator[str]:
    if not cluster.etcd.quorum:
        yield f"No guest can fail over without etcd. This status is from the hosts' records. {cluster.etcd.error}"
    elif cluster.etcd.unhealthy:
        yield f"Unhealthy etcd members: {', '.join(cluster.etcd.unhealthy)}."
    if cluster.frozen:
        yield f"The cluster is frozen, so no guest can fail over. {cluster.frozen}"
    if len({host.version for host in cluster.hosts if host.up}) > 1:
        yield f"Versions differ: {', '.join(f'{host.name} {host.version}' for host in cluster.hosts if host.up)}."
