"""A client of a kv guest that moves among several hosts, and the checks of its replies.

Each request goes to every host, and a write carries another value to each. So two copies of the guest that both respond
return different replies to one request, even if they are otherwise in the same state.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from checkpointd.util.closing import Closing
from tests.support.rigs.kv_clients import Addresses, RecordingTransport

RETRY = 0.15  # s; a reply is buffered for one epoch of 100 ms
KEYS = 4
COLD_EVERY = 12  # requests between two cold keys, which is about a second
COLD_KEYS = 1024  # used in turn; a quarter of the guest's store
CLIENT = "durability"


@dataclass(frozen=True, slots=True)
class Reply:
    step: int
    version: int  # the number of writes to the key
    value: str


@dataclass(frozen=True, slots=True)
class Rollback:
    """Writes that were only in memory have vanished between two times. Only a boot may do that."""

    after: float  # Unix time
    before: float
    text: str


class Answer(NamedTuple):
    """An answered request, with Unix times."""

    received: float
    sent: float  # for the first time
    host: str


@dataclass(slots=True)
class _Key:
    values: list[str] = field(default_factory=lambda: [""])  # by version
    durable: int = 0  # the last version whose `save` was acknowledged
    seen: float = 0.0  # when the last answered request was first sent


class DurabilityChecker:
    """Checks the replies to one client, which repeats each request until it is answered. Pure."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.rollbacks: list[Rollback] = []
        self.saved = 0  # acknowledged disk writes
        self._keys: dict[str, _Key] = {}
        self._replies: dict[int, tuple[str, Reply]] = {}  # the first reply to each request, and its host

    def is_first(self, number: int, host: str, reply: Reply) -> bool:
        """Return whether this is the first reply to request `number`. Any further one must be identical."""
        if number not in self._replies:
            self._replies[number] = host, reply
            return True
        first_host, first = self._replies[number]
        if reply != first:
            self.violations.append(f"two copies replied to request {number}: {first_host} {first}, {host} {reply}")
        return False

    def check(self, verb: str, name: str, reply: Reply, sent: float, received: float) -> None:
        """Check the first reply to a `set` or `save` of the key `name`."""
        key = self._keys.setdefault(name, _Key())
        found = reply.version - (verb == "set")  # the version before this request
        text = f"{verb} {name} found version {found}, after version {len(key.values) - 1} (on disk: {key.durable})"
        if found >= len(key.values):
            self.violations.append(f"a write was executed twice: {text}")
            key.values += [reply.value] * (found + 1 - len(key.values))
        elif found < key.durable:
            self.violations.append(f"an acknowledged disk write was lost: {text}")
            key.durable = found
        elif found < len(key.values) - 1:
            self.rollbacks.append(Rollback(key.seen, received, text))
        del key.values[found + 1 :]
        key.seen = sent
        if verb == "set":
            key.values.append(reply.value)
            return
        if reply.value != key.values[found]:
            self.violations.append(f"version {found} of {name} is {reply.value!r}, not {key.values[found]!r}")
        key.durable = found
        self.saved += 1

    def saved_keys(self) -> set[str]:
        """Return the keys of which a value must be on the disk. Thread-safe."""
        return {name for name, key in self._keys.copy().items() if key.durable}

    def unexplained(self, boots: Iterable[float]) -> list[str]:
        """Return the rollbacks without a boot. `boots`: their times."""
        times = list(boots)
        return [
            f"acknowledged writes were lost without a boot: {each.text}"
            for each in self.rollbacks
            if not any(each.after < boot < each.before for boot in times)
        ]


class DurabilityClient(Closing):
    """Sets and saves keys in a thread, until close()."""

    def __init__(self, addresses: Addresses, *, retry: float = RETRY, cold: bool = False, saves: bool = True) -> None:
        """`cold`: also save keys that are rarely written again, so that the disk has cold regions with data. `saves`:
        False for a guest without a disk.
        """
        self._retry, self._cold, self._saves = retry, cold, saves
        self.checker = DurabilityChecker()
        self.answers: list[Answer] = []
        self.write_confirmed = threading.Event()  # set by each reply to a `save`; clear it at will
        self.last_reply = time.monotonic()
        self.longest_wait = 0.0  # s; reset it at will
        self._transport = RecordingTransport(addresses)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="durability", daemon=True)
        self._thread.start()

    @property
    def answered(self) -> int:
        return len(self.answers)

    def _requests(self) -> Iterator[tuple[str, str]]:
        """Yield the verb and the key of each request."""
        for number in itertools.count(1):
            yield "save" if self._saves and number % 3 == 0 else "set", f"k{number // 3 % KEYS}"
            if self._cold and number % COLD_EVERY == 0:
                yield from ((verb, f"cold{number // COLD_EVERY % COLD_KEYS}") for verb in ("set", "save"))

    def _run(self) -> None:
        for number, (verb, key) in enumerate(self._requests(), 1):
            sent = time.time()
            while (found := self._try(number, verb, key)) is None:
                if self._closed.is_set():
                    return
            (reply, host), now = found, time.monotonic()
            self.checker.check(verb, key, reply, sent, time.time())
            self.longest_wait, self.last_reply = max(self.longest_wait, now - self.last_reply), now
            self.answers.append(Answer(time.time(), sent, host))
            if verb == "save":
                self.write_confirmed.set()
            if self._closed.wait(0.02):  # an unprotected guest would otherwise take a whole core
                return

    def _try(self, number: int, verb: str, key: str) -> tuple[Reply, str] | None:
        """Send a request, and return the first reply to it, with its host."""
        for host in self._transport.hosts.values():
            value = f" {number}@{host}" if verb == "set" else ""
            self._transport.send(f"{CLIENT} {number} {verb} {key}{value}".encode(), host)
        deadline = time.monotonic() + self._retry
        while data := self._transport.receive(deadline - time.monotonic()):
            seen = self._transport.seen.pop()
            result, *rest = seen.text.split(" ")
            if result != "ok":
                self.checker.violations.append(f"the guest returned an error: {data!r}")
                continue
            reply = Reply(seen.step, int(rest[0]), "".join(rest[1:]))
            if self.checker.is_first(int(seen.request.split()[1]), seen.host, reply):
                return reply, seen.host
        return None

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._transport.close()
