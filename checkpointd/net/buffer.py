"""Holds what a guest sends by its real network interfaces. Implements OutputBuffer of net/base.py.

Filters redirect each frame to a tap (tc.py), and a gate of C threads holds it there (csrc/netbuf.h). The frame has no
other way out. So if this process dies, its taps go with it, and the output is shut. The note on disk (state.py) tells
others whether they may open it:

    a step                              what a process that dies after it leaves behind
    note: may open, with interfaces     open
    frames are redirected to the tap    shut, may open
    plug(): note: may not open          shut, may not open, until unplug()
    unplug(): note: may open              shut, may open
    close(): frames pass                open, may open; whoever finds the note removes what is left
    close(): no filter, tap, note       as it was

docs/design/network.md says what this means for operators.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from checkpointd.native.netbuf import NetBuffer
from checkpointd.net import state as notes
from checkpointd.net import tc
from checkpointd.net.base import OutputStats
from checkpointd.net.checks import check_interface
from checkpointd.net.state import OutputState, PluggedInterface
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify, is_this_boot

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

FLUSH: Final = 1.0  # s; for frames that have been released as protection ends. They take microseconds each


class NetworkOutput:
    """Holds what one guest sends by its interfaces. Whoever makes one has the domain's lock.

    If a dead engine has left the output shut, and a standby may have a replica, the output stays shut until release()
    or unplug(). Otherwise frames pass at once.

    The engine's thread calls the methods. Another thread may call sync_interfaces() meanwhile.
    """

    def __init__(self, names: Iterable[str], path: Path, limit_bytes: int, *, uuid: str, domid: int, name: str) -> None:
        """Redirect what the guest sends by the interfaces `names` to this process. `path`: of the note, from
        note.path_of(). `limit_bytes`: how much may be held; what comes beyond that is dropped. `uuid`, `domid` and
        `name` are the guest's.

        Raises HypervisorError if an interface cannot be held, or the note not be written. The output is then as it was,
        or shut if it was shut.
        """
        left = notes.load(path)
        if left and ((left.uuid, left.domid) != (uuid, domid) or not is_this_boot(left.engine.boot_id)):
            left = None  # another guest had this number
        # Those that were held stay so, even if somebody has renamed them since.
        held = [link.index for link in left.links.values() if tc.name_of(link.index)] if left else []
        found = list(dict.fromkeys([*_indices(names), *held]))
        self._open = left.may_unplug if left else not any(tc.is_redirected(index) for index in found)
        # By the index of each interface that is led here: whether we have made its qdisc `clsact`.
        self._clsact = {link.index: link.owns_clsact for link in left.links.values()} if left else {}
        self._note = OutputState(identify(), uuid, name, domid, may_unplug=self._open)  # as it is on disk
        self._path = path
        self._lock = threading.Lock()  # for _clsact, _note, _taps; never held while the kernel may take its time
        self._following = threading.Lock()  # for changes of the filters
        self._taps: dict[int, int] = {}  # the index of the tap that the gate has for each interface
        self._repairs = 0  # see OutputStats; incremented by sync_interfaces()
        self._gate: NetBuffer | None = NetBuffer(limit_bytes)
        try:
            if not self._open:
                self._gate.plug()
            self._write(may_unplug=self._open)
            for index in found:
                self._take(index, shut=not self._open)
        except BaseException:
            self.close()
            raise

    # ---- what the port asks for ----

    @property
    def table(self) -> int:
        return self._attached().table

    @property
    def depth(self) -> int:
        return sys.maxsize  # each frame carries the number of its epoch

    def plug(self) -> None:
        with self._lock:
            if self._note.may_unplug:
                self._write(may_unplug=False)
                failpoints.point("output.plug-recorded")
            self._attached().plug()
            self._open = False

    def release(self, closed: int) -> None:
        self._attached().release(closed)

    def unplug(self) -> None:
        with self._lock:
            try:
                self._write(may_unplug=True)
            except HypervisorError as error:
                log.warning("the guest's output is open, but will be shut if this process is killed: %s", error)
            failpoints.point("output.unplug-recorded")
            self._attached().unplug()
            self._open = True

    def fileno(self) -> int:
        return self._attached().fileno()

    def stats(self) -> OutputStats:
        return replace(OutputStats.of(self._attached().state), repairs=self._repairs)

    def dropped(self) -> dict[str, int]:
        with self._lock:
            counts, taps = self._attached().dropped(), dict(self._taps)
        return {tc.name_of(index) or str(index): counts[str(index)] + _overflow(tap) for index, tap in taps.items()}

    def _attached(self) -> NetBuffer:
        if self._gate is None:
            raise HypervisorError("the output buffer is closed")
        return self._gate

    # ---- interfaces ----

    def sync_interfaces(self, names: Iterable[str]) -> None:
        """Take in those of the guest's interfaces `names` that are new, each shut at once. Forget interfaces that are
        gone from this host; one that is not named any more stays held until then. Put back filters and taps of ours
        that another program has removed or changed.

        Raises HypervisorError if a new one cannot be held. It is then shut if that was possible.
        """
        with self._following:
            if self._gate is None:
                return
            untapped = []
            for index, tap in list(self._taps.items()):
                if tc.name_of(index) is None:
                    self._untap(index)
                elif not tc.is_intact(tap):
                    self._repairs += 1
                    log.error(
                        "another program has removed or changed the tap of %s. Replacing it; buffered packets are lost",
                        tc.name_of(index),
                    )
                    self._untap(index)
                    untapped.append(index)
                else:
                    self._lead_again(index, tap)
            for index in [*untapped, *_indices(names)]:
                if index not in self._taps:
                    self._take(index, shut=True)

    def check_bypasses(self) -> list[Problem]:
        """Return what another program has attached in front of our filters. It can forward packets that are not
        acknowledged, and it is not ours to remove.
        """
        with self._lock:
            indices = list(self._taps)
        found = {index: check_interface(name) for index in indices if (name := tc.name_of(index))}
        # Check again: an interface that was renamed or removed during the check is not an obstacle.
        return [each for index, each in found.items() if each and (name := tc.name_of(index)) and check_interface(name)]

    def _lead_again(self, index: int, tap: int) -> None:
        """Put our filter back if somebody else has removed it."""
        with _unless_gone(index):
            if not tc.redirects_to(index, tap):
                tc.set_redirect(index, tap)
                self._repairs += 1
                log.error(
                    "somebody has removed the filter that holds what the guest sends by %s. It is back, but what the "
                    "guest sent meanwhile has left at once",
                    tc.name_of(index),
                )

    def _take(self, index: int, *, shut: bool) -> None:
        """Redirect what the guest sends by one interface to a tap of the gate. `shut`: drop it until the tap is
        there.
        """
        with _unless_gone(index):
            ours = not tc.has_qdisc(index)
            try:
                with self._lock:
                    self._clsact.setdefault(index, ours)
                    self._write(may_unplug=self._note.may_unplug)
            except HypervisorError:
                if shut:  # nothing may leave, even if nobody could open it after a crash
                    tc.set_redirect(index, None)
                raise
            failpoints.point("output.recorded")
            if shut:
                tc.set_redirect(index, None)
                failpoints.point("output.blocked")
            tap = tc.create_tap(index)
            failpoints.point("output.tap")
            try:
                with self._lock:
                    self._attached().add(str(index), tap.fd)
                    self._taps[index] = tap.index
            except BaseException:
                os.close(tap.fd)
                raise
            tc.set_redirect(index, tap.index)
            failpoints.point("output.redirected")

    def _untap(self, index: int) -> None:
        """Close the tap of an interface. `_clsact` and the note may still name one that is gone, whose index no other
        gets.
        """
        with self._lock:
            self._taps.pop(index)
            self._attached().remove(str(index))

    def _write(self, *, may_unplug: bool) -> None:
        """Bring the note on disk up to date. Needs the lock. Raises HypervisorError."""
        held = {
            name: PluggedInterface(index, owns_clsact=ours)
            for index, ours in self._clsact.items()
            if (name := tc.name_of(index)) is not None
        }
        note = replace(self._note, may_unplug=may_unplug, links=held)
        notes.store(self._path, note)
        self._note = note

    # ---- the end ----

    def close(self) -> None:
        """End the hold. If the output is open, everything that was held leaves first, then filters, taps and note are
        removed. Otherwise the output stays shut, the note stays, and what is held is lost. Idempotent.

        Raises HypervisorError if a filter cannot be removed; unplug_orphaned() may do so later.
        """
        with self._following:
            if self._gate is None:
                return
            try:
                if self._open:
                    self._let_go(self._gate)
            finally:
                with self._lock:
                    gate, self._gate = self._gate, None
                gate.close()
            if self._open:
                failpoints.point("output.closed")
                self._path.unlink(missing_ok=True)

    def _let_go(self, gate: NetBuffer) -> None:
        for index in self._clsact:
            with _unless_gone(index):
                tc.set_passthrough(index)
        failpoints.point("output.passing")
        if not gate.flush(FLUSH):
            log.warning("some of what the guest has sent is lost, because this host was too slow to pass it on")
        for index, ours in self._clsact.items():
            with _unless_gone(index):
                tc.clear(index, clsact=ours)
        failpoints.point("output.cleared")


def _indices(names: Iterable[str]) -> list[int]:
    """Return the index of each interface that is there."""
    return [index for index in map(tc.index_of, names) if index is not None]


def _overflow(tap: int) -> int:
    """Return how many frames a tap had no room for. 0: it has just gone."""
    try:
        return tc.overflow(tap)
    except OSError:
        return 0


def unplug_orphaned(path: Path) -> list[str]:
    """Open the output that a dead engine has left shut, and remove what is left of its work. Returns the names of the
    interfaces. `path`: of its note; if there is none, nothing is left.

    The caller holds the domain's lock, and knows that no standby can start the guest. Raises HypervisorError; call this
    again then.
    """
    left = notes.load(path)
    if left is None:
        return []
    if not left.may_unplug:
        notes.store(path, replace(left, may_unplug=True))  # so that anybody may finish this
    found = {link: name for link in left.links.values() if (name := tc.name_of(link.index)) is not None}
    for link in found:
        with _unless_gone(link.index):
            tc.clear(link.index, clsact=link.owns_clsact)
        failpoints.point("output.orphan-cleared")
    path.unlink(missing_ok=True)
    return list(found.values())


@contextmanager
def _unless_gone(index: int) -> Iterator[None]:
    """Work on an interface, which may go meanwhile. Raises HypervisorError if anything else goes wrong."""
    try:
        yield
    except OSError as error:
        if (name := tc.name_of(index)) is not None:
            raise HypervisorError(f"the guest's output by {name} cannot be held or opened: {error.strerror}") from error
