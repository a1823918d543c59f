"""A client for `kv`, the key-value store of an embedded guest, and a checker that detects lost writes.

A violation is an acknowledged write that has vanished, or a counter that has decreased. Output commit (invariant 1)
rules out both, whichever hosts fail. A boot must not lose a value whose `save` was acknowledged either. Unanswered
requests are not violations, and are counted separately.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Protocol

from checkpointd.util.errors import CheckpointdError

RETRY = 0.1  # seconds until a request is retried; a reply is buffered for one epoch, so sooner gains nothing
REQUEST_TIMEOUT = 10.0  # seconds until a request fails; a failover takes about two
WRITES = ("set", "incr")  # verbs that change a key


class KvTimeoutError(CheckpointdError):
    """The guest did not reply before the timeout, despite retries."""


class Transport(Protocol):
    def send(self, data: bytes) -> None: ...

    def receive(self, timeout: float) -> bytes | None:
        """Wait for the next datagram. None: none came within `timeout` seconds."""
        ...


class UdpTransport:
    """Sends datagrams to the guest and receives its answers. The socket is not connected, because a connected one would
    report the death of the guest's host as an error instead of a timeout.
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
class KvReply:
    step: int  # the guest's step that executed the request; grows from request to request
    error: str  # the guest's error text; empty on success
    version: int  # writes to the key so far
    value: str


