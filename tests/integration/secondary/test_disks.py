"""A guest's disks on a complete secondary: they advance with its memory, and are handed to the promoted guest."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.devices.block.regions import RegionSet
from checkpointd.secondary.disk import DirectFile
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.replica import Replica
from checkpointd.util.domain_info import EndReason
from checkpointd.util.errors import CheckpointdError, OwnershipError
from checkpointd.wire import messages as m
from checkpointd.wire.frames import Kind
from tests.support.examples.status import problem_text
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.secondary import INFO, ScriptedEngine, SecondaryLab, hanging, lab_in

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZE = 4 * MIB
GUEST = replace(INFO, disks={"xvda": SIZE})
X, Y = b"x" * 512, b"y" * 512


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[SecondaryLab]:
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    with lab_in(tmp_path) as lab:
        yield lab


def volume(lab: SecondaryLab) -> bytes:
    return (lab.directory / "xvda").read_bytes()[:512]


def protected(lab: SecondaryLab) -> ScriptedEngine:
    """Return an engine whose second epoch, with X at the start of the disk, is committed."""
    engine = lab.engine(info=GUEST)
    assert engine.wait(m.HelloAck).disks.epoch == 0, "all has to be copied"
    engine.send(engine.frames(1, {}, final=False, writes=zeroed(0, 0, SIZE)))
    engine.wait(m.Ack)
    engine.send(engine.frames(1, {1: 1}, part=1))
    engine.wait_committed()
    engine.send(engine.frames(2, {1: 2}, writes=written(0, 0, X, 2)))
    engine.wait_committed(2)
    return engine


@pytest.mark.representative
def test_failover_disks_match_last_epoch(lab: SecondaryLab) -> None:
    engine = protected(lab)
    engine.send(engine.frames(3, {1: 3}, final=False, writes=written(0, 0, Y, 3)))
    engine.wait(m.Ack, 4)
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    ((_, memory, _),) = lab.secondary.hypervisor.started
    assert (memory[4096], volume(lab)) == (2, X)


@pytest.mark.representative
def test_synced_epoch_is_reported_and_survives_restart(lab: SecondaryLab) -> None:
    engine = protected(lab)
    until(lambda: any(isinstance(got, m.HeartbeatAck) and got.synced_epoch == 2 for got in list(engine.got)), "a sync")
    assert volume(lab) == X
    lab.restart_secondary()
    engine.close()
    until(lambda: (lab.secondary.domain()["disks"] or {}).get("epoch") == 2, "what is left")
    assert lab.secondary.domain()["state"] == SecondaryState.WAITING
    again = lab.engine(session=8, info=GUEST, first_epoch=3)
    disks = again.wait(m.HelloAck).disks
    assert disks.epoch == 2
    assert disks.baselines[0].points == ((engine.wait(m.HelloAck).disks.session, 2, 2),)
    assert disks.session != disks.baselines[0].points[0].session


@pytest.mark.representative
def test_volume_replaced_while_down_is_overwritten_only_after_discard(lab: SecondaryLab) -> None:
    engine = protected(lab)
    until(lambda: any(isinstance(got, m.HeartbeatAck) and got.synced_epoch == 2 for got in list(engine.got)), "a sync")
    lab.secondary.close()
    engine.close()
    (lab.directory / "xvda").write_bytes(b"?" * SIZE)
    lab.restart_secondary()
    until(lambda: (lab.secondary.domain()["disks"] or {}).get("state") == "unknown", "the scan of the volumes")
    refused = lab.engine(session=8, info=GUEST)
    assert refused.wait(m.Refused).code == "split-brain"
    assert volume(lab) == b"?" * 512
    refused.close()
    ownership_overrides.discard(ownership_overrides.find(lab.directory, GUEST.uuid, None, lambda _: True))
    again = lab.engine(session=9, info=GUEST)
    assert again.wait(m.HelloAck).disks.epoch == 0, "all has to be compared"


def test_session_volume_that_a_process_writes_to_is_refused(lab: SecondaryLab) -> None:
    with (lab.directory / "xvda").open("r+b"):  # without a lock, as a loop device has it
        assert "is in use by process" in lab.engine(info=GUEST).wait(m.Refused).text


@pytest.mark.representative
@pytest.mark.parametrize("all_written", [True, False])
def test_poweroff_last_writes_are_on_volume_before_invalidated(lab: SecondaryLab, all_written: bool) -> None:
    engine = protected(lab)
    engine.send(engine.frames(3, {}, final=False, writes=written(0, 0, Y, 3)))
    engine.wait(m.Ack, 4)
    engine.control.send(m.End(EndReason.POWEROFF, all_written))
    engine.wait(m.Invalidated)
    if all_written:
        assert volume(lab) == Y
    else:
        until(lambda: volume(lab) == X, "the last committed epoch")


def test_reboot_is_confirmed_before_the_replica_is_freed(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unmapping a large domain and destroying it takes longer than the primary waits."""
    engine, confirmed, close = protected(lab), threading.Event(), Replica.close

    def close_slowly(replica: Replica) -> None:
        confirmed.wait()
        close(replica)

    monkeypatch.setattr(Replica, "close", close_slowly)
    try:
        engine.control.send(m.End(EndReason.REBOOT, disks=True))
        engine.wait(m.Invalidated)
    finally:
        confirmed.set()
    until(lambda: not lab.secondary.domain()["replica_bytes"], "the release of the replica")


