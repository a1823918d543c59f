"""`checkpointd discard` at each step of a primary's retry. A cluster restarts a refused primary by itself."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.admin.ownership_overrides import StoredGuest, discard
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.util.errors import VolumeError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from tests.support.fakes.disk_writes import zeroed
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.secondary import INFO, ScriptedEngine, SecondaryLab, lab_in

SIZE = 1 << 20
GUEST = replace(INFO, disks={"xvda": SIZE})


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[SecondaryLab]:
    """A secondary whose volume has unrelated data."""
    (tmp_path / "xvda").write_bytes(b"?" * SIZE)
    with lab_in(tmp_path) as lab:
        ownership_overrides.assign(lab.secondary.records, GUEST.uuid, tmp_path / "xvda")
        yield lab


def stored(lab: SecondaryLab) -> StoredGuest:
    return ownership_overrides.find(lab.directory, GUEST.uuid, None, lambda _: True)


def evict(lab: SecondaryLab) -> None:
    """The command's first step, which also waits for the guest's jobs."""
    lab.secondary.service.commands.evict(GUEST.uuid, "discarded", replica=True)


def refuse(lab: SecondaryLab) -> None:
    engine = lab.engine(info=GUEST)
    assert engine.wait(m.Refused).code == "split-brain"
    engine.close()
    assert stored(lab).record.conflict


def protect(lab: SecondaryLab) -> ScriptedEngine:
    discard(stored(lab))
    engine = lab.engine(info=GUEST)
    engine.wait(m.HelloAck)
    engine.send(engine.frames(1, {1: 1}, writes=zeroed(0, 0, SIZE)))
    engine.wait_committed()
    return engine


@contextmanager
def delayed_refusal(connect: Callable[[], object]) -> Iterator[None]:
    """Run the block after the overwrite check has found a split brain, and before that is stored."""
    checked, proceed = threading.Event(), threading.Event()

    def wait(*_: object) -> None:
        checked.set()
        proceed.wait(TIMEOUT)

    with patch.object(OverwriteCheck, "_record_volumes", wait):
        connect()
        assert checked.wait(TIMEOUT)
        try:
            yield
        finally:
            proceed.set()


def test_eviction_during_a_retry_succeeds(lab: SecondaryLab) -> None:
    refuse(lab)
    with ThreadPoolExecutor() as pool, delayed_refusal(partial(lab.engine, session=8, info=GUEST)):
        evicted, retry = pool.submit(evict, lab), lab.engines[-1]
        until(lambda: evicted.done() or any(isinstance(each, m.Refused) for each in retry.got), "the eviction")
    evicted.result()
    retry.close()
    discard(stored(lab))
    lab.engine(session=9, info=GUEST).wait(m.HelloAck)


@pytest.mark.parametrize("attempt", ["first", "retry", "retry beside another engine"])
def test_check_that_overlaps_the_discard_stores_no_split_brain(lab: SecondaryLab, attempt: str) -> None:
    """The agent would refuse the guest until a second `discard`."""
    if attempt != "first":
        refuse(lab)
    with delayed_refusal(partial(lab.engine, session=8, info=GUEST)):
        engine = lab.engines[-1]
        discard(stored(lab))
        if attempt == "retry beside another engine":
            assert lab.engine(session=6, info=GUEST, resume=True).wait(m.Refused).code == "busy"
    engine.wait(m.Refused)
    assert stored(lab).record.conflict is None


def test_check_of_a_learner_that_overlaps_the_discard_stores_no_split_brain(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(lab)
    evict(lab)
    service = lab.secondary.service
    session = service._guests.drivers[GUEST.uuid].session
    assert session is not None
    peer, old = session
    monkeypatch.setattr(arbiter_of(stored(lab).record), "admits_learner", staticmethod(lambda *_: True))
    monkeypatch.setattr(arbiter_of(stored(lab).record), "needs_agent", True)
    hello = m.LearnerHello(8, old.term, GUEST, old.digest_seed, old.generations, old.disks)
    connect = partial(service._learners.on_hello, peer, hello, stopping=False)
    with delayed_refusal(partial(service._server.post, connect)):
        discard(stored(lab))
    evict(lab)
    assert stored(lab).record.conflict is None


def test_repeated_invalidate_after_the_discard_stores_no_split_brain(lab: SecondaryLab) -> None:
    engine = protect(lab)
    for count in (1, 2):
        engine.control.send(m.Invalidate("diverged", split_brain=Problem("split-brain", "The disks have diverged.")))
        engine.wait(m.Invalidated, count)
        evict(lab)
        assert bool(stored(lab).record.conflict) is (count == 1)
        discard(stored(lab))


def test_volume_that_changes_after_the_discard_is_a_split_brain_again(lab: SecondaryLab) -> None:
    discard(stored(lab))
    (lab.directory / "xvda").write_bytes(b"!" * SIZE)
    refuse(lab)


def test_session_that_opens_after_the_eviction_keeps_its_volumes(lab: SecondaryLab) -> None:
    engine = protect(lab)
    engine.control.send(m.Invalidate("stopped"))
    engine.wait(m.Invalidated)
    engine.close()
    evict(lab)
    guest = stored(lab)
    update = guest.records.update

    def update_late(uuid: str, change: Callable[[Ownership], Ownership]) -> Ownership:
        lab.engine(session=8, info=GUEST, first_epoch=3).wait(m.HelloAck)
        return update(uuid, change)

    with patch.object(guest.records, "update", update_late), pytest.raises(VolumeError, match="is in use"):
        discard(guest)
    assert stored(lab).record.replicas
