"""The guests, methods and loads of the benchmark, and which of their combinations a run measures."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from tests.bench.real_guest import drbd
from tests.support.lab.database import DATABASE, VIRTIO_DATABASE
from tests.support.lab.guests import DISK

PVH, VIRTIO, HVM, MINIMAL_HVM, BUSY = "PVH", "virtio", "HVM", "minimal HVM", "busy"
MIRRORED, ON_DRBD = "mirrored", "on DRBD"  # each runs the database and WORKLOADS
_MEMORY = "memory = 320"  # for WORKLOADS; `xz -6` alone needs 94 MiB
GUESTS = {
    PVH: DATABASE,
    VIRTIO: VIRTIO_DATABASE,
    HVM: replace(DATABASE, hvm=True),
    MINIMAL_HVM: replace(
        DATABASE,
        hvm=True,
        settings='vga = "none"\nvnc = 0',
        vif=f"{DATABASE.vif},type=vif",
        parameters="i8042.nokbd i8042.noaux",
    ),
    **dict.fromkeys((BUSY, MIRRORED), replace(VIRTIO_DATABASE, settings=_MEMORY)),
    ON_DRBD: replace(VIRTIO_DATABASE, settings=f'{_MEMORY}\ndisk = ["format=raw,vdev={DISK},target={drbd.DEVICE}"]'),
}
METHODS = UNPROTECTED, DEFAULT, FIXED, COLO = "unprotected", "default", "100 ms", "COLO"
DISKS, DRBD = "disks", "DRBD"  # both replicate only the disk
SUSPEND_ONLY, XL_REMUS = "suspend only", "xl remus"  # baselines at 100 ms; neither buffers output or replicates disks
IDLE, INSIDE = "idle", "pgbench inside"
TRANSACTION, STATEMENTS, HTTPS, SSH, DOWNLOAD = "one request", "by statement", "HTTPS", "SSH login", "download"
THREADS, JOB = "one request, 1,000 idle threads", "one request, beside a CPU-bound job"
# The numbers of clients, by load. Loads that open connections come last, because they make COLO fall back to Remus.
CLIENTS = {
    IDLE: (0,),
    INSIDE: (4,),
    THREADS: (1,),
    **dict.fromkeys((TRANSACTION, STATEMENTS, HTTPS), (1, 4, 32)),
    **dict.fromkeys((SSH, DOWNLOAD), (1,)),
}
LOADS = [(load, clients) for load, counts in CLIENTS.items() for clients in counts]
COST_LOADS = [(IDLE, 0), (INSIDE, 4), (TRANSACTION, 4)]  # for which the cost of a checkpoint is reported
# For which the two recommended types of guest are compared.
TYPE_LOADS = [(TRANSACTION, 1), (THREADS, 1), (JOB, 1), (TRANSACTION, 4), (STATEMENTS, 1), (INSIDE, 4)]
# The programs of the script `workload`, each with the unit of its rate, and the work that makes one such unit.
WORKLOADS = {
    "xz": ("KiB/s", 1 << 10),
    "Node.js": ("strings/ms", 1000),
    "1,000 threads": ("requests/s", 1),
    "file copy": ("MiB/s", 1 << 20),
}
BATCH_JOBS = "xz", "Node.js"  # are also measured without a client, which sends its only request at the end
MIRROR_LOADS = [(TRANSACTION, 1), (JOB, 1), (TRANSACTION, 4), (INSIDE, 4), ("xz", 0), ("file copy", 1)]


class Case(NamedTuple):
    guest: str
    method: str
    load: str
    clients: int


# In the order of a run. An HVM guest differs only in the cost of a checkpoint, and has no COLO mode.
CASES = [
    *(Case(PVH, UNPROTECTED, *load) for load in LOADS),
    *(Case(PVH, SUSPEND_ONLY, *load) for load in COST_LOADS),
    *(Case(PVH, method, *load) for method in (DEFAULT, FIXED, COLO) for load in LOADS),
    *(Case(PVH, XL_REMUS, *load) for load in COST_LOADS),  # last, because it cannot be stopped cleanly
    *(Case(VIRTIO, method, *load) for method in (UNPROTECTED, DEFAULT) for load in TYPE_LOADS),
    *(Case(guest, method, *load) for guest in (HVM, MINIMAL_HVM) for method in (DEFAULT, FIXED) for load in COST_LOADS),
    *(Case(BUSY, method, load, 1) for method in (UNPROTECTED, DEFAULT) for load in WORKLOADS),
    *(Case(BUSY, DEFAULT, load, 0) for load in BATCH_JOBS),
    *(Case(MIRRORED, UNPROTECTED, load, clients or 1) for load, clients in MIRROR_LOADS),
    *(Case(*replicated, *load) for replicated in ((MIRRORED, DISKS), (ON_DRBD, DRBD)) for load in MIRROR_LOADS),
]
