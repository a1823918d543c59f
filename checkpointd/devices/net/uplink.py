"""Decides whether the links between a guest and its clients work (docs/design/fitness.md, "Client network"). Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, TypeAlias

from checkpointd.devices.net.topology import OVS, Interface
from checkpointd.util.fitness import OK, Condition, Evidence
from checkpointd.util.problem import Problem

_SWITCHES: Final = ("bridge", OVS)
_BONDS: Final = ("bond", "team")
_ROUTE: Final = "default route"  # in `expected`; no interface has a space in its name


@dataclass(frozen=True, slots=True)
class Bridged:
    """A vif on a Linux bridge or on Open vSwitch."""

    bridge: str
    vif: str = ""  # its name; "": the guest does not run on this host


@dataclass(frozen=True, slots=True)
class Routed:
    """A guest whose packets pass through the host's IP stack: a routed or NAT vif, or an embedded guest."""

    interface: str = ""  # that leads to the clients; "": it is not configured
    address: str = ""  # of this host, to which the guest is bound; "": any


Attachment: TypeAlias = Bridged | Routed


@dataclass(frozen=True, slots=True)
class Uplink:
    """One path from an interface down to the network."""

    physical: bool  # it ends at a network card
    fault: str | None  # such as "eth0 has no carrier"


def uplinks(interfaces: Mapping[int, Interface], index: int) -> list[Uplink]:
    """Return the paths by which frames leave the host from this interface. A host-only bridge has none."""
    found = list(_paths(interfaces, index, frozenset()))
    # A tunnel must not hide the failure of a network card.
    return [each for each in found if each.physical] or found


def _paths(interfaces: Mapping[int, Interface], index: int, above: AbstractSet[int]) -> Iterator[Uplink]:
    this = interfaces.get(index)
    if this is None or this.is_vif or index in above:
        return
    above = {*above, index}
    # The kernel shows all ports of Open vSwitch under one datapath, not under their bridges.
    masters = {at for at, each in interfaces.items() if each.kind == OVS} if this.kind == OVS else {index}
    ports = {at: each for at, each in interfaces.items() if each.master in masters and each.kind != OVS}
    lower: Iterable[Uplink]
    if this.kind in (*_SWITCHES, *_BONDS) or ports:
        lower = (
            Uplink(
                path.physical, path.fault or (None if port.active else f"{this.name} does not forward to {port.name}")
            )
            for at, port in ports.items()
            if not _is_local(interfaces, port)
            for path in _paths(interfaces, at, above)
        )
    elif this.parent in interfaces:
        lower = () if _is_local(interfaces, interfaces[this.parent]) else _paths(interfaces, this.parent, above)
    elif this.peer in interfaces:
        lower = _paths(interfaces, interfaces[this.peer].master, {*above, this.peer})
    else:
        lower = [Uplink(not this.kind, None)]
    for path in lower:
        fault = path.fault or (None if this.carrier or this.kind in _SWITCHES else f"{this.name} has no carrier")
        # Open vSwitch forwards while the bridge's own interface is down.
        yield Uplink(path.physical, fault if this.up or this.kind == OVS else f"{this.name} is down")


def _is_local(interfaces: Mapping[int, Interface], lower: Interface) -> bool:
    """Return whether an interface below a bridge, a bond or a VLAN leads only to a guest, a container or the host."""
    if lower.kind == "veth" and not lower.peer:
        # On a host with a network card, a veth into another namespace leads to a container.
        return any(not (each.kind or each.is_vif) for each in interfaces.values())
    return lower.kind in ("tun", "dummy")


def bridge_name(interfaces: Mapping[int, Interface], name: str) -> str:
    """Return the bridge that Xen's vif-bridge script uses for `name`: the same, or ethN for a missing xenbrN."""
    kinds, legacy = {each.name: each.kind for each in interfaces.values()}, name.replace("xenbr", "eth", 1)
    return legacy if name not in kinds and kinds.get(legacy) == "bridge" else name


