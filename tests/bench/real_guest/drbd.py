"""Replicates the guest's drive with the DRBD 8.4 of dom0's kernel, with protocol C and otherwise default options."""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.support.lab import image
from tests.support.lab.database import DRIVE, SUITE
from tests.support.lab.machine import Machine
from tests.support.lab.requirements import run

DEVICE = "/dev/drbd0"
METADATA_BYTES = 1 << 20  # at the end of the drive; enough for one of 30 GiB
PORT = 7789
STOP = f"[ ! -e {DEVICE} ] || drbdsetup-84 down guest"
_START = f"""
set -e
modprobe drbd usermode_helper=/bin/true
drbdmeta --force 0 v08 {DRIVE} internal create-md
drbdsetup-84 new-resource guest
drbdsetup-84 new-minor guest 0 0
drbdsetup-84 attach 0 {DRIVE} {DRIVE} internal
"""
_AWAIT = "until grep -q {} /proc/drbd; do sleep 0.2; done"


def start(primary: Machine, secondary: Machine) -> None:
    """Connect the hosts' drives, which must be equal, and provide DEVICE on `primary`. Raises LabError."""
    with tempfile.TemporaryDirectory() as directory:
        source = f"deb {image.archive()} {SUITE} main"
        run("mmdebstrap", "--variant=extract", "--include=drbd-utils", SUITE, directory, source)
        programs = [next(Path(directory).rglob(name)) for name in ("drbdmeta", "drbdsetup-84")]
        for host, peer in ((primary, secondary), (secondary, primary)):
            host.put("/usr/local/sbin", *programs)
            host.ssh(f"{_START}drbdsetup-84 connect guest {host.address}:{PORT} {peer.address}:{PORT} --protocol=C")
    primary.ssh(f"{_AWAIT.format('cs:Connected')}; drbdsetup-84 new-current-uuid 0 --clear-bitmap")
    primary.ssh(f"{_AWAIT.format('UpToDate/UpToDate')}; drbdsetup-84 primary 0")


def is_replicating(primary: Machine) -> bool:
    return "cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C" in primary.ssh("cat /proc/drbd").out
