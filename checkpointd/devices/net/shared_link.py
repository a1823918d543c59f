"""Checks whether guests can send on the network interface that carries the heartbeats.

A guest that saturates that interface delays the heartbeats, and the secondary then fences the host. The control
connection has priority (wire/sockets.py), but only some queueing disciplines and switches honour it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from checkpointd.devices.net.topology import OVS, Interface, read_interfaces, route_to
from checkpointd.util.problem import Problem, ProblemCode

# Frames. An epoch's output is released at once. fq_codel holds about this many, but pfifo_fast only 1000 by default.
QUEUE_LENGTH: Final = 10_000


def check(peer: str) -> Problem | None:
    """Check whether guests can send on the link from this host to the IP address `peer`. A link that cannot be
    determined is a problem too.
    """
    try:
        return sharing(read_interfaces(), route_to(peer.partition("%")[0]))
    except OSError as error:
        return _problem(
            "link-unknown", f"The link to {peer} could not be determined ({error.strerror}), so guests may share it."
        )


def _problem(code: ProblemCode, cause: str, hint: str = "") -> Problem:
    return Problem(
        code,
        f"{cause} A guest that floods this link can get the primary's host fenced.",
        f"Replicate over a dedicated link, or use a qdisc and switches that honour the heartbeats' priority.{hint}",
    )


def sharing(interfaces: Mapping[int, Interface], outgoing: int) -> Problem | None:
    """Return a problem if guests send on a physical interface that the heartbeats use too, otherwise None. Pure.

    `outgoing`: the index of the interface on which the heartbeats leave. The problem names the shared interfaces and
    the guests' vifs.
    """
    used = _uplinks(interfaces, outgoing)
    shared: set[int] = set()
    vifs = []
    for vif in interfaces.values():
        # A routed vif has no bridge, and its packets can leave by any interface.
        if vif.is_vif and vif.up and (common := used & _uplinks(interfaces, vif.master) if vif.master else used):
            shared |= common
            vifs.append(vif.name)
    if not shared:
        return None
    names = ", ".join(f"{interfaces[index].name} (qdisc {interfaces[index].qdisc})" for index in sorted(shared))
    short = [interfaces[index].name for index in sorted(shared) if interfaces[index].queue_length < QUEUE_LENGTH]
    commands = " and ".join(f"`ip link set {name} txqueuelen {QUEUE_LENGTH}`" for name in short)
    hint = f" With pfifo_fast, run {commands}, or it drops bursts of the guests' output." if short else ""
    return _problem("shared-link", f"Heartbeats share {names} with guest traffic from {', '.join(vifs)}.", hint)


def _uplinks(interfaces: Mapping[int, Interface], top: int) -> set[int]:
    """Return the lowest interfaces, vifs excepted, by which packets that are sent on `top` can leave the host."""
    found, seen, pending = set(), set(), [top]
    while pending:
        index = pending.pop()
        interface = interfaces.get(index)
        if interface is None or interface.is_vif or index in seen:
            continue
        seen.add(index)
        # The kernel shows all ports of Open vSwitch under one datapath, not under their bridges.
        masters = {at for at, each in interfaces.items() if each.kind == OVS} if interface.kind == OVS else {index}
        lower = [at for at, each in interfaces.items() if each.master in masters]
        pending += [*lower, interface.parent]
        if not lower and not interface.parent and interface.kind not in ("bridge", OVS):
            found.add(index)
    return found
