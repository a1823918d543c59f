"""The input of an event loop: events from other threads, and descriptors that become readable."""

from __future__ import annotations

import ctypes
import errno
import os
import select
from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

from checkpointd.util.wake import Wake

T = TypeVar("T")

# Python's poll() and epoll() round a timeout up to milliseconds, and its select() rejects descriptors from 1024 on.
_ppoll = ctypes.CDLL(None, use_errno=True).ppoll


class _PollFd(ctypes.Structure):
    _fields_ = (("fd", ctypes.c_int), ("events", ctypes.c_short), ("revents", ctypes.c_short))


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("ns", ctypes.c_long))


class EventQueue(Generic[T]):
    """An unbounded FIFO. Any thread may call put() and empty(); all else belongs to the loop's thread."""

    def __init__(self) -> None:
        self._events: deque[T] = deque()
        self._wake = Wake()
        self._is_waiting = False
        self._callbacks: dict[int, Callable[[], object]] = {}
        self.watch(self._wake.fd, self._wake.clear)

    def put(self, event: T) -> None:
        """Append an event, and end a wait(). Never blocks. It may be called after close()."""
        self._events.append(event)
        if self._is_waiting:
            self._wake.set()

    def empty(self) -> bool:
        return not self._events

    def pop(self) -> T:
        """Remove and return the oldest event. Raises IndexError if there is none."""
        return self._events.popleft()

    def watch(self, fd: int, callback: Callable[[], object]) -> None:
        """Make each wait() call `callback` while `fd` is readable or has failed. Call unwatch() before closing `fd`."""
        self._callbacks[fd] = callback
        self._build_poll_set()

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`, if it is watched. A callback may call this for any descriptor."""
        self._callbacks.pop(fd, None)
        self._build_poll_set()

    def wait(self, timeout: float) -> bool:
        """Wait up to `timeout` s for an event, a readable descriptor or a signal. Return whether an event is queued.

        The callbacks run even if events are queued, and may put() further ones. Raises their errors, and OSError.
        """
        self._is_waiting = True  # first, so that a concurrent put() is either found below or ends the poll
        limit = _Timespec() if self._events else _Timespec(*divmod(round(timeout * 1e9), 10**9))
        ready = _ppoll(self._poll_set, ctypes.c_ulong(len(self._entries)), ctypes.byref(limit), None)
        self._is_waiting = False
        if ready > 0:
            for entry in self._entries:
                if entry.revents and (callback := self._callbacks.get(entry.fd)):
                    callback()
        elif ready < 0 and (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
        return bool(self._events)

    def close(self) -> None:
        self._wake.close()

    def _build_poll_set(self) -> None:
        self._poll_set = (_PollFd * len(self._callbacks))(*(_PollFd(fd, select.POLLIN) for fd in self._callbacks))
        self._entries = list(self._poll_set)  # views of the array, which are slow to create
