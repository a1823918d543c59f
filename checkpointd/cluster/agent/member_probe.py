"""Collects this host's evidence about etcd's members: where they run, which work, and which are connected.

cluster/quorum.py draws the conclusions.
"""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from checkpointd.cluster import etcd
from checkpointd.cluster.agent import peer_ports
from checkpointd.cluster.etcd import Endpoint, EndpointError, Voter
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import MemberReport
from checkpointd.cluster.store import IDENTITY
from checkpointd.util.closing import Closing
from checkpointd.util.errors import UsageError

log = logging.getLogger(__name__)

INTERVAL: Final = 4.0  # s between two probes; each costs a member up to 10 ms of CPU time
TIMEOUT: Final = 2.0  # s per request; longer than etcd.TIMEOUT, because no failover waits for it


class MemberProbe(Closing):
    """Keeps a connection to each member. `address`: of this host, as in its entry. `timeout`: s per request."""

    def __init__(self, address: str, timeout: float) -> None:
        # Hosts at a loopback address are groups of processes on one machine. No member is lost with such a group.
        self._is_machine = not etcd.is_loopback(address)
        self._timeout = timeout
        self._endpoints: dict[str, Endpoint] = {}  # by URL

    def close(self) -> None:
        for endpoint in list(self._endpoints.values()):  # run() may still be adding one
            endpoint.close()

    def run(self, membership: Membership) -> dict[str, MemberReport]:
        """Return HostReport.etcd_members. Blocks for one timeout per URL that does not reply. Raises nothing."""
        usable = self._read(membership, membership.endpoints)
        voters = _voters(usable.values())
        others = (url for id_, voter in voters.items() if id_ not in usable for url in voter.client_urls)
        healthy = self._read(membership, (url for url in others if url not in membership.endpoints)) | usable
        local = {id_: self._is_machine and _runs_here(voter, healthy.get(id_)) for id_, voter in voters.items()}
        # The connections matter only for the loss of a host with a member. So the other hosts do not query them, and
        # the load on etcd does not grow with the cluster.
        peers = {} if set(local.values()) == {False} else _peers(healthy)
        cut_off = self._cut_off(membership, voters, {id_ for id_ in voters if local[id_]})
        return {
            id_: MemberReport(
                name=voter.name,
                local=local[id_],
                healthy=id_ in healthy,
                usable=id_ in usable,
                peers=peers.get(id_, ()),
                cut_off=id_ in cut_off,
            )
            for id_, voter in sorted(voters.items())
        }

    def _cut_off(self, membership: Membership, voters: Mapping[str, Voter], own: set[str]) -> set[str]:
        """Return the IDs of the members that the network separates from those on this host, which are `own`."""
        if not own:
            return set()
        stalled = peer_ports.stalled_addresses(url for id_ in own for url in voters[id_].peer_urls)

        def is_reachable(url: str) -> bool:
            return peer_ports.is_reachable(url, stalled, membership.directory, self._timeout)

        return {id_ for id_ in voters.keys() - own if not any(map(is_reachable, voters[id_].peer_urls))}

    def _read(self, membership: Membership, urls: Iterable[str]) -> dict[str, Endpoint]:
        """Return the members that serve a linearizable read at one of `urls`, by ID. Unlike a request for its status,
        that fails on a member whose disk hangs, or that lags behind the leader.
        """
        found = {}
        for url in urls:
            try:
                if url not in self._endpoints:
                    self._endpoints[url] = Endpoint(etcd.parse_endpoints(url)[0], membership.directory, self._timeout)
                reply = self._endpoints[url].transaction({"success": [etcd.get(IDENTITY)]})
            except (EndpointError, UsageError) as error:
                log.debug("The etcd member at %s serves no read: %s", url, error)
            else:
                if reply.cluster_id == membership.cluster_id:
                    found[reply.member_id] = self._endpoints[url]
        return found


def _voters(healthy: Iterable[Endpoint]) -> dict[str, Voter]:
    for endpoint in healthy:
        with suppress(EndpointError):
            return endpoint.voters()
    return {}


def _peers(healthy: Mapping[str, Endpoint]) -> dict[str, tuple[str, ...]]:
    """Return MemberReport.peers, by ID."""
    found = {}
    for id_, endpoint in healthy.items():
        try:
            active, is_leader = endpoint.connections()
        except EndpointError as error:
            log.debug("The etcd member at %s serves no metrics: %s", endpoint.url, error)
        else:
            # etcd can list a peer as inactive after it has reconnected. A read proves the connection to the leader.
            found[id_] = tuple(sorted(active | (healthy.keys() - {id_}) if is_leader else active))
    return found


def _runs_here(voter: Voter, endpoint: Endpoint | None) -> bool | None:
    """Return MemberReport.local. `endpoint`: at which the member has replied."""
    advertised = {urlsplit(url).hostname or "" for url in (*voter.peer_urls, *voter.client_urls)}
    # Every machine has these addresses, so it is no evidence that a member advertises one.
    hosts = {host for host in advertised - {"0.0.0.0", "::"} if not etcd.is_loopback(host)}  # noqa: S104
    if endpoint:
        hosts.add(urlsplit(endpoint.url).hostname or "")
    results = set(map(_is_own_address, hosts))
    return None if results == {None} else True in results


def _is_own_address(host: str) -> bool | None:
    """Return whether a name or an address belongs to an interface of this machine; None: that cannot be determined."""
    try:
        addresses = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return None
    for family, kind, _, _, address in addresses:
        try:
            with socket.socket(family, kind) as probe:
                probe.bind(address)
                probe.connect(probe.getsockname())  # sends nothing; with ip_nonlocal_bind, only this call fails
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.ENETUNREACH, errno.EINVAL, errno.EAFNOSUPPORT):
                return None
        else:
            return True
    return False
