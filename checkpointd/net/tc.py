"""Redirects what a guest sends by a network interface to a tap of the engine, by filters of tc
(docs/design/network.md).

Interfaces are named by their index, which stays if one is renamed. All calls are about the network namespace of the
calling thread, which has to be the one with the guests' interfaces. Each raises OSError with the kernel's reason:
ENODEV if there is no such interface.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import socket
import struct
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.native import redirect
from checkpointd.net.rtnetlink import EGRESS, INGRESS, Netlink

NAME: Final = "checkpointd"  # of our filters, as `tc filter show` has it; after a colon comes where frames go
FIRST: Final = 1  # pref of our filters: the kernel asks the lowest first, and has none below 1
OPEN_VSWITCH: Final = "ovs-system"  # the kernel's interface to which all ports of Open vSwitch belong; it is down
_SHUT, _OPEN = "shut", "open"  # what stands in the name of a filter that leads to no tap

# <linux/if_tun.h>
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_TUNSETVNETHDRSZ: Final = 0x400454D8
_TUNSETIFINDEX: Final = 0x400454DA
_TAP, _NO_INFORMATION, _WITH_HEADER = 0x0002, 0x1000, 0x4000
_CHECKSUMS, _TCP4, _TCP6, _TCP_ECN, _UDP4, _UDP6 = 0x01, 0x02, 0x04, 0x08, 0x20, 0x40
HEADER: Final = 12  # bytes before each frame, struct virtio_net_hdr_v1: checksum to fill in, segments to cut
# Frames that a tap can queue. A reader that has to wait for a processor is some milliseconds late, and up to 500 small
# frames come in one.
_QUEUE: Final = 10_000


@dataclass(frozen=True, slots=True)
class Tap:
    """A new tap, which lives as long as its descriptor is open."""

    fd: int
    index: int


@dataclass(frozen=True, slots=True)
class Filter:
    """One filter of tc for what an interface receives."""

    pref: int  # its place: the lowest comes first
    kind: str  # "bpf", "u32", "matchall", ...
    name: str = ""  # only filters of the kind "bpf" have one

    @property
    def ours(self) -> bool:
        return self.kind == "bpf" and self.name.partition(":")[0] == NAME


def index_of(name: str) -> int | None:
    """Return the index of an interface. None: there is none of that name."""
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return None


def name_of(index: int) -> str | None:
    """Return the present name of an interface. None: it is gone."""
    try:
        return socket.if_indextoname(index)
    except OSError:
        return None


def create_tap(guest: int) -> Tap:
    """Make a tap for the interface with the index `guest`. What set_redirect() redirects to the tap can be read from
    it, and the interface receives whatever is written to it. The host itself sends nothing through it.
    """
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        # The kernel counts indices up from 1. A number far above them is never given to another interface. So a filter
        # that still names the tap of a dead engine leads nowhere, for ever.
        index = secrets.randbelow(1 << 30) + (1 << 30)
        fcntl.ioctl(fd, _TUNSETIFINDEX, struct.pack("I", index))
        flags = _TAP | _NO_INFORMATION | _WITH_HEADER
        answer = fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", b"ck%d", flags))  # the kernel puts a number for %d
        name = answer[:16].rstrip(b"\0").decode()
        fcntl.ioctl(fd, _TUNSETVNETHDRSZ, struct.pack("i", HEADER))
        _take_large_frames(fd)
        # Else the host would send some frames of IPv6. The filter for EGRESS drops them where the file is missing, or
        # read-only as in our unit.
        with suppress(OSError):
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1", encoding="ascii")
        with Netlink() as netlink:
            netlink.add_clsact(index)
            _set_filter(netlink, index, EGRESS, redirect.tap_egress_program(), NAME)
            _set_filter(netlink, index, INGRESS, redirect.return_program(guest), NAME)
            netlink.set_up(index, queue=_QUEUE, alias=f"what {name_of(guest)} sends, held by checkpointd")
    except BaseException:
        os.close(fd)
        raise
    return Tap(fd, index)


def overflow(tap: int) -> int:
    """Return how many frames the tap with the index `tap` had no room for, because nobody read it in time."""
    with Netlink() as netlink:
        return netlink.unsent(tap)


def _take_large_frames(fd: int) -> None:
    """Have the tap take frames as the guest gives them: with checksums to fill in, and larger than the wire takes.
    Otherwise the kernel would cut them up first.
    """
    offload = _CHECKSUMS | _TCP4 | _TCP6 | _TCP_ECN
    try:
        fcntl.ioctl(fd, _TUNSETOFFLOAD, offload | _UDP4 | _UDP6)
    except OSError:  # Linux before 6.2
        fcntl.ioctl(fd, _TUNSETOFFLOAD, offload)


def set_redirect(index: int, tap: int | None) -> None:
    """Redirect all that an interface receives from its guest to the tap with the index `tap`. None: drop it.

    The new filter replaces our earlier one in one step. Once the tap is gone, everything is dropped.
    """
    _put(index, redirect.to_tap_program(tap or 0), str(tap) if tap else _SHUT)


def set_passthrough(index: int) -> None:
    """Let frames of the guest pass from now on, also those that still come back from the tap."""
    _put(index, redirect.pass_program(), _OPEN)


def _put(index: int, program: int, where: str) -> None:
    with Netlink() as netlink:
        if not netlink.qdisc(index):
            with suppress(FileExistsError):  # somebody else was faster
                netlink.add_clsact(index)
        _set_filter(netlink, index, INGRESS, program, f"{NAME}:{where}")


def clear(index: int, *, clsact: bool) -> None:
    """Remove our filter from an interface, if there is one. `clsact`: remove the qdisc of that name, too, unless others
    have filters in it.
    """
    with Netlink() as netlink:
        if any(Filter(*each).ours for each in netlink.filters(index, INGRESS)):
            netlink.remove_program(index, INGRESS, FIRST)
        others = netlink.filters(index, INGRESS) + netlink.filters(index, EGRESS)
        if clsact and not others and netlink.qdisc(index) == "clsact":
            netlink.remove_clsact(index)


def has_qdisc(index: int) -> bool:
    """Return whether an interface has a qdisc for filters already, `clsact` or the older `ingress`."""
    with Netlink() as netlink:
        return netlink.qdisc(index) is not None


def has_ovs_ingress_qdisc(index: int) -> bool:
    """Return whether Open vSwitch has put its own qdisc `ingress` on an interface, which is a port of it. The switch
    removes that one, and all filters in it, whenever it sets up the port anew. It leaves a `clsact` alone.
    """
    with Netlink() as netlink:
        return name_of(netlink.master(index)) == OPEN_VSWITCH and netlink.qdisc(index) == "ingress"


def filters(index: int) -> list[Filter]:
    """List the filters for what an interface receives, the first one first."""
    with Netlink() as netlink:
        return [Filter(*each) for each in netlink.filters(index, INGRESS)]


def is_redirected(index: int) -> bool:
    """Return whether a filter of ours keeps the guest's frames from going their way, be there a tap or not."""
    return any(each.ours and each.name != f"{NAME}:{_OPEN}" for each in filters(index))


