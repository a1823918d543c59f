"""Decides when the standby sets and clears Ownership.up_to_date. Pure.

The flag lets a cluster boot the guest from this host's disks. So it is stored after the first epoch is durable, and
before that epoch's ack. It is cleared before any reply that could let the owner release output without an ack, and
before the guest boots again. It stays set after a shutdown whose last writes have arrived. Compare DRBD's user guide,
"Dealing with outdated data".
"""

from __future__ import annotations

from enum import Enum, auto

from checkpointd.ha.standby.record_writes import SetUpToDate
from checkpointd.secondary.machine import events as ev


class _Flag(Enum):
    """The up-to-date flag's state on stable storage. In SETTING and CLEARING, either value may be stored."""

    CLEAR = auto()
    SETTING = auto()
    SET = auto()
    CLEARING = auto()


class UpToDateFlag:
    """Tracks one term's up-to-date flag, which lets a cluster boot the guest from this host's disks. While the flag is
    being cleared, replies to the primary are withheld, because they could let it release output.
    """

    def __init__(self, *, is_set: bool = False) -> None:
        self._flag = _Flag.SET if is_set else _Flag.CLEAR
        self._withheld: dict[type[ev.Reply], ev.Reply] = {}  # oldest first
        self.retry_ns: int | None = None  # of a write that has failed

    @property
    def may_be_set(self) -> bool:
        return self._flag is not _Flag.CLEAR

    @property
    def is_set(self) -> bool:
        return self._flag is _Flag.SET

    def set(self) -> bool:
        """Request that the up-to-date flag be set, and return whether it is set on stable storage already."""
        if self._flag is _Flag.CLEAR:
            self._flag = _Flag.SETTING
        return self._flag is _Flag.SET

    def clear(self) -> None:
        """Request that the up-to-date flag be cleared, because the owner may continue without this host."""
        if self.may_be_set:
            self._flag = _Flag.CLEARING

    def next_write(self, term: int, epoch: int) -> SetUpToDate | None:
        """Return the write of the ownership record that sets or clears the up-to-date flag, or None if none is due.
        Call this only while no other write is in progress. `epoch` is the replica's epoch.
        """
        if self.retry_ns is not None or self._flag in (_Flag.CLEAR, _Flag.SET):
            return None
        return SetUpToDate(term, True, epoch) if self._flag is _Flag.SETTING else SetUpToDate(term, False)

    def stored(self, write: SetUpToDate) -> None:
        if write.value and self._flag is _Flag.SETTING:
            self._flag = _Flag.SET
        elif not write.value:
            self._flag = _Flag.CLEAR

    def discard_replies(self) -> None:
        """Drop the replies to the primary that filter() has withheld, because their session has ended."""
        self._withheld.clear()

    def filter(self, steps: list[ev.Instruction]) -> list[ev.Instruction]:
        """Return the instructions to execute now: `steps`, without replies to the primary while the up-to-date flag is
        being cleared. Once it is clear, the last withheld reply of each type is returned ahead of `steps`.
        """
        if self._flag is not _Flag.CLEARING:
            withheld, self._withheld = [*self._withheld.values()], {}
            return [*withheld, *steps] if withheld else steps
        for step in steps:
            if isinstance(step, ev.Reply):
                self._withheld.pop(type(step), None)
                self._withheld[type(step)] = step
        return [step for step in steps if not isinstance(step, ev.Reply)]
