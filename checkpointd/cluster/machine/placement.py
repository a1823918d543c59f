"""Which hosts can be a guest's standby, and in which order the owner asks them. Pure.

There is no scheduler: each owner decides for its guests, from the other hosts' reports. The order is only a preference,
because the standby's own admission is final.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.quorum import HostMembers, spare_quorum_problem
from checkpointd.cluster.reports import DomainState, EngineState, GuestReport, HostReport
from checkpointd.ha.schema import Desired, GuestSpec, Host
from checkpointd.ha.term import Cause, HostId

# New standbys that one host prepares at a time. Each creates volumes, and its admission cannot allow for the others'
# memory. Their syncs then join that host's queue (daemon/sync_queue.py).
PREPARING_MAX: Final = 2
PAGE_BYTES: Final = 4096
NO_REPORT: Final = GuestReport()  # of a guest of which a host has no trace


class Placement:
    """The load of the hosts in one View, including the standbys that their reports do not show yet."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._preparing: Counter[HostId] = Counter()  # replicas that do not exist yet
        self._promised: Counter[HostId] = Counter()  # bytes for those
        for uuid, guest in view.cluster.guests.items():
            standby = guest.record.standby
            if standby and self._is_copying(uuid, guest.record.owner) and not self._guest_report(standby, uuid).replica:
                self.reserve(standby, guest.spec)

    def reserve(self, host: HostId, spec: GuestSpec) -> None:
        """Count a standby that has been chosen and has no replica yet."""
        self._preparing[host] += 1
        self._promised[host] += spec.info.max_pages * PAGE_BYTES

    def ranking(self, uuid: str) -> list[Host]:
        """Return the hosts that can be the guest's standby once they have no domain of it, best first: the preferred
        one, the one that has just handed it over, those that have its volumes, those with a spare quorum, and then by
        free memory. A guest that is not in the cluster counts as owned by this host.
        """
        guest = self._view.cluster.guests.get(uuid)
        if guest and guest.spec.desired is Desired.UNMANAGED:
            guest = None  # it may have moved since `unprotect`
        owner, preferred = (guest.record.owner, guest.spec.first_standby) if guest else (self._view.host, None)
        former = self._handed_over_by(uuid) if guest else None
        ranked = []
        for host_id, host in self._view.cluster.hosts.items():
            report = self._host_report(host_id)
            if host_id == owner or host.drain or report is None or not report.can_be_standby:
                continue
            there = report.guests.get(uuid, NO_REPORT)
            if not there.overdue:
                free = self.free_memory(host_id)
                no_spare_quorum = bool(spare_quorum_problem(self._members(owner), self._members(host_id)))
                rank = host_id != preferred, host_id != former, not there.has_volumes, no_spare_quorum, -free, host.name
                ranked.append((rank, host))
        return [host for _, host in sorted(ranked, key=lambda each: each[0])]

    def candidates(self, uuid: str) -> list[Host]:
        """Return the hosts of ranking() that can be the guest's standby now."""
        return [host for host in self.ranking(uuid) if not self._has_domain(host.id, uuid)]

    def awaits_former_owner(self, uuid: str) -> bool:
        """Return whether the best host has handed the guest over, and has yet to destroy its stale domain."""
        former = self._handed_over_by(uuid)
        if former is None or not self._has_domain(former, uuid):
            return False
        return any(best.id == former for best in self.ranking(uuid)[:1])

    def free_memory(self, host: HostId) -> int:
        """Return the bytes that a host has left for a further replica."""
        report = self._host_report(host)
        return report.free_memory - self._promised[host] if report else 0

    def has_capacity(self, host: HostId, uuid: str) -> bool:
        """Return whether this host may be asked now. One that has the guest's volumes always may."""
        return self._preparing[host] < PREPARING_MAX or self._guest_report(host, uuid).has_volumes

    def _handed_over_by(self, uuid: str) -> HostId | None:
        """Return the former owner after a planned switchover. After a failover or a yield, it is probably faulty."""
        record = self._view.cluster.guests[uuid].record
        is_planned = record.cause is Cause.SWITCHOVER and not self._guest_report(record.owner, uuid).by_yield
        return record.previous if is_planned else None

    def _has_domain(self, host: HostId, uuid: str) -> bool:
        return self._guest_report(host, uuid).domain is not DomainState.ABSENT

    def _is_copying(self, uuid: str, owner: HostId) -> bool:
        """A guest whose owner is down must not keep others waiting."""
        report = self._guest_report(owner, uuid)
        starting = report.engine is None or report.engine.state in (EngineState.UNRESPONSIVE, EngineState.SYNCING)
        return report.domain is DomainState.RUNNING and starting

    def _members(self, host: HostId) -> HostMembers:
        return HostMembers.of(host, self._host_report(host))

    def _host_report(self, host: HostId) -> HostReport | None:
        return self._view.local if host == self._view.host else self._view.peers.get(host)

    def _guest_report(self, host: HostId, uuid: str) -> GuestReport:
        report = self._host_report(host)
        return report.guests.get(uuid, NO_REPORT) if report else NO_REPORT
