"""Finds threads, file descriptors and child processes that a test has left behind in this process."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import zmq

from tests.support.harness.processes import TIMEOUT, becomes_true


@dataclass(frozen=True, slots=True)
class ResourceSnapshot:
    """All threads, descriptors and children of this process, each with a name that helps to find its owner."""

    threads: frozenset[str]
    descriptors: frozenset[str]
    children: dict[int, str]  # by pid, because exec changes the name

    def __sub__(self, before: ResourceSnapshot) -> str:
        """Describe what was added since `before`; "" if nothing was."""
        gained = {
            "threads": self.threads - before.threads,
            "descriptors": self.descriptors - before.descriptors,
            "children": {name for pid, name in self.children.items() if pid not in before.children},
        }
        return "; ".join(f"{kind}: {sorted(what)}" for kind, what in gained.items() if what)


def snapshot() -> ResourceSnapshot:
    descriptors = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the one that lists the directory
            descriptors.add(f"{number} {os.readlink(f'/proc/self/fd/{number}')}")
    return ResourceSnapshot(
        frozenset(f"{thread.name} {thread.ident}" for thread in threading.enumerate()),
        frozenset(descriptors),
        dict(_children(os.getpid())),
    )


def _children(parent: int) -> Iterator[tuple[int, str]]:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited meanwhile
            text = (process / "stat").read_text(errors="replace")
            head, _, rest = text.rpartition(")")
            if int(rest.split()[1]) == parent:
                yield int(process.name), head + ")"


@cache
def send_once_without_copying() -> None:
    """Make pyzmq start its permanent thread and descriptors for zero-copy sends."""
    with zmq.Context() as context, context.socket(zmq.PAIR) as one, context.socket(zmq.PAIR) as other:
        one.bind("inproc://once")
        other.connect("inproc://once")
        other.send(bytes(1 << 20), copy=False, track=True)
        one.recv()


@contextmanager
def nothing_leaks() -> Iterator[None]:
    """Fail with the names of the resources that the block has leaked."""
    send_once_without_copying()
    before = snapshot()
    yield
    # libzmq's threads and sockets exit shortly after they are closed, without an event.
    assert becomes_true(lambda: not snapshot() - before, TIMEOUT), f"left behind: {snapshot() - before}"
