"""Judges decide from what users saw, and from which processes died, whether checkpointd broke a promise. Pure."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

# s; no guest can have gone from one host to another and back in less, for a standby listens that long before it acts.
# Two answers from the one host with one from the other between them, all within it, are two guests.
QUICKEST_RETURN = 1.0


@dataclass(frozen=True, slots=True)
class Answer:
    """One answer to one user. Times are in seconds of one clock."""

    request: str  # whose, and which of his
    step: int  # of the guest, that executed it
    text: str  # the whole of it
    host: str  # that it came from
    sent: float  # when the request was sent for the first time
    heard: float


class History:
    """All answers that a guest ever gave, wherever it ran: one history must explain them.

    Each step of the guest executes one request. Three things tell of a history that was taken back, or of two guests: a
    step that answered two requests, a request that was answered in two ways, and a step that is no later than one that
    was heard of before the request was sent.
    """

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.answers = 0
        self._by_step: dict[int, Answer] = {}
        self._by_request: dict[str, Answer] = {}
        # The highest step heard so far, each time that it grew.
        self._heard: list[float] = []
        self._steps: list[int] = []

    def hear(self, answer: Answer) -> None:
        """Take the next answer, in the order in which they were heard."""
        before = self._by_request.get(answer.request)
        if before is not None:
            if before.text != answer.text:
                self._wrong("one request has two answers", before, answer)
            return  # to a request that was sent again
        self.answers += 1
        self._by_request[answer.request] = answer
        other = self._by_step.setdefault(answer.step, answer)
        if other is not answer:
            self._wrong("one step has answered two requests", other, answer)
            return
        known = bisect_left(self._heard, answer.sent)
        if known and self._steps[known - 1] >= answer.step:
            earlier = self._by_step[self._steps[known - 1]]
            self._wrong("the guest went back to before an answer that was heard", earlier, answer)
        if not self._steps or answer.step > self._steps[-1]:
            self._heard.append(answer.heard)
            self._steps.append(answer.step)

    def _wrong(self, what: str, one: Answer, other: Answer) -> None:
        self.violations.append(f"{what}: {one}, then {other}")


class Whereabouts:
    """Two guests that answer, found by users who ask one host each, all the time."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self._recent: list[Answer] = []

    def hear(self, answer: Answer) -> None:
        """Take an answer to a request that was sent once, and to one host only."""
        recent = [other for other in self._recent if answer.heard - other.sent < QUICKEST_RETURN]
        first = next((other for other in recent if other.host == answer.host), None)
        if first is not None:
            for other in recent:
                if other.host != answer.host and first.heard < other.sent and other.heard < answer.sent:
                    self.violations.append(f"two guests answer: {first}, then {other}, then {answer}")
                    break
        self._recent = [*recent, answer]


class Copies:
    """Where whole copies of one guest are: as long as one is left, the guest has to come back.

    A place is a process that has the guest's memory: the guest's own, or the secondary with its replica. What is not
    known for sure counts as no copy: a guest that ought to be there is one that nobody may lose.
    """

    def __init__(self) -> None:
        self._guests: set[str] = set()  # processes that run it
        self._replicas: set[str] = set()  # secondaries that have all of it
        self._dead: set[str] = set()  # a process that was killed is seen for a moment more
        self.story: list[str] = []

    def protected(self, guest: str, secondary: str) -> None:
        """The guest is protected, and nothing else goes on: these two processes have all of it."""
        self._guests, self._replicas = {guest}, {secondary}
        self.story = [f"runs in {guest}, stood by for in {secondary}"]

    def runs(self, guest: str, secondary: str = "") -> None:
        """The guest runs in this process. `secondary`: the process that started it, whose replica is used up."""
        if guest in self._dead:
            return
        if guest not in self._guests:
            self.story.append(f"runs in {guest}")
        self._guests.add(guest)
        self._replicas.discard(secondary)

    def killed(self, place: str, how: str) -> None:
        """An operator or a fence killed this process."""
        if place in self._guests | self._replicas:
            self.story.append(f"{place}: {how}")
        self._dead.add(place)
        self._guests.discard(place)
        self._replicas.discard(place)

    def killed_with(self, host: str, how: str) -> None:
        """A host went off, with all places on it."""
        for place in [place for place in self.left if place.startswith(host + ":")]:
            self.killed(place, how)

    def told_to_end(self, how: str) -> None:
        """Protection was ended in order. The replica of a living guest is rightly dropped; else it is all there is."""
        if self._guests and self._replicas:
            self.story.append(how)
            self._replicas.clear()

    @property
    def left(self) -> list[str]:
        return sorted(self._guests | self._replicas)
