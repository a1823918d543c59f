"""Exports committed replicas as Xen migration streams, for `checkpointd stream` (--keep-images).

A file has the guest's memory and registers, but no device model state. It is written before a replica is dropped,
before the daemon exits, and before a promotion, which it delays. None is written during replication, because that would
delay acks.
"""

from __future__ import annotations

import os
from pathlib import Path

from checkpointd.secondary.replica.replica import ImageState, Replica
from checkpointd.util.fs import make_private_directory
from checkpointd.wire.stream.file_io import replacing
from checkpointd.wire.stream.writer import write_image


class ImageExporter:
    """Keeps one file for each guest, <uuid>.<epoch>.xen, and a link <uuid>.latest that names it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def export(self, uuid: str, static_records: bytes, replica: Replica) -> Path | None:
        """Write the replica's committed epoch to a file in place of the last one, and return its path. Return None if
        there is no complete epoch. Raises OSError, StreamError or UsageError.
        """
        if replica.state is not ImageState.COMPLETE:
            return None
        make_private_directory(self._directory)
        path = self._directory / f"{uuid}.{replica.epoch}.xen"
        link = self._directory / f"{uuid}.latest"
        old = link.resolve()  # written by this process or an earlier one
        if old == path.resolve() and path.exists():
            return path  # epoch numbers are never reused
        with replacing(str(path)) as file:
            write_image(file, static_records, replica.pages(), replica.context)
        new_link = self._directory / f"{uuid}.latest.new"
        new_link.unlink(missing_ok=True)
        new_link.symlink_to(path.name)
        os.replace(new_link, link)
        if old.parent == path.parent.resolve() and old.match(f"{uuid}.*.xen") and old.name != path.name:
            old.unlink(missing_ok=True)  # an operator may have moved it
        return path
