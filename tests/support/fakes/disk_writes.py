"""Builds WRITES payloads as a primary sends them, and fakes the disks of a diskless guest."""

from __future__ import annotations

import struct
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from checkpointd.devices.block.regions import RegionSet
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.receive.budget import Budget
from tests.support.fakes.proof import ANY_VOLUME

IN_SYNC = (RegionSet(0, 0, b""),)  # the RESYNC of a session in which no region differs


def written(disk: int, offset: int, data: bytes, epoch: int = 1) -> bytes:
    """One record of a WRITES payload. `epoch`: in the write log's numbering."""
    return struct.pack("<IIQQQ", disk, 0, offset, len(data), epoch) + data


def zeroed(disk: int, offset: int, length: int, epoch: int = 1) -> bytes:
    """One record of a write of zeros."""
    return struct.pack("<IIQQQ", disk, 1, offset, length, epoch)


def no_disks() -> GuestDisks:
    return GuestDisks("", Path("/nowhere"), 0, Budget(0), lambda _: {}, undo_limit=0)


def no_record() -> OverwriteCheck:
    """Return an OverwriteCheck that permits every session, and stores nothing."""
    return cast(
        "OverwriteCheck",
        SimpleNamespace(
            begin=lambda hello, _address, disks, _content: disks.begin(
                hello.info, hello.term, hello.first_epoch, ANY_VOLUME
            ),
            end=lambda **_: None,
        ),
    )
