"""Warns about a guest's bridges that have no path off this host (docs/design/fitness.md, "Host-only bridges")."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from checkpointd.devices.net.open_vswitch import as_linux_bridges
from checkpointd.devices.net.topology import Interface, read_interfaces
from checkpointd.devices.net.uplink import Attachment, Bridged, bridge_name, uplinks
from checkpointd.util.problem import Problem

ACCEPTED: Final = "checkpointd:no-uplink"  # in the alias of a bridge, it suppresses the warning


def check(attachments: Iterable[Attachment], interfaces: Mapping[int, Interface] | None = None) -> Problem | None:
    """Return one problem that names all such bridges. A missing bridge is not one of them. By default, `interfaces` are
    read from the kernel, which raises OSError. May run ovs-vsctl.
    """
    if not (bridges := [each.bridge for each in attachments if isinstance(each, Bridged)]):
        return None
    interfaces = as_linux_bridges(read_interfaces() if interfaces is None else interfaces)
    used = {bridge_name(interfaces, name) for name in bridges}
    names = sorted(
        each.name
        for at, each in interfaces.items()
        if each.name in used and ACCEPTED not in each.alias and not uplinks(interfaces, at)
    )
    if not names:
        return None
    commands = " and ".join(f"`ip link set {name} alias {ACCEPTED}`" for name in names)
    return Problem(
        "host-only-bridge",
        f"The guest's bridge {', '.join(names)} has no uplink. A failover or a switchover separates the guest from its "
        "peers on that network.",
        f"Add a network card, a VLAN or a tunnel that connects the hosts. To accept this instead, run {commands} on "
        "each host.",
    )
