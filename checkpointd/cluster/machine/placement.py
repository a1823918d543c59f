"""Ranks the hosts that can be a guest's standby, in the order in which the owner asks them. Pure.

There is no scheduler: each owner decides for its guests, from the other hosts' reports. The order is only a preference,
because the standby's own admission is final.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.quorum import HostMembers, spare_quorum_problem
from checkpointd.cluster.reports import DomainState, EngineState, GuestReport, HostReport, VolumeReport
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import Desired, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, HostId

# New standbys that one host prepares at a time. Each creates volumes, and its admission cannot allow for the others'
# memory. Their syncs then join that host's queue (daemon/sync_queue.py).
PREPARING_MAX: Final = 2
PAGE_BYTES: Final = 4096
NO_REPORT: Final = GuestReport()  # of a guest of which a host has no trace
MUCH_SOONER: Final = 2  # a ratio of bytes to sync; it exceeds the error of the rounded reports
SIMILAR: Final = 1.125  # a preference applies among the syncs with up to this multiple of the fewest bytes
LINK_RATE: Final = 100_000_000  # bytes/s that a sync is assumed to reach: 1 Gb/s, shared with other guests' epochs


def memory_bytes(spec: GuestSpec) -> int:
    """Return the size of a replica's memory. A standby without one reserves as much for the guest's boot."""
    return spec.info.max_pages * PAGE_BYTES


def bytes_to_sync(spec: GuestSpec, source: Mapping[str, VolumeReport], target: Mapping[str, VolumeReport]) -> int:
    """Estimate the bytes that a sync between two hosts has to compare or copy. That is the memory, and for each disk
    what either host has written since a shared sync point. Without such a point, it is what the source has allocated,
    or the entire disk if the source reports no volume.
    """
    total = memory_bytes(spec)
    for disk, size in spec.info.disks.items():
        ours = source.get(disk, VolumeReport(allocated=size))
        theirs = target[disk].dirty if disk in target else {}
        total += min([ours.allocated, *(ours.dirty[each] + theirs[each] for each in ours.dirty if each in theirs)])
    return total


def sync_time(size: int, sync_rate: int | None) -> int:
    """Estimate the nanoseconds that a sync of `size` bytes takes. `sync_rate` is the --sync-rate in bytes/s, if set."""
    return size * SECOND // min(sync_rate or LINK_RATE, LINK_RATE)


class Placement:
    """Ranks the candidates for a standby in one View. It accounts for the memory of standbys and learners that were
    chosen, and that their hosts' reports do not show yet.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._preparing: Counter[HostId] = Counter()  # replicas that do not exist yet
        self._promised: Counter[HostId] = Counter()  # bytes for those, and for the learners
        for uuid, guest in view.cluster.guests.items():
            standby = guest.record.standby
            if standby and self._is_copying(uuid, guest.record.owner) and not self.report(standby, uuid).replica:
                self.reserve(standby, guest.spec)
            if guest.spec.learner and guest.spec.learner != standby and guest.spec.desired is Desired.RUNNING:
                self._promised[guest.spec.learner] += memory_bytes(guest.spec)

    def reserve(self, host: HostId, spec: GuestSpec) -> None:
        """Account for a replica that `host` is about to receive: subtract the guest's memory from the host's free
        memory, and count it among the standbys that the host is preparing.
        """
        self._preparing[host] += 1
        self._promised[host] += memory_bytes(spec)

    def candidates(self, uuid: str, *, drained: bool = False) -> list[Host]:
        """Return the hosts that can be the guest's standby now, best first. `drained`: also those that an operator has
        drained. A guest that is not in the cluster counts as owned by this host.

        The host that has just handed the guest over comes first, as does the one that `protect` has just chosen. Those
        in another zone follow, unless another host would protect the guest much sooner. Then the bytes to sync decide.
        Among similar ones, the order is: the target of a switchover, the learner, the preferred one, those that have
        volumes, those with a spare quorum, and then by free memory.
        """
        guest = self._view.cluster.guests.get(uuid)
        if guest and guest.spec.desired is Desired.UNMANAGED:  # it may have moved, and its preferences have ended
            guest = Guest(GuestSpec(info=guest.spec.info), guest.record.next(self._view.host, None, Cause.PROTECT))
        owner = guest.record.owner if guest else self._view.host
        hosts = {
            id_: host
            for id_, host in self._view.cluster.hosts.items()
            if id_ != owner and (drained or not host.drain) and self._is_fit(id_, uuid)
            if not self._has_domain(id_, uuid)
        }

        home = self._view.cluster.hosts.get(owner)
        apart = {id_ for id_, host in hosts.items() if home and home.is_apart_from(host)}

        def general_rank(host: HostId) -> tuple[bool, bool, int, str]:
            no_spare_quorum = bool(spare_quorum_problem(self._members(owner), self._members(host)))
            return not self.report(host, uuid).volumes, no_spare_quorum, -self.free_memory(host), hosts[host].name

        ranked = sorted(hosts, key=general_rank)
        if not (guest and ranked):
            return [hosts[host] for host in sorted(ranked, key=lambda host: host not in apart)]
        spec, source = guest.spec, self.report(owner, uuid).volumes
        first = spec.preferred_standby if guest.record.cause is Cause.PROTECT else self._handed_over_by(uuid)
        costs = {host: bytes_to_sync(spec, source, self.report(host, uuid).volumes) for host in hosts}
        best = {host for host in apart if costs[host] < MUCH_SOONER * min(costs.values())} or set(hosts)
        similar = SIMILAR * min(costs[host] for host in best)
        named = spec.move_to, spec.learner, spec.first_standby
        ranked.sort(key=lambda host: (max(costs[host], similar), [host != each for each in named]))
        ranked.sort(key=lambda host: (host != first, host not in best))
        return [hosts[host] for host in ranked]

    def leaving_owner(self, uuid: str) -> Host | None:
        """Return the guest's former owner after a switchover, if it can be the standby once its old domain is gone."""
        former = self._view.cluster.hosts.get(self._handed_over_by(uuid) or "")
        return former if former and self._is_fit(former.id, uuid) and self._has_domain(former.id, uuid) else None

    def free_memory(self, host: HostId) -> int:
        """Return the bytes that a host has left for a further replica."""
        report = self._host_report(host)
        return report.free_memory - self._promised[host] if report else 0

    def has_capacity(self, host: HostId, uuid: str) -> bool:
        """Return whether `host` may be asked to prepare a standby now: it is preparing fewer than PREPARING_MAX, or it
        already has the guest's volumes.
        """
        return self._preparing[host] < PREPARING_MAX or bool(self.report(host, uuid).volumes)

    def report(self, host: HostId, uuid: str) -> GuestReport:
        """Return a host's report of a guest; the empty NO_REPORT if the host is down or does not list the guest."""
        report = self._host_report(host)
        return report.guests.get(uuid, NO_REPORT) if report else NO_REPORT

    def _handed_over_by(self, uuid: str) -> HostId | None:
        """Return the former owner if a planned switchover has begun this term. Return None after a failover or a yield,
        because that host is probably faulty.
        """
        record = self._view.cluster.guests[uuid].record
        is_planned = record.cause is Cause.SWITCHOVER and not self.report(record.owner, uuid).by_yield
        return record.previous if is_planned else None

    def _is_fit(self, host: HostId, uuid: str) -> bool:
        report = self._host_report(host)
        if report is None or self._view.cluster.hosts[host].is_shutting_down:
            return False
        guest = self._view.cluster.guests.get(uuid)
        if guest and guest.spec.desired is not Desired.UNMANAGED and guest.spec.mirrors_only and not report.mirrors:
            return False  # after a failover, its primary would refuse that mode
        return report.can_be_standby and not self.report(host, uuid).overdue

    def _has_domain(self, host: HostId, uuid: str) -> bool:
        return self.report(host, uuid).domain is not DomainState.ABSENT

    def _is_copying(self, uuid: str, owner: HostId) -> bool:
        """Return whether a guest runs on `owner`, and its full sync is starting or in progress. Only such a guest
        counts against its standby's capacity, so that a guest whose owner is down does not keep others waiting.
        """
        report = self.report(owner, uuid)
        syncing = EngineState.UNRESPONSIVE, EngineState.SYNCING, EngineState.MIRRORED
        starting = report.engine is None or report.engine.state in syncing
        return report.domain is DomainState.RUNNING and starting

    def _members(self, host: HostId) -> HostMembers:
        return HostMembers.of(host, self._host_report(host))

    def _host_report(self, host: HostId) -> HostReport | None:
        return self._view.local if host == self._view.host else self._view.peers.get(host)
