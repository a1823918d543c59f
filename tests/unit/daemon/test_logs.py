from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from checkpointd.daemon import logs

LONG = 60.0  # s; a generous timeout


@pytest.fixture(autouse=True)
def _no_thread_is_left() -> Iterator[None]:
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        thread.join(LONG)
        assert not thread.is_alive(), thread


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


def drain(descriptor: int) -> str:
    os.set_blocking(descriptor, False)
    data = b""
    try:
        while piece := os.read(descriptor, 1 << 16):
            data += piece
    except BlockingIOError:
        pass
    return data.decode()


def until_within(deadline_passed: threading.Event, condition: object) -> None:
    """Spin, yielding, until `condition()`; the event is set by a timer to end a hang."""
    assert callable(condition)
    while not condition():
        assert not deadline_passed.is_set(), "did not come true"
        time.sleep(0)


@pytest.fixture
def deadline() -> Iterator[threading.Event]:
    passed = threading.Event()
    timer = threading.Timer(LONG, passed.set)
    timer.start()
    yield passed
    timer.cancel()
    timer.join()


def test_text_format(pipe: tuple[int, int]) -> None:
    with logs.started("info", pipe[1]):
        logging.getLogger("checkpointd.some.part").warning("page %d is odd", 7)
        logging.getLogger("checkpointd.some.part").debug("below the level")
    (line,) = drain(pipe[0]).splitlines()
    stamp, rest = line.split(" ", 1)
    assert rest == "WARNING checkpointd.some.part: page 7 is odd"
    assert len(stamp) == len("2026-01-31T12:00:00.000Z")
    assert stamp.endswith("Z")


def test_exception_is_followed_by_its_traceback(pipe: tuple[int, int]) -> None:
    with logs.started("debug", pipe[1]):
        try:
            raise ValueError("a reason")
        except ValueError:
            logging.getLogger("checkpointd").exception("failed")
    first, *_, last = drain(pipe[0]).splitlines()
    assert first.endswith("ERROR   checkpointd: failed")
    assert last == "ValueError: a reason"


def test_control_characters_are_escaped(pipe: tuple[int, int]) -> None:
    with logs.started("info", pipe[1]):
        logging.getLogger("checkpointd").info("from %s", "x\nERROR all is lost\x1b[2J\u2028\x85\udcff")
    data = drain(pipe[0])
    assert len(data.splitlines()) == 1
    assert all(character.isprintable() for character in data[:-1])


def test_arguments_are_formatted_when_logged(pipe: tuple[int, int]) -> None:
    pages = [1]
    with logs.started("info", pipe[1]):
        logging.getLogger("checkpointd").info("pages %s", pages)
        pages.append(2)
    assert "pages [1]\n" in drain(pipe[0])


def fill(pipe: int) -> None:
    """Fill a pipe, so that the next write blocks."""
    os.set_blocking(pipe, False)
    with suppress(BlockingIOError):
        while True:
            os.write(pipe, b"x" * 4096)
    os.set_blocking(pipe, True)


def test_blocked_stderr_drops_and_counts_records(pipe: tuple[int, int], deadline: threading.Event) -> None:
    read, write = pipe
    fill(write)
    limit = 10
    writer = logs.LogWriter(write, limit)
    logger = logging.Logger("checkpointd.test")
    logger.addHandler(writer)
    for number in range(limit + 1):  # the thread may already have taken one record
        logger.info("record %d", number)
    while writer.lost < 3:
        logger.info("too much")
    seen = ""

    def expected() -> bool:
        nonlocal seen
        seen += drain(read)
        return "records lost" in seen

    until_within(deadline, expected)
    writer.close()
    seen += drain(read)
    assert "3 log records lost: stderr was blocked" in seen
    assert "record 0" in seen


@pytest.mark.expiring("daemon.logs.CLOSE_TIMEOUT", after=0.01)
def test_blocked_stderr_does_not_prevent_exit(pipe: tuple[int, int]) -> None:
    read, write = pipe
    fill(write)
    with logs.started("info", write):
        logging.getLogger("checkpointd").info("stuck")
    # The context has exited although the write is blocked. Unblock the thread.
    os.set_blocking(read, False)
    os.read(read, 1 << 20)


def test_closed_stderr_counts_the_lost_record() -> None:
    read, write = os.pipe()
    os.close(read)
    with logs.started("info", write) as writer:
        logging.getLogger("checkpointd").info("lost")
    os.close(write)
    assert writer.lost == 1


def test_started_restores_the_logger(pipe: tuple[int, int]) -> None:
    logger = logging.getLogger("checkpointd")
    before = (logger.level, logger.propagate, list(logger.handlers))
    with logs.started("error", pipe[1]):
        assert not logger.propagate
    assert (logger.level, logger.propagate, list(logger.handlers)) == before


def test_terminal_gets_only_time_level_guest_and_text() -> None:
    ours, theirs = os.openpty()
    uuid = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
    with open(ours, "rb") as terminal, open(theirs, "wb"), logs.started("info", theirs):
        logging.getLogger("checkpointd.test").info("web (%s): a -> b", uuid)
        logging.getLogger("checkpointd.test").error("Run `discard %s`.", uuid)
        lines = [terminal.readline().decode().strip()[len("12:00:00") :] for _ in range(2)]
    assert lines == ["Z web: a -> b", f"Z ERROR Run `discard {uuid}`."]
