"""The disk overlay: the secondary VM's writes, in memory, over the committed epoch of its disks (docs/design/disks.md).

The VM may be promoted, so it must not receive an error that the primary VM does not. A write that exceeds the limit
therefore blocks, and so does a read that fails. The next checkpoint ends both.

Pausing the VM must not hang on such requests. So unblock() completes them, and further writes go to additional
*layers*. The paused VM has not seen those writes complete, so a crash may lose any of them. Each layer fits the
journal, and the first has every write that the VM has seen complete.
"""

from __future__ import annotations

import errno
import logging
import socket
import threading
from contextlib import suppress
from dataclasses import dataclass
from time import thread_time_ns
from typing import Final, Protocol

from checkpointd.devices.block import nbd_transmission
from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.write_set import RUN, Extent, WriteSet, apply_extents
from checkpointd.util.errors import BUG_HINT, StateError

log = logging.getLogger(__name__)

EXTENT_BYTES: Final = 256  # counted for each extent: its size in memory, which exceeds its entry in the journal


class CommittedDisks(Protocol):
    """The disks below an overlay. Any thread may call the methods."""

    def geometry(self, disk: str) -> Geometry: ...

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        """Read whole sectors of the committed epoch. Raises StateError."""
        ...


class DiskOverlay:
    """Keeps a secondary VM's disk writes in memory, and serves its disks over NBD. Thread-safe."""

    def __init__(self, base: CommittedDisks, limit: int) -> None:
        """Create an empty overlay over the disks `base`. Writes block once its size has reached `limit` bytes. That
        size is the written data plus EXTENT_BYTES for each extent.
        """
        self.base = base
        self._limit = limit
        self._changed = threading.Condition()  # guards all of the following; never held during I/O
        self._layers = [WriteSet()]  # oldest first; writes go to the last
        self._unlogged: WriteSet | None = None  # see take_unlogged(); None: all of the first layer
        self.cpu_ns = 0  # of its connections' threads; may be read without the lock
        self._unblocked = False
        self._blocked = 0  # requests that wait for unblock() or drop()
        self._closed = False
        self._connections: dict[socket.socket, threading.Thread] = {}

    @property
    def fill(self) -> float:
        """The overlay's size as a fraction of its size limit; at least 1 while a request is blocked. Never blocks."""
        used = sum(map(_bytes_of, [*self._layers])) / self._limit
        return max(used, 1.0) if self._blocked else used

    def geometry(self, disk: str) -> Geometry:
        """Return the size and the sector size of a disk, such as xvda. Raises KeyError."""
        return self.base.geometry(disk)

    # ------------------------------------------------------------ the VM's I/O

    def connect(self, disk: str, margin: int = 0) -> socket.socket:
        """Return a socket that serves a disk (nbd_transmission.py) until either side closes it. `margin`: the bytes of
        zeros before and after the disk. Raises OSError, KeyError for an unknown disk, and StateError after close().
        """
        export = _Export(self, disk, self.geometry(disk))
        with self._changed:
            if self._closed:
                raise StateError("The disk overlay is closed, so the secondary VM cannot start. It is retried.")
            ours, theirs = socket.socketpair()
            thread = threading.Thread(target=self._serve, args=(ours, export, margin), name="overlay", daemon=True)
            thread.start()
            self._connections[ours] = thread
        return theirs

    def _serve(self, connection: socket.socket, export: _Export, margin: int) -> None:
        counted_ns = thread_time_ns()

        def count_time() -> None:
            nonlocal counted_ns
            before_ns, counted_ns = counted_ns, thread_time_ns()
            with self._changed:
                self.cpu_ns += counted_ns - before_ns

        try:
            with suppress(ConnectionError):  # the VM has ended, or the overlay is closed
                nbd_transmission.serve(connection, export, margin, count_time)
        except OSError as error:
            log.error(
                "Cannot serve the disk %s of a secondary VM: %s. Its I/O fails. %s",
                export.disk,
                error.strerror,
                BUG_HINT,
            )
        finally:
            with self._changed:
                del self._connections[connection]
                connection.close()

    def read(self, disk: str, offset: int, length: int) -> bytearray:
        """Read whole sectors, with the secondary VM's writes applied. If the volume fails, block and retry. After
        unblock() or close(), raise OSError instead.
        """
        while True:
            with self._changed:  # first, because a merge moves these writes to the base
                written = [extent for layer in self._layers for extent in layer.within(disk, offset, offset + length)]
                last_attempt = self._unblocked or self._closed
            try:
                return apply_extents(self.base.read_committed(disk, offset, length), offset, written)
            except StateError as error:
                if last_attempt:
                    raise OSError(errno.EIO, str(error)) from error
                log.warning("A secondary VM waits for the next checkpoint, because it cannot read %s. %s", disk, error)
            with self._changed:
                self._wait()

    def write(self, disk: str, offset: int, length: int, data: bytes | None) -> None:
        """Write whole sectors; `data` None: zeros. Blocks while the overlay is full. Raises OSError after close()."""
        sector, end = self.geometry(disk).sector, offset + length
        whole = Extent(offset, end, data)
        step = length if data is None else min(RUN, self._limit - 2 * EXTENT_BYTES) // sector * sector
        with self._changed:
            for start in range(offset, end, step):
                self._add(disk, whole.cut(start, min(start + step, end)))

    def _add(self, disk: str, extent: Extent) -> None:
        # An extent in the middle of another one splits it, which adds two extents.
        needed = len(extent.data or b"") + 2 * EXTENT_BYTES
        while not self._closed and _bytes_of(self._layers[-1]) + needed > self._limit:
            if self._unblocked:
                self._layers.append(WriteSet())
            else:
                self._wait()
        if self._closed:
            raise OSError(errno.ESHUTDOWN, "the disk overlay is closed")
        self._layers[-1].add(disk, extent)
        if self._unlogged is not None and len(self._layers) == 1:
            self._unlogged.add(disk, extent)

    def _wait(self) -> None:
        """Wait for the next unblock(), drop() or close(). The caller holds the lock.

        Returns at once if the overlay is closed, or unblock() is in effect.
        """
        if not (self._unblocked or self._closed):
            self._blocked += 1
            self._changed.wait()
            self._blocked -= 1

    # ------------------------------------------------------------ rollback and failover

    @property
    def has_writes(self) -> bool:
        """Whether the VM has written anything since the last drop(). Never blocks."""
        return self._layers[0].count > 0

    @property
    def has_unlogged(self) -> bool:
        """Whether the secondary VM has writes that were not yet taken for the overlay log. Never blocks."""
        return self.has_writes if (unlogged := self._unlogged) is None else unlogged.count > 0

    def take_unlogged(self) -> WriteSet:
        """Return the secondary VM's writes since the last call or drop(), for the overlay log.

        This omits writes beyond the overlay's size limit, which the paused VM has not seen complete.
        """
        with self._changed:
            writes, self._unlogged = self._unlogged, WriteSet()
            if writes is None:
                writes = WriteSet()
                writes.update(self._layers[0])
            return writes

    def unblock(self) -> None:
        """Let all disk requests complete, even beyond the overlay's size limit, until drop(). Call this after pausing
        the VM and before waiting for its I/O. Only the size of the VM's request queues then bounds the overlay.
        """
        with self._changed:
            self._unblocked = True
            self._changed.notify_all()

    def drop(self) -> None:
        """Discard all of the VM's writes, and end the effect of unblock(). No request may be in flight."""
        with self._changed:
            self._layers, self._unlogged, self._unblocked = [WriteSet()], None, False
            self._changed.notify_all()

    def seal(self) -> list[WriteSet]:
        """Return the overlay's writes for a merge into the disks, as sets (layers) that no longer change, oldest first.

        They stay readable until remove(). Later writes go to a new layer.
        """
        with self._changed:
            sealed = [layer for layer in self._layers if layer.count]
            self._layers = [*sealed, WriteSet()]
            return sealed

    def remove(self, layer: WriteSet) -> None:
        """Remove a layer that seal() has returned, once its writes are merged into the disks below.

        Start with the oldest.
        """
        with self._changed:
            self._layers = [each for each in self._layers if each is not layer]

    def close(self) -> None:
        """End all connections, and refuse further writes. The earlier ones can still be logged and merged. Waits for a
        read of a volume that is in progress. Idempotent.
        """
        with self._changed:
            self._closed = True
            threads = [*self._connections.values()]
            for connection in self._connections:
                connection.shutdown(socket.SHUT_RDWR)
            self._changed.notify_all()
        for thread in threads:
            thread.join()


@dataclass(frozen=True, slots=True)
class _Export:
    """Presents one disk of an overlay to the code that serves it over NBD. Implements VolatileDisk."""

    overlay: DiskOverlay
    disk: str
    geometry: Geometry

    def read(self, offset: int, length: int) -> bytearray:
        return self.overlay.read(self.disk, offset, length)

    def write(self, offset: int, length: int, data: bytes | None) -> None:
        self.overlay.write(self.disk, offset, length, data)


def _bytes_of(layer: WriteSet) -> int:
    return layer.size + layer.count * EXTENT_BYTES
