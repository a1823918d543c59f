"""The output port: how an engine holds what a guest sends, until the epoch that sent it is acknowledged.

Packets are held outside the guest, in the engine or beside it, and an engine that dies opens nothing. Each pause ends
the buffer's open epoch through a native table (csrc/output.h). All other calls are methods of OutputBuffer.
"""

from __future__ import annotations

import functools
import os
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from typing import Self


@dataclass(frozen=True, slots=True)
class OutputStats:
    """The state of an output buffer at one moment."""

    held_packets: int
    held_bytes: int
    limit_bytes: int  # how much the buffer can hold
    dropped_packets: int  # total since the buffer began; a packet over the limit is dropped, and never leaves early
    released_packets: int  # total since the buffer began
    shut: bool  # True: packets are held until released. False: they leave at once
    repairs: int = 0  # how often another program has damaged the output path, and the buffer has restored it

    @classmethod
    def of(cls, state: Any) -> Self:
        """Read a `struct ck_packet_ring_state` (csrc/packet_ring.h). Each number is of this moment, not all
        together.
        """
        return cls(
            held_packets=state.held_frames,
            held_bytes=state.held_bytes,
            limit_bytes=state.limit_bytes,
            dropped_packets=state.dropped_frames,
            released_packets=state.released_frames,
            shut=bool(state.shut),
        )


class OutputBuffer(Protocol):
    """Holds a guest's output (invariant 1). After hold() or a pause a packet leaves only by release() of its epoch, or
    by open().

    Epochs are numbered by the buffer, upwards and across engines. A number stands for everything up to it.
    """

    @property
    def table(self) -> int | None:
        """Address of the buffer's `struct ck_output`, valid until the domain is closed. None: this buffer never holds
        anything, so a pause has no epoch to end.
        """
        ...

    @property
    def depth(self) -> int:
        """How many closed epochs the buffer can keep apart, to release one before the next (embedded: any number;
        sch_plug: one).
        """
        ...

    def hold(self) -> None:
        """Hold every packet from now on. Call this before the first pause that closes the output, while the guest may
        still run. Does nothing if the output is held already.
        """
        ...

    def release(self, closed: int) -> None:
        """Let out all packets of the epochs up to `closed`, which must be acknowledged."""
        ...

    def open(self) -> None:
        """Let out all that is held, and hold nothing from now on. Call this only once the secondary has retired its
        replica or was fenced, or for a guest that was never protected.
        """
        ...

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a packet waits in the open epoch, which only one more pause
        can close. The first packet of each epoch does this, others do not.

        Read 8 bytes to make it unreadable again. Do so before the next pause: the epoch after it may have a packet at
        once. The buffer owns the descriptor.
        """
        ...

    def stats(self) -> OutputStats: ...

    def dropped(self) -> dict[str, int]:
        """Return how many packets were dropped in total, by the name of the guest's network interface."""
        ...


# -------------------------------------------------------------------- null
# The output buffer for an engine that leaves the guest's output as it is, because it only saves or records the guest.
#
# See OutputBuffer in net/base.py.


@functools.cache
def _never() -> int:
    """A descriptor that never becomes readable. All guests share it."""
    return os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)


class NullOutput:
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
