"""Threads that help with the copying of a pause: what is staged is the same, however many there are."""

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
from tests.support.processes import TIMEOUT, until

EPOCHS = 30


@pytest.fixture(params=[0, 1, 3])
def copy_threads(request: pytest.FixtureRequest) -> Iterator[CopyThreads]:
    made = CopyThreads(request.param)
    yield made
    made.close()
    made.close()


def test_what_is_staged_does_not_depend_on_who_helps(
    make_guest: Callable[..., Guest], copy_threads: CopyThreads
) -> None:
    """Compared with a guest without helpers, the records are equal byte by byte, and so is every list. Little of the
    guest is mapped at a time, so that extents go while pages of others wait to be copied.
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


def test_they_help_where_much_is_dirty_and_sleep_otherwise(make_guest: Callable[..., Guest]) -> None:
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
        pause(1000)  # one may come too late for a pause as short as these
        return all(after > then for after, then in zip(worked(), before, strict=True))

    until(all_have, "work of each")
    pause(1000, fails=True)
    copy_threads.close()
    assert not _tasks()


def test_one_who_is_kept_from_his_processor_is_done_without_for_some_pauses() -> None:
    """If he were waited for, the guest would stand still for him in each pause."""
    copy_threads = CopyThreads(1)
    who: set[int] = set()
    came, gone = threading.Event(), threading.Event()
    wanted = True  # by us: we take no second part before he has one

    @ffi.callback("ck_work")  # type: ignore[untyped-decorator]  # cffi's
    def work(context: object, first: int, end: int) -> None:
        who.add(threading.get_ident())
        if threading.current_thread() is not threading.main_thread():
            came.set()
            assert gone.wait(TIMEOUT)
            time.sleep(0.1)  # a hundred times what is waited for; more is no less
        elif wanted:
            assert came.wait(TIMEOUT)
            gone.set()

    def pause() -> int:
        """How many took part."""
        who.clear()
        came.clear()
        gone.clear()
        lib.ck_copy_threads_wake(copy_threads.handle)
        lib.ck_copy_threads_run(copy_threads.handle, work, ffi.NULL, 2, 1)
        lib.ck_copy_threads_sleep(copy_threads.handle)
        return len(who)

    for alone in (1, 2, 4):
        wanted = True
        assert pause() == 2
        wanted = False
        assert [pause() for _ in range(alone)] == [1] * alone
    copy_threads.close()


def asleep() -> None:
    """Wait until all helpers sleep. One that is awake looks for work in vain."""
    until(
        lambda: all((task / "stat").read_text().rpartition(")")[2].split()[0] == "S" for task in _tasks()),
        "helpers that sleep",
    )


def worked() -> list[int]:
    """ns that each has had of a processor."""
    return [int((task / "schedstat").read_text().split()[0]) for task in _tasks()]


def _tasks() -> list[Path]:
    """The tasks of the helpers in this process."""
    found = []
    for task in sorted(Path("/proc/self/task").iterdir()):
        with suppress(OSError):  # it ends just now
            if (task / "comm").read_text().strip() == "pause-copy":
                found.append(task)
    return found
