"""In dom0: settings of xen-blkback."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

FEATURE_PERSISTENT = Path("/sys/module/xen_blkback/parameters/feature_persistent")


@contextmanager
def persistent_grants(*, enabled: bool) -> Iterator[None]:
    """Set whether new disks are offered persistent grants. block-checkpointd disables them for the whole host."""
    subprocess.run(["modprobe", "xen-blkback"], check=True)
    previous = FEATURE_PERSISTENT.read_text()
    FEATURE_PERSISTENT.write_text("Y" if enabled else "N")
    try:
        yield
    finally:
        FEATURE_PERSISTENT.write_text(previous)
