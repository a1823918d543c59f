"""The clients of one guest: workers use it on any host, and a probe checks on which hosts it runs."""

from __future__ import annotations

import random
import threading
import time
from contextlib import closing
from itertools import cycle

from tests.support.chaos.operators.checks import History, SplitBrainDetector
from tests.support.rigs.kv_clients import Addresses, Clients, RecordingTransport, Reply

WORKERS = 2
PAUSE = 0.02  # s between a reply and the next request
POLL_INTERVAL = 0.03  # mean s between two probes
REQUEST_TIMEOUT = 5.0  # s until a worker abandons a request


class ClientGroup(Clients):
    """All clients of one guest. They run from construction on, and check each reply on arrival."""

    def __init__(self, name: str, addresses: Addresses, seed: int, *, disk: bool = False) -> None:
        """`name`: a new client ID. `disk`: also save keys to disk."""
        super().__init__(addresses, WORKERS, seed, pause=PAUSE, timeout=REQUEST_TIMEOUT, disk=disk)
        self._name, self._lock = name, threading.Lock()
        self.history, self._detector = History(), SplitBrainDetector()
        self._last = time.monotonic()
        self._longest = 0.0
        self._asked = 0.0  # send time of the latest request that got a reply
        self._probe = threading.Thread(target=self._run_probe, args=(addresses,), name=f"probe-{name}", daemon=True)
        self.start()
        self._probe.start()

    def _received(self, reply: Reply) -> None:
        with self._lock:
            self.history.add(reply)
            if reply.request.startswith(f"{self._name}-"):
                self._detector.add(reply)
            self._longest = max(self._longest, reply.received - self._last)
            self._last = reply.received
            self._asked = max(self._asked, reply.sent)

    def _run_probe(self, addresses: Addresses) -> None:
        """Probe the hosts in turn at random times; otherwise the buffered replies of two guests may always overlap."""
        rng = random.Random(self._name)
        with closing(RecordingTransport(addresses, self._received)) as transport:
            for number, host in enumerate(cycle(transport.hosts.values()), 1):
                if not self._running:
                    break
                transport.send(f"{self._name}-{host} {number} ping".encode(), host)
                until = time.monotonic() + rng.uniform(0, 2 * POLL_INTERVAL)
                while (left := until - time.monotonic()) > 0:
                    transport.receive(left)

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
        return [*self.history.violations, *self._detector.violations, *super().violations()]

    def finish(self) -> list[str]:
        self._running = False
        self._probe.join()
        return super().finish()

    def booted(self) -> list[str]:
        self.history.booted()
        return super().booted()
