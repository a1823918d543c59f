"""One thread writes a guest's record, one runs all machines, and a thread that hangs delays no unrelated work."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.ha.fencing.base import FenceResult
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.machine import SecondaryMachine, SecondaryState
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.wire import messages as m
from tests.support.fakes.disk_writes import zeroed
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, LIMIT_S, OTHER, SecondaryLab, lab_in

SIZE = 1 << 20


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[SecondaryLab]:
    with lab_in(tmp_path) as lab:
        yield lab


def callers(monkeypatch: pytest.MonkeyPatch, cls: type, method: str) -> set[threading.Thread]:
    """Return the set of the threads that call a method from now on."""
    threads: set[threading.Thread] = set()
    original = getattr(cls, method)

    def recorded(*args: object, **kwargs: object) -> object:
        threads.add(threading.current_thread())
        return original(*args, **kwargs)

    monkeypatch.setattr(cls, method, recorded)
    return threads


@contextmanager
def hanging(lab: SecondaryLab, *job_queues: str) -> Iterator[None]:
    """Block these threads of the guest INFO."""
    resume = threading.Event()
    for name in job_queues:
        getattr(lab.secondary.service._guests.drivers[INFO.uuid]._jobs, name)._thread.submit(
            lambda: resume.wait(10 * LIMIT_S)
        )
    try:
        yield
    finally:
        resume.set()


@pytest.mark.parametrize("ending", ["failover", "override", "switchover", "eviction"])
def test_record_and_machine_have_one_thread_each(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    writers, deciders = (
        callers(monkeypatch, OwnershipStore, "_locked"),
        callers(monkeypatch, SecondaryMachine, "handle"),
    )
    secondary = lab.secondary
    secondary.fence.result = FenceResult(ending == "failover", "as scripted")
    (lab.directory / "xvda").write_bytes(bytes(SIZE))
    engine = lab.engine(info=replace(INFO, disks={"xvda": SIZE}))
    engine.wait(m.HelloAck)
    engine.send(engine.frames(1, {1: 1}, writes=zeroed(0, 0, SIZE)))
    engine.wait_committed()
    if ending == "switchover":
        engine.control.send(m.Handover(1, INFO.uuid))
    else:
        engine.close()
        secondary.expire_until(lambda: "fence" in secondary.fence.calls, "the fence")
    if ending == "eviction":
        secondary.service.commands.evict(INFO.uuid, "discarded", replica=True)
    else:
        if ending == "override":
            secondary.service.commands.failover(INFO.uuid)
        secondary.wait_state(SecondaryState.ACTIVE)
        secondary.settle()
        with pytest.raises(OwnershipError):
            secondary.service.commands.cancel_promotion(INFO.uuid)
    secondary.close()
    assert [each.name for each in writers] == [f"record-{INFO.uuid[:8]}"]
    assert deciders == {secondary._thread}


def test_hung_record_thread_delays_neither_epochs_nor_another_failover(lab: SecondaryLab) -> None:
    engine = lab.engine().protect()
    with hanging(lab, "record"):
        lab.engine(17, info=OTHER).protect().close()
        lab.secondary.expire(SecondaryState.ACTIVE, OTHER)
        engine.protect(2)


def test_hung_fence_and_storage_delay_no_write_of_the_record(lab: SecondaryLab) -> None:
    lab.engine().protect()
    with hanging(lab, "fencer", "replica", "disks"):
        lab.engine(8, term=2, first_epoch=2)
        until(lambda: lab.secondary.records.load(INFO.uuid).term == 2, "the new term")


def test_quiesce_that_has_timed_out_holds_nothing(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.secondary.disk.quiesce.START_TIMEOUT", 0)
    lab.engine().protect()
    with hanging(lab, "disks"):
        for _ in range(2):
            with pytest.raises(StateError, match="was not written within"):
                lab.secondary.service.commands.quiesce(INFO.uuid, 10**11)
    lab.secondary.settle()
