"""An engine that advances to one step of an epoch, prints a line, and waits there to be killed.

python engine_at.py DOMID RUN_DIR attached|asked|suspended|harvested|resumed
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, ffi, lib, open_libs
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.native import Bitmap

ALL = UnsafeOptions(disk=True, output=True, untested=False)
SUSPEND_TIMEOUT = 300 * 10**9  # ns; emulation next to other hosts is slow
ASKED = 30 * 10**9  # ns for which the supervisor polls for a late suspend


def engine(domid: int, run_dir: Path, step: str) -> None:
    domain = XenHypervisor(run_dir, ALL).attach(domid)
    table: Any = ffi.cast("struct ck_hypervisor *", domain.table)
    if step != "attached":
        domain.enable_dirty_log()
    if step == "asked":
        # The first step of a checkpoint, without waiting for the suspend.
        assert domain._asked is not None
        domain._asked.memory[:] = ASKED.to_bytes(8, sys.byteorder)
        Xenstore(open_libs()).write(f"/local/domain/{domid}/control/shutdown", "suspend")
    elif step != "attached":
        check(table.suspend(table.domain, SUSPEND_TIMEOUT), "suspend")
    if step in ("harvested", "resumed"):
        bitmap = Bitmap(domain.info.nr_pfns)
        harvested = ffi.cast("struct ck_bitmap *", bitmap.address)
        check(table.harvest(table.domain, harvested, lib.CK_HARVEST_FINAL | lib.CK_HARVEST_CLEAN), "harvest")
    if step == "resumed":
        check(table.resume(table.domain), "resume")
    sys.stdout.write("there\n")
    sys.stdout.flush()
    signal.pause()


if __name__ == "__main__":
    engine(int(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])
