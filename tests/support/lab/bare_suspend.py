"""Runs in dom0: suspends and resumes a guest periodically, and copies nothing. The baseline of every Remus engine.

    bare_suspend.py DOMID SECONDS log|none

With `log` it also cleans the dirty log in each pause. It has no mappings, and an ioreq server only with the log,
because their cost belongs to the engine. SIGTERM ends it.
"""

from __future__ import annotations

import signal
import sys
import time

from checkpointd.hypervisor.xen.core.lib import check, ffi, lib, open_libs
from checkpointd.native import Bitmap


def main(domid: int, interval: float, *, log: bool) -> None:
    stop = []
    signal.signal(signal.SIGTERM, lambda *_: stop.append(True))
    libs, made = open_libs(), ffi.new("struct xen_domain **")
    check(lib.xen_domain_new(libs, domid, 1 << 36, b"", made), "cannot attach")
    table = ffi.cast("struct ck_hypervisor *", lib.xen_domain_table(made[0]))
    bitmap = Bitmap(lib.xen_domain_nr_pfns(made[0]))
    pointer = ffi.cast("struct ck_bitmap *", bitmap.address)
    if log:
        check(lib.xen_p2m_init(made[0], False, ffi.new("uint16_t *")), "cannot create an ioreq server")
        check(lib.xen_log_start(made[0]), "cannot enable the dirty log")
    due = time.monotonic()
    while not stop:
        assert table.suspend(table.domain, 10**10) == 0
        assert not log or table.harvest(table.domain, pointer, lib.CK_HARVEST_FINAL | lib.CK_HARVEST_CLEAN) == 0
        assert table.resume(table.domain) == 0
        due = max(due + interval, time.monotonic())
        time.sleep(max(0.0, due - time.monotonic()))
    if log:
        check(lib.xen_log_off(libs, domid), "cannot disable the dirty log")
        check(lib.xen_p2m_destroy(made[0]), "cannot destroy the ioreq server")


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), log=sys.argv[3] == "log")
