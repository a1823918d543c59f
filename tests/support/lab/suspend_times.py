"""Runs in dom0: `suspend_times.py DOMID` prints "ready", and then the seconds of each of the domain's suspends.

It polls Xen, so a single result may be wrong by the poll interval, in either direction.
"""

from __future__ import annotations

import sys
import time

from checkpointd.hypervisor.xen.core.lib import check, ffi, lib, open_libs

REST = 9  # delay between two polls, in multiples of the duration of one, so that polling takes a tenth of any CPU
CALIBRATION_POLLS = 50  # timed to find the duration of one


def main(domid: int) -> None:
    libs, info = open_libs(), ffi.new("struct xen_dominfo *")

    def is_suspended() -> bool:
        check(lib.xen_domain_state(libs, domid, info), f"cannot query domain {domid}")
        return bool(lib.xen_is_suspended(info))

    started = time.monotonic()
    for _ in range(CALIBRATION_POLLS):
        is_suspended()
    interval = REST * (time.monotonic() - started) / CALIBRATION_POLLS
    sys.stdout.write("ready\n")
    while True:
        sys.stdout.flush()
        while not is_suspended():
            time.sleep(interval)
        since = time.monotonic()
        while is_suspended():
            time.sleep(interval)
        sys.stdout.write(f"{time.monotonic() - since}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
