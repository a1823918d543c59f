"""Probes the network between one guest and its clients, on either host (docs/design/fitness.md, "Client network")."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.daemon.fitness_monitor import Probe
from checkpointd.devices.net import host_only, topology
from checkpointd.devices.net.address_probe import AddressProbe
from checkpointd.devices.net.uplink import Attachment, Bridged, UplinkCheck
from checkpointd.util.closing import Closing
from checkpointd.util.fence_device import normalized_address
from checkpointd.util.fitness import OK, UNKNOWN, Condition, Evidence
from checkpointd.util.fs import make_private_directory
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import ClientNetwork

INTERVAL: Final = 0.5  # s between two tests
# Tests between two reads of the interfaces, unless the kernel reports a change. A host may have hundreds of them.
REFRESH_TESTS: Final = 20
UNKNOWN_AFTER: Final = 2  # unanswered requests in a row; the loss of one packet is normal
FAILED_AFTER: Final = 5  # unanswered requests in a row
UPLINKS_DIRECTORY: Final = "uplinks"  # in the run directory: an empty file for each name of UplinkCheck.found
# The errors for no route, for a route of the type unreachable, prohibit or blackhole, and for a kernel without IPv6.
_NO_ROUTE: Final = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL, errno.EOPNOTSUPP)
_REMOTE: Final = ("203.0.113.1", "2001:db8:ffff::1")  # reserved for documentation, so only a default route leads there


def uplinked_bridges(attachments: Sequence[Attachment]) -> tuple[str, ...]:
    """Return the guest's bridges that have an uplink on this host; none if the interfaces cannot be read."""
    bridges = [each for each in attachments if isinstance(each, Bridged)]
    try:
        check = UplinkCheck(topology.read_interfaces() if bridges else {})
    except OSError:
        return ()
    for each in bridges:
        check.assess(each)
    return tuple(sorted(check.found))


class ClientNetworkTest(Closing):
    """A callable test of whether this host can reach a guest's clients. Each call assesses the guest's uplinks, and
    sends a request to its probe address, if it has one. A call may block in the kernel, and raises OSError.
    """

    def __init__(self, attachments: Sequence[Attachment], network: ClientNetwork, run_dir: Path) -> None:
        self._attachments = attachments
        self._network = network
        self._directory = run_dir / UPLINKS_DIRECTORY
        self._events: topology.LinkEvents | None = None
        self._links = UNKNOWN
        self._tests_left = 0  # until the interfaces are read again
        self._probes: dict[str, AddressProbe] = {}  # by bridge
        self._unanswered = 0
        self._has_replied = False

    def __call__(self) -> Evidence:
        if self._events is None:
            self._events = topology.LinkEvents(topology.RTMGRP_LINK | topology.RTMGRP_IFADDR | topology.RTMGRP_ROUTE)
        if self._events.clear() or not self._links.ok:
            self._tests_left = 0
        if not self._tests_left:
            self._links, self._tests_left = self.assess_links(), REFRESH_TESTS
        self._tests_left -= 1
        address = self._network.probe_address
        return (
            Evidence.worst([self._links, self._probe(address)]) if address and not self._links.failed else self._links
        )

    def assess_links(self) -> Evidence:
        """Read this host's interfaces, and return whether the guest's uplinks work. Raises OSError. A caller that uses
        only this method need not call close().
        """
        known = set(os.listdir(self._directory) if self._directory.is_dir() else ())
        interfaces = topology.read_interfaces()
        check = UplinkCheck(
            interfaces,
            route=_default_route(),
            replication=[*filter(None, map(normalized_address, self._network.replication))],
            expected=known.union(self._network.uplinked),
            probed=self._network.probe_address is not None,
        )
        result = Evidence.worst(map(check.assess, self._attachments))
        for name in check.found - known:
            with suppress(OSError):  # a full run directory must not hide the result
                make_private_directory(self._directory)
                (self._directory / name).touch()
        return Evidence(Condition.OK, host_only.check(self._attachments, interfaces)) if result.ok else result

    def _probe(self, address: str) -> Evidence:
        """Collect the replies from `address`, send it the next probe, and return whether it is reachable. Failure is
        judged by the count of unanswered probes, not by time, so that a busy host does not mistake its own delay for a
        loss.
        """
        for bridge in self._network.uplinked or ("",):
            if bridge not in self._probes:
                self._probes[bridge] = AddressProbe(address, bridge)
        if sum(each.has_reply() for each in self._probes.values()):
            self._unanswered, self._has_replied = 0, True
        unanswered = self._unanswered
        for each in self._probes.values():
            each.send()
        self._unanswered += 1
        if unanswered >= FAILED_AFTER:
            message = (
                f"The probe address {address} does not reply, so the host may be cut off from the guest's clients."
            )
            hint = "Check the switch and that address, or change --probe-address."
            return Evidence.of(Problem("probe-address-unreachable", message, hint))
        return OK if self._has_replied and unanswered < UNKNOWN_AFTER else UNKNOWN

    def close(self) -> None:
        for each in self._probes.values():
            each.close()
        if self._events:
            self._events.close()


def _default_route() -> int:
    for address in _REMOTE:
        try:
            return topology.route_to(address)
        except OSError as error:
            if error.errno not in _NO_ROUTE:
                raise
    return 0


class ClientNetworkMonitor(Closing):
    """Repeatedly tests the network to one guest's clients, on a separate thread. Only evidence() is thread-safe."""

    def __init__(self, run_dir: Path, clock: Callable[[], int]) -> None:
        self._run_dir = run_dir
        self._clock = clock
        self._subject: tuple[Sequence[Attachment], ClientNetwork] | None = None
        self._probe: Probe | None = None

    def follow(self, attachments: Sequence[Attachment], network: ClientNetwork) -> None:
        """Start to test the network of a guest with these `attachments` and settings, in place of any earlier test.
        Does nothing if both are unchanged. Without an attachment or a probe address, no test runs.
        """
        if (attachments, network) == self._subject:
            return
        self.close()
        if attachments or network.probe_address:
            test = ClientNetworkTest(attachments, network, self._run_dir)
            # Forwarding continues while the kernel's configuration lock is held, so a hung test proves no failure.
            self._probe = Probe("client-network", test, self._clock, interval=INTERVAL, hung=UNKNOWN, finish=test.close)
            self._probe.start()
        self._subject = attachments, network

    def evidence(self) -> Evidence:
        if probe := self._probe:
            return probe.evidence()
        return OK if self._subject else UNKNOWN

    def close(self) -> None:
        self._subject, self._probe, probe = None, None, self._probe
        if probe:
            probe.close()
