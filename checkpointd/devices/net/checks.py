"""Preflight checks for output buffering: kernel support, and filters or programs that would bypass the buffer."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from checkpointd.devices.net import tc
from checkpointd.native import bpf_redirect
from checkpointd.util.problem import Problem

InterfaceProblems = Mapping[str, Problem]  # by interface name; interfaces without a problem are omitted

_LOOPBACK: Final = 1  # interface index for the trial tap; nothing is written to that tap


def check_host() -> Problem | None:
    """Check that the kernel can redirect and inject a guest's packets. Creates and removes a tap."""
    try:
        os.close(tc.create_tap(_LOOPBACK).fd)
    except OSError as error:
        return Problem(
            "redirect-unsupported",
            f"This host's kernel cannot redirect packets: {error.strerror}.",
            "Run `modprobe -a tun sch_ingress cls_bpf` to load the modules or find the missing one.",
        )
    return None


def check_interfaces(interfaces: Iterable[str]) -> InterfaceProblems:
    """Check that the output of each interface can be buffered."""
    names = list(interfaces)
    if names and (missing := check_host()):
        return dict.fromkeys(names, missing)
    return {name: found for name in names if (found := check_interface(name))}


def policer_bursts(interfaces: Iterable[str]) -> dict[str, int]:
    """Return the smallest burst of the ingress policers on each interface that has one, as a time (ns) at its rate.

    A policer runs after the redirect filter. It receives an epoch's packets in one burst, and drops the excess.
    """
    found = {}
    for name in interfaces:
        with suppress(OSError):  # check_interfaces() reports an interface that cannot be read
            if (index := tc.index_of(name)) and (bursts := tc.policer_bursts(index)):
                found[name] = min(bursts)
    return found


def check_interface(name: str) -> Problem | None:
    """Check that the interface exists, and that no other filter or program precedes the redirect filter."""
    index = tc.index_of(name)
    if index is None:
        return Problem(
            "interface-missing",
            f"Interface {name} does not exist on this host, so the path of the guest's packets is unknown.",
            f"If the interface was renamed, run `ip link set dev NAME name {name}`.",
        )
    try:
        found = tc.filters(index)
        if bpf_redirect.count_tcx_programs(index):
            return Problem(
                "tcx-program",
                f"A third-party eBPF program (tcx) receives the guest's packets before all filters on {name}.",
                f"Detach the program. `bpftool net show dev {name}` lists it.",
            )
        if tc.has_xdp(index):
            return Problem(
                "xdp-program",
                f"An XDP program receives the guest's packets before all filters on {name}.",
                f"Detach the program with `ip link set dev {name} xdp off` (or `xdpgeneric off`).",
            )
        if tc.has_ovs_ingress_qdisc(index):
            return Problem(
                "ovs-ingress-qdisc",
                f"Open vSwitch owns the ingress qdisc of {name}, and would remove the redirect filter.",
                f"Remove any rate limit with `ovs-vsctl set interface {name} ingress_policing_rate=0`. "
                f"Then replace the qdisc with `tc qdisc del dev {name} ingress; tc qdisc add dev {name} clsact`.",
            )
    except OSError as error:
        return Problem(
            "filters-unreadable",
            f"Cannot list the filters on {name}: {error.strerror}.",
            f"Check the output of `tc filter show dev {name} ingress`.",
        )
    for each in found:
        if each.pref <= tc.FIRST and not each.ours:
            label = f"{each.kind} {each.name}".rstrip()
            return Problem(
                "foreign-filter",
                f"A third-party filter ({label}) precedes the redirect filter on {name}.",
                f"Give the filter a `pref` above {tc.FIRST}. `tc filter show dev {name} ingress` lists it.",
            )
    return None
