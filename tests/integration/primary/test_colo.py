"""The engine in COLO mode, with a real embedded guest and secondary: the paths that only its driver connects."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.daemon.status import ColoStatus
from checkpointd.ha.owner.arbiter import SwitchedOver
from checkpointd.hypervisor.embedded.domain import EmbeddedOutput
from checkpointd.primary.colo import policy
from checkpointd.primary.colo.pending_output import WaitingFrames
from checkpointd.primary.machine.scheduler import Scheduler
from checkpointd.secondary.colo.comparator import Comparator
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.feed_client import FeedLink
from checkpointd.wire.frames import OutputAck
from tests.support.harness.processes import until
from tests.support.rigs.pair import MS, Engine, Pair, pair_in

pytestmark = pytest.mark.slow

HOUR = 3_600_000 * MS


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    """In COLO mode only triggers cause checkpoints, and a fallback keeps its reason."""
    monkeypatch.setattr(Scheduler, "interval_ns", property(lambda self: HOUR if self._in_colo else self.policy.idle_ns))
    monkeypatch.setattr(policy, "FIRST_BACKOFF_NS", HOUR)
    monkeypatch.setattr(Comparator, "tick", lambda *_: None)  # a descheduled primary VM has not diverged
    with pair_in(tmp_path) as pair:
        yield pair


def colo(engine: Engine) -> ColoStatus:
    status = engine.service.status().colo
    assert status is not None
    return status


def start(pair: Pair) -> tuple[Any, Engine]:
    guest = pair.guest()
    return guest.client("a"), pair.engine(guest, pair.secondary(), mode="colo", interval=200 * MS)


def await_colo(engine: Engine) -> None:
    until(lambda: engine.machine.scheduler.next_start - engine.machine._now > HOUR // 2, "the long interval")
    until(lambda: engine.settle().in_flight == 0, "the last ack")


def await_reason(engine: Engine, code: str) -> None:
    until(lambda: (reason := colo(engine).reason) is not None and reason.code == code, code)


@pytest.mark.representative
def test_acked_output_leaves_while_the_epoch_loop_is_blocked(pair: Pair) -> None:
    client, engine = start(pair)
    await_colo(engine)
    # The first VM may have started from a checkpoint that precedes the packet feed. It then needs another one.
    until(lambda: client.set("key", "first") and colo(engine).released_by_comparison, "the first output ack")
    await_colo(engine)
    before = colo(engine).released_by_comparison
    with engine.no_epochs():
        for number in range(20):
            client.set("key", str(number))
    until(lambda: colo(engine).released_by_comparison >= before + 20, "the count")
    assert re.search(r"^checkpointd_colo_active{.*} 1.0$", engine.metrics.text(), re.MULTILINE)
    until(lambda: client.random() and engine.service.status().early_epochs["diverged"], "a divergence")
    until(lambda: colo(engine).divergences, "its count")


@pytest.mark.parametrize("timed_by", ["feed", "counters"])
def test_output_without_output_ack_gets_a_checkpoint(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, timed_by: str
) -> None:
    monkeypatch.setattr(FeedLink, "queue", lambda *_: None)
    if timed_by == "feed":
        monkeypatch.setattr("checkpointd.primary.stats.OutputDelay.waited", lambda *_: 0)
    else:  # as if the output buffer had dropped the record
        monkeypatch.setattr(WaitingFrames, "buffered", lambda *_: None)
    client, engine = start(pair)
    await_colo(engine)
    # A checkpoint that has already begun may release the first reply.
    until(lambda: client.set("key", "value") and engine.service.status().early_epochs["output-late"], "the trigger")


def test_output_ack_for_another_output_epoch_releases_nothing_and_falls_back(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack, released = OutputAck.unpack, []
    monkeypatch.setattr(
        OutputAck, "unpack", lambda *frame: OutputAck((it := unpack(*frame)).base, it.output_epoch + 1, 1)
    )
    monkeypatch.setattr(EmbeddedOutput, "release_frames", lambda *arguments: released.append(arguments))
    client, engine = start(pair)
    await_colo(engine)
    until(lambda: client.set("key", "value") and colo(engine).fallbacks, "the fallback")
    await_reason(engine, "colo-feed-failed")
    assert not released
    engine.acked_beyond(2)


def test_guest_that_dirties_memory_without_output_gets_a_checkpoint(pair: Pair) -> None:
    """The working set exceeds an arena, so neither hot pages nor those of a resume can account for it."""
    guest = pair.guest(memory=64 << 20)
    options: dict[str, Any] = {"mode": "colo", "interval": 200 * MS, "buffer_memory": 64 << 20}
    engine = pair.engine(guest, pair.secondary(), **options)
    await_colo(engine)
    before = engine.service.status().early_epochs["window-full"]
    guest.client("a").request("load", "6000@1")
    until(lambda: engine.service.status().early_epochs["window-full"] > before, "the trigger")


def test_bug_in_feed_thread_gives_remus(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    client, engine = start(pair)
    await_colo(engine)
    monkeypatch.setattr(FeedLink, "flush", lambda *_: 1 // 0)
    client.set("key", "value")  # the thread runs only for a packet or a checkpoint, and an idle guest causes neither
    await_reason(engine, "colo-feed-failed")
    engine.acked_beyond(2)


def test_feed_that_cannot_be_opened_gives_remus(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise HypervisorError("No descriptor is left.")

    monkeypatch.setattr(EmbeddedOutput, "open_feed", fail)
    _, engine = start(pair)
    await_reason(engine, "colo-feed-failed")
    engine.acked_beyond(2)


@pytest.mark.representative
def test_switchover_leaves_colo_and_moves_the_guest(pair: Pair) -> None:
    client, engine = start(pair)
    await_colo(engine)
    client.set("key", "value")
    engine.service.switchover()
    engine.thread.join()
    assert engine.thread.ending is not None
    assert engine.thread.ending.decision == SwitchedOver()
    assert colo(engine).mode == "remus"
