"""Checks checkpointd's guarantees against the clients' replies and the processes that were killed. Pure."""

from __future__ import annotations

from bisect import bisect_left

from tests.support.rigs.kv_clients import Reply

# s; a guest cannot fail over and back faster, because of the secondary's heartbeat timeout. Replies from host A, then
# B, then A within this time prove a split brain.
MIN_FAILBACK_TIME = 1.0


class History:
    """Checks that one history explains all replies of a guest, on whichever host it ran.

    Each step executes one request. A rollback or a split brain shows in one of three ways: one step answers two
    requests, one request has two different replies, or a reply's step is not later than one that was received before
    the request was sent.
    """

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.replies = 0
        self._by_step: dict[int, Reply] = {}
        self._by_request: dict[str, Reply] = {}
        # Time and value of each increase of the highest step received.
        self._received_at: list[float] = []
        self._steps: list[int] = []

    def add(self, reply: Reply) -> None:
        """Add the next reply, in order of arrival."""
        before = self._by_request.get(reply.request)
        if before is not None:
            if (before.step, before.text) != (reply.step, reply.text):
                self._violation("one request has two different replies", before, reply)
            return  # a reply to a retransmission
        self.replies += 1
        self._by_request[reply.request] = reply
        other = self._by_step.setdefault(reply.step, reply)
        if other is not reply:
            self._violation("one step has answered two requests", other, reply)
            return
        known = bisect_left(self._received_at, reply.sent)
        if known and self._steps[known - 1] >= reply.step:
            earlier = self._by_step[self._steps[known - 1]]
            self._violation("the guest was rolled back behind a received reply", earlier, reply)
        if not self._steps or reply.step > self._steps[-1]:
            self._received_at.append(reply.received)
            self._steps.append(reply.step)

    def booted(self) -> None:
        """Record that the guest's step counter has restarted."""
        self._by_step, self._received_at, self._steps = {}, [], []

    def _violation(self, what: str, one: Reply, other: Reply) -> None:
        self.violations.append(f"{what}: {one}, then {other}")


class SplitBrainDetector:
    """Detects a split brain from the replies to probes, each of which goes to one host."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self._recent: list[Reply] = []

    def add(self, reply: Reply) -> None:
        """Add the reply to a request that was sent once, and to one host only."""
        recent = [other for other in self._recent if reply.received - other.sent < MIN_FAILBACK_TIME]
        first = next((other for other in recent if other.host == reply.host), None)
        if first is not None:
            for other in recent:
                if other.host != reply.host and first.received < other.sent and other.received < reply.sent:
                    self.violations.append(f"split brain: {first}, then {other}, then {reply}")
                    break
        self._recent = [*recent, reply]


class Copies:
    """Tracks the complete copies of one guest. As long as one survives, the guest must recover.

    A place is a process that holds the guest's memory: the guest's host process, or the secondary with its replica. An
    uncertain copy is not counted, so every counted copy is one that checkpointd must not lose.
    """

    def __init__(self) -> None:
        self._guests: set[str] = set()  # processes that run it
        self._replicas: set[str] = set()  # secondaries with a complete replica
        self._dead: set[str] = set()  # a killed process can stay visible briefly
        self.timeline: list[str] = []

    def protected(self, guest: str, secondary: str) -> None:
        """Record that the guest is protected and no fault is active: both processes hold a complete copy."""
        self._guests, self._replicas = {guest}, {secondary}
        self.timeline = [f"runs in {guest}, replica in {secondary}"]

    def runs(self, guest: str, secondary: str = "") -> None:
        """Record that the guest runs in this process. `secondary`: the process whose replica was promoted."""
        if guest in self._dead:
            return
        if guest not in self._guests:
            self.timeline.append(f"runs in {guest}")
        self._guests.add(guest)
        self._replicas.discard(secondary)

    def killed(self, place: str, how: str) -> None:
        """Record that an operator or a fence killed this process."""
        if place in self._guests | self._replicas:
            self.timeline.append(f"{place}: {how}")
        self._dead.add(place)
        self._guests.discard(place)
        self._replicas.discard(place)

    def killed_with(self, host: str, how: str) -> None:
        """Record that a host was powered off."""
        for place in [place for place in self.left if place.startswith(host + ":")]:
            self.killed(place, how)

    def stopped_cleanly(self, how: str) -> None:
        """Record a clean stop of protection. The replica may be dropped only if the guest is running."""
        if self._guests and self._replicas:
            self.timeline.append(how)
            self._replicas.clear()

    @property
    def left(self) -> list[str]:
        return sorted(self._guests | self._replicas)
