"""The storage faults of the rigs take effect, and end."""

from __future__ import annotations

import errno
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.rigs.faulty_storage import FaultyStorage
from tests.support.rigs.machines import run
from tests.support.rigs.namespace_cluster import in_box


@pytest.mark.slow
@in_box()
def test_faulty_storage_fails_fills_and_hangs_until_repaired(tmp_path: Path) -> None:
    disk, other = tmp_path / "fs" / "a.disk", tmp_path / "fs" / "other"
    run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=1m", "disk", str(disk.parent))
    with closing(FaultyStorage(disk.parent, "*.disk")) as storage:
        storage.fail()
        other.write_text("one")
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            disk.write_text("one")
        storage.repair()

        storage.fill()
        with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
            disk.write_text("one")
        storage.repair()

        storage.hang()
        writer = subprocess.Popen(["cp", other, disk])
        with pytest.raises(subprocess.TimeoutExpired):
            writer.wait(0.5)
        storage.repair()
        assert (writer.wait(), disk.read_text()) == (0, "one")
    run("umount", str(disk.parent))
