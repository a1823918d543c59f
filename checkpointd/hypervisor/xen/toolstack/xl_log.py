"""Reads the log of xl's monitor process, which is the only trace of a crash that this process has handled."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.xen.core.lib import lib

DIRECTORY: Final = Path("/var/log/xen")

# A monitor that restarts its domain continues the same log.
_EVENT: Final = re.compile(rb"^(?:Waiting for domain |Domain \d+ has shut down, reason code (\d+) )", re.MULTILINE)


def has_crashed(name: str, since: float) -> bool:
    """Return whether the last event of the guest `name` is a crash, logged after the Unix time `since`."""
    for file in (f"xl-{name}.log", f"xl-{name}--incoming.log"):  # of `xl create`, and of `xl migrate-receive`
        with suppress(OSError):
            path = DIRECTORY / file
            codes = _EVENT.findall(path.read_bytes()) if path.stat().st_mtime >= since else []
            if codes and codes[-1] and int(codes[-1]) in (lib.XEN_SHUTDOWN_CRASH, lib.XEN_SHUTDOWN_WATCHDOG):
                return True
    return False
