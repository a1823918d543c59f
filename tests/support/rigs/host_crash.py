"""Turns the end of an embedded guest's processes into a crash of its host."""

from __future__ import annotations

import json
import zlib
from functools import partial
from pathlib import Path

from checkpointd.devices.block.statx import file_id
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.util import atomic, codec
from tests.support.harness.files import find_files


def change_logs(directory: Path) -> list[ChangeLog]:
    """Return the change logs of all guests and namespaces below a directory."""
    return [ChangeLog(path.parents[1], *path.stem.split(".")) for path in find_files(directory, "*.changes")]


def move_to_earlier_boot(directory: Path, *, sampled: bool = True) -> None:
    """Give the change logs below a directory another boot ID, so that the kernel shows no later write to their volumes.
    `sampled`: False is the same as if the guest had overwritten each sample.
    """
    for path in find_files(directory, "*.changes"):
        stored = json.loads(
            path.read_bytes().rpartition(b"\n")[0]
        )  # not decoded, so that it keeps its release's layout
        stored["record"]["stamp"]["boot"] = "an earlier boot"
        if not sampled:
            stored["record"]["samples"] = []
        atomic.put(path.parent, path.name, partial(_content, stored))


def _content(stored: dict[str, object], fd: int) -> bytes:
    body = codec.dumps(stored | {"file": file_id(fd)})
    return b"%s\n%08x" % (body, zlib.crc32(body))