def test_missing_volume_is_refused_after_reporting_no_replica(lab: SecondaryLab) -> None:
    (lab.directory / "xvda").unlink()
    engine = lab.engine(info=GUEST)
    refused = engine.wait(m.Refused)
    assert refused.code == "disks"
    assert "xvda for the guest's disk xvda: it is missing on the secondary" in refused.text
    assert engine.wait(m.HelloAck).replica_epoch is None
    lab.secondary.wait_state(SecondaryState.INVALIDATED)


def test_epoch_behind_a_spooled_one_is_acked_before_that_is_on_the_volume(lab: SecondaryLab) -> None:
    lab.restart_secondary(disk_journal=MIB)
    engine = protected(lab)

    def commit(epoch: int, part: int = 0, *, final: bool = True) -> None:
        data = written(0, part * MIB // 2, Y * 1024, epoch)
        engine.send(engine.frames(epoch, {}, part=part, final=final, writes=data))
        until(lambda: m.Ack(epoch, part, final) in engine.got, "the ack")

    with hanging(ReplicaVolumes, "write") as entered:
        for part in range(6):
            commit(5, part, final=part == 5)
        assert entered.wait(TIMEOUT)
        commit(6)
    lab.secondary.wait_state(SecondaryState.STANDBY)


def test_resync_larger_than_journal_drops_old_epoch(lab: SecondaryLab) -> None:
    lab.restart_secondary(disk_journal=MIB)
    protected(lab).close()
    engine = lab.engine(session=8, info=GUEST, first_epoch=3)
    assert engine.wait(m.HelloAck).disks.epoch > 0
    for part in range(3):
        data = b"".join(written(0, (2 * part + half) * MIB // 2, Y * 1024, 5) for half in (0, 1))
        resync = [] if part else [(Kind.RESYNC, RegionSet(0, 0, b"\1\1\1").pack())]
        engine.send(engine.frames(5, {}, part=part, final=False, writes=data, more=resync))
        engine.wait(m.Ack, part + 1)
    assert "more in one epoch than the journal holds" in problem_text(
        lab.secondary.wait_state(SecondaryState.SYNCING)["reason"]
    )
    engine.send(engine.frames(5, {1: 5}, part=3))
    engine.wait_committed()
    lab.secondary.wait_state(SecondaryState.STANDBY)
    assert volume(lab) == Y


@pytest.mark.parametrize("copying", [True, False])
def test_host_lost_during_memory_resync_can_promote_disks(lab: SecondaryLab, copying: bool) -> None:
    """The output delay exceeded --max-output-delay, so the memory replica was invalidated."""
    engine = protected(lab)
    engine.control.send(m.Invalidate("its users waited for too long"))
    engine.wait(m.Invalidated)
    if copying:
        engine = lab.engine(session=8, info=GUEST)
        engine.wait(m.HelloAck)
        engine.send(engine.frames(5, {1: 5}, final=False))
        engine.wait(m.Ack)
    service = lab.secondary.service

    def released() -> bool:
        try:
            service.commands.evict(GUEST.uuid, "an operator starts the guest from its disks", replica=False)
        except OwnershipError:
            return False
        return True

    with pytest.raises(CheckpointdError, match="No failover of"):
        service.commands.failover(GUEST.uuid)
    if copying:
        assert not released(), "its primary is connected"
    for each in lab.engines:
        each.close()
    lab.secondary.expire_until(released, "the release of its volumes")
    report = ownership_overrides.promote_disks(
        ownership_overrides.find(lab.directory, GUEST.uuid, None, lambda _: True), lab.directory
    )
    assert "the disks of epoch 2," in report.data
    assert volume(lab) == X


def test_volume_error_during_sync_ends_protection_with_reason(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = lab.engine(info=GUEST)
    engine.wait(m.HelloAck)

    def fail(file: DirectFile, *_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(DirectFile, "write", fail)
    engine.send(engine.frames(1, {}, writes=zeroed(0, 0, SIZE)))
    assert "Input/output error" in engine.wait(m.ResyncRequest).reason
    again = lab.engine(session=8, info=GUEST)
    assert "Input/output error" in again.wait(m.Refused).text


def test_lost_content_request_is_repeated_and_no_session_opens_without_its_reply(lab: SecondaryLab) -> None:
    first = lab.engine(info=GUEST)
    first.wait(m.HelloAck)
    first.send(first.frames(1, {1: 1}, writes=zeroed(0, 0, SIZE) + written(0, 0, X)))
    first.wait_committed()
    second = lab.engine(session=8, info=GUEST, first_epoch=2, answers_content=False)
    second.wait(m.ContentRequest, 2)
    assert not any(isinstance(each, m.HelloAck) for each in second.got)
    second.answers_content = True
    assert second.wait(m.HelloAck).replica_epoch == 1
