"""Users of one guest: workers use it wherever it runs, and a lookout asks each host whether it runs there."""

from __future__ import annotations

import random
import select
import socket
import threading
import time
from contextlib import suppress
from itertools import cycle
from typing import TYPE_CHECKING

from checkpointd.hypervisor.embedded.kv import Load, SilenceError
from tests.support.chaos.operators.checks import Answer, History, Whereabouts

if TYPE_CHECKING:
    from collections.abc import Mapping

WORKERS = 2
KEYS = 4  # of each worker; it reads them all once more at its end
PAUSE = 0.02  # s between an answer and the next request
LOOK_EVERY = 0.03  # s between two questions to hosts, on average
PATIENCE = 5.0  # s until a worker tries something else


def _answer(data: bytes, host: str, sent: float) -> Answer:
    client, sequence, step = data.split(b" ", 3)[:3]
    text = data.decode("ascii", "replace")
    return Answer(f"{client.decode()} {sequence.decode()}", int(step), text, host, sent, time.monotonic())


class _Sockets:
    """A socket for each host, because an answer has to come from where its request went."""

    def __init__(self, addresses: Mapping[str, tuple[str, int]]) -> None:
        self._to = addresses
        self._sockets = {host: socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for host in addresses}
        self._hosts = {connection: host for host, connection in self._sockets.items()}

    def send(self, host: str, data: bytes) -> None:
        with suppress(OSError):  # there is no way to a host that is off
            self._sockets[host].sendto(data, self._to[host])

    def receive(self, timeout: float) -> list[tuple[str, bytes]]:
        ready = select.select(list(self._hosts), [], [], max(0.0, timeout))[0]
        found = []
        for connection in ready:
            with suppress(OSError):
                found.append((self._hosts[connection], connection.recv(2048)))
        return found

    def close(self) -> None:
        for connection in self._hosts:
            connection.close()


class _Everywhere:
    """A worker's transport: it asks all hosts at once, as a network does that has not learned where the guest is."""

    def __init__(self, addresses: Mapping[str, tuple[str, int]], users: Users) -> None:
        self._addresses = addresses
        self._sockets = _Sockets(addresses)
        self._users = users
        self._sent: dict[bytes, float] = {}  # when the request under way was sent first
        self._ready: list[bytes] = []
        self.hung_up = False

    def send(self, data: bytes) -> None:
        if self.hung_up:
            raise SilenceError("hung up")
        name = b" ".join(data.split(b" ", 2)[:2])
        if name not in self._sent:
            self._sent = {name: time.monotonic()}
        for host in self._addresses:
            self._sockets.send(host, data)

    def receive(self, timeout: float) -> bytes | None:
        if not self._ready:
            for host, data in self._sockets.receive(timeout):
                sent = self._sent.get(b" ".join(data.split(b" ", 2)[:2]))
                if sent is not None:  # else it is late: to a request that was given up
                    self._users.heard(_answer(data, host, sent))
                    self._ready.append(data)
        return self._ready.pop(0) if self._ready else None

    def close(self) -> None:
        self._sockets.close()


class Users:
    """All users of one guest, from their making until close(). They tell the judges of each answer at once."""

    def __init__(self, name: str, addresses: Mapping[str, tuple[str, int]], seed: int, *, disk: bool = False) -> None:
        """`addresses`: of the guest on each host. `name`: new to the guest. `disk`: it has one, so they save keys."""
        self._lock = threading.Lock()
        self._history = History()
        self._whereabouts = Whereabouts()
        self._last = time.monotonic()
        self._longest = 0.0
        self._asked = 0.0  # when the latest request that was answered was sent
        self._transports = [_Everywhere(addresses, self) for _ in range(WORKERS)]
        self._loads = [
            Load(transport, seed=seed + number, pause=PAUSE, keys=KEYS, patience=PATIENCE, disk=disk)
            for number, transport in enumerate(self._transports)
        ]
        self._addresses = addresses
        self._name = name
        self._over = threading.Event()
        self._lookout = threading.Thread(target=self._look_out, name=f"lookout-{name}", daemon=True)
        for thread in (*self._loads, self._lookout):
            thread.start()

    def heard(self, answer: Answer, *, of_host: bool = False) -> None:
        with self._lock:
            self._history.hear(answer)
            if of_host:
                self._whereabouts.hear(answer)
            self._longest = max(self._longest, answer.heard - self._last)
            self._last = answer.heard
            self._asked = max(self._asked, answer.sent)

    def _look_out(self) -> None:
        """Ask one host after the other, at random moments: held answers of two guests may else always overlap."""
        chance = random.Random(self._name)
        sockets = _Sockets(self._addresses)
        sent: dict[bytes, float] = {}
        for number, host in enumerate(cycle(self._addresses), 1):
            if self._over.is_set():
                break
            name = f"{self._name}-{host} {number}".encode()
            sent[name] = time.monotonic()
            sockets.send(host, name + b" ping")
            until = sent[name] + chance.uniform(0, 2 * LOOK_EVERY)
            while (left := until - time.monotonic()) > 0:
                for place, data in sockets.receive(left):
                    asked = sent.pop(b" ".join(data.split(b" ", 2)[:2]), None)
                    if asked is not None:
                        self.heard(_answer(data, place, asked), of_host=True)
        sockets.close()

    # ------------------------------------------------------------ what they say

    @property
    def answers(self) -> int:
        return self._history.answers

    def answered_since(self, moment: float) -> bool:
        """Whether a request was answered that was sent after that moment."""
        return self._asked > moment

    def silent_for(self) -> float:
        """Seconds since anybody got an answer."""
        return time.monotonic() - self._last

    def longest_silence(self) -> float:
        """Since this was asked last, in seconds."""
        with self._lock:
            longest, self._longest = max(self._longest, self.silent_for()), 0.0
        return longest

    def violations(self) -> list[str]:
        """All violations so far."""
        with self._lock:
            seen = [*self._history.violations, *self._whereabouts.violations]
        return seen + [text for load in self._loads for text in load.violations]

    def leave(self) -> None:
        """Stop asking. The workers read all that they wrote once more."""
        self._over.set()
        self._lookout.join()
        for load in self._loads:
            load.stop()

    def booted(self) -> list[str]:
        """Read all once more after leave(), because the guest was booted from its disk since, and close. All violations
        that only this shows.
        """
        before, self._history = self._history, History()  # the guest counts its steps anew
        found = [text for load in self._loads for text in load.booted().violations]
        self._history.answers += before.answers
        for transport in self._transports:
            transport.close()
        return [*self._history.violations, *found]

    def close(self, *, guest_answers: bool) -> list[str]:
        """The workers read all that they wrote once more, if there is somebody to ask. All violations."""
        for transport in self._transports:
            transport.hung_up = not guest_answers
        self._over.set()
        self._lookout.join()
        found = [text for load in self._loads for text in load.stop().violations]
        for transport in self._transports:
            transport.close()
        return [*self._history.violations, *self._whereabouts.violations, *found]
