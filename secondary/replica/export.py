"""Saves committed replicas as plain files in Xen's own stream format, for `checkpointd stream` (option keep-images).

Such a file has the guest's memory and registers. The state of a device model has no place in it.

A file is written before a replica is dropped, before the daemon ends, and before an activation, which is delayed by the
time it takes to write the guest's memory. None is written while epochs come: they would not be acked meanwhile.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd.secondary.replica.replica import ReplicaState
from checkpointd.stream.files import replacing
from checkpointd.stream.writer import write_image
from checkpointd.util.fs import make_private_directory

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.secondary.replica.replica import Replica


class ImageExporter:
    """Keeps one file for each guest, <uuid>.<epoch>.xen, and a link <uuid>.latest that names it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def keep(self, uuid: str, static_records: bytes, replica: Replica) -> Path | None:
        """Write the committed epoch to a file, and return that; None: no epoch is committed. Raises OSError,
        StreamError, UsageError.
        """
        if replica.state is not ReplicaState.WHOLE:
            return None
        make_private_directory(self._directory)
        path = self._directory / f"{uuid}.{replica.epoch}.xen"
        link = self._directory / f"{uuid}.latest"
        old = link.resolve()  # written by this process or an earlier one
        if old == path.resolve() and path.exists():
            return path  # no epoch's number is used twice
        with replacing(str(path)) as file:
            write_image(file, static_records, replica.pages(), replica.context)
        new_link = self._directory / f"{uuid}.latest.new"
        new_link.unlink(missing_ok=True)
        new_link.symlink_to(path.name)
        os.replace(new_link, link)
        if old.parent == path.parent.resolve() and old.match(f"{uuid}.*.xen") and old.name != path.name:
            old.unlink(missing_ok=True)  # somebody may have taken it away
        return path
