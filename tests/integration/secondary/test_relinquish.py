"""A pair's secondary whose takeover fails or hangs returns the guest to the former owner."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from checkpointd.devices.block import io_stall
from checkpointd.ha import takeover
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.hypervisor.embedded.protocol import NotStartedError
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.machine import SecondaryState
from checkpointd.wire import messages as m
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.processes import until
from tests.support.rigs.secondary import BOOT_REQUEST, INFO, ScriptedEngine, SecondaryLab, ask_to_boot, hanging, lab_in

SIZE = 1 << 20
DATA = b"x" * 512
# A step of the claim, and the last one of the start that needs the volumes.
STEPS = ("sync_for_failover", "hand_over")


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SecondaryLab]:
    monkeypatch.setattr(takeover, "RETRY_GRACE", 0)
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    (tmp_path / "owner").write_bytes(DATA.ljust(SIZE, b"\0"))
    with lab_in(tmp_path) as lab:
        yield lab


@pytest.fixture
def engine(lab: SecondaryLab) -> ScriptedEngine:
    """An engine whose epoch 2 has written DATA."""
    engine = lab.engine(info=replace(INFO, disks={"xvda": SIZE}))
    engine.wait(m.HelloAck)
    for epoch, writes in enumerate((zeroed(0, 0, SIZE), written(0, 0, DATA, 2)), 1):
        engine.send(engine.frames(epoch, {1: epoch}, writes=writes))
        engine.wait_committed(epoch)
    return engine


def await_jobs(lab: SecondaryLab) -> None:
    lab.secondary.service._guests.drivers[INFO.uuid]._jobs.replica.wait()
    lab.secondary.settle()


@pytest.fixture
def failed(lab: SecondaryLab, engine: ScriptedEngine) -> None:
    """A failover whose start fails after the volumes were closed."""
    lab.secondary.hypervisor.start_error = NotStartedError("no toolstack")
    engine.close()
    lab.secondary.expire(SecondaryState.FAILED)


@pytest.mark.usefixtures("failed")
def test_owner_boots_after_a_failed_start_once_the_relinquish_is_synced(lab: SecondaryLab) -> None:
    objection = ask_to_boot(lab)
    assert objection is not None
    assert objection.code == RefusalCode.REPLICA
    until(lambda: ask_to_boot(lab) is None, "the consent")
    await_jobs(lab)
    record = lab.secondary.records.load(INFO.uuid)
    assert record.has_not_taken_over(1)
    assert record.generations == BOOT_REQUEST.generations
    with patch("checkpointd.ha.store.fsync_directory", side_effect=OSError(errno.EIO, "Input/output error")):
        assert ask_to_boot(lab) is not None
    lab.restart_secondary()
    assert ask_to_boot(lab) is None


@pytest.mark.usefixtures("failed")
@pytest.mark.parametrize("change", [{"machine": ""}, {"generations": ()}, {"generations": ("another",)}], ids=repr)
def test_failed_start_is_not_relinquished_to_a_mere_query_or_another_copy(lab: SecondaryLab, change: Any) -> None:
    assert ask_to_boot(lab, replace(BOOT_REQUEST, **change)) is not None
    machine = lab.secondary.service._guests.drivers[INFO.uuid].machine
    assert (machine.takeover.boot_request_ns, machine.takeover.next_cancel_ns, machine.has_claimed) == (None, 0, True)


@pytest.mark.usefixtures("failed")
def test_failed_start_is_not_relinquished_to_an_owner_whose_volume_is_unreadable(lab: SecondaryLab) -> None:
    (lab.directory / "owner").unlink()
    assert ask_to_boot(lab) is not None
    machine = lab.secondary.service._guests.drivers[INFO.uuid].machine
    assert (machine.takeover.boot_request_ns, machine.takeover.next_cancel_ns, machine.has_claimed) == (None, 0, True)


@pytest.mark.usefixtures("failed")
def test_owner_boots_after_a_relinquish_and_a_restart_although_the_volume_here_is_unreadable(lab: SecondaryLab) -> None:
    until(lambda: ask_to_boot(lab) is None, "the consent")
    await_jobs(lab)
    lab.restart_secondary()
    (lab.directory / "xvda").unlink()
    assert ask_to_boot(lab) is None
    assert ask_to_boot(lab, replace(BOOT_REQUEST, generations=("another",))) is not None


@pytest.mark.usefixtures("failed")
def test_unreadable_volume_here_does_not_hide_writes_missing_on_the_owner(lab: SecondaryLab) -> None:
    lab.secondary.records.update(
        INFO.uuid, lambda record: replace(record, not_contained_in=BOOT_REQUEST.generations[-1])
    )
    with patch.object(OverwriteCheck, "probe", side_effect=OSError(errno.EIO, "Input/output error")):
        assert ask_to_boot(lab) is not None
    machine = lab.secondary.service._guests.drivers[INFO.uuid].machine
    assert (machine.takeover.boot_request_ns, machine.takeover.next_cancel_ns, machine.has_claimed) == (None, 0, True)


@pytest.mark.parametrize("step", STEPS)
def test_owner_boots_while_storage_hangs_and_the_late_start_runs_nothing(
    lab: SecondaryLab, engine: ScriptedEngine, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    with hanging(GuestDisks, step) as entered, hanging(OverwriteCheck, "probe_for_boot") as probed:
        engine.close()
        lab.secondary.expire_until(entered.is_set, "the hang")
        lab.engine(8, resume=True).control.send(BOOT_REQUEST)  # it gets no reply
        until(probed.is_set, "the probe")
        monkeypatch.setattr(io_stall, "LIMIT", 0)
        monkeypatch.setattr(io_stall, "BOOT_WAIT", 0)
        monkeypatch.setattr(takeover, "LAST_COPY_ATTEMPT_LIMIT", 0)
        until(lambda: ask_to_boot(lab) is None, "the consent")
        monkeypatch.undo()
    await_jobs(lab)
    assert lab.secondary.hypervisor.started == []
    assert lab.secondary.records.load(INFO.uuid).has_not_taken_over(1)


@pytest.mark.parametrize("step", STEPS)
def test_handover_is_declined_while_storage_hangs_and_the_late_start_runs_nothing(
    lab: SecondaryLab, engine: ScriptedEngine, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def is_declined() -> bool:
        engine.control.send(m.Handover(2, INFO.uuid))
        return any(isinstance(got, m.HandoverReply) and got.outcome is m.HandoverOutcome.DECLINED for got in engine.got)

    with hanging(GuestDisks, step) as entered:
        until(lambda: is_declined() or entered.is_set(), "the hang")
        assert not is_declined()
        monkeypatch.setattr(takeover, "ATTEMPT_LIMIT", 0)
        until(is_declined, "the reply")
    await_jobs(lab)
    assert lab.secondary.hypervisor.started == []
    assert lab.secondary.records.load(INFO.uuid).has_not_taken_over(1)
