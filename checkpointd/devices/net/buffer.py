"""The OutputBuffer (base.py) for a guest's real network interfaces.

tc filters (tc.py) redirect each frame to a tap, from which a NetBuffer (csrc/netbuf.h) reads it. There is no other path
out. If this process dies, its taps disappear and the output is blocked. The state file (state.py) records whether
another process may unplug it:

    step                                       after a crash
    state file written with the interfaces     output passes
    frames redirected to the tap               blocked, may be unplugged
    plug(): may_unplug cleared                 blocked, must not be unplugged
    unplug(): may_unplug set                   blocked, may be unplugged
    close(): filters pass frames               output passes; the next reader of the state file cleans up
    close(): filters, taps and file removed    original state

See docs/guide/network.md for the consequences for operators.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from checkpointd.devices.net import state, tc
from checkpointd.devices.net.base import OutputStats
from checkpointd.devices.net.checks import check_interface
from checkpointd.devices.net.packet_feed import feed_socket_pair
from checkpointd.devices.net.packet_socket import open_capture
from checkpointd.devices.net.state import OutputState, PluggedInterface
from checkpointd.native.netbuf import NetBuffer
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify, is_this_boot

log = logging.getLogger(__name__)

FLUSH_TIMEOUT: Final = 1.0  # s; time to transmit released frames when protection ends. Each takes microseconds
UNKNOWN_INTERFACE: Final = 0xFFFF  # in feed records; the secondary VM has no such NIC, so it matches nothing


class NetworkOutput:
    """Buffers the output of one guest's interfaces. The caller holds the domain's lock.

    It buffers from the start (it is *plugged*) if a dead primary has left the output blocked and a secondary may have a
    replica. Otherwise output passes until plug().

    One thread calls the methods. Another may call sync_interfaces() concurrently.
    """

    def __init__(
        self, names: Mapping[str, int], path: Path, limit_bytes: int, *, uuid: str, domid: int, name: str
    ) -> None:
        """Redirect the interfaces `names` to this process. Each name maps to the guest's number of that NIC. `path`
        is the state file, from state.path_of(). Frames beyond `limit_bytes` are dropped. `uuid`, `domid` and `name`
        identify the guest.

        Raises HypervisorError if an interface cannot be redirected or the state file cannot be written. The output then
        passes or is blocked as before.
        """
        previous = state.load(path)
        if previous and ((previous.uuid, previous.domid) != (uuid, domid) or not is_this_boot(previous.engine.boot_id)):
            previous = None  # the domid belonged to another guest
        # Interfaces that were redirected stay redirected, even if they were renamed since.
        redirected = [link.index for link in previous.links.values() if tc.name_of(link.index)] if previous else []
        self._numbers = _indices(names)  # the guest's number of each NIC, by the index of its interface
        found = list(dict.fromkeys([*self._numbers, *redirected]))
        self._unplugged = previous.may_unplug if previous else not any(tc.is_redirected(index) for index in found)
        # By the index of each redirected interface: whether checkpointd created its `clsact` qdisc.
        self._clsact = {link.index: link.owns_clsact for link in previous.links.values()} if previous else {}
        self._state = OutputState(identify(), uuid, name, domid, may_unplug=self._unplugged)  # as it is on disk
        self._path = path
        self._lock = threading.Lock()  # for _clsact, _state and _taps; never held across slow kernel calls
        self._filter_lock = threading.Lock()  # serialises changes of the filters and of the feed
        self._forwarding = False
        self._taps: dict[int, int] = {}  # the index of each interface's tap
        self._repairs = 0  # see OutputStats; incremented by sync_interfaces()
        self._netbuf: NetBuffer | None = NetBuffer(limit_bytes)
        try:
            if not self._unplugged:
                self._netbuf.plug()
            self._write(may_unplug=self._unplugged)
            for index in found:
                self._redirect(index, block=not self._unplugged)
        except BaseException:
            self.close()
            raise

    # ---- OutputBuffer ----

    @property
    def table(self) -> int:
        return self._require_open().table

    def plug(self) -> None:
        with self._lock:
            if self._state.may_unplug:
                self._write(may_unplug=False)
                failpoints.point("output.plug-recorded")
            self._require_open().plug()
            self._unplugged = False

    def release(self, closed: int) -> None:
        self._require_open().release(closed)

    def release_frames(self, output_epoch: int, count: int) -> None:
        self._require_open().release_frames(output_epoch, count)

    def open_feed(self) -> socket.socket:
        with self._filter_lock:
            netbuf = self._require_open()
            try:
                for index in self._taps:
                    self._capture(index)
                reading, writing = feed_socket_pair()
            except OSError as error:
                self._stop_feed()
                raise HypervisorError(
                    f"Cannot forward the guest's packets: {error.strerror}. COLO mode is unavailable. Check that the "
                    "primary has CAP_NET_RAW and may use AF_PACKET sockets."
                ) from error
            netbuf.set_feed(writing.detach())
            self._forwarding = True
            return reading

    def close_feed(self) -> None:
        with self._filter_lock:
            self._stop_feed()

    def _stop_feed(self) -> None:
        self._forwarding = False
        if self._netbuf is not None:
            self._netbuf.set_feed(None)
            for index in self._taps:
                self._netbuf.set_capture(str(index), None)

    def _capture(self, index: int) -> None:
        """Copy the guest's input on interface `index`, if it still exists, to the packet feed. Raises OSError."""
        while (name := tc.name_of(index)) is not None:
            try:
                self._require_open().set_capture(str(index), open_capture(name))
            except OSError:
                if tc.name_of(index) == name:  # otherwise a hotplug script has just renamed it
                    raise
            else:
                return

    def unplug(self) -> None:
        with self._lock:
            try:
                self._write(may_unplug=True)
            except HypervisorError as error:
                log.warning("The guest's output is unplugged, but will be blocked if this process is killed. %s", error)
            failpoints.point("output.unplug-recorded")
            self._require_open().unplug()
            self._unplugged = True

    def fileno(self) -> int:
        return self._require_open().fileno()

    def quiet_ns(self) -> int | None:
        return self._require_open().quiet_ns()

    def stats(self) -> OutputStats:
        return replace(OutputStats.of(self._require_open().state), repairs=self._repairs)

    def dropped(self) -> dict[str, int]:
        with self._lock:
            counts, taps = self._require_open().dropped(), dict(self._taps)
        return {tc.name_of(index) or str(index): counts[str(index)] + _overflow(tap) for index, tap in taps.items()}

    def _require_open(self) -> NetBuffer:
        if self._netbuf is None:
            raise HypervisorError(f"The output buffer is closed. Using it afterwards is an internal error. {BUG_HINT}")
        return self._netbuf

    # ---- interfaces ----

    def sync_interfaces(self, names: Mapping[str, int]) -> None:
        """Redirect the new interfaces among `names`, blocking each immediately. Drop interfaces that no longer exist;
        an existing one stays redirected even if it is not in `names`. Restore filters and taps that another program has
        removed or changed.

        Raises HypervisorError if a new interface cannot be redirected. It is then blocked, if possible.
        """
        with self._filter_lock:
            if self._netbuf is None:
                return
            untapped = []
            for index, tap in list(self._taps.items()):
                if tc.name_of(index) is None:
                    self._untap(index)
                elif not tc.is_intact(tap):
                    self._repairs += 1
                    log.error(
                        "Another program removed or changed the tap of %s. Replacing it; buffered packets are lost. "
                        "Stop the program that manages this interface from changing it.",
                        tc.name_of(index),
                    )
                    self._untap(index)
                    untapped.append(index)
                else:
                    self._restore_filter(index, tap)
            listed = _indices(names)
            self._numbers |= listed
            for index in [*untapped, *listed]:
                if index not in self._taps:
                    self._redirect(index, block=True)

    def check_bypasses(self) -> list[Problem]:
        """Report third-party programs and filters that precede the redirect filters. They can forward unacknowledged
        packets, and checkpointd does not remove them.
        """
        with self._lock:
            indices = list(self._taps)
        found = {index: check_interface(name) for index in indices if (name := tc.name_of(index))}
        # Check again: an interface that was renamed or removed during the check is not a problem.
        return [each for index, each in found.items() if each and (name := tc.name_of(index)) and check_interface(name)]

    def _restore_filter(self, index: int, tap: int) -> None:
        """Restore the redirect filter if another program has removed it."""
        with _ignore_if_gone(index):
            if not tc.redirects_to(index, tap):
                tc.set_redirect(index, tap)
                self._repairs += 1
                log.error(
                    "Another program removed the redirect filter of %s. The filter is restored. Packets sent in the "
                    "meantime were not buffered. Find the program that runs `tc` on this interface, and stop it.",
                    tc.name_of(index),
                )

    def _redirect(self, index: int, *, block: bool) -> None:
        """Redirect one interface to a new tap. `block`: drop its frames until the tap exists."""
        with _ignore_if_gone(index):
            owned = not tc.has_qdisc(index)
            try:
                with self._lock:
                    self._clsact.setdefault(index, owned)
                    self._write(may_unplug=self._state.may_unplug)
            except HypervisorError:
                if block:  # block even though no state file exists to unplug it after a crash
                    tc.set_redirect(index, None)
                raise
            failpoints.point("output.recorded")
            if block:
                tc.set_redirect(index, None)
                failpoints.point("output.blocked")
            tap = tc.create_tap(index)
            failpoints.point("output.tap")
            try:
                with self._lock:
                    self._require_open().add(
                        str(index), tap.fd, min(self._numbers.get(index, UNKNOWN_INTERFACE), UNKNOWN_INTERFACE)
                    )
                    self._taps[index] = tap.index
            except BaseException:
                os.close(tap.fd)
                raise
            tc.set_redirect(index, tap.index)
            failpoints.point("output.redirected")
        if self._forwarding:
            try:
                self._capture(index)
            except OSError as error:
                log.warning(
                    "Cannot forward the input of %s: %s. Its traffic causes checkpoints, as in Remus mode. Restart "
                    "`checkpointd primary` for the guest to retry.",
                    tc.name_of(index),
                    error.strerror,
                )

    def _untap(self, index: int) -> None:
        """Close the tap of an interface. Its index may stay in the state file, because the kernel never reuses one."""
        with self._lock:
            self._taps.pop(index)
            self._require_open().remove(str(index))

    def _write(self, *, may_unplug: bool) -> None:
        """Store the redirected interfaces in the state file, and whether another process `may_unplug` the output if
        this one dies. The caller holds the lock. Raises HypervisorError.
        """
        redirected = {
            name: PluggedInterface(index, owns_clsact=owned)
            for index, owned in self._clsact.items()
            if (name := tc.name_of(index)) is not None
        }
        updated = replace(self._state, may_unplug=may_unplug, links=redirected)
        state.store(self._path, updated)
        self._state = updated

    # ---- teardown ----

    def close(self) -> None:
        """Close the buffer. After unplug(), transmit the remaining frames, and remove the filters, taps and state file.
        Otherwise the output stays blocked, the state file stays, and buffered frames are lost. Idempotent.

        Raises HypervisorError if a filter cannot be removed; unplug_orphaned() can remove it later.
        """
        with self._filter_lock:
            if self._netbuf is None:
                return
            try:
                self._stop_feed()
                if self._unplugged:
                    self._drain(self._netbuf)
            finally:
                with self._lock:
                    netbuf, self._netbuf = self._netbuf, None
                netbuf.close()
            if self._unplugged:
                failpoints.point("output.closed")
                self._path.unlink(missing_ok=True)

    def _drain(self, netbuf: NetBuffer) -> None:
        for index in self._clsact:
            with _ignore_if_gone(index):
                tc.set_passthrough(index)
        failpoints.point("output.passing")
        if not netbuf.flush(FLUSH_TIMEOUT):
            log.warning(
                "Timed out transmitting the guest's released packets. Some were dropped, and TCP will retransmit "
                "those of open connections. No action is needed."
            )
        for index, owned in self._clsact.items():
            with _ignore_if_gone(index):
                tc.clear(index, clsact=owned)
        failpoints.point("output.cleared")


