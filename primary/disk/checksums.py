"""Compares regions of a guest's disks with what the standby has on its volumes.

The standby tells the digests of some regions, and then a thread of the engine reads the same regions here. resync.py
says what follows from that for a copy, and scrub.py for disks that are protected.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from checkpointd.native import DIGEST_SIZE
from checkpointd.wire.messages import RegionsReply, RegionsRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.hypervisor.base import Disks
    from checkpointd.native import DigestKey

log = logging.getLogger(__name__)

# s; a question is repeated after so long, because a connection that breaks loses it. The standby reads 64 MiB for an
# answer, and may have to answer others first.
RETRY_EPOCHS: Final = 20.0
CLOSE_TIMEOUT: Final = 1.0  # s; a read of a disk that works ends sooner


class RegionChecksums(NamedTuple):
    """One region, as both sides have it."""

    region: int
    ours: bytes  # digest; b"": it cannot be read here
    theirs: bytes  # digest, or what stands for it in the message Regions
    epoch: int  # the standby has at least all of this epoch there; 0: its disks are no whole epoch


@dataclass(frozen=True, slots=True)
class LocalChecksums:
    """Regions were read here. The epoch loop gives this to Comparison.read()."""

    number: int
    ours: list[bytes]


@dataclass(frozen=True, slots=True)
class _Question:
    asked: RegionsRequest
    then: Callable[[list[RegionChecksums]], None]
    since: float  # when it was sent; time.monotonic()


class DiskExecutor(Protocol):
    """Has the guest's disks read on another thread. Reader does, and tests have one of their own."""

    def do(self, call: Callable[[], LocalChecksums | None]) -> None: ...
    def close(self) -> None: ...


class RegionComparer:
    """Asks the standby for digests, and has the same regions read here. Only the epoch loop's thread may use it."""

    def __init__(self, disks: Disks, ask: Callable[[RegionsRequest], object], reader: DiskExecutor) -> None:
        """`ask` sends a question to the standby. Give what `reader` posts to read()."""
        self._disks = disks
        self._ask = ask
        self._reader = reader
        self._number = 0
        self._questions: dict[int, _Question] = {}
        self._answers: dict[int, RegionsReply] = {}  # to questions whose regions are being read here

    def begin(self, disk: int, first: int, count: int, then: Callable[[list[RegionChecksums]], None]) -> None:
        """Compare so many regions of a disk, REGIONS_MAX at most, and call `then` with what was found."""
        self._number += 1
        asked = RegionsRequest(self._number, disk, first, count)
        self._questions[asked.number] = _Question(asked, then, time.monotonic())
        self._ask(asked)

    def forget(self) -> None:
        """Call no `then` of a comparison that has begun. Whatever still comes of these counts no more."""
        self._questions.clear()
        self._answers.clear()

    def heard(self, answer: RegionsReply, key: DigestKey) -> None:
        """Take an answer of the standby. `key`: the session's."""
        question = self._questions.get(answer.number)
        if question is None or answer.number in self._answers:
            return
        asked, disks = question.asked, self._disks
        if len(answer.digests) != DIGEST_SIZE * asked.count:
            return
        self._answers[answer.number] = answer

        def read() -> LocalChecksums:
            return LocalChecksums(
                asked.number, [_digest(disks, asked.disk, asked.first + n, key) for n in range(asked.count)]
            )

        self._reader.do(read)

    def read(self, read: LocalChecksums) -> None:
        """Take what was read here, and tell whoever has asked for the comparison."""
        question, answer = self._questions.pop(read.number, None), self._answers.pop(read.number, None)
        if question is None or answer is None:
            return
        theirs = [answer.digests[at : at + DIGEST_SIZE] for at in range(0, len(answer.digests), DIGEST_SIZE)]
        first = question.asked.first
        question.then([RegionChecksums(first + n, ours, theirs[n], answer.epoch) for n, ours in enumerate(read.ours)])

    def tick(self) -> None:
        """Repeat questions that the standby does not answer. The number is a new one, because the standby compares
        what the engine says of a region with its own last answer.
        """
        now = time.monotonic()
        for number, question in [*self._questions.items()]:
            if now - question.since > RETRY_EPOCHS and number not in self._answers:
                del self._questions[number]
                asked = question.asked
                self.begin(asked.disk, asked.first, asked.count, question.then)

    def close(self) -> None:
        """End the reader."""
        self._reader.close()


def _digest(disks: Disks, disk: int, region: int, key: DigestKey) -> bytes:
    try:
        return key.digest(disks.read(disk, region))
    except OSError as error:
        log.error("MiB %d of the guest's disk %d cannot be read: %s", region, disk, error)
        return b""


class DiskThread:
    """The thread that reads the guest's disks for a Comparison, and writes their change logs. It may hang with a disk,
    so it is never joined.
    """

    def __init__(self, post: Callable[[LocalChecksums | BaseException], None]) -> None:
        """`post` gets each result, on the thread, and an error that must end the daemon."""
        self._post = post
        self._calls: queue.SimpleQueue[Callable[[], LocalChecksums | None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="disk-reader", daemon=True)
        self._thread.start()

    def do(self, call: Callable[[], LocalChecksums | None]) -> None:
        self._calls.put(call)

    def close(self) -> None:
        self._calls.put(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _run(self) -> None:
        try:
            while (call := self._calls.get()) is not None:
                if (read := call()) is not None:
                    self._post(read)
        except BaseException as error:  # noqa: BLE001 - without this thread no copy would end
            self._post(error)