class UplinkCheck:
    """Checks whether one guest's links to its clients work, from one reading of the host's network interfaces.

    An uplink that was removed leaves no trace in the kernel. So assess() collects in `found` the bridges, addresses and
    default route that lead to clients, and the caller passes them to the next check as `expected`.
    """

    def __init__(
        self,
        interfaces: Mapping[int, Interface],
        *,
        route: int = 0,
        replication: Iterable[str] = (),
        expected: AbstractSet[str] = frozenset(),
        probed: bool = False,
    ) -> None:
        """Prepare a check of the host's `interfaces`. `route`: the index of the default route's interface; 0: there is
        none. `replication`: an IP address on each replication link, the preferred one first. `expected`: the paths to
        clients that earlier checks have `found`. `probed`: the guest has a --probe-address, so a failed link that its
        clients may not need is not reported.
        """
        self.found: set[str] = set()
        self._interfaces = interfaces
        self._indexes = {each.name: index for index, each in interfaces.items()}
        self._route = route
        self._replication = replication
        self._expected = expected
        self._probed = probed

    def assess(self, attachment: Attachment) -> Evidence:
        if isinstance(attachment, Bridged):
            # An HVM guest without PV drivers uses the tap interface of its emulated NIC.
            ports = (self._vif(name, attachment.bridge) for name in (f"{attachment.vif}-emu", attachment.vif))
            return Evidence.worst([self._bridge(attachment.bridge), *ports])
        if attachment.interface:
            return self._interface(attachment.interface)
        for each in self._interfaces.values():
            if any(str(assigned.ip) == attachment.address for assigned in each.addresses):
                self.found.add(attachment.address)
                return self._interface(each.name)
        if attachment.address in self._expected:
            return _failed(f"no interface has the address {attachment.address}")
        return self._routed()

    def _interface(self, name: str) -> Evidence:
        if (index := self._indexes.get(name)) is None:
            return _failed(f"{name} does not exist")
        if not (paths := uplinks(self._interfaces, index)):
            return _failed(f"{name} has no uplink") if name in self._expected else OK
        self.found.add(name)
        faults = [each.fault for each in paths if each.fault]
        if len(faults) == len(paths):
            return _failed(*faults)
        return self._ambiguous(*faults) if faults and self._interfaces[index].kind == OVS else OK

    def _bridge(self, name: str) -> Evidence:
        name = bridge_name(self._interfaces, name)
        result = self._interface(name)
        if not result.ok or name in self.found:
            return result
        bridge = self._interfaces[self._indexes[name]]
        if not bridge.up and bridge.kind != OVS:
            return _failed(f"{name} is down")
        # The host may route for a bridge without an uplink.
        return self._default_route() or OK if bridge.routes and bridge.addresses else OK

    def _vif(self, name: str, bridge: str) -> Evidence:
        vif = self._interfaces.get(self._indexes.get(name, 0))
        if vif is None or (vif.up and vif.master):
            return OK
        # Not a failure of the host: the guest causes this too, when it shuts down or unloads its driver.
        message = f"The guest's interface {vif.name} is down, or is not a port of {bridge}."
        hint = f"If the guest uses it, run `ip link set {vif.name} master {bridge} up`."
        return Evidence(Condition.UNKNOWN, Problem("vif-detached", message, hint))

    def _default_route(self) -> Evidence | None:
        if self._route in self._interfaces:
            self.found.add(_ROUTE)
            return self._interface(self._interfaces[self._route].name)
        return _failed("the default route is gone") if _ROUTE in self._expected else None

    def _routed(self) -> Evidence:
        if result := self._default_route():
            return result
        results = {name: self._subnet(name) for name in self._client_subnets()}
        failed = [name for name, result in results.items() if not result.ok]
        if 0 < len(failed) < len(results):
            return self._ambiguous(*(f"{name} has no link" for name in failed))
        return Evidence.worst(results.values())

    def _subnet(self, name: str) -> Evidence:
        interface = self._interfaces.get(self._indexes.get(name, 0))
        if interface and not interface.addresses:
            return _failed(f"{name} has no address")
        self.found.add(f"subnet {name}")
        return self._interface(name)

    def _client_subnets(self) -> list[str]:
        """Return the names of the interfaces on which a host without a default route may have clients. Replication
        links are omitted, the preferred one first, for as long as another interface remains.
        """
        names = {each.removeprefix("subnet ") for each in self._expected if each.startswith("subnet ")}
        addressed = {at: each for at, each in self._interfaces.items() if each.addresses and each.kind != "dummy"}
        names |= {each.name for at, each in addressed.items() if uplinks(self._interfaces, at)}
        for address in map(ip_address, self._replication):
            link = {each.name for each in addressed.values() if any(address in own.network for own in each.addresses)}
            names = names - link or names
        return sorted(names)

    def _ambiguous(self, *faults: str) -> Evidence:
        message = f"It is unknown whether the guest's clients depend on a link that has failed: {', '.join(faults)}."
        problem = Problem("uplink-ambiguous", message, "Repair that link, or set --probe-address for the guest.")
        return OK if self._probed else Evidence(Condition.UNKNOWN, problem)


def _failed(*faults: str) -> Evidence:
    message = f"The host's link to the guest's clients has failed: {', '.join(dict.fromkeys(faults))}."
    return Evidence.of(Problem("uplink-down", message, "Check the cable, the switch, `ip link` and `bridge link`."))