def _indices(names: Mapping[str, int]) -> dict[int, int]:
    """Replace the name of each interface by its index, and omit those that do not exist."""
    return {index: number for name, number in names.items() if (index := tc.index_of(name)) is not None}


def _overflow(tap: int) -> int:
    """Return the number of frames that a tap dropped because its queue was full; 0 if the tap has disappeared."""
    try:
        return tc.overflow(tap)
    except OSError:
        return 0


def unplug_orphaned(path: Path) -> list[str]:
    """Unplug the output that a dead primary has left blocked, and remove its filters and its state file `path`. Returns
    the names of the interfaces. Does nothing if there is no state file.

    The caller holds the domain's lock, and has established that no secondary can start the guest. Raises
    HypervisorError; the call can then be retried.
    """
    previous = state.load(path)
    if previous is None:
        return []
    if not previous.may_unplug:
        with suppress(HypervisorError):  # a full run directory must not keep the output blocked
            state.store(path, replace(previous, may_unplug=True))  # so that any process may finish the cleanup
    found = {link: name for link in previous.links.values() if (name := tc.name_of(link.index)) is not None}
    for link in found:
        with _ignore_if_gone(link.index):
            tc.clear(link.index, clsact=link.owns_clsact)
        failpoints.point("output.orphan-cleared")
    path.unlink(missing_ok=True)
    return list(found.values())


@contextmanager
def _ignore_if_gone(index: int) -> Iterator[None]:
    """Ignore an OSError if the interface has disappeared; otherwise convert it to HypervisorError."""
    try:
        yield
    except OSError as error:
        if (name := tc.name_of(index)) is not None:
            raise HypervisorError(
                f"Cannot configure output buffering on {name}: {error.strerror}. Run `checkpointd check GUEST` as "
                f"root to find the cause, and check `tc filter show dev {name} ingress`."
            ) from error
