"""Creates and enters network namespaces. Python has os.unshare() and os.setns() only from 3.12 on."""

from __future__ import annotations

import ctypes
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_CLONE_NEWNET: Final = 0x40000000  # <linux/sched.h>


def create() -> int:
    """Return the descriptor of a new network namespace, without entering it. Raises OSError."""
    with ThreadPoolExecutor(1, "netns") as thread:
        thread.submit(_call, "unshare", _CLONE_NEWNET).result()
        return thread.submit(os.open, "/proc/thread-self/ns/net", os.O_RDONLY).result()


def enter(fd: int) -> None:
    """Move this thread, and the processes that it starts, into the namespace with this descriptor. Raises OSError."""
    _call("setns", fd, _CLONE_NEWNET)


def _call(function: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")
