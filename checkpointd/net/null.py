"""The output buffer for an engine that leaves the guest's output as it is, because it only saves or records the guest.

See OutputBuffer in net/base.py.
"""

from __future__ import annotations

import functools
import os
import sys

from checkpointd.net.base import OutputStats


@functools.cache
def _never() -> int:
    """A descriptor that never becomes readable. All guests share it."""
    return os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)


class UntouchedOutput:
    """An output buffer that holds nothing and opens nothing."""

    @property
    def table(self) -> None:
        return None

    @property
    def depth(self) -> int:
        return sys.maxsize

    def hold(self) -> None:
        """Do nothing, because nobody will release it."""

    def release(self, closed: int) -> None:
        """Do nothing, because nothing is held."""

    def open(self) -> None:
        """Do nothing: who shut the output opens it."""

    def fileno(self) -> int:
        return _never()

    def dropped(self) -> dict[str, int]:
        return {}

    def stats(self) -> OutputStats:
        return OutputStats(
            held_packets=0, held_bytes=0, limit_bytes=0, dropped_packets=0, released_packets=0, shut=False
        )
