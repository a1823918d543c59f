"""Runs in dom0: `meter.py DOMID` prints one sample for each line of its input.

A sample is dom0's clock, the CPU time of dom0, and that of the guest, all in nanoseconds.
"""

from __future__ import annotations

import sys
import time

from checkpointd.hypervisor.xen.core.lib import check, ffi, lib, open_libs


def main(guest: int) -> None:
    libs, info = open_libs(), ffi.new("struct xen_dominfo *")

    def cpu_time(domid: int) -> int:
        check(lib.xen_domain_state(libs, domid, info), f"cannot query domain {domid}")
        return int(info.cpu_time)

    for _ in sys.stdin:
        sys.stdout.write(f"{time.monotonic_ns()} {cpu_time(0)} {cpu_time(guest)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(int(sys.argv[1]))