class KvClient:
    """Sends requests to a guest that runs `kv`, one at a time, with retries."""

    def __init__(
        self,
        transport: Transport,
        name: str,
        *,
        retry: float = RETRY,
        timeout: float = REQUEST_TIMEOUT,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`name`, up to 63 printable characters, must never be used by another client of this guest."""
        self._transport, self._name = transport, name
        self._retry, self._timeout, self._clock = retry, timeout, clock
        self._seq = 0
        self.retries = 0

    def set(self, key: str, value: str) -> KvReply:
        return self.request("set", key, value)

    def get(self, key: str) -> KvReply:
        return self.request("get", key)

    def incr(self, key: str) -> KvReply:
        return self.request("incr", key)

    def save(self, key: str) -> KvReply:
        """Write the key to the guest's disk. The reply is sent once the write is durable."""
        return self.request("save", key)

    def random(self) -> KvReply:
        """Request a number that the guest's host draws. A secondary VM draws another one, which is a divergence."""
        return self.request("random")

    def request(self, *words: str) -> KvReply:
        """Send a request until it is answered. Raises KvTimeoutError after the timeout; the guest may or may not have
        executed the request then.
        """
        self._seq += 1
        wanted = [self._name, str(self._seq)]
        data = " ".join([*wanted, *words]).encode()
        deadline = self._clock() + self._timeout
        while (now := self._clock()) < deadline:
            self._transport.send(data)
            until = min(deadline, now + self._retry)
            while (left := until - self._clock()) > 0:
                received = self._transport.receive(left)
                fields = [] if received is None else received.decode("ascii", "replace").split(" ", 5)
                if fields[:2] == wanted and len(fields) > 3:
                    return _answer(fields)
            self.retries += 1
        raise KvTimeoutError(
            f"No reply to {' '.join(words)!r} within {self._timeout:g} s. Check that the guest is running."
        )


def _answer(fields: list[str]) -> KvReply:
    if fields[3] != "ok":
        return KvReply(int(fields[2]), " ".join(fields[4:]) or "refused", 0, "")
    version, value = [*fields[4:], "0", ""][:2] if len(fields) < 6 else fields[4:6]
    return KvReply(int(fields[2]), "", int(version), value)


@dataclass(frozen=True, slots=True)
class _KeyState:
    """The state of one key: its last reply, and later unanswered writes that may have been executed."""

    version: int = 0
    value: str = ""
    unanswered: tuple[str, ...] = ()  # values set; "+" for an increment

    def with_unanswered(self, write: str) -> _KeyState:
        return replace(self, unanswered=(*self.unanswered, write))

    def contradiction(self, verb: str, value: str, answer: KvReply) -> str | None:
        """Describe how the reply contradicts this state; None if it does not."""
        least = self.version + (verb in WRITES)
        if answer.version < least:
            return "an answered write vanished"
        if answer.version > least + len(self.unanswered):
            return "a write was executed twice"
        return None if self._plausible(verb, value, answer) else "not what was written"

    def _plausible(self, verb: str, value: str, answer: KvReply) -> bool:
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

    memory: list[_KeyState] = field(default_factory=lambda: [_KeyState()])
    disk: list[_KeyState] = field(default_factory=lambda: [_KeyState()])


class KvChecker:
    """Detects violations in the replies to one client, which is the only writer of its keys.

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
        self.unanswered = 0
        self._disk = disk
        self._step = 0
        self._keys: dict[str, _Key] = {}

    @property
    def keys(self) -> list[str]:
        return list(self._keys)

    def booted(self) -> None:
        """Record that the guest has rebooted from its disk."""
        self._step = 0
        for key in self._keys.values():
            key.memory = key.disk

    def timed_out(self, verb: str, key: str, value: str = "") -> None:
        """Record a request that has timed out."""
        self.unanswered += 1
        if not key:
            return
        known = self._keys.setdefault(key, _Key())
        if verb in WRITES:
            self._change(known, [state.with_unanswered("+" if verb == "incr" else value) for state in known.memory])

    def answer(self, verb: str, key: str, value: str, answer: KvReply) -> None:
        """Check the reply to a request, and record any violation."""
        self.answered += 1
        if answer.step <= self._step:
            self.violations.append(f"the guest went back from step {self._step} to {answer.step}")
        self._step = max(self._step, answer.step)
        if answer.error or not key:
            return
        known = self._keys.setdefault(key, _Key())
        if all(state.contradiction(verb, value, answer) for state in known.memory):
            nearest = min(known.memory, key=lambda state: abs(state.version - answer.version))
            self.violations.append(
                f"{verb} {key}: version {answer.version}, value {answer.value!r} after version {nearest.version}, "
                f"value {nearest.value!r}: {nearest.contradiction(verb, value, answer)}"
            )
        # Earlier unanswered writes no longer matter: the guest ignores one that arrives late.
        self._change(known, [_KeyState(answer.version, answer.value)])
        if verb == "save":
            known.disk = known.memory

    def _change(self, key: _Key, memory: list[_KeyState]) -> None:
        if self._disk and key.memory != memory:
            key.disk = [*key.disk, *memory]
        key.memory = memory


@dataclass(frozen=True, slots=True)
class LoadReport:
    answered: int
    unanswered: int
    retries: int
    longest_wait: float  # seconds from a request to its answer
    violations: tuple[str, ...]


class KvLoad(threading.Thread):
    """A thread in which one client writes, counts and reads at random (seeded) until stop(), and checks each answer."""

    def __init__(
        self,
        transport: Transport,
        *,
        seed: int,
        pause: float = 0.0,
        keys: int = 16,
        timeout: float = REQUEST_TIMEOUT,
        disk: bool = False,
        diverging: float = 0.0,
    ) -> None:
        """`pause`: seconds between an answer and the next request. `disk`: the guest has one, so keys are saved, too.
        `diverging`: the share of requests that cause a divergence in COLO mode. The caller closes the transport after
        stop() or cancel().
        """
        super().__init__(name=f"kv-load-{seed}", daemon=True)
        self._random = random.Random(seed)
        # The name must be unique, also across runs against the same guest.
        self._name = f"load{seed}-{random.SystemRandom().getrandbits(48):012x}"
        self._client = KvClient(transport, self._name, timeout=timeout)
        self._checker = KvChecker(disk=disk)
        self._pause, self._keys, self._diverging = pause, keys, diverging
        self._verbs = ("set", "set", "incr", "incr", "get", *["save"] * disk)
        self._stopping = threading.Event()
        self._longest = 0.0

    @property
    def violations(self) -> list[str]:
        """Violations seen so far, while the load runs."""
        return list(self._checker.violations)

    @property
    def answered(self) -> int:
        """Requests answered so far, while the load runs."""
        return self._checker.answered

    def run(self) -> None:
        try:
            self._send_requests()
        except OSError:
            if not self._stopping.is_set():  # see cancel()
                raise

    def _send_requests(self) -> None:
        turn = 0
        while not self._stopping.is_set():
            turn += 1
            if self._diverging and self._random.random() < self._diverging:
                self._do("random", "", "")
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
        except KvTimeoutError:
            self._checker.timed_out(verb, key, value)
            return
        self._longest = max(self._longest, time.monotonic() - began)
        self._checker.answer(verb, key, value, answer)

    def take_longest_wait(self) -> float:
        """Return the longest wait for an answer in seconds, and start that measurement again."""
        longest, self._longest = self._longest, 0.0
        return longest

    def cancel(self) -> None:
        """Stop the load without waiting for the guest. The transport may be closed during the last request."""
        self._stopping.set()

    def stop(self) -> LoadReport:
        """Stop the load, read every key once more, and return the report."""
        self.cancel()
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
            checker.answered, checker.unanswered, self._client.retries, self._longest, tuple(checker.violations)
        )
