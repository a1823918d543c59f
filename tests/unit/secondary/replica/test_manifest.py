"""After an interrupted failover, the next process uses the image on disk only if it is certain to be that epoch."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, NoCompleteCheckpointError
from checkpointd.native import Bitmap, DigestKey
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine.events import GuestStarted, StartFailed
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import CONTEXT, DEVICES, ZERO
from checkpointd.secondary.replica import ImageFiles, ImageState, Replica
from checkpointd.secondary.replica.manifest import ImageManifest
from checkpointd.util.proc import HostIdentity, boot_id
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.disk_writes import no_disks, no_record
from tests.support.fakes.parts import part

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
NR_PFNS = 128
INFO = DomainInfo(UUID, 4, "web", NR_PFNS, 2, "fake", HostIdentity("boot", 1, 1), {"nic": "a", "n": 3})
QEMU = record(LibxlType.EMULATOR_CONTEXT, b"qemu")
KEPT = ImageManifest(INFO, b"static", 8, b"registers", QEMU, bytes(Bitmap(NR_PFNS)))


def test_manifest_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "kept"
    KEPT.write(path)
    assert ImageManifest.read(path) == KEPT
    assert path.stat().st_mode & 0o077 == 0, "registers are confidential"


@pytest.mark.parametrize("spoil", [{"boot_id": "before"}, {"context": "!"}, {"epoch": None}])
def test_manifest_of_other_boot_or_corrupt_is_none(tmp_path: Path, spoil: dict[str, Any]) -> None:
    path = tmp_path / "kept"
    assert ImageManifest.read(path) is None
    KEPT.write(path)
    path.write_text(json.dumps(json.loads(path.read_text()) | spoil))
    assert ImageManifest.read(path) is None


class Restorer:
    """Has no domain from an earlier process, and starts any replica."""

    def __init__(self) -> None:
        self.started: list[tuple[DomainInfo, int | None, bytes, bytes, bytes]] = []

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        self.static = static_records

    def resume(self, left: FailoverRecord) -> int:
        raise NoCompleteCheckpointError("nothing is here")

    def start(self, info: DomainInfo, replica: Replica) -> DomainInfo:
        assert replica.state is ImageState.COMPLETE
        page = b"".join(bytes(contents) for _, contents in replica.pages())
        self.started.append((info, replica.epoch, replica.context, replica.devices, page))
        return replace(info, domid=9)

    def cancel_context_check(self) -> None: ...

    def discard(self) -> None: ...


def worker(folder: Path, restorer: Restorer) -> ReplicaWorker:
    return ReplicaWorker(
        Budget(1 << 20),
        cast("Any", restorer),
        FailoverLog(OwnershipStore(folder)),
        UUID,
        no_disks(),
        no_record(),
        replica_dir=folder,
        exporter=None,
    )


def committed(folder: Path) -> Replica:
    """Return a replica as a crashed process leaves it."""
    replica = Replica(UUID, NR_PFNS, Budget(1 << 20), directory=folder)
    epoch = part(8, 0, {CONTEXT: b"registers", DEVICES: QEMU, ZERO: [(5).to_bytes(8, "little")]})
    replica.admit(epoch)
    replica.commit(epoch, DigestKey(bytes(32)))
    return replica


def manifest_of(replica: Replica) -> Path:
    assert replica.files is not None
    return replica.files.manifest


def unfinished(folder: Path, epoch: int = 8) -> None:
    FailoverLog(OwnershipStore(folder)).begin(
        FailoverRecord(UUID, "web", "192.0.2.1", 2, epoch, FailoverPhase.FEEDING, boot_id())
    )


def test_resume_with_manifest_starts_image(tmp_path: Path) -> None:
    replica = committed(tmp_path)
    replace(KEPT, populated=bytes(replica.populated)).write(manifest_of(replica))
    unfinished(tmp_path)
    restorer = Restorer()
    done = worker(tmp_path, restorer).resume()
    assert done == GuestStarted(9)
    assert restorer.started == [(INFO.in_term(2), 8, b"registers", QEMU, bytes(4096))]
    assert restorer.static == b"static"
    assert not manifest_of(replica).exists()
    replica.close()


@pytest.mark.parametrize("spoil", ["epoch", "size", "none"])
def test_resume_with_mismatched_image_fails(tmp_path: Path, spoil: str) -> None:
    replica = committed(tmp_path)
    replace(KEPT, populated=bytes(replica.populated)).write(manifest_of(replica))
    unfinished(tmp_path, epoch=9 if spoil == "epoch" else 8)
    if spoil == "size":
        (tmp_path / f"{UUID}.image").write_bytes(b"")
    if spoil == "none":
        manifest_of(replica).unlink()
    restorer = Restorer()
    done = worker(tmp_path, restorer).resume()
    assert isinstance(done, StartFailed)
    assert done.text == "nothing is here"
    assert restorer.started == []
    if spoil != "size":
        replica.close()


def test_admit_removes_manifest(tmp_path: Path) -> None:
    KEPT.write(ImageFiles(tmp_path, UUID).manifest)
    replica = committed(tmp_path)
    assert not manifest_of(replica).exists()
    replica.close()
