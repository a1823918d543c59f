"""A random disk write load, and a replica that is built from its write log."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from random import Random

from checkpointd.native.write_log import WriteLog, WriteLogOverflowError
from checkpointd.util.errors import NativeError
from tests.support.fakes.disks import records
from tests.support.harness.processes import POLL_INTERVAL

BLOCK = 4096  # bytes
MOST = 40  # blocks of one write: more than a socket buffer takes


class Load:
    """Two threads per disk that write random data, and keep a copy of it."""

    def __init__(
        self, sizes: Sequence[int], write: Callable[[int, int, bytes], object], limit: int = sys.maxsize
    ) -> None:
        """`write` gets disk, offset and data. It returns once all is written, and raises OSError."""
        self.content = [bytearray(size) for size in sizes]
        self.failed: list[OSError] = []
        self.writes = 0  # completed
        self.limit = limit  # the threads pause after this many writes
        self._write = write
        self._ended = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(2 * len(sizes))]
        for thread in self._threads:
            thread.start()

    def _run(self, number: int) -> None:
        """Write to one half of one disk."""
        random, disk = Random(number), number // 2
        half = len(self.content[disk]) // 2
        while not self._ended.is_set():
            if self.writes >= self.limit:
                self._ended.wait(POLL_INTERVAL)
                continue
            count = random.randrange(1, MOST)
            at = number % 2 * half + random.randrange(half // BLOCK - count) * BLOCK
            data = random.randbytes(BLOCK) * count
            try:
                self._write(disk, at, data)
            except OSError as error:
                self.failed.append(error)
                return
            self.content[disk][at : at + len(data)] = data
            self.writes += 1

    def end(self) -> None:
        """Stop the threads after their current write."""
        self._ended.set()
        for thread in self._threads:
            thread.join()
        assert self.failed == []


class Replica:
    """Disks made from records alone."""

    def __init__(self, sizes: Sequence[int], recorder: WriteLog) -> None:
        self.content = [bytearray(size) for size in sizes]
        self._recorder = recorder
        recorder.start()

    def take(self) -> bool:
        """Apply one epoch. Returns False if the log's writer died during a write; the caller then retries."""
        try:
            pieces, mark = self._recorder.take(self._recorder.close_epoch())
        except WriteLogOverflowError:
            raise
        except NativeError:
            return False
        for disk, offset, data in records(pieces):
            written = bytes(data) if isinstance(data, int) else data
            self.content[disk][offset : offset + len(written)] = written
        self._recorder.reclaim(mark)
        return True
