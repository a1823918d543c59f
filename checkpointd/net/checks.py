"""Finds out whether the output of a network interface can be held, and what this machine lacks for that."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from checkpointd.native import redirect
from checkpointd.net import tc


class Obstacle(NamedTuple):
    """Why the output of an interface cannot be held, and what to do about it."""

    why: str
    remedy: str


Obstacles = Mapping[str, Obstacle]  # by the interface's name; one that is missing here can be held

_LOOPBACK: Final = 1  # index of the interface for which a tap is tried; nothing is written to that tap


def lacking() -> Obstacle | None:
    """Say what this machine lacks to hold output, or to send packets in a guest's name. None: nothing. To find out,
    make a tap and remove it.
    """
    try:
        os.close(tc.make_tap(_LOOPBACK).fd)
    except OSError as error:
        return Obstacle(
            f"this host's kernel cannot redirect packets ({error.strerror})",
            "load its modules: `modprobe -a tun sch_ingress cls_bpf` says which one is missing",
        )
    return None


def obstacles_of(interfaces: Iterable[str]) -> Obstacles:
    """Find out which of these interfaces cannot be held, and why."""
    names = list(interfaces)
    if names and (missing := lacking()):
        return dict.fromkeys(names, missing)
    return {name: found for name in names if (found := obstacle_of(name))}


def policers_of(interfaces: Iterable[str]) -> dict[str, int]:
    """Return the smallest burst of the ingress policers on each interface that has one, as a time (ns) at its rate.

    A policer comes after our filter, so it receives an epoch's packets all at once, and drops what exceeds its burst.
    """
    found = {}
    for name in interfaces:
        with suppress(OSError):  # obstacles_of() reports an interface that cannot be read
            if (index := tc.index_of(name)) and (bursts := tc.policer_bursts(index)):
                found[name] = min(bursts)
    return found


def obstacle_of(name: str) -> Obstacle | None:
    """Look for somebody else's filter that would have the guest's packets before ours."""
    index = tc.index_of(name)
    if index is None:
        return Obstacle(
            f"this host has no interface {name}, so the guest's packets go by one that is not known",
            f"if it was renamed, give it its name back: `ip link set dev NAME name {name}`",
        )
    try:
        found = tc.filters(index)
        if redirect.earlier_programs(index):
            return Obstacle(
                f"somebody else's eBPF program comes before all filters on {name} (tcx)",
                f"detach that program (`bpftool net show dev {name}` names it)",
            )
        if tc.has_xdp(index):
            return Obstacle(
                f"an XDP program receives the guest's packets before all filters on {name}",
                f"detach that program (`ip link set dev {name} xdp off`, or `xdpgeneric off`)",
            )
        if tc.open_vswitch_filters(index):
            return Obstacle(
                f"Open vSwitch filters what comes by {name}, too, and would now and then remove our filter",
                f"end its rate limit, if there is one (`ovs-vsctl set interface {name} ingress_policing_rate=0`), and "
                "exchange the qdisc for one that Open vSwitch leaves alone "
                f"(`tc qdisc del dev {name} ingress; tc qdisc add dev {name} clsact`)",
            )
    except OSError as error:
        return Obstacle(
            f"the kernel does not say which filters are on {name} ({error.strerror})",
            f"see what `tc filter show dev {name} ingress` says",
        )
    for each in found:
        if each.pref <= tc.FIRST and not each.ours:
            return Obstacle(
                f"somebody else's filter comes first on {name} ({each.kind} {each.name}".rstrip() + ")",
                f"give that filter a `pref` above {tc.FIRST} (`tc filter show dev {name} ingress` shows it)",
            )
    return None
