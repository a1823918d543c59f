"""A bulk link with blocking calls, for tests that send single frames."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from checkpointd.util.event_queue import EventQueue
from checkpointd.wire.bulk_client import READABLE, WRITABLE, BulkLink
from checkpointd.wire.frames import FLAG, BytesLike, Header, Kind
from checkpointd.wire.messages import Ack


class BlockingLink:
    """Sends each frame as a message that requests a confirmation. A call returns False or None on a timeout."""

    def __init__(self, *arguments: Any, on_ack: Callable[[Ack], None] = lambda _: None, **options: Any) -> None:
        """The other arguments are those of BulkLink."""
        self.link = BulkLink(*arguments, **options)
        self._on_ack = on_ack
        self._replies: list[tuple[Header, BytesLike]] = []
        self._events = EventQueue[None]()
        self.link.attach(self._events, lambda: None)

    def send(self, header: Header, payload: BytesLike = b"", *, timeout_s: float) -> bool:
        if writable := self.wait(lambda ready: ready & WRITABLE, timeout_s):
            self.link.send([(replace(header, flags=FLAG), payload)])
        return writable

    def flush(self, timeout_s: float) -> bool:
        return self.wait(lambda _: not self.link.unconfirmed, timeout_s)

    def receive(self, timeout_s: float) -> tuple[Header, BytesLike] | None:
        """Return the next frame other than ACK and BULK_ACK."""
        return self._replies.pop(0) if self.wait(lambda _: self._replies, timeout_s) else None

    def drain(self) -> int:
        """Receive what has arrived, and return the result of poll()."""
        while (ready := self.link.poll()) & READABLE:
            header, payload = self.link.receive()
            if header.kind is Kind.ACK:
                self._on_ack(Ack.of(header))
            elif header.kind is not Kind.BULK_ACK:
                self._replies.append((header, payload))
        return ready

    def wait(self, is_done: Callable[[int], object], timeout_s: float) -> bool:
        """Receive until `is_done` accepts the result of poll()."""
        deadline = time.monotonic() + timeout_s
        while True:
            self.drain()
            self.link.maintain(awaited=self.link.unconfirmed > 0)
            if is_done(self.drain()):
                return True
            if (left := deadline - time.monotonic()) <= 0:
                return False
            self._events.wait(left)

    def disconnect(self) -> None:
        self.link.close()
        self._replies.clear()

    def close(self) -> None:
        self.link.close()
        self._events.close()
