"""The probe of a raw file. tests/system/uml/inside/test_failed_storage.py has real faults, and block devices."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.storage_probe import StorageProbe


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    (path := tmp_path / "volume").write_bytes(b"x" * 8192)
    os.utime(path, ns=(0, 0))  # so that any write changes the modification time
    return path


def test_probe_changes_neither_content_nor_times(volume: Path) -> None:
    before, probe = write_evidence.stamp(volume), StorageProbe("volume", volume)
    assert (probe.test(), probe.test()) == (None, None)
    assert (write_evidence.stamp(volume), volume.read_bytes()) == (before, b"x" * 8192)


def test_probe_flushes_only_an_idle_volume(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_evidence, "flush", Mock(side_effect=OSError(errno.EIO, "")))
    probe = StorageProbe("volume", volume)
    probe.test()
    volume.write_bytes(b"y" * 8192)
    assert probe.test() is None
    assert (problem := probe.test())
    assert problem.code == "volume-io-error"


def test_probe_without_descriptors_is_no_evidence(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_evidence, "sample", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    with pytest.raises(OSError, match="Too many"):
        StorageProbe("volume", volume).test()
