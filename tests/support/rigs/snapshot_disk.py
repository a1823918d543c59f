"""A host's system disk that can be rolled back. Unlike a copy of its files, a snapshot keeps their identities."""

from __future__ import annotations

from pathlib import Path

from checkpointd.util.closing import Closing
from tests.support.harness.prerequisites import failure_of, missing, skip_if
from tests.support.rigs.machines import run

SIZE = "1G"  # sparse; an undo log needs ample free space


class SnapshotDisk(Closing):
    """An ext4 file system on a loop device, mounted until close(). Skips the test if that is not possible."""

    def __init__(self, path: Path) -> None:
        skip_if(missing("mkfs.ext4", "fsfreeze"))
        self._path, self._image, self._snapshot = path, path.with_suffix(".img"), path.with_suffix(".snapshot")
        path.mkdir()
        run("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", str(self._image), SIZE)
        skip_if(failure_of("mount", "-o", "loop,noinit_itable", self._image, path))
        path.chmod(0o700)

    def take_snapshot(self) -> None:
        run("fsfreeze", "--freeze", str(self._path))
        try:
            run("cp", "--sparse=always", str(self._image), str(self._snapshot))
        finally:
            run("fsfreeze", "--unfreeze", str(self._path))

    def roll_back(self) -> None:
        """Replace the content with the snapshot. The host must be off."""
        self.close()
        run("mount", "-o", "loop,noinit_itable", str(self._snapshot), str(self._path))

    def close(self) -> None:
        run("umount", "--lazy", str(self._path))
