"""Asks for an epoch as soon as one is wanted: the guest has sent something that is held (--on-demand), or has written
so much to its disks that the recorder is half full.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
from typing import TYPE_CHECKING

from checkpointd.primary.machine.events import CheckpointRequested
from checkpointd.util.wake import Wake

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from checkpointd.primary.machine.scheduler import Trigger


class TriggerThread:
    """Waits on a thread of its own for what leaves the guest, and tells the engine's loop when an epoch is wanted."""

    def __init__(
        self, signals: Mapping[int, Trigger], report: Callable[[CheckpointRequested | OSError], object]
    ) -> None:
        """`signals`: eventfds such as OutputBuffer.fileno(), which must stay open until close(), and why each one asks
        for an epoch. `report`: gets an event for each signal, or the error that ended the watch.
        """
        self._signals = signals
        self._report = report
        self._stop = Wake()
        self._thread = threading.Thread(target=self._run, name="output-watch", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """End the thread. Nothing is reported after that."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join()
        self._stop.close()

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._stop.fd, select.POLLIN)
        for fd in self._signals:
            poll.register(fd, select.POLLIN)
        try:
            while self._stop.fd not in (ready := dict(poll.poll())):
                for fd in ready:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(fd)
                        self._report(CheckpointRequested(self._signals[fd]))
        except OSError as error:
            self._report(error)
