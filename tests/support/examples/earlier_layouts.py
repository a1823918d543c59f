"""State as three commits before release 0.3.0 wrote it, each in its own layout of state version 1.

COMMIT.json           that commit's recording of state_examples.py
COMMIT-replicas.json  files that its DiskStore has left at a crash, and the epoch and volumes that it recovers from them
"""

from __future__ import annotations

import base64
import json
import zlib
from pathlib import Path
from typing import NamedTuple

from checkpointd.devices.block.journal_superblock import EpochId
from tests.support import DATA

COMMITS = ("7c8e7b8b", "9b8cdefe", "6eb4efde")  # oldest first

_DIRECTORY = DATA / "earlier_layouts"


def recorded(commit: str) -> dict[str, bytes]:
    return {name: text.encode() for name, text in json.loads((_DIRECTORY / f"{commit}.json").read_bytes()).items()}


class Replica(NamedTuple):
    """The files of a replica with the disks xvda and xvdb, whose journal is disks/guest.journal."""

    files: dict[str, str]  # compressed, by path
    epoch: EpochId
    sha256: dict[str, str]  # of each volume at that epoch

    def write(self, directory: Path) -> None:
        for name, content in self.files.items():
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_bytes(zlib.decompress(base64.b64decode(content)))


def replicas() -> dict[str, Replica]:
    """Return each recorded replica, by its commit and the moment of the crash."""
    return {
        f"{commit}-{name}": Replica(each["files"], EpochId(*each["epoch"]), each["sha256"])
        for commit in COMMITS
        for name, each in json.loads((_DIRECTORY / f"{commit}-replicas.json").read_bytes()).items()
    }
