"""Redirects a guest's outgoing frames to a tap with tc filters
(docs/design/network.md).

Interfaces are identified by index, which survives renaming. All calls act on the calling thread's network namespace,
which must contain the guests' interfaces. They raise OSError; ENODEV if the interface does not exist.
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

from checkpointd.devices.net.rtnetlink import EGRESS, INGRESS, Netlink
from checkpointd.native import bpf_redirect

NAME: Final = "checkpointd"  # of checkpointd's filters in `tc filter show`; the target follows after a colon
FIRST: Final = 1  # pref of checkpointd's filters: the lowest runs first, and 1 is the minimum
OPEN_VSWITCH: Final = "ovs-system"  # the datapath interface that is the master of all Open vSwitch ports; it is down
_DROP, _PASS = "drop", "pass"  # the target in the name of a filter without a tap
_ISOLATED: Final = f"{NAME}:isolated"  # starts the names of both filters of an isolated vif

# <linux/if_tun.h>
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_TUNSETVNETHDRSZ: Final = 0x400454D8
_TUNSETIFINDEX: Final = 0x400454DA
_TAP, _NO_INFORMATION, _WITH_HEADER = 0x0002, 0x1000, 0x4000
_CHECKSUMS, _TCP4, _TCP6, _TCP_ECN, _UDP4, _UDP6 = 0x01, 0x02, 0x04, 0x08, 0x20, 0x40
HEADER: Final = 12  # bytes before each frame: struct virtio_net_hdr_v1, with the checksum and GSO offload state
# A tap's queue length in frames. A reader can wait several milliseconds for a CPU, and up to 500 small frames arrive
# per millisecond.
_QUEUE: Final = 10_000


@dataclass(frozen=True, slots=True)
class Tap:
    """A tap device, which exists while its descriptor is open."""

    fd: int
    index: int


@dataclass(frozen=True, slots=True)
class Filter:
    """A tc ingress filter."""

    pref: int  # priority: the lowest runs first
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
    """Create a tap for the interface with the index `guest`. Frames that set_redirect() redirects can be read from it.
    Frames written to it enter that interface's ingress. The host's own frames are dropped.
    """
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        # The kernel allocates indices upwards from 1, so one this high is never reused. A filter that still refers to
        # the tap of a dead primary therefore drops all frames.
        index = secrets.randbelow(1 << 30) + (1 << 30)
        fcntl.ioctl(fd, _TUNSETIFINDEX, struct.pack("I", index))
        flags = _TAP | _NO_INFORMATION | _WITH_HEADER
        answer = fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", b"ck%d", flags))  # the kernel puts a number for %d
        name = answer[:16].rstrip(b"\0").decode()
        fcntl.ioctl(fd, _TUNSETVNETHDRSZ, struct.pack("i", HEADER))
        _enable_offloads(fd)
        # Keep the host from sending IPv6 frames. If the file is missing, or read-only as in the systemd unit, the
        # EGRESS filter drops them.
        with suppress(OSError):
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1", encoding="ascii")
        with Netlink() as netlink:
            netlink.add_clsact(index)
            _set_filter(netlink, index, EGRESS, bpf_redirect.tap_egress_program(), NAME)
            _set_filter(netlink, index, INGRESS, bpf_redirect.return_program(guest), NAME)
            netlink.set_up(index, queue=_QUEUE, alias=f"checkpointd output buffer for {name_of(guest)}")
    except BaseException:
        os.close(fd)
        raise
    return Tap(fd, index)


def overflow(tap: int) -> int:
    """Return the number of frames that the tap with the index `tap` dropped because its queue was full."""
    with Netlink() as netlink:
        return netlink.tx_dropped(tap)


def _enable_offloads(fd: int) -> None:
    """Enable checksum and segmentation offload, so that the kernel does not segment the guest's frames first."""
    offload = _CHECKSUMS | _TCP4 | _TCP6 | _TCP_ECN
    try:
        fcntl.ioctl(fd, _TUNSETOFFLOAD, offload | _UDP4 | _UDP6)
    except OSError:  # Linux before 6.2
        fcntl.ioctl(fd, _TUNSETOFFLOAD, offload)


def set_redirect(index: int, tap: int | None) -> None:
    """Redirect an interface's ingress to the tap with the index `tap`. None: drop all frames.

    Replaces the previous filter atomically. Once the tap is gone, all frames are dropped.
    """
    _put(index, bpf_redirect.to_tap_program(tap or 0), str(tap) if tap else _DROP)


def set_passthrough(index: int) -> None:
    """Replace an interface's redirect filter by one that passes all frames, including those written to its tap."""
    _put(index, bpf_redirect.pass_program(), _PASS)


def accept_any_mac(index: int) -> None:
    """Deliver the frames that a promiscuous interface receives for other MAC addresses to the local IP stack."""
    _put(index, bpf_redirect.to_host_program(), "host")


