"""Clients of a kv guest that record every reply, and the check that one history explains all replies."""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from checkpointd.hypervisor.embedded.lib import lib
from deploy.demos import inputlog
from deploy.demos.kv import KvLoad, KvTimeoutError, UdpTransport
from tests.support.processes import TIMEOUT

# s between a reply and the next request. A few hundred requests per second dirty a few pages per epoch, and keep the
# input logs short enough for a quick replay.
PAUSE = 0.003
KEYS = 4  # per client; each is read once more when the client stops
# Placeholder in a history for a disk completion, which triggers the reply to an earlier `save`.
ON_DISK = b"on disk"


@dataclass(frozen=True, slots=True)
class Reply:
    """A reply that left the guest: its request, and the step that executed it."""

    request: bytes  # "ID SEQ"
    step: int
    last_field: bytes = b""  # of a reply to `random`: the number that was drawn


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
    """A kv transport that records each reply. After disconnect(), send() fails immediately."""

    def __init__(self, address: str, overwriter: Overwriter | None = None) -> None:
        """`overwriter` sends a burst with each `save`."""
        self._udp = UdpTransport(address)
        self._overwriter = overwriter
        self._changed = threading.Condition()
        self._disconnected = False
        self.seen: list[Reply] = []

    def send(self, data: bytes) -> None:
        if self._disconnected:
            raise KvTimeoutError("disconnected")
        self._udp.send(data)
        if self._overwriter and b" save " in data:
            self._overwriter.burst()

    def receive(self, timeout: float) -> bytes | None:
        if not self._is_readable(timeout):
            return None
        with self._changed:  # for count(), a reply is either in the socket or recorded
            data = self._udp.receive(0)
            if data is not None:
                client, sequence, step, *_ = data.split(b" ", 3)
                self.seen.append(Reply(client + b" " + sequence, int(step), data.rpartition(b" ")[2]))
            self._changed.notify_all()
        return data

    def _is_readable(self, timeout: float = 0.0) -> bool:
        return bool(select.select([self._udp._socket], [], [], timeout)[0])

    def count(self) -> int:
        """Return the number of replies, once the running client has read all that have arrived."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_readable(), TIMEOUT)
            return len(self.seen)

    def disconnect(self) -> None:
        self._disconnected = True

    def reconnect(self) -> None:
        """Undo disconnect()."""
        self._disconnected = False

    def wait_reply(self, count: int, timeout: float) -> bool:
        """Return whether more than `count` replies arrive within `timeout` s."""
        with self._changed:
            return self._changed.wait_for(lambda: len(self.seen) > count, timeout)

    def close(self) -> None:
        self._udp.close()


class Clients:
    """Concurrent clients that generate load from start() until finish() or abort()."""

    def __init__(
        self,
        address: str,
        number: int,
        seed: int,
        *,
        disk: bool = False,
        diverging: float = 0.0,
        overwrites: bool = False,
    ) -> None:
        """`disk`: the clients also save keys to the guest's disk. `diverging`: see KvLoad. `overwrites`: see
        Overwriter.
        """
        self._overwriter = Overwriter(address) if overwrites else None
        self._transports = [RecordingTransport(address, self._overwriter) for _ in range(number)]
        self._loads = [
            KvLoad(transport, seed=seed + n, pause=PAUSE, keys=KEYS, disk=disk, diverging=diverging)
            for n, transport in enumerate(self._transports)
        ]
        self._running = False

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
        counts = [len(transport.seen) for transport in self._transports]
        deadline = time.monotonic() + timeout
        return all(
            transport.wait_reply(count, max(0.0, deadline - time.monotonic()))
            for transport, count in zip(self._transports, counts, strict=True)
        )

    def no_replies_for(self, seconds: float) -> bool:
        """Return whether no client receives a reply for this long, although all keep sending requests."""
        counts = [transport.count() for transport in self._transports]
        until = time.monotonic() + seconds
        return not any(
            transport.wait_reply(count, max(0.0, until - time.monotonic()))
            for transport, count in zip(self._transports, counts, strict=True)
        )

    def finish(self) -> list[str]:
        """Stop the load, after each client has read back its keys. Return the violations."""
        self._running = False
        return [text for load in self._loads for text in load.stop().violations]

    def abort(self) -> list[str]:
        """Stop the load on a guest that no longer replies. Return the violations."""
        for transport in self._transports:
            transport.disconnect()
        return self.finish()

    def booted(self) -> list[str]:
        """Read back all keys after the guest was booted from its disk. Call after finish() or abort(). Return the
        violations since the start of the load.
        """
        for transport in self._transports:
            transport.reconnect()
        return [text for load in self._loads for text in load.booted().violations]

    def close(self) -> None:
        if self._running:
            self.abort()
        for transport in self._transports:
            transport.close()
        if self._overwriter:
            self._overwriter.close()


def surviving_history(runs: Iterable[tuple[int, Mapping[int, bytes]]]) -> dict[int, bytes]:
    """Return the input of each step in the history that survived all failovers. `runs` has an entry for each host that
    ran the guest, oldest first: the step at which the guest started there, and its inputs by step.
    """
    history: dict[int, bytes] = {}
    for base_step, inputs in runs:
        history = {step: data for step, data in history.items() if step <= base_step}
        history |= inputs
    return history


def read_input_logs(paths: Iterable[Path]) -> list[tuple[int, dict[int, bytes]]]:
    """Read the input logs of a guest's hosts in the format of surviving_history()."""
    logs = [inputlog.read(path) for path in paths]
    return [
        (log.base_step, {e.step: ON_DISK if e.kind == lib.STEP_DISK_DONE else e.data for e in log.entries()})
        for log in logs
    ]


def unexplained_replies(seen: Iterable[Reply], history: Mapping[int, bytes]) -> list[str]:
    """Return the replies that this history does not contain.

    This checks both output commit and the absence of a split brain. A reply from a lost epoch, or from a second running
    copy, names a step that consumed a different input in the surviving history.
    """
    saves: dict[bytes, int] = {}  # by save request: the step that first consumed it
    for step, data in sorted(history.items()):
        client, sequence, verb, *_ = [*data.split(b" "), b"", b"", b""]
        if verb == b"save":
            saves.setdefault(client + b" " + sequence, step)

    def is_explained(reply: Reply) -> bool:
        consumed = history.get(reply.step, b"")
        if consumed == ON_DISK:
            return saves.get(reply.request, reply.step) < reply.step
        if consumed.startswith(reply.request + b" random "):
            return consumed.endswith(b" " + reply.last_field)
        return consumed.startswith(reply.request + b" ")

    return [
        f"step {reply.step} answered {reply.request.decode()}, but it consumed "
        f"{history.get(reply.step, b'nothing').decode(errors='replace')[:60]!r}"
        for reply in seen
        if not is_explained(reply)
    ]
