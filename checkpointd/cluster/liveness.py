"""Whether a host whose agent sends no report is alive. Pure.

One failed link must not make a running host appear down, because an operator would then force an older copy of its
guests. So a host is down only if no path shows that it is alive.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from checkpointd.cluster.reports import GuestReport, HostReport
from checkpointd.ha.schema import ClusterState
from checkpointd.ha.term import HostId


def evidence_of_life(
    host: HostId, state: ClusterState, reports: Mapping[HostId, HostReport], replying: Collection[HostId] = ()
) -> str | None:
    """Return a clause such as "its agent accepts requests" that shows `host` to have been alive within the last
    seconds; None if nothing does. `state.heartbeats` must be current, or empty. `replying` has further hosts whose
    agents have replied to a request, without a report.
    """
    if host in reports or host in replying:
        return "its agent accepts requests"
    for id_, report in reports.items():
        name = state.hosts[id_].name if id_ in state.hosts else id_
        if host in report.peers:
            return f"{name} reaches its agent"
        if any(_replication_peer(guest) == host for guest in report.guests.values()):
            return f"its replication heartbeats to {name} have not timed out"
    return "its heartbeat in etcd has not expired" if host in state.heartbeats else None


def _replication_peer(guest: GuestReport) -> HostId | None:
    """Return the host from which the reporting host receives replication heartbeats for `guest`, if any."""
    if guest.stored is None:
        return None
    record, engine, replica = guest.stored.record, guest.engine, guest.replica
    if engine and engine.term == record.term and engine.peer_connected:
        return record.standby
    if replica and replica.term == record.term and replica.peer_connected and guest.stored.is_standby:
        return record.owner
    return None
