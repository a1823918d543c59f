"""Instruments a daemon that has this directory in PYTHONPATH: counts its volume traffic, and disables the scrub.

Each read of a volume and each frame of disk data appends a line, `read BYTES` or `sent BYTES`, to the file DISK_METER.
DISK_METER_PLANT=1 plants a bug: the old primary forgets its dirty regions when it becomes the secondary.
"""

from __future__ import annotations

import os
from typing import Any


def _count(what: str, nbytes: int) -> None:
    with open(os.environ["DISK_METER"], "a", encoding="ascii") as meter:
        meter.write(f"{what} {nbytes}\n")


def _meter_reads(name: str) -> None:
    original = getattr(os, name)

    def read(fd: int, *arguments: Any) -> Any:
        result = original(fd, *arguments)
        if os.readlink(f"/proc/self/fd/{fd}").endswith(".disk"):
            _count("read", result if isinstance(result, int) else len(result))
        return result

    setattr(os, name, read)


def _install() -> None:
    from checkpointd.devices.block.tracking.change_log import ChangeLog
    from checkpointd.devices.block.tracking.storage_probe import StorageProbe
    from checkpointd.primary.disk.capture import DiskCapture
    from checkpointd.primary.disk.scrub import Findings

    take, reopen = DiskCapture.take, ChangeLog.reopen

    def metered_take(*arguments: Any) -> int:
        nbytes = take(*arguments)
        _count("sent", nbytes)
        return nbytes

    def forgetful_reopen(*arguments: Any) -> Any:
        baseline = reopen(*arguments)
        return baseline and baseline._replace(dirty=bytes(len(baseline.dirty)))

    _meter_reads("pread")
    _meter_reads("preadv")
    DiskCapture.take = metered_take  # type: ignore[method-assign, assignment]  # the meter
    DiskCapture.scrub = lambda *_, **__: Findings([], [])  # type: ignore[method-assign]  # not part of a resync
    StorageProbe.test = lambda *_: None  # type: ignore[method-assign]  # neither is this
    if os.environ.get("DISK_METER_PLANT"):
        ChangeLog.reopen = forgetful_reopen  # type: ignore[method-assign, assignment]  # the plant


if "DISK_METER" in os.environ:
    _install()
    del os.environ["PYTHONPATH"]  # processes that the daemon starts are not instrumented
