"""The file that is an embedded guest's disk."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.embedded import volume
from checkpointd.util.errors import HypervisorError

UUID = "52711497-9e5c-4eab-89d3-53cc7c821686"


def test_read_only_volume_raises_hypervisor_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, original = volume.make(tmp_path, UUID, volume.BLOCK), os.open

    def read_only(name: Path, flags: int, *arguments: Any, **options: Any) -> int:
        if name == path and flags & os.O_RDWR:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), name)
        return original(name, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", read_only)
    with pytest.raises(HypervisorError, match="Read-only file system"):
        volume.prepare_boot(tmp_path, UUID, volume.BLOCK)
    with pytest.raises(HypervisorError, match="Read-only file system"):
        volume.EmbeddedVolume(tmp_path, UUID, volume.BLOCK, tmp_path)