def _put(index: int, program: int, where: str) -> None:
    with Netlink() as netlink:
        if not netlink.qdisc(index):
            with suppress(FileExistsError):  # another process created it first
                netlink.add_clsact(index)
        _set_filter(netlink, index, INGRESS, program, f"{NAME}:{where}")


def clear(index: int, *, clsact: bool) -> None:
    """Remove checkpointd's filter from an interface. `clsact`: also remove its clsact qdisc, if that is then empty."""
    with Netlink() as netlink:
        if any(Filter(*each).ours for each in netlink.filters(index, INGRESS)):
            netlink.remove_program(index, INGRESS, FIRST)
        others = netlink.filters(index, INGRESS) + netlink.filters(index, EGRESS)
        if clsact and not others and netlink.qdisc(index) == "clsact":
            netlink.remove_clsact(index)


def isolate(index: int, tap: int) -> None:
    """Redirect an interface's ingress to the tap with the index `tap`, and drop its egress unless it has
    bpf_redirect.MARK. Once the tap is gone, its ingress is dropped too.
    """
    with Netlink() as netlink:
        if not netlink.qdisc(index):
            netlink.add_clsact(index)
        _set_filter(netlink, index, INGRESS, bpf_redirect.to_tap_program(tap), f"{_ISOLATED}:{tap}")
        if netlink.qdisc(index) != "clsact":  # it would attach the next filter to the ingress as well
            raise OSError(errno.EEXIST, "it has an `ingress` qdisc, which cannot filter its egress")
        _set_filter(netlink, index, EGRESS, bpf_redirect.tap_egress_program(), _ISOLATED)


def is_isolated(index: int, tap: int) -> bool:
    """Return whether an interface still has the ingress and egress filters that isolate() has set for this tap."""
    with Netlink() as netlink:
        ingress, egress = netlink.filters(index, INGRESS), netlink.filters(index, EGRESS)
    return (FIRST, "bpf", f"{_ISOLATED}:{tap}") in ingress and (FIRST, "bpf", _ISOLATED) in egress


def end_isolation(index: int) -> None:
    """Remove the filters that isolate() has set, if any. If the interface has no others, remove their qdisc instead, so
    that both directions open at once.
    """
    with Netlink() as netlink:
        found = [(side, name) for side in (EGRESS, INGRESS) for _, _, name in netlink.filters(index, side)]
        ours = [side for side, name in found if name.startswith(_ISOLATED)]
        if ours and len(ours) == len(found):
            netlink.remove_clsact(index)
            return
        for side in ours:
            netlink.remove_program(index, side, FIRST)


def has_qdisc(index: int) -> bool:
    """Return whether an interface has a qdisc for filters already, `clsact` or the older `ingress`."""
    with Netlink() as netlink:
        return netlink.qdisc(index) is not None


def has_ovs_ingress_qdisc(index: int) -> bool:
    """Return whether the interface is an Open vSwitch port with an `ingress` qdisc. Open vSwitch removes that qdisc and
    its filters whenever it reconfigures the port. It does not touch a `clsact`.
    """
    with Netlink() as netlink:
        return name_of(netlink.master(index)) == OPEN_VSWITCH and netlink.qdisc(index) == "ingress"


def filters(index: int) -> list[Filter]:
    """List an interface's ingress filters in order."""
    with Netlink() as netlink:
        return [Filter(*each) for each in netlink.filters(index, INGRESS)]


def is_redirected(index: int) -> bool:
    """Return whether checkpointd's filter redirects or drops the interface's frames."""
    return any(each.ours and each.name != f"{NAME}:{_PASS}" for each in filters(index))


def redirects_to(index: int, tap: int) -> bool:
    """Return whether an interface still has the filter that set_redirect() has set for this tap."""
    return Filter(FIRST, "bpf", f"{NAME}:{tap}") in filters(index)


def is_intact(tap: int) -> bool:
    """Return whether a tap is as create_tap() has left it: present, up, and with nothing ahead of its own filters."""
    ours = [(FIRST, "bpf", NAME)]
    try:
        with Netlink() as netlink:
            first = [[each for each in netlink.filters(tap, side) if each[0] <= FIRST] for side in (INGRESS, EGRESS)]
            bypassed = netlink.has_xdp(tap) or bpf_redirect.count_tcx_programs(tap)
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
    """Return the burst of each ingress policer of an interface, as the time (ns) that it lasts at its rate."""
    with Netlink() as netlink:
        return netlink.policer_bursts(index)


def _set_filter(netlink: Netlink, index: int, parent: int, program: int, name: str) -> None:
    """Attach the eBPF `program` as the first tc filter at `parent` (INGRESS or EGRESS), and close its descriptor."""
    try:
        netlink.put_program(index, parent, FIRST, program, name)
    finally:
        os.close(program)
