"""The feed sends xl only complete epochs, regardless of concurrent commits."""

from __future__ import annotations

import random
import select
import struct
from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.hypervisor.xen.restore.feed import Feed
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.remus import seal
from tests.support.fakes.xl_guest import (
    INFO,
    NR_PFNS,
    PATIENCE,
    PATIENT,
    RESERVATION,
    STATIC,
    Guest,
    Pages,
    devices,
    tail,
)
from tests.support.processes import until


class FakeReceiver:
    """A fake XlReceiver that applies its input at each seal, and calls `happen` after each record."""

    identity = domid = None  # there is no process

    def __init__(self, happen: Callable[[], None]) -> None:
        self.happen = happen
        self.memory: Pages = {}
        self.seals: list[tuple[bytes, bytes, Pages]] = []  # ending, context, memory
        self.raw = b""

    def start(self) -> None: ...
    def hold(self) -> None:
        self.raw = b""  # the headers

    def feed(self, data: bytes) -> None:
        self.raw += bytes(data)
        self.happen()

    def seal(self, ending: bytes, context: bytes) -> None:
        raw, self.raw = self.raw, b""
        assert raw.endswith(context)
        at = 0
        while at < len(raw) - len(context):
            kind, length, count = struct.unpack_from("<III", raw, at)
            assert kind == RecordType.PAGE_DATA
            words = struct.unpack_from(f"<{count}Q", raw, at + 16)
            page = at + 16 + 8 * count
            for word in words:
                if word >> 60 == 0:
                    self.memory[word] = raw[page : page + 4096]
                    page += 4096
            at += 8 + length + -length % 8
            assert page <= at
        self.seals.append((ending, context, dict(self.memory)))

    def wait_applied(self, limit: float) -> None: ...
    def abort(self) -> None: ...

    def wait(self, wake: int) -> None:
        poll = select.poll()
        poll.register(wake, select.POLLIN)
        assert poll.poll(PATIENCE * 1000), "never woken"


@pytest.mark.parametrize("seed", range(6))
def test_sealed_epoch_equals_committed_epoch_with_concurrent_commits(
    guest: Guest, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.hypervisor.xen.restore.feed.FINAL_PAGES", (0, 50, NR_PFNS)[seed % 3])
    chance = random.Random(seed)
    left = 12  # commits that happen in the middle of a feed

    def happen() -> None:
        nonlocal left
        if left and chance.random() < 0.3:
            left -= 1
            guest.run(chance.choice((1, 40, 300)), precopy=chance.choice((0, 20)))

    guest.run(NR_PFNS)
    receiver = FakeReceiver(happen)
    feed = Feed(lambda stop: receiver, RESERVATION, INFO, STATIC, guest.replica, PATIENT)  # type: ignore[arg-type, return-value]  # a fake
    try:
        for _ in range(4):
            feed.committed()
            until(lambda: feed.epoch == guest.epoch or feed.error, "not fed")
        feed._last.set()
        feed.committed()
        feed._thread.join(PATIENCE)
        assert feed.error is None
    finally:
        feed.close()
    assert receiver.seals
    for ending, context, memory in receiver.seals:
        epochs = [epoch for epoch in guest.history if tail(epoch) == context]
        (epoch,) = epochs
        assert ending == seal(devices(epoch))
        expected = guest.history[epoch]
        assert {pfn: memory.get(pfn) for pfn in expected} == expected, f"epoch {epoch}"


def test_feed_that_never_catches_up_is_aborted(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    """xl buffers an epoch until it is complete, and would grow without bound."""
    monkeypatch.setattr("checkpointd.hypervisor.xen.restore.feed.FINAL_PAGES", 0)

    def happen() -> None:
        if receiver.seals:
            guest.run(5)

    guest.run(NR_PFNS)
    receiver = FakeReceiver(happen)
    small = replace(INFO, ram_pages=20)
    feed = Feed(lambda stop: receiver, RESERVATION, small, STATIC, guest.replica, PATIENT)  # type: ignore[arg-type, return-value]  # a fake
    try:
        until(lambda: receiver.seals, "not fed")
        guest.run(5)
        feed.committed()
        until(lambda: not feed.alive, "the feed is still running")
        assert "changes faster than xl receives it" in str(feed.error)
        assert len(receiver.seals) == 1
    finally:
        feed.close()


def test_feed_catches_up_with_small_epochs_that_leave_no_gap(guest: Guest) -> None:
    def happen() -> None:
        if len(receiver.seals) < 3:
            guest.run(5)

    guest.run(NR_PFNS)
    receiver = FakeReceiver(happen)
    feed = Feed(lambda stop: receiver, RESERVATION, INFO, STATIC, guest.replica, PATIENT)  # type: ignore[arg-type, return-value]  # a fake
    try:
        until(lambda: len(receiver.seals) >= 3, "three epochs")
        feed.catch_up(PATIENCE)
    finally:
        feed.close()
