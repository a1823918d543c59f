"""What users of a guest see of it, from outside both hosts (lab/switch.py, tests/system/xen/guest/serve.c)."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.util.closing import Closing
from tests.support.lab.guests import ADDRESS, MAC, SERVICE_PORT
from tests.support.lab.paths import LabError
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT

if TYPE_CHECKING:
    from tests.support.lab.daemons import Daemon
    from tests.support.lab.switch import Wire

PACE = 0.2  # s between an answer and the next request
PROTOCOLS = 5  # of the beacon frames, by number in turn
UNDER_WAY = 3.0  # s in which a frame that was let out comes to the wire; milliseconds on real hosts
SILENT = 6.0  # s for which nothing may come; the guest sends 30 frames meanwhile, or 6 by an emulated card


@dataclass(frozen=True, slots=True)
class Answer:
    at: float  # s, time.monotonic()
    number: int


class User(Closing):
    """Asks the guest's service for its next number, again and again, over one TCP connection that stays open."""

    def __init__(self, wire: Wire) -> None:
        self.answers: list[Answer] = []
        self._ended = ""  # why there is no further answer
        self._changed = threading.Condition()
        self._leaving = threading.Event()
        self._connection = wire.connect(ADDRESS, SERVICE_PORT, PROTECT_LIMIT)  # an answer may wait for a new engine
        self._thread = threading.Thread(target=self._ask, name="user", daemon=True)
        self._thread.start()

    def _ask(self) -> None:
        try:
            with self._connection.makefile("rw") as stream:
                while not self._leaving.wait(PACE):
                    stream.write("\n")
                    stream.flush()
                    answer = Answer(time.monotonic(), int(stream.readline()))
                    with self._changed:
                        self.answers.append(answer)
                        self._changed.notify_all()
        except (OSError, ValueError) as error:  # ValueError: the guest has closed the connection
            with self._changed:
                self._ended = repr(error)
                self._changed.notify_all()

    def wait(self, count: int, limit: float = FAILOVER_LIMIT, *, after: float = 0.0) -> list[Answer]:
        """Wait for so many answers after the moment `after`, and return them. The number of each answer until now is
        that of the last one and 1: else the guest has forgotten, or given twice, what this user was told.
        """

        def come() -> list[Answer]:
            return [answer for answer in self.answers if answer.at > after]

        with self._changed:
            self._changed.wait_for(lambda: self._ended or len(come()) >= count, limit)
            seen = come()
            numbers = [answer.number for answer in self.answers]
        if len(seen) < count:
            why = self._ended or f"none came within {limit:.0f} s"
            raise LabError(f"the user has {len(seen)} answers of {count}: {why}; the last numbers: {numbers[-5:]}")
        assert numbers == list(range(numbers[0], numbers[0] + len(numbers))), numbers
        return seen

    def close(self) -> None:
        self._leaving.set()
        self._connection.shutdown(2)  # ends a read, too
        self._thread.join()
        self._connection.close()


def numbers(wire: Wire, host: str, source: str = MAC) -> list[int]:
    """The numbers of all beacon frames from this host and hardware address. Those of one protocol have to grow: none
    comes twice, and none overtakes another. (Between protocols the guest's own queue, fq_codel, changes the order.)
    """
    found = [frame.number for frame in wire.seen(lambda f: f.host == host and f.source == source) if frame.number]
    for same in _by_protocol(found):
        assert same == sorted(set(same)), f"out of order, or twice: {same}"
    return found


def _by_protocol(found: list[int]) -> list[list[int]]:
    return [[number for number in found if number % PROTOCOLS == rest] for rest in range(PROTOCOLS)]


def nothing_leaves(wire: Wire, source: str = MAC, host: str = "a") -> None:
    """Check that this host sends no frame of any kind from this hardware address, for SILENT seconds."""
    time.sleep(UNDER_WAY)
    begin = time.monotonic()
    time.sleep(SILENT)
    seen = wire.seen(lambda f: f.at > begin and f.host == host and f.source == source)
    assert not seen, f"{len(seen)} frames left, first {seen[0].data.hex()}"


def held_without_acks(wire: Wire, user: User, secondary: Daemon, host: str = "a") -> None:
    """Check that no frame leaves this host while its secondary is frozen, and that the user is answered before and
    afterwards.
    """
    user.wait(3)
    secondary.kill("STOP")
    nothing_leaves(wire, host=host)
    secondary.kill("CONT")
    user.wait(3, after=time.monotonic())


def nothing_taken_back(wire: Wire, lost: str = "a", standby: str = "b") -> None:
    """Check that the lost host let out no frame that the guest sent after its last acked epoch. The guest counts on
    from that epoch, so its first number on the standby would not be greater than all that were seen.
    """
    before, after = numbers(wire, lost), numbers(wire, standby)
    assert before, f"host {lost} never sent a beacon"
    assert after, f"host {standby} never sent a beacon"
    for last, first in zip(_by_protocol(before), _by_protocol(after), strict=True):
        assert not (last and first) or last[-1] < first[0], (
            f"{last[-1]} was seen, and host {standby} began with {first[0]}"
        )
