"""A command's connection to the cluster: it reads etcd, and queries the agents of all hosts.

It needs neither etcd nor the local agent. All requests of a survey are concurrent, so any number of dead hosts delay it
by one timeout.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from checkpointd.cluster import etcd, rpc
from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.machine.placement import Placement
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import DomainState, GuestReport, HostReport
from checkpointd.cluster.store import ClusterStore
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, GuestSummary, host_name, owner_replaced, summarize
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.daemon.status import GuestStatus, PrimaryStatus, SecondaryStatus
from checkpointd.ha import requests
from checkpointd.ha.schema import ClusterState, Desired, Host
from checkpointd.ha.term import HostId
from checkpointd.util import codec, selector
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError, ClusterError, NoSuchDomainError, UsageError
from checkpointd.wire.keys import KeyStore

TIMEOUT: Final = 2.0  # s until a host counts as down; an agent replies within milliseconds
UNCHANGED: Final = "Nothing was changed."


@dataclass(frozen=True, slots=True)
class Survey:
    """One reading of the whole cluster: the content of etcd, the reports of the agents, and their summary."""

    state: ClusterState
    reports: Mapping[HostId, HostReport]  # of the hosts that are up
    summary: ClusterSummary

    @property
    def hosts_up(self) -> list[Host]:
        return [host for host in self.state.hosts.values() if host.id in self.reports]

    def host(self, name: str) -> Host:
        """Return the host with this name. Raises UsageError."""
        for host in self.state.hosts.values():
            if host.name == name:
                return host
        names = ", ".join(host.name for host in self.summary.hosts)
        raise UsageError(f"The cluster has no host {name}. {UNCHANGED} Its hosts are {names}.")

    def find(self, guest: str) -> GuestSummary | None:
        """Return the guest of the cluster with this name or UUID. Raises UsageError if there are several."""
        return selector.select(guest, self.summary.guests)

    def select(self, guest: str, *, unmanaged: bool = False) -> str:
        """Return the UUID of the guest with this name or UUID. With `unmanaged`, it may be one that has left the
        cluster. Raises NoSuchDomainError, and UsageError if there are several.
        """
        if found := self.find(guest):
            return found.uuid
        # The domain ID in a spec may be that of another guest by now.
        searched = self.state.guests.values() if unmanaged and selector.as_domid(guest) is None else ()
        if former := selector.select(guest, (each.spec.info for each in searched)):
            return former.uuid
        raise NoSuchDomainError(f"The cluster has no guest {guest}. {UNCHANGED} `checkpointd status` lists the guests.")

    def guest(self, uuid: str) -> GuestSummary:
        """Return the summary of a guest that a command has already selected. Raises ClusterError if it has left."""
        if found := self.find(uuid):
            return found
        raise ClusterError(f"Another command has taken {uuid} out of the cluster. See `checkpointd status`.")

    def owner(self, uuid: str) -> Host:
        """Return the guest's owner. Raises ClusterError if it is down."""
        guest = self.state.guests[uuid]
        if guest.record.owner not in self.state.hosts:
            raise ClusterError(
                f"{UNCHANGED} {owner_replaced(host_name(self.state, guest.record.owner), guest.spec.name)}"
            )
        if guest.record.owner not in self.reports:
            name = host_name(self.state, guest.record.owner)
            raise ClusterError(
                f"{name}, the host of {guest.spec.name}, is unreachable. {UNCHANGED} Start it or its agent."
            )
        return self.state.hosts[guest.record.owner]

    def report(self, host: HostId, uuid: str) -> GuestReport:
        """Return a host's report of a guest, which is empty if the host is down."""
        return self.reports[host].guests.get(uuid, GuestReport()) if host in self.reports else GuestReport()

    def is_running(self, uuid: str) -> bool:
        """Return whether a guest's owner reports a running domain, and an ownership record that names it as owner."""
        record = self.state.guests[uuid].record
        report = self.report(record.owner, uuid)
        return report.domain is DomainState.RUNNING and report.stored is not None and report.stored.is_owner

    def guests_on(self, host: HostId) -> list[str]:
        """Return the UUIDs of the guests of which a host is the owner or the standby, sorted by the guests' names."""
        return [
            uuid
            for uuid, guest in sorted(self.state.guests.items(), key=lambda item: item[1].spec.name)
            if guest.spec.desired is not Desired.UNMANAGED and host in (guest.record.owner, guest.record.standby)
        ]

    def candidates(self, owner: HostId, uuid: str) -> list[Host]:
        """Return the hosts that can be the standby of a guest on `owner`, best first."""
        local = self.reports.get(owner, HostReport())
        return Placement(View(host=owner, cluster=self.state, quorum=True, local=local, peers=self.reports)).candidates(
            uuid
        )

    def alternatives_to(self, host: HostId) -> list[Host]:
        """Return the other hosts that are up and not drained."""
        return [each for each in self.hosts_up if each.id != host and not each.drain]


@dataclass(frozen=True, slots=True)
class History:
    """The merged histories of several hosts, for `checkpointd history`."""

    events: list[tuple[str, StateChange]]  # with the name of the host that has recorded each, oldest first
    missing: list[str]  # the names of the hosts that have not replied


