"""Reads the log of xl's monitor process. Once xl has destroyed a domain, only that log shows why it shut down."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.xen.core.lib import shutdown_reason
from checkpointd.util.domain_info import EndReason

DIRECTORY: Final = Path("/var/log/xen")

# From create_domain() in Xen's tools/xl/xl_vmcontrol.c. A monitor that restarts its domain continues the same log.
_EVENT: Final = re.compile(rb"^(?:Waiting for domain |Domain \d+ has shut down, reason code (\d+) )", re.MULTILINE)
_END: Final = re.compile(rb"^Domain \d+ has (?:shut down, reason code \d+ |been destroyed)", re.MULTILINE)


def _paths(name: str) -> tuple[Path, Path]:
    """Return the logs of `xl create` and of `xl migrate-receive`."""
    return DIRECTORY / f"xl-{name}.log", DIRECTORY / f"xl-{name}--incoming.log"


def modification_times(name: str) -> tuple[float, ...]:
    """Return the modification time (Unix time) of each existing xl log of the guest `name`."""
    times = []
    for path in _paths(name):
        with suppress(OSError):
            times.append(path.stat().st_mtime)
    return tuple(times)


def last_end(name: str, is_current: Callable[[float], bool]) -> EndReason | None:
    """Return why the guest `name` has shut down, if a shutdown is the last event in one of its xl logs; otherwise None.
    REBOOT thus means that xl has not created the next domain. A log is read only if `is_current` accepts its
    modification time.
    """
    for path in _paths(name):
        with suppress(OSError):
            codes = _EVENT.findall(path.read_bytes()) if is_current(path.stat().st_mtime) else []
            if codes and codes[-1] and (reason := shutdown_reason(int(codes[-1]))):
                return reason
    return None


def is_truncated(name: str) -> bool:
    """Return whether a full file system may have kept xl from logging why the last domain of guest `name` has ended."""
    for path in _paths(name):
        with suppress(OSError):
            if not os.statvfs(path).f_bavail and not _END.search(
                path.read_bytes().rpartition(b"Waiting for domain ")[2]
            ):
                return True
    return False
