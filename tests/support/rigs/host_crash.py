"""Turns the end of an embedded guest's processes into a crash of its host."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from checkpointd.devices.block.tracking.change_log import ChangeLog
from tests.support.harness.files import find_files


def change_logs(directory: Path) -> list[ChangeLog]:
    """Return the change logs of all guests and namespaces below a directory."""
    return [ChangeLog(path.parents[1], *path.stem.split(".")) for path in find_files(directory, "*.changes")]


def move_to_earlier_boot(directory: Path, *, sampled: bool = True) -> None:
    """Give the change logs below a directory another boot ID, so that the kernel shows no later write to their volumes.
    `sampled`: False is the same as if the guest had overwritten each sample.
    """
    for log in change_logs(directory):
        record = log.load()
        assert record
        stamp = record.stamp._replace(boot="an earlier boot")
        log._store(replace(record, stamp=stamp, samples=record.samples if sampled else ()))
