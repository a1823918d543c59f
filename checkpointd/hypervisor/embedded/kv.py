"""A client of `kv`, the key-value store in an embedded guest, and a checker that finds what the guest has lost.

A violation is an answered write that vanished, or a counter that went back. Neither may ever happen, whichever hosts
die, because output is held until its epoch is acked (invariant 1). Nor may a boot lose what the guest has answered to
have saved on its disk. A request without an answer is no violation. Such requests are counted apart.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Protocol

from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from collections.abc import Callable

RETRY = 0.1  # seconds until a request is repeated; an answer is held for an epoch, so asking sooner gains nothing
PATIENCE = 10.0  # seconds until a request is given up; a failover takes about two
WRITES = ("set", "incr")  # verbs that change a key


class SilenceError(CheckpointdError):
    """The guest did not answer within the client's patience, however often it was asked."""


class Transport(Protocol):
    def send(self, data: bytes) -> None: ...

    def receive(self, timeout: float) -> bytes | None:
        """Wait for the next datagram. None: none came within `timeout` seconds."""
        ...


class UdpTransport:
    """Sends datagrams to the guest and receives its answers. The socket is not connected, because a connected one would
    report the death of the guest's host as an error, where a client should see silence.
    """

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        info = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_DGRAM)[0]
        self._socket = socket.socket(info[0], socket.SOCK_DGRAM)
        self._to = info[4]

    def send(self, data: bytes) -> None:
        self._socket.sendto(data, self._to)

    def receive(self, timeout: float) -> bytes | None:
        self._socket.settimeout(max(timeout, 0.001))  # 0 would mean "do not wait"
        try:
            data, sender = self._socket.recvfrom(2048)
        except TimeoutError:
            return None
        return data if sender[:2] == self._to[:2] else None

    def close(self) -> None:
        self._socket.close()


@dataclass(frozen=True, slots=True)
class Answer:
    step: int  # the guest's step that executed the request; grows from request to request
    error: str  # why the guest refused the request; empty: it was done
    version: int  # writes to the key so far
    value: str