def redirects_to(index: int, tap: int) -> bool:
    """Return whether an interface still has the filter that set_redirect() has set for this tap."""
    return Filter(FIRST, "bpf", f"{NAME}:{tap}") in filters(index)


def is_intact(tap: int) -> bool:
    """Return whether a tap is still as create_tap() has made it: present, up, and with our two filters first."""
    ours = [(FIRST, "bpf", NAME)]
    try:
        with Netlink() as netlink:
            first = [[each for each in netlink.filters(tap, side) if each[0] <= FIRST] for side in (INGRESS, EGRESS)]
            bypassed = netlink.has_xdp(tap) or redirect.count_tcx_programs(tap)
            return netlink.is_up(tap) and first == [ours, ours] and not bypassed
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
        return False


def has_xdp(index: int) -> bool:
    """Return whether an interface has an XDP program, which receives frames before any filter."""
    with Netlink() as netlink:
        return netlink.has_xdp(index)


def policer_bursts(index: int) -> list[int]:
    """See Netlink.policer_bursts()."""
    with Netlink() as netlink:
        return netlink.policer_bursts(index)


def _set_filter(netlink: Netlink, index: int, parent: int, program: int, name: str) -> None:
    """Put a program in the first place, and close its descriptor."""
    try:
        netlink.put_program(index, parent, FIRST, program, name)
    finally:
        os.close(program)
