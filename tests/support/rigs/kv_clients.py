"""Clients of a kv guest that record every reply. The checks of that record are independent of each other:
oracles/kv_history.py, oracles/durability.py and chaos/operators/checks.py.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from deploy.demos.kv import KvLoad, KvTimeoutError, UdpTransport
from tests.support.harness.processes import TIMEOUT, becomes_true

# s between a reply and the next request. A few hundred requests per second dirty a few pages per epoch, and keep the
# input logs short enough for a quick replay.
PAUSE = 0.003
KEYS = 4  # per client; each is read once more when the client stops

Addresses = str | Mapping[str, tuple[str, int]]  # of a guest: IP:PORT, or its address on each host, by the host's name


@dataclass(frozen=True, slots=True)
class Reply:
    request: str  # client ID and sequence number
    step: int  # the guest's step that executed it
    text: str = ""  # what follows the step
    host: str = ""  # the sender
    sent: float = 0.0  # monotonic s, at the first transmission of the request
    received: float = 0.0


class Overwriter:
    """Makes the guest rewrite a block within one epoch, which a client that waits for each reply cannot do."""

    KEYS = 64  # used in turn, so that a wrong block on the secondary is not repaired at once

    def __init__(self, address: str) -> None:
        self._udp = UdpTransport(address)
        self._lock = threading.Lock()
        self._sequence = self._bursts = 0

    def burst(self) -> None:
        """Change and save one key twice. The replies are ignored."""
        with self._lock:
            self._bursts += 1
            for verb in ("incr", "save") * 2:
                self._sequence += 1
                self._udp.send(f"overwriter {self._sequence} {verb} rewritten{self._bursts % self.KEYS}".encode())

    def close(self) -> None:
        self._udp.close()


class RecordingTransport:
    """A kv transport that records each reply, also a late or repeated one, and passes it to `on_reply`."""

    def __init__(
        self,
        addresses: Addresses,
        on_reply: Callable[[Reply], None] | None = None,
        overwriter: Overwriter | None = None,
    ) -> None:
        """`overwriter` sends a burst with each `save`."""
        if isinstance(addresses, str):
            ip, _, port = addresses.rpartition(":")
            addresses = {ip: (ip, int(port))}
        self.hosts = {address: host for host, address in addresses.items()}
        self.seen: list[Reply] = []
        self.disconnected = False  # send() then fails immediately
        self._on_reply, self._overwriter = on_reply, overwriter
        self._sent: dict[str, float] = {}  # by request
        self._changed = threading.Condition()
        self._socket = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)

    def send(self, data: bytes, to: str | None = None) -> None:
        """Send to one host, or to all, like a switch that has not learned the guest's port."""
        if self.disconnected:
            raise KvTimeoutError("disconnected")
        self._sent.setdefault(" ".join(data.decode().split()[:2]), time.monotonic())
        for address, host in self.hosts.items():
            if to in (None, host):
                with suppress(OSError):  # a host that is off is unreachable
                    self._socket.sendto(data, address)
        if self._overwriter and b" save " in data:
            self._overwriter.burst()

    def receive(self, timeout: float) -> bytes | None:
        if not self._is_readable(timeout):
            return None
        with self._changed:  # for count(), a reply is either in the socket or recorded
            data, sender = self._socket.recvfrom(2048)
            self._changed.notify_all()
            fields = data.decode("ascii", "replace").split(" ", 3)
            if (request := " ".join(fields[:2])) not in self._sent or sender not in self.hosts:
                return None  # for an earlier user of this port
            reply = Reply(request, int(fields[2]), fields[3], self.hosts[sender], self._sent[request], time.monotonic())
            self.seen.append(reply)
        if self._on_reply:
            self._on_reply(reply)
        return data

    def _is_readable(self, timeout: float = 0.0) -> bool:
        return bool(select.select([self._socket], [], [], max(0.0, timeout))[0])

    def count(self) -> int:
        """Return the number of replies, once the running client has read all that have arrived."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_readable(), TIMEOUT)
            return len(self.seen)

    def close(self) -> None:
        self._socket.close()


class Clients:
    """Concurrent clients that generate load from start() until finish() or abort()."""

    def __init__(
        self, addresses: Addresses, number: int, seed: int, *, overwriter: Overwriter | None = None, **load: Any
    ) -> None:
        """`load`: options of KvLoad. close() also closes `overwriter`."""
        self._overwriter, self._running = overwriter, False
        self._transports = [RecordingTransport(addresses, self._received, overwriter) for _ in range(number)]
        load = {"pause": PAUSE, "keys": KEYS, **load}
        self._loads = [KvLoad(transport, seed=seed + n, **load) for n, transport in enumerate(self._transports)]

    def _received(self, reply: Reply) -> None:
        """For a subclass that checks replies on arrival. Runs in the client's thread."""

    def start(self) -> None:
        self._running = True
        for load in self._loads:
            load.start()

    @property
    def seen(self) -> list[Reply]:
        """The replies to all clients."""
        return [seen for transport in self._transports for seen in list(transport.seen)]

    def all_served(self, timeout: float) -> bool:
        """Return whether every client receives another reply within `timeout` s."""
        counts = {each: len(each.seen) for each in self._transports}
        return becomes_true(lambda: all(len(each.seen) > count for each, count in counts.items()), timeout)

    def no_replies_for(self, seconds: float) -> bool:
        """Return whether no client receives a reply for this long, although all keep sending requests."""
        count = sum(each.count() for each in self._transports)
        return not becomes_true(lambda: len(self.seen) > count, seconds)

    def violations(self) -> list[str]:
        """Return all since the start of the load."""
        return [text for load in self._loads for text in load.violations]

    def finish(self) -> list[str]:
        """Stop the load, after each client has read back its keys. Return violations()."""
        self._running = False
        for load in self._loads:
            load.stop()
        return self.violations()

    def connect(self, *, connected: bool) -> None:
        """Set whether requests are sent. Otherwise they time out at once."""
        for transport in self._transports:
            transport.disconnected = not connected

    def abort(self) -> list[str]:
        """Stop the load on a guest that no longer replies. Return violations()."""
        self.connect(connected=False)
        return self.finish()

    def booted(self) -> list[str]:
        """After finish() or abort(), read back all keys from a guest that has booted since. Return violations()."""
        self.connect(connected=True)
        for load in self._loads:
            load.booted()
        return self.violations()

    def close(self) -> None:
        if self._running:
            self.abort()
        for transport in self._transports:
            transport.close()
        if self._overwriter:
            self._overwriter.close()
