"""Holds and releases the output of an embedded guest. Implements OutputBuffer of net/base.py.

The guest's host has the packets (hypervisor/embedded/csrc/nic.c). The engine shares the words that say which of them
may leave (csrc/packet_ring.h). So a call changes a word there, and wakes the host.
"""

from __future__ import annotations

import sys
from typing import Any

from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.net.base import OutputStats
from checkpointd.util.errors import HypervisorError


class EmbeddedOutput:
    """The held output of one embedded guest. Any thread may call the methods until the domain is closed."""

    def __init__(self, client: Any) -> None:
        self._client = client

    @property
    def table(self) -> int:
        return int(ffi.cast("uintptr_t", lib.client_output(self._attached())))

    @property
    def depth(self) -> int:
        return sys.maxsize  # each packet carries the number of its epoch

    def plug(self) -> None:
        lib.client_hold(self._attached())

    def release(self, closed: int) -> None:
        lib.client_release(self._attached(), closed)

    def unplug(self) -> None:
        lib.client_open_output(self._attached())

    def fileno(self) -> int:
        return int(lib.client_waits(self._attached()))

    def stats(self) -> OutputStats:
        stats = ffi.new("struct control_stats *")
        lib.control_read_stats(lib.client_control(self._attached()), stats)
        return OutputStats.of(stats.output)

    def dropped(self) -> dict[str, int]:
        return {"udp": self.stats().dropped_packets}  # an embedded guest has one card, which is a UDP socket

    def detach(self) -> None:
        """Refuse all further calls, because the domain is closed. Packets that are held stay held."""
        self._client = None

    def _attached(self) -> Any:
        if self._client is None:
            raise HypervisorError("the output buffer is detached: its domain was closed")
        return self._client
