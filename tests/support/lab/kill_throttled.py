"""Runs in dom0: `kill_throttled.py DOMID PID` kills an engine during a long suspend of its guest, and prints the
seconds until the guest runs again.
"""

from __future__ import annotations

import os
import signal
import sys
import time

from checkpointd.hypervisor.xen.core.lib import check, ffi, lib, open_libs

LONG = 0.15  # s; several times a checkpoint's copy
POLL = 0.01  # s; shorter than the guest's run between two suspends


def main(domid: int, engine: int) -> None:
    libs, info = open_libs(), ffi.new("struct xen_dominfo *")

    def is_suspended() -> bool:
        time.sleep(POLL)
        check(lib.xen_domain_state(libs, domid, info), f"cannot query domain {domid}")
        return bool(lib.xen_is_suspended(info))

    running_at = time.monotonic()
    while time.monotonic() - running_at < LONG:
        if not is_suspended():
            running_at = time.monotonic()
    os.kill(engine, signal.SIGKILL)
    killed_at = time.monotonic()
    while is_suspended():
        pass
    sys.stdout.write(f"{time.monotonic() - killed_at:.2f}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
