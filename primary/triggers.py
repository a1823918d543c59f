"""Requests an early checkpoint when the guest has sent a packet, or its write log is half full."""

from __future__ import annotations

import contextlib
import os
import select
import threading
from collections.abc import Callable, Mapping

from checkpointd.primary.machine.events import CheckpointRequested
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.util.wake import Wake


class TriggerThread:
    """Polls eventfds and FIFOs on a dedicated thread, and reports each signal to the epoch loop."""

    def __init__(
        self, signals: Mapping[int, Trigger], report: Callable[[CheckpointRequested | OSError], object]
    ) -> None:
        """`signals` maps descriptors, which must stay open until close(), to their triggers. `report` is called with an
        event for each signal, or with the error that has ended the thread.
        """
        self._signals = signals
        self._report = report
        self._stop = Wake()
        self._thread = threading.Thread(target=self._run, name="triggers", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the thread. Nothing is reported afterwards."""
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
                        if not os.read(fd, 1 << 16):  # drains an eventfd or a FIFO
                            raise OSError(f"the descriptor for the trigger {self._signals[fd]} is at end of file")
                        self._report(CheckpointRequested(self._signals[fd]))
        except OSError as error:
            self._report(error)
