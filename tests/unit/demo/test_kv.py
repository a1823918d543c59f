"""The kv client and its checker, against scripted replies."""

from __future__ import annotations

import pytest

from deploy.demos.kv import KvChecker, KvClient, KvReply, KvTimeoutError


class Network:
    """Replies to each request with the next of `answers`; None is no reply. Waiting advances the clock."""

    def __init__(self, *answers: str | None) -> None:
        self.now = 0.0
        self.sent: list[str] = []
        self._answers = list(answers)
        self._arrived: list[str] = []

    def clock(self) -> float:
        return self.now

    def send(self, data: bytes) -> None:
        self.sent.append(data.decode())
        if self._answers and (answer := self._answers.pop(0)) is not None:
            self._arrived.append(answer)

    def receive(self, timeout: float) -> bytes | None:
        if self._arrived:
            return self._arrived.pop(0).encode()
        self.now += timeout
        return None

    def client(self) -> KvClient:
        return KvClient(self, "me", retry=0.5, timeout=2.0, clock=self.clock)


def test_client_formats_requests_and_parses_replies() -> None:
    network = Network("me 1 10 ok 3 some words here", "me 2 11 ok 0 ", "me 3 12 ok", "me 4 13 err no key")
    client = network.client()
    assert client.set("k", "some words here") == KvReply(10, "", 3, "some words here")
    assert client.get("j") == KvReply(11, "", 0, "")
    assert client.request("ping") == KvReply(12, "", 0, "")
    assert client.get("") == KvReply(13, "no key", 0, "")
    assert network.sent[:2] == ["me 1 set k some words here", "me 2 get j"]
    assert client.retries == 0


def test_client_retries_with_same_sequence_number() -> None:
    network = Network(None, None, "me 1 10 ok 1 1")
    client = network.client()
    assert client.incr("n").value == "1"
    assert network.sent == ["me 1 incr n"] * 3
    assert client.retries == 2
    assert network.now == 1.0


def test_client_ignores_foreign_and_stale_replies() -> None:
    network = Network("me 1 10 ok 1 1", "me 1 10 ok 1 1", "you 2 11 ok 2 2", "me 2 12 ok 2 2")
    client = network.client()
    client.incr("n")
    assert client.incr("n").step == 12


def test_client_without_reply_times_out() -> None:
    network = Network()
    with pytest.raises(KvTimeoutError, match="incr n"):
        network.client().incr("n")
    assert network.now == 2.0
    assert len(network.sent) == 4


def checked(*events: tuple[str, str, str, KvReply | None]) -> list[str]:
    checker = KvChecker()
    for verb, key, value, answer in events:
        if answer is None:
            checker.timed_out(verb, key, value)
        else:
            checker.answer(verb, key, value, answer)
    return checker.violations


def test_checker_accepts_correct_store() -> None:
    assert not checked(
        ("set", "k", "a", KvReply(1, "", 1, "a")),
        ("get", "k", "", KvReply(2, "", 1, "a")),
        ("set", "k", "b", None),  # the request is lost
        ("get", "k", "", KvReply(3, "", 1, "a")),
        ("set", "k", "c", None),  # the reply is lost
        ("get", "k", "", KvReply(5, "", 2, "c")),
        ("incr", "n", "", None),
        ("incr", "n", "", None),
        ("incr", "n", "", KvReply(7, "", 2, "2")),  # one of the two was executed
        ("set", "k", "d", KvReply(8, "full", 0, "")),
    )


@pytest.mark.parametrize(
    ("what", "answer", "verb", "value"),
    [
        ("vanished", KvReply(9, "", 1, "a"), "get", ""),
        ("vanished", KvReply(9, "", 2, "c"), "set", "c"),
        ("twice", KvReply(9, "", 4, "c"), "set", "c"),
        ("twice", KvReply(9, "", 3, "b"), "get", ""),
        ("not what was written", KvReply(9, "", 2, "x"), "get", ""),
        ("not what was written", KvReply(9, "", 3, "x"), "set", "c"),
        ("back from step 5 to 4", KvReply(4, "", 2, "b"), "get", ""),
        ("back from step 5 to 5", KvReply(5, "", 2, "b"), "get", ""),
    ],
)
def test_checker_detects_each_violation(what: str, answer: KvReply, verb: str, value: str) -> None:
    before = (("set", "k", "a", KvReply(1, "", 1, "a")), ("set", "k", "b", KvReply(5, "", 2, "b")))
    (violation,) = checked(*before, (verb, "k", value, answer))
    assert what in violation


def test_checker_detects_decreasing_counter() -> None:
    (violation,) = checked(
        ("incr", "n", "", KvReply(1, "", 1, "1")),
        ("incr", "n", "", KvReply(2, "", 2, "2")),
        ("incr", "n", "", KvReply(3, "", 3, "2")),
    )
    assert "not what was written" in violation


SAVED = (
    ("set", "k", "a", KvReply(1, "", 1, "a")),
    ("save", "k", "", KvReply(2, "", 1, "a")),
    ("set", "k", "b", KvReply(3, "", 2, "b")),
)


def booted(*events: tuple[str, str, str, KvReply | None], found: KvReply) -> list[str]:
    """Return the violations if the guest boots after these events, and then replies `found` to a request for k."""
    checker = KvChecker(disk=True)
    for verb, key, value, answer in events:
        if answer is None:
            checker.timed_out(verb, key, value)
        else:
            checker.answer(verb, key, value, answer)
    assert not checker.violations
    checker.booted()
    checker.answer("get", "k", "", found)
    return checker.violations


@pytest.mark.parametrize(
    ("events", "found"),
    [
        (SAVED[:1], KvReply(1, "", 0, "")),
        (SAVED, KvReply(1, "", 1, "a")),
        (SAVED, KvReply(1, "", 2, "b")),  # saved with a neighbour
        ((*SAVED, ("save", "k", "", None)), KvReply(1, "", 2, "b")),
        ((*SAVED, ("set", "k", "c", None), ("save", "k", "", None)), KvReply(1, "", 3, "c")),
        ((*SAVED, ("save", "k", "", KvReply(4, "", 2, "b"))), KvReply(1, "", 2, "b")),
    ],
)
def test_checker_allows_boot_to_lose_unsaved_writes(
    events: tuple[tuple[str, str, str, KvReply | None], ...], found: KvReply
) -> None:
    assert not booted(*events, found=found)


@pytest.mark.parametrize(
    ("what", "events", "found"),
    [
        ("vanished", SAVED, KvReply(1, "", 0, "")),
        ("vanished", (*SAVED, ("save", "k", "", KvReply(4, "", 2, "b"))), KvReply(1, "", 1, "a")),
        ("not what was written", SAVED, KvReply(1, "", 1, "b")),
        ("not what was written", SAVED, KvReply(1, "", 2, "c")),
        ("twice", (*SAVED, ("save", "k", "", None)), KvReply(1, "", 3, "c")),
    ],
)
def test_checker_detects_boot_that_loses_saved_write(
    what: str, events: tuple[tuple[str, str, str, KvReply | None], ...], found: KvReply
) -> None:
    (violation,) = booted(*events, found=found)
    assert what in violation


def test_checker_uses_value_after_boot_as_baseline() -> None:
    checker = KvChecker(disk=True)
    checker.answer("set", "k", "a", KvReply(1, "", 1, "a"))
    checker.booted()
    checker.answer("get", "k", "", KvReply(1, "", 1, "a"))
    checker.answer("get", "k", "", KvReply(2, "", 0, ""))
    (violation,) = checker.violations
    assert "vanished" in violation
