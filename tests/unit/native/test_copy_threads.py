"""Copy threads: the staged content does not depend on their number."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from checkpointd.native import CopyThreads
from checkpointd.native.library import ffi, lib
from tests.support.fakes.hypervisor import NR_PFNS, ZERO, Guest, staged, text, words_of
from tests.support.harness.processes import TIMEOUT, until

EPOCHS = 30
SPIN = 0.0003  # s of CPU time; much more than the return from a callback takes


@pytest.fixture(params=[0, 1, 3])
def copy_threads(request: pytest.FixtureRequest) -> Iterator[CopyThreads]:
    made = CopyThreads(request.param)
    yield made
    made.close()
    made.close()


@pytest.mark.representative
def test_arena_content_is_independent_of_thread_count(
    make_guest: Callable[..., Guest], copy_threads: CopyThreads
) -> None:
    """Records and lists are identical to those of a pause without copy threads. The mapping budget is small, so that
    extents are evicted while pages of other extents wait to be copied.
    """
    alone, helped = (make_guest(budget=2, capacity=NR_PFNS) for _ in range(2))
    choose = random.Random(7)
    for epoch in range(EPOCHS):
        pages = choose.sample(range(NR_PFNS), choose.choice([1, 40, 700, NR_PFNS]))
        for pfn in pages:
            data = ZERO if choose.random() < 0.2 else text(pfn, epoch)
            gone = choose.random() < 0.02
            for guest in (alone, helped):
                if gone:
                    guest.lib.fake_hole(guest.handle, pfn)
                elif guest.read(pfn) is not None:
                    guest.write(pfn, data)
        assert alone.pause().status == helped.pause(copy_threads=copy_threads).status == 0
        for guest in (alone, helped):
            assert staged(guest.arena) | dict.fromkeys(words_of(guest.arena.zero_pfns), ZERO) == {
                pfn: guest.read(pfn) for pfn in guest.carried if guest.read(pfn) is not None
            }
        assert [bytes(r) for r in alone.arena.records] == [bytes(r) for r in helped.arena.records]
        assert bytes(alone.arena.zero_pfns) == bytes(helped.arena.zero_pfns)
        assert bytes(alone.arena.gone_pfns) == bytes(helped.arena.gone_pfns)
        for guest in (alone, helped):
            guest.carried.clear()


def test_threads_wake_only_for_large_dirty_sets(make_guest: Callable[..., Guest]) -> None:
    exited()  # those of earlier tests
    copy_threads = CopyThreads(2)
    guest = make_guest(capacity=NR_PFNS)

    def pause(dirty: int, *, fails: bool = False) -> None:
        for pfn in range(dirty):
            guest.write(pfn, text(pfn))
        if fails:
            guest.fail("context")
        assert (guest.pause(copy_threads=copy_threads).status == 0) is not fails
        guest.carried.clear()
        asleep()

    asleep()
    before = worked()
    pause(100)
    assert worked() == before

    def all_have() -> bool:
        pause(1000)  # a thread may wake too late for so short a pause
        return all(after > then for after, then in zip(worked(), before, strict=True))

    until(all_have, "CPU time of each thread")
    pause(1000, fails=True)
    copy_threads.close()
    exited()


def test_preempted_thread_causes_exponential_backoff() -> None:
    """Waiting for that thread would extend the downtime of every pause."""
    exited()  # those of earlier tests
    copy_threads = CopyThreads(1)
    caller = time.pthread_getcpuclockid(threading.get_ident())
    who: set[int] = set()
    came, gone = threading.Event(), threading.Event()
    wanted = True  # the caller takes no second chunk before the worker has one
    began = 0.0

    @ffi.callback("ck_work")  # type: ignore[untyped-decorator]  # cffi's
    def work(context: object, first: int, end: int) -> None:
        who.add(threading.get_ident())
        if threading.current_thread() is not threading.main_thread():
            came.set()
            assert gone.wait(TIMEOUT)
            used = time.clock_gettime(caller)
            until(lambda: time.clock_gettime(caller) > used + SPIN, "the caller's busy wait")
            time.sleep(time.monotonic() - began)  # half of the pause; a third is tolerated
        elif wanted:
            assert came.wait(TIMEOUT)
            gone.set()

    def pause() -> int:
        """Return the number of threads that took part."""
        who.clear()
        came.clear()
        gone.clear()
        lib.ck_copy_threads_wake(copy_threads.handle)
        lib.ck_copy_threads_run(copy_threads.handle, work, ffi.NULL, 2, 1)
        lib.ck_copy_threads_sleep(copy_threads.handle)
        return len(who)

    for alone in (1, 2, 4):
        wanted, began = True, time.monotonic()
        assert pause() == 2
        asleep()  # a worker that still polls could join the next job
        wanted = False
        assert [pause() for _ in range(alone)] == [1] * alone
    copy_threads.close()


def asleep() -> None:
    """Wait until all copy threads sleep."""
    until(
        lambda: all((task / "stat").read_text().rpartition(")")[2].split()[0] == "S" for task in _tasks()),
        "sleeping copy threads",
    )


def exited() -> None:
    """Wait until no copy thread exists. A thread is still listed in /proc shortly after it was joined."""
    until(lambda: not _tasks(), "the exit of all copy threads")


def worked() -> list[int]:
    """Return the CPU time of each copy thread, in ns."""
    return [int((task / "schedstat").read_text().split()[0]) for task in _tasks()]


def _tasks() -> list[Path]:
    """Return the /proc directories of this process's copy threads."""
    found = []
    for task in sorted(Path("/proc/self/task").iterdir()):
        with suppress(OSError):  # the thread has just exited
            if (task / "comm").read_text().strip() == "pause-copy":
                found.append(task)
    return found
