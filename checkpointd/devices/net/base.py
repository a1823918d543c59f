"""The output buffer interface (output commit): a guest's packets are buffered until their epoch is acknowledged.

Packets are buffered outside the guest, and the death of the primary releases none. Each pause closes the buffer's open
epoch through a native function table (csrc/output.h). All other operations are methods of OutputBuffer.
"""

from __future__ import annotations

import functools
import os
import socket
from dataclasses import dataclass
from typing import Any, Protocol, Self

from checkpointd.devices.net.packet_feed import feed_socket_pair


@dataclass(frozen=True, slots=True)
class OutputStats:
    """A snapshot of an output buffer's counters."""

    buffered_packets: int
    buffered_bytes: int
    limit_bytes: int  # capacity
    dropped_packets: int  # total; a packet that exceeds the limit is dropped, never released early
    released_packets: int  # total
    buffering: bool  # True: plugged. False: packets pass immediately
    repairs: int = 0  # times the output path was restored after another program changed it
    waited_ns: int = 0  # the total time for which the released packets were buffered

    @classmethod
    def of(cls, state: Any) -> Self:
        """Read a `struct ck_packet_ring_state` (csrc/packet_ring.h). The fields are not read atomically as a set."""
        return cls(
            buffered_packets=state.buffered_frames,
            buffered_bytes=state.buffered_bytes,
            limit_bytes=state.limit_bytes,
            dropped_packets=state.dropped_frames,
            released_packets=state.released_frames,
            buffering=bool(state.plugged),
            waited_ns=state.waited_us * 1000,
        )


class OutputBuffer(Protocol):
    """Buffers a guest's output (invariant 1). After plug() or a pause, only a release or unplug() transmits packets.

    The buffer numbers its own epochs. The numbers are cumulative, and keep increasing across restarts of the primary.
    It can hold the packets of any number of ended epochs, and release each epoch separately.
    """

    @property
    def table(self) -> int | None:
        """Address of the buffer's `struct ck_output`, valid until the domain is closed. None: it never buffers."""
        ...

    def plug(self) -> None:
        """Start to buffer the guest's output, even while it runs. Call this before the first checkpoint. Idempotent."""
        ...

    def release(self, closed: int) -> None:
        """Transmit the packets of all output epochs up to and including `closed`, which must be acknowledged."""
        ...

    def release_frames(self, output_epoch: int, count: int) -> None:
        """Transmit the first `count` packets of `output_epoch`, which may be in progress, after an output ack for them.

        They leave only after the packets of earlier epochs, which this call does not release. It does nothing if it
        names a packet beyond the newest one. Both arguments are below 2**64.
        """
        ...

    def open_feed(self) -> socket.socket:
        """Start the packet feed (packet_feed.py), replacing an open one. Returns its non-blocking reading end,
        which the caller closes. Each message is one record of up to MAX_RECORD bytes. Raises HypervisorError.
        """
        ...

    def close_feed(self) -> None:
        """Stop the packet feed. Idempotent."""
        ...

    def unplug(self) -> None:
        """Transmit all buffered packets and stop buffering. Allowed only after the secondary has invalidated its
        replica or was fenced, or if the guest was never protected.
        """
        ...

    def fileno(self) -> int:
        """Return an eventfd, owned by the buffer, that is signalled by the first packet of each open epoch.

        Read 8 bytes to reset it. Do so before the next pause, because the following epoch may signal it immediately.
        """
        ...

    def quiet_ns(self) -> int | None:
        """Return the time since the guest's last packet; None: it has sent none in the current epoch. Never blocks."""
        ...

    def stats(self) -> OutputStats: ...

    def dropped(self) -> dict[str, int]:
        """Return the total number of dropped packets, by interface name."""
        ...


@functools.cache
def _never() -> int:
    """Return a shared descriptor that never becomes readable."""
    return os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)


class NullOutput:
    """An OutputBuffer that never buffers, and so lets all output pass. `checkpointd save` uses it."""

    def __init__(self) -> None:
        self._feed: socket.socket | None = None

    @property
    def table(self) -> None:
        return None

    def plug(self) -> None:
        pass

    def release(self, closed: int) -> None:
        pass

    def release_frames(self, output_epoch: int, count: int) -> None:
        pass

    def open_feed(self) -> socket.socket:
        self.close_feed()
        reading, self._feed = feed_socket_pair()  # no record is ever written
        return reading

    def close_feed(self) -> None:
        if self._feed is not None:
            self._feed.close()

    def unplug(self) -> None:
        pass

    def fileno(self) -> int:
        return _never()

    def quiet_ns(self) -> None:
        return None

    def dropped(self) -> dict[str, int]:
        return {}

    def stats(self) -> OutputStats:
        return OutputStats(
            buffered_packets=0, buffered_bytes=0, limit_bytes=0, dropped_packets=0, released_packets=0, buffering=False
        )