class ClusterClient(Closing):
    """A command's connections to etcd and to the agents of all hosts. `patience` is the seconds for which a request to
    etcd is retried. With `saves_copy`, each read updates this host's copy of etcd.
    """

    def __init__(self, membership: Membership, *, patience: float = 0.0, saves_copy: bool = True) -> None:
        """Load this host's key, and create the clients for etcd and the agents. Raises KeyFileError, or ClusterError if
        the etcd client is not installed or this host is a clone.
        """
        if problem := membership.clone_problem():
            raise ClusterError(str(problem))
        self.host = membership.host
        self._members = len(membership.endpoints)
        self.factor = tolerant_timeout_factor()  # multiplies every timeout
        self._timeout = TIMEOUT * self.factor
        keys = KeyStore(membership.state_dir / "keys").own()
        self.store = ClusterStore(
            membership, patience=patience * self.factor, timeout=etcd.TIMEOUT * self.factor, saves_copy=saves_copy
        )
        self.rpc = rpc.RpcClient(keys, self.factor)

    def close(self) -> None:
        self.rpc.close()
        self.store.close()

    def survey(self, *, members: bool = False) -> Survey:
        """Read etcd, query all agents, and return the result as a Survey. If etcd is unavailable, use the hosts' stored
        copies of its content. With `members`, also test the health of each etcd member.
        """
        known = self.store.cached() or ClusterState()
        with ThreadPoolExecutor() as pool:
            health = pool.submit(self.store.health) if members else None
            early = pool.submit(self.query, known.hosts.values(), self._timeout)
            state, problem = self.store.probe()
            state = state or replace(self._merge_copies(known, early.result()[0]), heartbeats=())
            error = str(problem or "")
            reports, statuses = early.result()
            late = self.query([host for host in state.hosts.values() if host.id not in known.hosts], self._timeout)
            unhealthy = tuple(member.url for member in health.result() if not member.healthy) if health else ()
        reports = {host: report for host, report in (reports | late[0]).items() if host in state.hosts}
        health_of_etcd = EtcdSummary(quorum=not error, members=self._members, unhealthy=unhealthy, error=error)
        return Survey(state, reports, summarize(state, reports, health_of_etcd, statuses | late[1]))

    def hosts(self) -> list[Host]:
        """Return the hosts, without waiting for etcd if this host has a copy of it. Raises ClusterError."""
        return list((self.store.cached() or self.store.read()).hosts.values())

    def history(self, hosts: Collection[Host], guest: str | None = None) -> History:
        """Fetch these hosts' events, and merge them by time. `guest`, a name or UUID, selects one guest's events."""
        results = self.rpc.call_all(hosts, requests.History(guest), self._timeout)
        events, missing = [], []
        for host in hosts:
            if isinstance(result := results[host.id], CheckpointdError):
                missing.append(host.name)
            else:
                events += [(host.name, each) for each in result]
        return History(sorted(events, key=lambda event: event[1].time), sorted(missing))

    def wake(self, hosts: Iterable[Host]) -> None:
        """Have these agents read etcd now. Failures are ignored."""
        self.rpc.call_all(hosts, requests.Wake())

    def query(
        self, hosts: Collection[Host], timeout: float | None = None
    ) -> tuple[dict[HostId, HostReport], dict[HostId, list[GuestStatus]]]:
        """Query the agents of these hosts. Return their reports, and the statuses of their daemons' guests, both by
        host. A host that fails to reply is omitted. `timeout`, in s, replaces each request's default timeout.
        """
        with ThreadPoolExecutor(1) as pool:
            statuses = pool.submit(self.rpc.call_all, hosts, requests.DaemonStatuses(), timeout)
            reports = rpc.fetch_reports(self.rpc, hosts, timeout)
        replies = statuses.result().items()
        return reports, {
            host: _guest_statuses(each) for host, each in replies if not isinstance(each, CheckpointdError)
        }

    def _merge_copies(self, state: ClusterState, up: Iterable[HostId]) -> ClusterState:
        """Fetch the stored copies of etcd from the hosts `up`. Return `state` plus the hosts and guests that only those
        copies have, and with each guest's entry from the copy with the highest term.
        """
        hosts = [state.hosts[host] for host in up]
        for copy in self.rpc.call_all(hosts, requests.CachedState(), self._timeout).values():
            if isinstance(copy, ClusterState):
                later = {
                    uuid: guest
                    for uuid, guest in copy.guests.items()
                    if uuid not in state.guests or guest.record.term > state.guests[uuid].record.term
                }
                state = replace(state, hosts={**copy.hosts, **state.hosts}, guests={**state.guests, **later})
        return state


def _guest_statuses(reply: Mapping[str, list[Any]]) -> list[GuestStatus]:
    """Return the guests in an agent's reply to `status`. Malformed parts are skipped."""
    guests: list[GuestStatus] = []
    for daemon in reply.get("daemons", ()):
        with suppress(codec.CodecError):
            guests.append(codec.decode(PrimaryStatus, daemon, lenient=True))
            continue
        with suppress(codec.CodecError):
            guests += codec.decode(SecondaryStatus, daemon, lenient=True).domains
    return guests
