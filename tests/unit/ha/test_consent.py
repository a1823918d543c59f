"""Consent to destroy a volume names its data, covers nothing else, and is used once."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_commands, ownership_overrides
from checkpointd.devices.block import allocation
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.proof import LossProof
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.volume import identity
from checkpointd.ha import consent, containment, start_gate
from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.disk import Write, replica
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.store import DiskStore
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain_info import ArbiterKind, DiskLineage, DomainInfo, HostIdentity
from checkpointd.util.errors import OwnershipError, SplitBrainError, StateError, VolumeError
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost


@pytest.fixture
def host(tmp_path: Path) -> OwnedHost:
    made = OwnedHost(tmp_path)
    made.image.write_bytes(b"d" * 4 * SIZE)  # larger than the samples
    os.utime(made.image, (0, 0))  # so that a write within one tick of the kernel's clock is later
    made.boot()
    return made


def begin_session(host: OwnedHost, generation: str = "unrelated", **others: Path) -> None:
    paths = {"xvda": host.image, **others}
    info = DomainInfo(WEB, 4, "web", 1, 1, "fake", HostIdentity("boot", 1, 1), disks=dict.fromkeys(paths, SIZE))
    hello = Mock(info=info, generations=(generation,), term=1, first_epoch=1, arbiter=ArbiterKind.PAIR, colo=False)
    hello.disks = DiskLineage()
    check = OverwriteCheck(host.records, Mock(creates_volumes=True, volume_paths=lambda _: paths), WEB)
    with closing(GuestDisks(WEB, host.state_dir, SIZE, Budget(SIZE), lambda _: paths, undo_limit=0)) as disks:
        assert check.begin(hello, "192.0.2.1", disks, {}) is None


def discard(host: OwnedHost) -> None:
    ownership_overrides.discard(host.guest)


def write_unsampled_sector(path: Path) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"new", 4 * SIZE - 3)


def write_and_reset_time(path: Path) -> None:
    path.write_bytes(b"n" * 4 * SIZE)
    os.utime(path, (0, 0))


def replace_by_copy(path: Path) -> None:
    os.replace(shutil.copy2(path, path.with_suffix(".copy")), path)


def test_consent_admits_one_session(host: OwnedHost) -> None:
    with pytest.raises(SplitBrainError):
        begin_session(host)
    discard(host)
    host.image.chmod(0o640)  # not a change of content
    begin_session(host)
    with pytest.raises(SplitBrainError):
        begin_session(host, "another")


@pytest.mark.parametrize("change", [write_unsampled_sector, write_and_reset_time, replace_by_copy])
def test_consent_is_void_after_a_change(host: OwnedHost, change: Callable[[Path], None]) -> None:
    discard(host)
    change(host.image)
    with pytest.raises(SplitBrainError):
        begin_session(host)
    assert ownership_overrides.losses(host.guest)
    discard(host)
    begin_session(host)


def test_consent_covers_no_other_volume_and_no_other_check(host: OwnedHost) -> None:
    other = host.state_dir / "other"
    other.write_bytes(b"o" * SIZE)
    discard(host)
    with host.image.open("ab"), pytest.raises(VolumeError, match="is in use"):
        begin_session(host)
    with pytest.raises(SplitBrainError, match="/other"):
        begin_session(host, xvdb=other)


def write(host: OwnedHost) -> None:
    write_unsampled_sector(host.image)


def test_consent_that_ends_while_the_volumes_are_being_opened_admits_no_session(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(GuestDisks, "_resize_journal", lambda _: write(host))
    discard(host)
    with pytest.raises(SplitBrainError):
        begin_session(host)


def replace_volume(host: OwnedHost) -> None:
    replace_by_copy(host.image)


def end_term(host: OwnedHost) -> None:
    host.change(lambda old: old.in_term(2))


@pytest.fixture
def standby(tmp_path: Path) -> OwnedHost:
    made = OwnedHost(tmp_path)
    made.image.write_bytes(bytes(4 * SIZE))
    made.stand_by()
    with made.replica(Write("xvda", 0, 4096, b"r" * 4096)):
        made.change(Ownership.without_replica)
    os.utime(made.image, (0, 0))
    return made


@pytest.mark.parametrize("event", [write, replace_volume, end_term])
def test_session_refused_while_the_volumes_are_being_opened_keeps_the_journal(
    standby: OwnedHost, event: Callable[[OwnedHost], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = journal_of(standby.state_dir, WEB)
    before = journal.read_bytes()
    monkeypatch.setattr(GuestDisks, "_resize_journal", lambda _: event(standby))
    discard(standby)
    with pytest.raises((SplitBrainError, StateError, VolumeError)):
        begin_session(standby)
    assert journal.read_bytes() == before


def test_data_written_during_the_reset_of_a_session_that_ends_needs_another_consent(
    standby: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_store(*arguments: Any, **options: Any) -> None:
        write(standby)
        DiskStore(*arguments, **options).close()
        raise StateError("The session has ended.")

    discard(standby)
    with monkeypatch.context() as patch:
        patch.setattr(replica, "DiskStore", open_store)
        with pytest.raises(StateError, match="has ended"):
            begin_session(standby, "first")
    with pytest.raises(SplitBrainError):
        begin_session(standby, "first")


@pytest.mark.parametrize("discarded", [False, True], ids=["blank", "discarded"])
def test_assigned_volume_written_while_it_is_being_opened_admits_no_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, discarded: bool
) -> None:
    host = OwnedHost(tmp_path)
    host.image.write_bytes((b"d" if discarded else b"\0") * 4 * SIZE)
    os.utime(host.image, (0, 0))
    ownership_overrides.assign(host.records, WEB, host.image)
    if discarded:
        ownership_overrides.discard(host.guest)
    monkeypatch.setattr(GuestDisks, "_resize_journal", lambda _: write(host))
    with pytest.raises(SplitBrainError):
        begin_session(host)


def test_discard_of_inactive_volume_is_void(host: OwnedHost) -> None:
    aside = host.image.rename(host.state_dir / "aside")
    ownership_overrides.discard(host.guest)
    aside.rename(host.image)
    with pytest.raises(SplitBrainError):
        begin_session(host)


def test_discard_after_write_during_the_prompt_is_refused(host: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership_overrides.StoredGuest, "running", lambda *_: None)
    plan, before = ownership_commands.plan_discard(host.state_dir / "run", host.state_dir, WEB, None), host.record
    write_unsampled_sector(host.image)
    with pytest.raises(OwnershipError, match="has just changed"):
        plan.execute()
    assert host.record == before


def test_proof_for_another_volume_destroys_nothing(host: OwnedHost) -> None:
    replaced = LossProof({str(host.image): identity(host.image)})
    replace_by_copy(host.image)
    not_temporary = containment.prove_temporary(WEB, start_gate.probe("xvda", host.image))
    for proof in (replaced, not_temporary, LossProof({str(host.image): ""})):
        with pytest.raises(VolumeError, match="not the volume that was checked"):
            allocation.remove(host.image, proof)
        with pytest.raises(VolumeError, match="not the volume that was checked"):
            allocation.rename(host.image, host.state_dir / "new", proof)
        disks = GuestDisks(WEB, host.state_dir, SIZE, Budget(SIZE), lambda _: {"xvda": host.image}, undo_limit=0)
        with closing(disks), pytest.raises(VolumeError, match="not the volume that was checked"):
            disks.begin(Mock(disks={"xvda": SIZE}), 1, 1, proof)
    assert host.image.exists()


def assign(host: OwnedHost) -> None:
    ownership_overrides.assign(host.records, WEB, host.image)


def refuse_session(host: OwnedHost) -> None:
    with pytest.raises(SplitBrainError):
        begin_session(host)


@pytest.mark.parametrize("role", [OwnedHost.stand_by, lambda host: host.protect(port=0)], ids=["standby", "owner"])
@pytest.mark.parametrize("enter_in_record", [assign, refuse_session])
def test_forced_start_boots_no_replacement_until_it_is_accepted(
    host: OwnedHost,
    role: Callable[[OwnedHost], None],
    enter_in_record: Callable[[OwnedHost], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ownership_overrides.StoredGuest, "running", lambda *_: None)
    role(host)
    replace_by_copy(host.image)
    enter_in_record(host)
    ownership_overrides.standalone(host.guest, host.state_dir / "run")
    with pytest.raises(OwnershipError, match="disk accept web --disk xvda"):
        host.boot()
    accepted = ownership_overrides.volumes_to_accept(host.guest, {"xvda": host.image}, "xvda")
    ownership_overrides.accept_disk(host.guest, accepted)
    host.boot()


@pytest.mark.parametrize("growth", [0, 1 << 20])
def test_block_device_that_was_extended_has_other_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, growth: int
) -> None:
    """Its write counter does not change, and the added part may have data between the samples."""
    monkeypatch.setattr(write_evidence, "stamp", lambda _: write_evidence.Stamp("boot", 0))
    monkeypatch.setattr(Path, "is_block_device", lambda _: True)
    (volume := tmp_path / "volume").write_bytes(bytes(4 << 20))
    before = write_evidence.content_id(volume)
    os.truncate(volume, (4 << 20) + growth)
    assert write_evidence.has_content(volume, before) == (not growth)


@pytest.mark.parametrize("failing", [0, 1, write_evidence.CONTENT_SAMPLES, write_evidence.CONTENT_SAMPLES + 1])
def test_consent_after_one_read_error_stays_valid(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    """`failing` counts the reads of the consent, and then those of its check."""
    reads, preadv = count(), os.preadv

    def read(*arguments: Any) -> int:
        if next(reads) == failing:
            raise OSError(errno.EIO, "it is broken")
        return preadv(*arguments)

    monkeypatch.setattr(os, "preadv", read)
    assert consent.is_valid(consent.to_destroy(host.image, identity(host.image), "xvda"))
    assert next(reads) > failing
