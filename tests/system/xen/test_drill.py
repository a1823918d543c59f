"""`checkpointd drill` on the standby of a protected guest. inside/test_drill_copy.py tests the copy on one host."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.util.errors import DrillAbortedError, DrillFailedError
from tests.support.lab import daemons, database, query
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.drills import COPY_POINTS, INVENTORY
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import ADDRESS, MAC, Guest
from tests.support.lab.image import VENV
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, STATUS_EVERY, Rig, RunningGuest
from tests.support.lab.switch import REMOTE_NET, Wire
from tests.support.lab.tellers import PSQL, TABLES, TELLERS, Teller, check_books

PVH = Guest("drilled", pages=256, rate=50, network=True, service=True, store=True, requests=8)
HVM = replace(PVH, hvm=True)
OPTIONS = ("--timeout", "5m", "--buffer", "64MiB")  # for a slow host with a small dom0
SLOW_HOST = {"CHECKPOINTD_TIMEOUT_FACTOR": str(daemons.TIMEOUT_FACTOR)}
PING = f"ping -c 1 -w 120 {ADDRESS}"
PROBING = "/run/checkpointd/probing"  # created by the probe of start_endless_drill()
BOOKINGS = 3  # per teller, before and after the drill
STEPS = ("created", "pages-written@20", "copied", "started", "verified", "probed", "removing")
# In the kernel's code, which starts at 16 MiB. No epoch contains it, because only the first page of each MiB can be a
# canary of the dirty log. The delta of a canary would reveal the damage before the drill does.
DAMAGED_PFN = 0x1201
# Inverts one bit in the only domain.
_DAMAGE = f"""
import ctypes, mmap
from checkpointd.hypervisor.xen.core.lib import each_domain, open_libs
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
(domid,) = (info.domain for info in each_domain(open_libs()))
domains, window = LocalXenDomains(open_libs()), mmap.mmap(-1, 2 << 20)
address = ctypes.addressof(ctypes.c_char.from_buffer(window))
domains.map_pages(domid, range({DAMAGED_PFN}, {DAMAGED_PFN + 1}), address)
window[99] ^= 1
"""


def start_drill(rig: Rig, name: str, *argv: str) -> Daemon:
    rig.b.ssh(f"rm -f {daemons.LOGS}/drill.log {PROBING}")
    return daemons.start(rig.b, "drill", "drill", name, *OPTIONS, *argv, environment=SLOW_HOST)


def drill(rig: Rig, name: str, *argv: str, code: int = 0) -> str:
    """Run a drill that must exit with `code`, and return its output."""
    command = start_drill(rig, name, *argv)
    assert command.wait(PROTECT_LIMIT) == code, command.read_log()
    return command.read_log()


def start_endless_drill(rig: Rig, name: str) -> Daemon:
    """Start a drill, and wait until its probe has reached the copy."""
    command = start_drill(rig, name, "--probe", f"{PING} && touch {PROBING} && sleep 1h")
    rig.b.ssh(f"until [ -e {PROBING} ]; do kill -0 {command.pid} || exit; sleep 2; done", timeout=PROTECT_LIMIT)
    return command


def protect(rig: Rig, guest: Guest, *argv: str) -> tuple[RunningGuest, Daemon]:
    """Create and protect a guest. A secondary must be running."""
    running = rig.create(guest)
    primary = rig.primary(running, *argv, interval="3s")
    rig.protected(running, primary)
    return running, primary


def wait_removed(rig: Rig, before: str) -> None:
    """Wait until host b has nothing that is not in the inventory `before`."""
    deadline = time.monotonic() + FAILOVER_LIMIT
    known = set(before.split()) | {"(null)"}  # a replica's domain may be dying; its domid identifies it
    while left := set(rig.b.ssh(INVENTORY).out.split()) - known:
        assert time.monotonic() < deadline, left
        time.sleep(STATUS_EVERY)


def check_no_frame_of_the_copy(rig: Rig, wire: Wire) -> None:
    assert {frame.host for frame in wire.seen(lambda frame: frame.source == MAC)} == {rig.a.name}


def test_drill_of_a_database_under_load(file_system: Path, rig: Rig, wire: Wire, tmp_path: Path) -> None:
    """The copy and the guest each write a marker. Only the guest's may reach the replica's volume."""
    ours, theirs = tmp_path / "a", tmp_path / "b"
    shutil.copyfile(file_system, ours)
    theirs.touch()
    os.truncate(theirs, database.SIZE)
    mark = "CREATE TABLE marker AS SELECT 'written by the {}'::text"
    statements = (mark.format("copy"), "CHECKPOINT", "SELECT count(*) || ' bookings' FROM booking")
    probe = f"{daemons.python_program(query)} {ADDRESS} {shlex.join(statements)}"
    with database.plugged_in(rig.a, ours), database.plugged_in(rig.b, theirs):
        rig.assign(database.UUID, database.DRIVE)
        secondary = rig.secondary()
        running = database.boot(rig, rig.a)
        wire.run(*PSQL, f"--command={TABLES}")
        primary = rig.primary(running, interval=None)
        rig.protected(running, primary)
        with ExitStack() as working:
            tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
            for teller in tellers:
                teller.wait(BOOKINGS, PROTECT_LIMIT)
            before, confirmed = rig.b.ssh(INVENTORY).out, sum(teller.confirmed for teller in tellers)
            output = drill(rig, running.guest.name, "--probe", probe, "--probe-source", f"{REMOTE_NET}.2")
            assert sum(teller.confirmed for teller in tellers) > confirmed, "the guest has stalled"
            for teller in tellers:
                teller.wait(teller.confirmed + BOOKINGS, PROTECT_LIMIT)
        assert int(re.findall(r"(\d+) bookings", output)[0]) >= confirmed
        wait_removed(rig, before)
        check_no_frame_of_the_copy(rig, wire)
        check_books(wire, [teller.confirmed for teller in tellers])
        wire.run(*PSQL, f"--command={mark.format('guest')}")  # this fails if the guest has the copy's table
        assert "protected ->" not in primary.read_log()
        primary.end()
        secondary.end()
        rig.a.ssh(f"xl destroy {running.domid}")  # the drive must be unused when it is detached
    volume = theirs.read_bytes()
    assert (volume.count(b"written by the guest") > 0, volume.count(b"written by the copy")) == (True, 0)


def test_killed_command_leaves_nothing_and_a_damaged_replica_fails(rig: Rig, wire: Wire) -> None:
    rig.make_volumes(PVH)
    rig.secondary()
    running, _ = protect(rig, PVH, "--audit-pages", "0")  # the audit would repair the damage
    before = rig.b.ssh(INVENTORY).out
    start_endless_drill(rig, PVH.name).kill()
    wait_removed(rig, before)
    rig.b.ssh(f"{VENV}/bin/python -c {shlex.quote(_DAMAGE)}", timeout=FAILOVER_LIMIT)
    assert f"Page {DAMAGED_PFN:#x} of the replica" in drill(rig, PVH.name, code=DrillFailedError.exit_code)
    assert "--drill" not in rig.b.ssh(INVENTORY).out  # the full sync adds a domain for the new replica
    check_no_frame_of_the_copy(rig, wire)
    rig.check_runs_on_a(running)


@pytest.mark.parametrize("point", [*(f"drill.{step}" for step in STEPS), *COPY_POINTS])
def test_secondary_killed_in_a_drill_leaves_nothing(rig: Rig, wire: Wire, point: str) -> None:
    rig.make_volumes(PVH)
    secondary = rig.secondary(environment={"CHECKPOINTD_FAULTS": f"{point}=kill"})
    running, _ = protect(rig, PVH)
    before = rig.b.ssh(INVENTORY).out
    drill(rig, PVH.name, "--probe", PING, code=DrillAbortedError.exit_code)
    assert secondary.wait() == 128 + 9
    wait_removed(rig, before)
    check_no_frame_of_the_copy(rig, wire)
    rig.check_runs_on_a(running)


@pytest.mark.loses_host
@pytest.mark.parametrize("guest", [pytest.param(PVH, id="pvh"), pytest.param(HVM, id="hvm")])
def test_drill_passes_and_a_failover_aborts_the_next(rig: Rig, wire: Wire, guest: Guest) -> None:
    """The guest compares its disk with its memory, so it would report a write of either copy."""
    rig.make_volumes(guest)
    secondary = rig.secondary()
    running, primary = protect(rig, guest)
    assert "has reconnected" in drill(rig, guest.name, "--probe", PING)
    command = start_endless_drill(rig, guest.name)
    check_no_frame_of_the_copy(rig, wire)
    assert "protected ->" not in primary.read_log()
    lose_host(rig, running, secondary, rig.protected(running, primary)["acked_epoch"], 0)
    assert command.wait() == DrillAbortedError.exit_code, command.read_log()
    assert not rig.state(rig.b, f"{guest.name}--drill")
    wait_disk_io(rig.console(rig.b, guest.name), time.monotonic(), FAILOVER_LIMIT)
    assert rig.echoes(rig.b)
