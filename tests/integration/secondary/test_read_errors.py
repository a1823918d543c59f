"""A read error during the comparison of two copies is no split brain, and permits no boot."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.ha import containment, inspection, start_gate, start_rules
from checkpointd.ha.ownership import Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.disk import stored_state
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.wire import messages as m
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, SecondaryLab, lab_in

SIZE = 1 << 20
DATA = b"x" * 512
GUEST = replace(INFO, disks={"xvda": SIZE})
EIO = OSError(errno.EIO, "Input/output error")
NO_FAULT: AbstractContextManager[object] = nullcontext()


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[SecondaryLab]:
    """A restarted standby whose volume has DATA, as has the file `owner`."""
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    (tmp_path / "owner").write_bytes(DATA.ljust(SIZE, b"\0"))
    with lab_in(tmp_path) as lab:
        engine = lab.engine(info=GUEST)
        engine.wait(m.HelloAck)
        for epoch, writes in enumerate((zeroed(0, 0, SIZE), written(0, 0, DATA, 2)), 1):
            engine.send(engine.frames(epoch, {1: epoch}, writes=writes))
            engine.wait_committed(epoch)
        engine.control.send(m.Invalidate("stopped"))
        engine.wait(m.Invalidated)
        engine.close()
        lab.restart_secondary()
        yield lab


def open_session(lab: SecondaryLab, session: int, owner_fault: AbstractContextManager[object] = NO_FAULT) -> str:
    """Send a HELLO and the owner's checksums. Return the code of the first reply if it is a refusal, or else ""."""
    engine = lab.engine(session=session, info=GUEST, answers_content=False, first_epoch=100, generations=("first",))

    def received(*kinds: type) -> object:
        return next((each for each in engine.got if isinstance(each, kinds)), None)

    until(lambda: received(m.ContentRequest, m.Refused, m.HelloAck), "a reply")
    if isinstance(request := received(m.ContentRequest), m.ContentRequest):
        records, volumes = OwnershipStore(lab.directory / "owner-state"), {"xvda": lab.directory / "owner"}
        with owner_fault:
            content = start_gate.read_content(records, INFO.uuid, volumes, {}, request.extents)
        engine.control.send(m.ContentReply(content))
    until(lambda: received(m.Refused, m.HelloAck), "the result")
    reply = received(m.Refused, m.HelloAck)
    engine.close()
    return reply.code if isinstance(reply, m.Refused) else ""


def idle_volume(host_dir: Path, path: Path) -> tuple[containment.VolumeProbe, VolumeRecord]:
    """Give a volume the change log of a guest that has stopped cleanly, and return its probe and its record."""
    log = ChangeLog(host_dir, INFO.uuid, "xvda")
    log.stop(log.start(path, SIZE, EraMapFormat.FLAT), path)
    (probe,) = start_gate.probe_paths({"xvda": path})
    return probe, VolumeRecord(probe.path, probe.identity, VolumeContent.GUEST, "xvda")


@pytest.mark.parametrize("unreadable", ["owner's volume", "journal", "sessions file"])
def test_session_is_retried_after_a_read_error(lab: SecondaryLab, unreadable: str) -> None:
    if unreadable == "owner's volume":
        code = open_session(lab, 21, patch.object(write_evidence, "sample", side_effect=EIO))
    else:
        owner, name = (stored_state, "stored_state") if unreadable == "journal" else (Baselines, "_load")
        with patch.object(owner, name, side_effect=EIO):
            code = open_session(lab, 21)
    assert code == RefusalCode.UNREADABLE
    assert lab.secondary.records.load(INFO.uuid).conflict is None
    assert open_session(lab, 22) == ""


@pytest.mark.parametrize(("error", "code"), [(EIO, RefusalCode.UNREADABLE), (ValueError, RefusalCode.SPLIT_BRAIN)])
def test_former_owner_distinguishes_an_unreadable_change_log_from_a_damaged_one(
    tmp_path: Path, error: Exception, code: str
) -> None:
    (path := tmp_path / "volume").write_bytes(bytes(SIZE))
    probe, volume = idle_volume(tmp_path, path)
    record = replace(Ownership(INFO.uuid), term=1).started("domain", [volume], inherit=True)
    with patch.object(ChangeLog, "load", side_effect=error):
        probes = [replace(probe, evidence=inspection.inspect(tmp_path, record, "xvda", path))]
    comparison = containment.compare(record, probes, record.lineage, {})
    refusal = start_rules.may_overwrite(record, probes, comparison, created=True)
    assert refusal is not None
    assert refusal.code == code


def test_restored_volume_does_not_boot_while_its_change_log_is_unreadable(lab: SecondaryLab) -> None:
    records, path = OwnershipStore(lab.directory / "owner-state"), lab.directory / "owner"
    path.write_bytes(bytes(SIZE))
    probe, volume = idle_volume(records.host_dir, path)
    peer = PeerAddress(host="127.0.0.1", port=lab.secondary.ports[0], key=lab.primary_keys.trusted()["beta"].decode())
    record = replace(Ownership(INFO.uuid), term=1, generations=("first",), peer=peer, volumes=(volume,))
    start = start_rules.StartAttempt("", [start_gate.inspected(records, record, probe)])
    with patch("checkpointd.wire.keys.KeyStore", lambda _: lab.primary_keys):
        refusals = [start_gate.check(records, record, start)]
        with patch.object(ChangeLog, "load", side_effect=EIO):
            refusals.append(start_gate.check(records, record, start))
    assert [each and each.code for each in refusals] == [RefusalCode.VOLUME_CHANGED, RefusalCode.NOT_COMPARED]
