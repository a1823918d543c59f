"""Collects this host's evidence about etcd's members: where they run, which work, and which are connected.

cluster/quorum.py draws the conclusions.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar
from urllib.parse import urlsplit

from checkpointd.cluster import etcd
from checkpointd.cluster.agent import peer_ports
from checkpointd.cluster.etcd import Endpoint, EndpointError, Voter
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import MemberReport, Route
from checkpointd.cluster.store import IDENTITY
from checkpointd.daemon.options import HostNameError, ip_host
from checkpointd.devices.net import topology
from checkpointd.util.closing import Closing
from checkpointd.util.errors import UsageError
from checkpointd.util.fence_device import normalized_address
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

INTERVAL: Final = 4.0  # s between two probes; each costs a member up to 10 ms of CPU time
TIMEOUT: Final = 2.0  # s per request; longer than etcd.TIMEOUT, because no failover waits for it

_T = TypeVar("_T")


class MemberProbe(Closing):
    """Probes the members of etcd from this host, and keeps a connection to each. `address` is this host's address in
    the cluster, and `timeout` is in s per request.
    """

    def __init__(self, address: str, timeout: float) -> None:
        # Hosts at a loopback address are groups of processes on one machine. No member is lost with such a group.
        self._is_machine = not etcd.is_loopback(address)
        self._timeout = timeout
        self._endpoints: dict[str, Endpoint] = {}  # by URL

    def close(self) -> None:
        for endpoint in list(self._endpoints.values()):  # run() may still be adding one
            endpoint.close()

    def run(self, membership: Membership, *, zones: bool = False) -> tuple[dict[str, MemberReport], tuple[str, ...]]:
        """Probe etcd's members. Return a report of each by its ID (empty if the probe has failed), and this host's IP
        addresses. Raises nothing. `zones`: query the members' connections to each other even if none runs on this host.
        """
        try:
            addresses = topology.own_addresses()
        except OSError as error:
            log.debug("Cannot list this host's addresses: %s", error)
            return {}, ()
        return self._members(membership, addresses, zones=zones), tuple(sorted(addresses))

    def _members(self, membership: Membership, addresses: set[str], *, zones: bool) -> dict[str, MemberReport]:
        usable = self._read(membership, membership.endpoints)
        voters = _voters(self._endpoints[urls[0]] for urls in usable.values())
        others = (url for id_, voter in voters.items() if id_ not in usable for url in voter.client_urls)
        healthy = self._read(membership, (url for url in others if url not in membership.endpoints)) | usable
        local = {id_: self._is_machine and _runs_here(voters[id_], healthy.get(id_, ()), addresses) for id_ in voters}
        # Without zones, the connections matter only for the loss of a host with a member. So the other hosts do not
        # query them, and the load on etcd does not grow with the cluster.
        needs_peers = zones or set(local.values()) != {False}
        peers = _concurrently(partial(self._peers, healthy), healthy) if needs_peers else {}
        own_urls = [url for id_ in voters if local[id_] for url in voters[id_].peer_urls]
        remote = {id_: voter.peer_urls for id_, voter in voters.items() if own_urls and local[id_] is False}
        cut_off = self._cut_off(membership, own_urls, remote) if remote else set()
        return {
            id_: MemberReport(
                name=voter.name,
                local=local[id_],
                healthy=id_ in healthy,
                usable=id_ in usable,
                client_routes=_routes(usable.get(id_, ())),
                peer_routes=_routes(remote.get(id_, ())),
                peers=peers.get(id_, ()),
                cut_off=id_ in cut_off,
            )
            for id_, voter in sorted(voters.items())
        }

    def _cut_off(
        self, membership: Membership, own_urls: Iterable[str], remote: Mapping[str, Sequence[str]]
    ) -> set[str]:
        """Return the IDs of the `remote` members that the network separates from the members on this host. `own_urls`
        and the values of `remote` are etcd peer URLs.
        """
        stalled = peer_ports.stalled_addresses(own_urls)
        reachable = _concurrently(
            lambda url: peer_ports.is_reachable(url, stalled, membership.directory, self._timeout),
            (url for urls in remote.values() for url in urls),
        )
        return {id_ for id_, urls in remote.items() if not any(map(reachable.get, urls))}

    def _read(self, membership: Membership, urls: Iterable[str]) -> dict[str, list[str]]:
        """Return those of `urls` that serve a linearizable read, by member ID. Unlike a request for its status, that
        fails on a member whose disk hangs, or that lags behind the leader.
        """

        def read(url: str) -> etcd.Reply:
            if url not in self._endpoints:
                self._endpoints[url] = Endpoint(etcd.parse_endpoints(url)[0], membership.directory, self._timeout)
            return self._endpoints[url].transaction({"success": [etcd.get(IDENTITY)]})

        found: dict[str, list[str]] = {}
        for url, reply in _concurrently(read, urls).items():
            if reply.cluster_id == membership.cluster_id:
                found.setdefault(reply.member_id, []).append(url)
        return found

    def _peers(self, healthy: Mapping[str, Sequence[str]], id_: str) -> tuple[str, ...]:
        """Return the IDs of the etcd members that are connected to the member `id_`. `healthy` has the URLs of each
        working member by its ID. Raises EndpointError.
        """
        active, is_leader = self._endpoints[healthy[id_][0]].connections()
        # etcd can list a peer as inactive after it has reconnected. A read proves the connection to the leader.
        return tuple(sorted(active | (healthy.keys() - {id_}) if is_leader else active))


def _concurrently(request: Callable[[str], _T], members: Iterable[str]) -> dict[str, _T]:
    """Call `request` for all members in parallel, and return the results of those that succeed. In sequence, the
    timeouts would add up to more than the time for which a probe's result is valid.
    """
    results: dict[str, _T] = {}

    def run(member: str) -> None:
        try:
            results[member] = request(member)
        except (EndpointError, UsageError) as error:
            log.debug("A request to the etcd member %s has failed: %s", member, error)

    calls = {member: JobThread("member-probe") for member in members}
    for member, call in calls.items():
        call.start(partial(run, member))
    for call in calls.values():
        call.wait()
    return results


def _voters(healthy: Iterable[Endpoint]) -> dict[str, Voter]:
    for endpoint in healthy:
        with suppress(EndpointError):
            return endpoint.voters()
    return {}


def _runs_here(voter: Voter, replied_at: Iterable[str], own_addresses: set[str]) -> bool | None:
    """Return whether an etcd member runs on this host; None: unknown. `replied_at`: the URLs at which it replied."""

    def is_own(address: str) -> bool:
        return address in own_addresses or etcd.is_loopback(address)

    if not all(_addresses([url]) for url in voter.peer_urls):  # the other members need a name server to reach it
        return None
    # Every machine has these addresses, so it is no evidence that a member advertises one.
    hosts = _addresses((*voter.peer_urls, *voter.client_urls)) - {"0.0.0.0", "::"}  # noqa: S104
    advertised, replied = {host for host in hosts if not etcd.is_loopback(host)}, _addresses(replied_at)
    if not advertised:
        return any(map(is_own, replied)) if replied else None
    # A local reply of a member with a foreign address comes from a proxy, unless this host is behind NAT.
    return any(map(is_own, advertised)) or (any(map(is_own, replied)) and peer_ports.has_listener(voter.peer_urls))


def _routes(urls: Iterable[str]) -> tuple[Route, ...]:
    found = []
    for address in sorted(_addresses(urls)):
        with suppress(OSError):  # there is no route
            found.append(Route(address, topology.next_hop(address)))
    return tuple(found)


def _addresses(urls: Iterable[str]) -> set[str]:
    """Return the IP addresses in these URLs, in their canonical form. Host names are omitted."""
    found: set[str] = set()
    for url in urls:
        with suppress(HostNameError):
            found.add(str(normalized_address(ip_host(urlsplit(url).hostname or ""))))
    return found