class KvClient:
    """Sends requests to a guest that runs `kv`, one at a time, each again and again until it is answered."""

    def __init__(
        self,
        transport: Transport,
        name: str,
        *,
        retry: float = RETRY,
        patience: float = PATIENCE,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`name`, up to 63 printable characters, must never be used by another client of this guest."""
        self._transport, self._name = transport, name
        self._retry, self._patience, self._clock = retry, patience, clock
        self._seq = 0
        self.retries = 0

    def set(self, key: str, value: str) -> Answer:
        return self.request("set", key, value)

    def get(self, key: str) -> Answer:
        return self.request("get", key)

    def incr(self, key: str) -> Answer:
        return self.request("incr", key)

    def save(self, key: str) -> Answer:
        """Have the guest put the key on its disk. The answer comes once a boot would find the key there."""
        return self.request("save", key)

    def request(self, *words: str) -> Answer:
        """Send a request until it is answered. Raises SilenceError after `patience` seconds. Nobody knows then whether
        the guest has executed the request.
        """
        self._seq += 1
        wanted = [self._name, str(self._seq)]
        data = " ".join([*wanted, *words]).encode()
        deadline = self._clock() + self._patience
        while (now := self._clock()) < deadline:
            self._transport.send(data)
            until = min(deadline, now + self._retry)
            while (left := until - self._clock()) > 0:
                received = self._transport.receive(left)
                fields = [] if received is None else received.decode("ascii", "replace").split(" ", 5)
                if fields[:2] == wanted and len(fields) > 3:
                    return _answer(fields)
            self.retries += 1
        raise SilenceError(f"no answer to {' '.join(words)!r} within {self._patience:g} s: is the guest running?")


def _answer(fields: list[str]) -> Answer:
    if fields[3] != "ok":
        return Answer(int(fields[2]), " ".join(fields[4:]) or "refused", 0, "")
    version, value = [*fields[4:], "0", ""][:2] if len(fields) < 6 else fields[4:6]
    return Answer(int(fields[2]), "", int(version), value)


@dataclass(frozen=True, slots=True)
class _Known:
    """What a Checker knows of one key: the last answer about it, and later writes that were not answered, but may have
    been executed.
    """

    version: int = 0
    value: str = ""
    unanswered: tuple[str, ...] = ()  # values set; "+" for an increment

    def with_unanswered(self, write: str) -> _Known:
        return replace(self, unanswered=(*self.unanswered, write))

    def contradicted(self, verb: str, value: str, answer: Answer) -> str:
        """Say why the answer to a request cannot be true; "": it can."""
        least = self.version + (verb in WRITES)
        if answer.version < least:
            return "an answered write vanished"
        if answer.version > least + len(self.unanswered):
            return "a write was executed twice"
        return "" if self._plausible(verb, value, answer) else "not what was written"

    def _plausible(self, verb: str, value: str, answer: Answer) -> bool:
        if verb == "set":
            return answer.value == value
        if verb != "incr" and answer.version == self.version:
            return answer.value == self.value
        if verb == "incr" or "+" in self.unanswered:
            return int(answer.value) == int(self.value or 0) + answer.version - self.version
        return answer.value in self.unanswered


@dataclass(slots=True)
class _Key:
    """The values that a key may have, in the guest's memory and on its disk. Only a boot leaves several in memory."""

    memory: list[_Known] = field(default_factory=lambda: [_Known()])
    disk: list[_Known] = field(default_factory=lambda: [_Known()])


class Checker:
    """Finds violations in the answers to one client, whose keys nobody else writes to.

    A key's version counts the writes to it. So the version in an answer must be at least the number of writes that are
    known to have been executed, and at most that number plus the writes that were not answered. If it is less, an
    answered write has vanished. If it is more, a write was executed twice.

    A guest that boots has lost its memory. Each key is then as it was when it was last saved, or at a later moment,
    because the guest saves neighbours together.
    """

    def __init__(self, *, disk: bool = False) -> None:
        """`disk`: the guest has one, so booted() may be called."""
        self.violations: list[str] = []
        self.answered = 0
        self.silent = 0
        self._disk = disk
        self._step = 0
        self._keys: dict[str, _Key] = {}

    @property
    def keys(self) -> list[str]:
        return list(self._keys)

    def booted(self) -> None:
        """Note that the guest has begun anew, with what its disk has."""
        self._step = 0
        for key in self._keys.values():
            key.memory = key.disk

    def silence(self, verb: str, key: str, value: str = "") -> None:
        """Note a request that was given up without an answer."""
        self.silent += 1
        known = self._keys.setdefault(key, _Key())
        if verb in WRITES:
            self._change(known, [state.with_unanswered("+" if verb == "incr" else value) for state in known.memory])

    def answer(self, verb: str, key: str, value: str, answer: Answer) -> None:
        """Check the answer to a request, and note each violation that it shows."""
        self.answered += 1
        if answer.step <= self._step:
            self.violations.append(f"the guest went back from step {self._step} to {answer.step}")
        self._step = max(self._step, answer.step)
        if answer.error:
            return
        known = self._keys.setdefault(key, _Key())
        if all(state.contradicted(verb, value, answer) for state in known.memory):
            nearest = min(known.memory, key=lambda state: abs(state.version - answer.version))
            self.violations.append(
                f"{verb} {key}: version {answer.version}, value {answer.value!r} after version {nearest.version}, "
                f"value {nearest.value!r}: {nearest.contradicted(verb, value, answer)}"
            )
        # Earlier writes without an answer need no more thought: should one still arrive, the guest ignores it.
        self._change(known, [_Known(answer.version, answer.value)])
        if verb == "save":
            known.disk = known.memory

    def _change(self, key: _Key, memory: list[_Known]) -> None:
        if self._disk and key.memory != memory:
            key.disk = [*key.disk, *memory]
        key.memory = memory


@dataclass(frozen=True, slots=True)
class LoadReport:
    answered: int
    silent: int
    retries: int
    longest_wait: float  # seconds from a request to its answer
    violations: tuple[str, ...]


class Load(threading.Thread):
    """A thread in which one client writes, counts and reads at random (seeded) until stop(), and checks each answer."""

    def __init__(
        self,
        transport: Transport,
        *,
        seed: int,
        pause: float = 0.0,
        keys: int = 16,
        patience: float = PATIENCE,
        disk: bool = False,
    ) -> None:
        """`pause`: seconds between an answer and the next request. `disk`: the guest has one, so keys are saved, too.
        The caller closes the transport after stop().
        """
        super().__init__(name=f"kv-load-{seed}", daemon=True)
        self._random = random.Random(seed)  # noqa: S311 - a load, no secret
        # The name must be new to the guest, also to one that an earlier run has talked to.
        self._name = f"load{seed}-{random.SystemRandom().getrandbits(48):012x}"
        self._client = KvClient(transport, self._name, patience=patience)
        self._checker = Checker(disk=disk)
        self._pause, self._keys = pause, keys
        self._verbs = ("set", "set", "incr", "incr", "get", *["save"] * disk)
        self._stopping = threading.Event()
        self._longest = 0.0

    @property
    def violations(self) -> list[str]:
        """Violations seen so far, while the load runs."""
        return list(self._checker.violations)

    def run(self) -> None:
        turn = 0
        while not self._stopping.is_set():
            turn += 1
            number = self._random.randrange(self._keys)
            verb = self._random.choice(self._verbs)
            # A key is either set or counted, never both.
            kind = "c" if verb == "incr" or (verb != "set" and number % 2) else "v"
            self._do(verb, f"{self._name}.{kind}{number}", f"{turn}" if verb == "set" else "")
            if self._pause:
                self._stopping.wait(self._pause)

    def _do(self, verb: str, key: str, value: str) -> None:
        began = time.monotonic()
        try:
            answer = self._client.request(*(word for word in (verb, key, value) if word))
        except SilenceError:
            self._checker.silence(verb, key, value)
            return
        self._longest = max(self._longest, time.monotonic() - began)
        self._checker.answer(verb, key, value, answer)

    def stop(self) -> LoadReport:
        """End the load, read every key once more, and report what the client has seen."""
        self._stopping.set()
        self.join()
        return self._read_all()

    def booted(self) -> LoadReport:
        """Read every key after stop(), because the guest has been booted from its disk since, and report again."""
        self._checker.booted()
        return self._read_all()

    def _read_all(self) -> LoadReport:
        for key in self._checker.keys:
            self._do("get", key, "")
        checker = self._checker
        return LoadReport(
            checker.answered, checker.silent, self._client.retries, self._longest, tuple(checker.violations)
        )
