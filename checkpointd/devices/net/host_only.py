"""Warns about networks that do not follow a guest to another host (docs/design/fitness.md, "Host-only bridges")."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from checkpointd.devices.net.open_vswitch import as_linux_bridges
from checkpointd.devices.net.topology import Interface, read_interfaces
from checkpointd.devices.net.uplink import Attachment, Bridged, Routed, bridge_name, uplinks
from checkpointd.util.problem import Problem

ACCEPTED: Final = "checkpointd:no-uplink"  # in the alias of a bridge, it suppresses the warning
ROUTES_FOLLOW: Final = "checkpointd:routes-follow"  # in the alias of any interface, it does so for routed vifs
_ROUTED: Final = Problem(
    "routed-vif",
    "The guest has a routed or NAT vif. After a failover or a switchover, its clients' routes still lead to the old "
    "host, and the state of NAT is lost.",
    "Put the vif on a bridge with an uplink. If the routes follow the guest, run "
    f"`ip link set INTERFACE alias {ROUTES_FOLLOW}` for the outgoing interface of each host.",
)


def check(attachments: Sequence[Attachment], interfaces: Mapping[int, Interface] | None = None) -> Problem | None:
    """Return a warning if a guest's network would not follow the guest to another host, and otherwise None.

    The warning names all bridges without an uplink, or else reports routed vifs. A missing bridge is not reported. By
    default, `interfaces` are read from the kernel, which raises OSError. May run ovs-vsctl.
    """
    bridges = [each.bridge for each in attachments if isinstance(each, Bridged)]
    # Only an embedded guest has an address, and it has no vif.
    routed = any(isinstance(each, Routed) and not each.address for each in attachments)
    if not (bridges or routed):
        return None
    interfaces = as_linux_bridges(read_interfaces() if interfaces is None else interfaces)
    used = {bridge_name(interfaces, name) for name in bridges}
    names = sorted(
        each.name
        for at, each in interfaces.items()
        if each.name in used and ACCEPTED not in each.alias and not uplinks(interfaces, at)
    )
    if not names:
        return _ROUTED if routed and not any(ROUTES_FOLLOW in each.alias for each in interfaces.values()) else None
    commands = " and ".join(f"`ip link set {name} alias {ACCEPTED}`" for name in names)
    return Problem(
        "host-only-bridge",
        f"The guest's bridge {', '.join(names)} has no uplink. A failover or a switchover separates the guest from its "
        "peers on that network.",
        f"Add a network card, a VLAN or a tunnel that connects the hosts. To accept this instead, run {commands} on "
        "each host.",
    )
