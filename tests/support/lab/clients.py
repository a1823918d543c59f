"""Checks of a guest's network output, from outside both hosts (lab/switch.py, deploy/hardware_test/guest/serve.c)."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass

from checkpointd.util.closing import Closing
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import ADDRESS, MAC, SERVICE_PORT
from tests.support.lab.machine import SLOWDOWN
from tests.support.lab.paths import LabError
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT
from tests.support.lab.switch import Wire

PACE = 0.2 * SLOWDOWN  # s between a reply and the next request
PROTOCOLS = 5  # beacon frames rotate through this many protocols
TRANSIT_TIME = 3.0 * SLOWDOWN  # s until a released frame reaches the switch; milliseconds on real hosts
QUIET_TIME = 6.0 * SLOWDOWN  # s in which no frame may arrive; the guest sends 30 meanwhile, or 6 with an emulated NIC


@dataclass(frozen=True, slots=True)
class Reply:
    at: float  # s, time.monotonic()
    number: int


class Client(Closing):
    """Repeatedly requests the next number from the guest's service, over one persistent TCP connection."""

    def __init__(self, wire: Wire) -> None:
        self.replies: list[Reply] = []
        self._ended = ""  # the error that closed the connection
        self._changed = threading.Condition()
        self._leaving = threading.Event()
        self._connection = wire.connect(ADDRESS, SERVICE_PORT, PROTECT_LIMIT)  # a reply may wait for a new engine
        self._thread = threading.Thread(target=self._ask, name="user", daemon=True)
        self._thread.start()

    def _ask(self) -> None:
        try:
            with self._connection.makefile("rw") as stream:
                while not self._leaving.wait(PACE):
                    stream.write("\n")
                    stream.flush()
                    reply = Reply(time.monotonic(), int(stream.readline()))
                    with self._changed:
                        self.replies.append(reply)
                        self._changed.notify_all()
        except (OSError, ValueError) as error:  # ValueError: the guest has closed the connection
            with self._changed:
                self._ended = repr(error)
                self._changed.notify_all()

    def wait(self, count: int, limit: float = FAILOVER_LIMIT, *, after: float = 0.0) -> list[Reply]:
        """Wait for `count` replies after the time `after`, and return them. Also checks that all numbers so far are
        consecutive: a gap or a repetition means that the guest has lost state that the client has seen.
        """

        def arrived() -> list[Reply]:
            return [reply for reply in self.replies if reply.at > after]

        with self._changed:
            self._changed.wait_for(lambda: self._ended or len(arrived()) >= count, limit)
            seen = arrived()
            numbers = [reply.number for reply in self.replies]
        if len(seen) < count:
            why = self._ended or f"timeout after {limit:.0f} s"
            raise LabError(f"the client has {len(seen)} of {count} replies: {why}; the last numbers: {numbers[-5:]}")
        assert numbers == list(range(numbers[0], numbers[0] + len(numbers))), numbers
        return seen

    def close(self) -> None:
        self._leaving.set()
        self._connection.shutdown(2)  # also interrupts a read
        self._thread.join()
        self._connection.close()


def numbers(wire: Wire, host: str, source: str = MAC) -> list[int]:
    """Return the numbers of all beacon frames from this host and MAC address. Checks that they strictly increase
    within each protocol. The guest's queue (fq_codel) may reorder different protocols.
    """
    found = [frame.number for frame in wire.seen(lambda f: f.host == host and f.source == source) if frame.number]
    for same in _by_protocol(found):
        assert same == sorted(set(same)), f"reordered or duplicated: {same}"
    return found


def _by_protocol(found: list[int]) -> list[list[int]]:
    return [[number for number in found if number % PROTOCOLS == rest] for rest in range(PROTOCOLS)]


def check_no_output(wire: Wire, source: str = MAC, host: str = "a") -> None:
    """Check that this host sends no frame from this MAC address for QUIET_TIME seconds."""
    time.sleep(TRANSIT_TIME)
    begin = time.monotonic()
    time.sleep(QUIET_TIME)
    seen = wire.seen(lambda f: f.at > begin and f.host == host and f.source == source)
    assert not seen, f"{len(seen)} frames left, first {seen[0].data.hex()}"


def check_blocked_without_acks(wire: Wire, client: Client, secondary: Daemon, host: str = "a") -> None:
    """Check that no frame leaves this host while its secondary is frozen, and that the client gets replies before and
    afterwards.
    """
    client.wait(3)
    secondary.kill("STOP")
    check_no_output(wire, host=host)
    secondary.kill("CONT")
    client.wait(3, after=time.monotonic())


def check_no_rollback(wire: Wire, lost: str = "a", survivor: str = "b") -> None:
    """Check that the lost host released no frame from after the last acknowledged epoch. The guest resumes counting at
    that epoch, so its first number on the secondary must exceed all earlier ones.
    """
    before, after = numbers(wire, lost), numbers(wire, survivor)
    assert before, f"host {lost} never sent a beacon"
    assert after, f"host {survivor} never sent a beacon"
    for last, first in zip(_by_protocol(before), _by_protocol(after), strict=True):
        assert not (last and first) or last[-1] < first[0], (
            f"{last[-1]} was seen, and host {survivor} began with {first[0]}"
        )
