"""The clients of one guest: workers use it on any host, and a probe checks on which hosts it runs."""

from __future__ import annotations

import random
import select
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import cycle

from deploy.demos.kv import KvLoad, KvTimeoutError
from tests.support.chaos.operators.checks import History, Reply, SplitBrainDetector

WORKERS = 2
KEYS = 4  # per worker; each is read once more when the worker stops
PAUSE = 0.02  # s between a reply and the next request
POLL_INTERVAL = 0.03  # mean s between two probes
REQUEST_TIMEOUT = 5.0  # s until a worker abandons a request


def _parse_reply(data: bytes, host: str, sent: float) -> Reply:
    client, sequence, step = data.split(b" ", 3)[:3]
    text = data.decode("ascii", "replace")
    return Reply(f"{client.decode()} {sequence.decode()}", int(step), text, host, sent, time.monotonic())


class _Sockets:
    """One socket per host, so that each reply can be attributed to a host."""

    def __init__(self, addresses: Mapping[str, tuple[str, int]]) -> None:
        self._to = addresses
        self._sockets = {host: socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for host in addresses}
        self._hosts = {connection: host for host, connection in self._sockets.items()}

    def send(self, host: str, data: bytes) -> None:
        with suppress(OSError):  # a host that is off is unreachable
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


class _FloodTransport:
    """A worker's transport. Floods each request to all hosts, like a switch that has not learned the guest's port."""

    def __init__(self, addresses: Mapping[str, tuple[str, int]], clients: ClientGroup) -> None:
        self._addresses = addresses
        self._sockets = _Sockets(addresses)
        self._clients = clients
        self._sent: dict[bytes, float] = {}  # when the current request was first sent
        self._ready: list[bytes] = []
        self.disconnected = False

    def send(self, data: bytes) -> None:
        if self.disconnected:
            raise KvTimeoutError("disconnected")
        name = b" ".join(data.split(b" ", 2)[:2])
        if name not in self._sent:
            self._sent = {name: time.monotonic()}
        for host in self._addresses:
            self._sockets.send(host, data)

    def receive(self, timeout: float) -> bytes | None:
        if not self._ready:
            for host, data in self._sockets.receive(timeout):
                sent = self._sent.get(b" ".join(data.split(b" ", 2)[:2]))
                if sent is not None:  # otherwise it is a late reply to an abandoned request
                    self._clients.received(_parse_reply(data, host, sent))
                    self._ready.append(data)
        return self._ready.pop(0) if self._ready else None

    def close(self) -> None:
        self._sockets.close()


class ClientGroup:
    """All clients of one guest. They run from construction until close(), and check each reply on arrival."""

    def __init__(self, name: str, addresses: Mapping[str, tuple[str, int]], seed: int, *, disk: bool = False) -> None:
        """`addresses`: the guest's address on each host. `name`: a new client ID. `disk`: also save keys to disk."""
        self._lock = threading.Lock()
        self._history = History()
        self._detector = SplitBrainDetector()
        self._last = time.monotonic()
        self._longest = 0.0
        self._asked = 0.0  # send time of the latest request that got a reply
        self._transports = [_FloodTransport(addresses, self) for _ in range(WORKERS)]
        self._loads = [
            KvLoad(transport, seed=seed + number, pause=PAUSE, keys=KEYS, timeout=REQUEST_TIMEOUT, disk=disk)
            for number, transport in enumerate(self._transports)
        ]
        self._addresses = addresses
        self._name = name
        self._over = threading.Event()
        self._probe = threading.Thread(target=self._run_probe, name=f"probe-{name}", daemon=True)
        for thread in (*self._loads, self._probe):
            thread.start()

    def received(self, reply: Reply, *, of_host: bool = False) -> None:
        with self._lock:
            self._history.add(reply)
            if of_host:
                self._detector.add(reply)
            self._longest = max(self._longest, reply.received - self._last)
            self._last = reply.received
            self._asked = max(self._asked, reply.sent)

    def _run_probe(self) -> None:
        """Probe the hosts alternately at random times; otherwise the buffered replies of two guests may always
        overlap.
        """
        rng = random.Random(self._name)
        sockets = _Sockets(self._addresses)
        sent: dict[bytes, float] = {}
        for number, host in enumerate(cycle(self._addresses), 1):
            if self._over.is_set():
                break
            name = f"{self._name}-{host} {number}".encode()
            sent[name] = time.monotonic()
            sockets.send(host, name + b" ping")
            until = sent[name] + rng.uniform(0, 2 * POLL_INTERVAL)
            while (left := until - time.monotonic()) > 0:
                for place, data in sockets.receive(left):
                    asked = sent.pop(b" ".join(data.split(b" ", 2)[:2]), None)
                    if asked is not None:
                        self.received(_parse_reply(data, place, asked), of_host=True)
        sockets.close()

    # ------------------------------------------------------------ results

    @property
    def replies(self) -> int:
        return self._history.replies

    def replied_since(self, moment: float) -> bool:
        """Return whether a request that was sent after `moment` has got a reply."""
        return self._asked > moment

    def outage_so_far(self) -> float:
        """Return the seconds since the last reply to any client."""
        return time.monotonic() - self._last

    def longest_outage(self) -> float:
        """Return the longest time without a reply since the previous call, in seconds."""
        with self._lock:
            longest, self._longest = max(self._longest, self.outage_so_far()), 0.0
        return longest

    def violations(self) -> list[str]:
        """Return all violations so far."""
        with self._lock:
            seen = [*self._history.violations, *self._detector.violations]
        return seen + [text for load in self._loads for text in load.violations]

    def stop(self) -> None:
        """Stop sending requests, after the workers have read back their keys."""
        self._over.set()
        self._probe.join()
        for load in self._loads:
            load.stop()

    def booted(self) -> list[str]:
        """Read back all keys after stop() and a cold start of the guest, then close. Return the new violations."""
        before, self._history = self._history, History()  # the guest's step counter has restarted
        found = [text for load in self._loads for text in load.booted().violations]
        self._history.replies += before.replies
        for transport in self._transports:
            transport.close()
        return [*self._history.violations, *found]

    def close(self, *, guest_replies: bool) -> list[str]:
        """Stop, after reading back all keys if the guest still replies. Return all violations."""
        for transport in self._transports:
            transport.disconnected = not guest_replies
        self._over.set()
        self._probe.join()
        found = [text for load in self._loads for text in load.stop().violations]
        for transport in self._transports:
            transport.close()
        return [*self._history.violations, *self._detector.violations, *found]
