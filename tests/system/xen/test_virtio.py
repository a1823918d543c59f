"""PostgreSQL in a virtio guest with two vCPUs and 1,000 idle threads is unaffected by its checkpoints, and fails over.

Both daemons have their default timeouts, which requires virtual time (docs/design/lab.md). The steps share one boot and
one full sync.
"""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.lab import daemons, database, query, requirements, unlogged_dma
from tests.support.lab.guest_settings import GuestShell
from tests.support.lab.guests import ADDRESS, MAC
from tests.support.lab.machine import HostConfig, Machine
from tests.support.lab.metrics import scrape
from tests.support.lab.rig import CONSOLE_FILE, Rig, RunningGuest
from tests.support.lab.switch import REMOTE_NET, Wire
from tests.support.lab.tellers import CHECK, PSQL, TABLES, TELLERS, Teller, check_books, wait_commits

HOST = HostConfig(virtual_time=True)
GUEST = replace(database.VIRTIO_DATABASE, vcpus=2, settings="memory = 256")
LIMIT = 3600.0  # s of the wall clock for each step; a busy host's second takes up to a minute
# Both vCPUs share one processor, which cannot detect that one spins for the other. The emulator is very slow at that.
PREEMPT_AT_ONCE = "xl sched-credit2 -s -r 0"
OBSERVER_PORT = 7001
CLOCK_ERROR = 0.1  # s; a reading may wait for a checkpoint and for the processor
HEAD_START = 60.0  # s of uptime for host a, whose clock runs slower than that of the idle host b
BUFFER = "48M"  # a fifth of the guest's memory, so that the audit soon reaches a page of it
# dd fills its buffer by DMA alone, each time that the previous content has been read from descriptor 3.
PREPARE = f"""
/usr/local/bin/observer {OBSERVER_PORT} </dev/null &
mkfifo /run/blocks
dd if=/dev/sda of=/run/blocks iflag=direct bs={BUFFER} &
exec 3</run/blocks
head -c 1 <&3 >/dev/null
"""
READ_BY_DMA = f"head -c {BUFFER} <&3 >/dev/null"


class Observation(NamedTuple):
    """dom0's clock, and the reply of database/observer.c."""

    dom0: float
    monotonic: float
    realtime: float
    interruptions: float
    clock_steps: float
    reversals: float


@pytest.mark.loses_host
@pytest.mark.host_configs(a=HOST, b=HOST)
def test_virtio_database_is_unaffected_by_checkpoints_and_fails_over_with_every_commit(
    file_system: Path, rig: Rig, wire: Wire, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    ours = shutil.copyfile(file_system, tmp_path / "a")
    database.add_program(ours, database.FILES / "observer.c")
    database.make_bootable(ours, rig.a)
    theirs = shutil.copyfile(ours, tmp_path / "b")  # equal, to shorten the initial sync
    wire.run("sysctl", "net.ipv4.tcp_retries2=50")  # the clients run in real time, and must outlast a sync
    with database.plugged_in(rig.a, ours), database.plugged_in(rig.b, theirs):
        for host in (rig.a, rig.b):
            host.ssh(PREEMPT_AT_ONCE)
        start_secondary(rig)
        ahead = uptime(rig.b) + HEAD_START
        rig.b.monitor("stop")
        running = database.boot(rig, rig.a, GUEST)
        rig.a.ssh(f"sleep {max(0, ahead - uptime(rig.a))}", timeout=LIMIT)
        rig.b.monitor("cont")
        with ExitStack() as working:
            shell = working.enter_context(GuestShell(wire, database.ssh(rig.a.place)))
            primary = protect(rig, wire, running, shell)
            tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
            record_property("seconds_dom0/monotonic/realtime", check_no_effects(rig, shell, tellers))
            check_drill(rig, wire, tellers)
            record_property("audited_pages", check_audit(rig, running, primary, shell))
            record_property("uptimes_s", check_power_failure(rig, tellers))
            shell.run("echo 3 >/proc/sys/vm/drop_caches")
        record_property("confirmed_commits", check_data(rig, wire, tellers, theirs))


def uptime(host: Machine) -> float:
    return float(host.ssh("cat /proc/uptime").out.split()[0])


def observe(host: Machine) -> Observation:
    request = "sent=$EPOCHREALTIME; echo >&3; reply=$(head -n 1 <&3)"  # the first may wait for ARP
    script = f"exec 3<>/dev/udp/{ADDRESS}/{OBSERVER_PORT}; {request}; {request}; echo $sent $reply"
    return Observation(*map(float, host.ssh(f"bash -c {shlex.quote(script)}").out.split()))


def start_secondary(rig: Rig) -> None:
    rig.assign(database.UUID, database.DRIVE, discard=True)
    daemons.start(
        rig.b, "secondary", "secondary", f"--listen={rig.b.address}", "--fence-command=lab-fence", CONSOLE_FILE
    )


def protect(rig: Rig, wire: Wire, running: RunningGuest, shell: GuestShell) -> daemons.Daemon:
    wire.run(*PSQL, f"--command={TABLES}")
    shell.run(PREPARE)
    assert shell.run("nproc") == "2\n"
    primary = daemons.start(
        rig.a, "primary", "primary", GUEST.name, f"--secondary={rig.b.address}", "--audit-pages=1024"
    )
    rig.follow(primary).wait_for("-> protected", LIMIT)
    return primary


def check_no_effects(rig: Rig, shell: GuestShell, tellers: Sequence[Teller]) -> str:
    """Freeze the file system beneath the working database. Return the seconds that have passed on each clock."""
    log, before = shell.run("dmesg"), observe(rig.a)
    wait_commits(tellers)
    shell.run(READ_BY_DMA)
    shell.run("fsfreeze -f /")  # its reply needs a checkpoint of the frozen guest
    shell.run("sleep 10; fsfreeze -u /")
    wait_commits(tellers)
    change = Observation(*(new - old for old, new in zip(before, observe(rig.a), strict=True)))
    assert change == pytest.approx((change.dom0, change.dom0, change.dom0, 0, 0, 0), abs=CLOCK_ERROR)
    assert shell.run("dmesg") == log
    return f"{change.dom0:.3f}/{change.monotonic:.3f}/{change.realtime:.3f}"


def check_drill(rig: Rig, wire: Wire, tellers: Sequence[Teller]) -> None:
    confirmed = sum(teller.confirmed for teller in tellers)
    statements = "CREATE TABLE only_in_the_copy ()", "SELECT count(*) || ' bookings' FROM booking"
    probe = f"{daemons.python_program(query)} {ADDRESS} {shlex.join(statements)}"
    drill = ["checkpointd", "drill", GUEST.name, "--buffer=64MiB", "--probe", probe, f"--probe-source={REMOTE_NET}.2"]
    output = rig.b.ssh(shlex.join(drill), timeout=LIMIT).out
    assert int(re.findall(r"(\d+) bookings", output)[0]) >= confirmed
    assert {frame.host for frame in wire.seen(lambda frame: frame.source == MAC)} == {rig.a.name}
    wait_commits(tellers)


def check_audit(rig: Rig, running: RunningGuest, primary: daemons.Daemon, shell: GuestShell) -> int:
    """The audit must have found nothing so far, and must find unlogged DMA. Return the pages audited before that."""
    log, before = rig.follow(primary), scrape(rig.b)
    assert before["audit_mismatches_total"] == before["delta_parts_rejected_total"] == 0
    assert "protected ->" not in primary.read_log()
    program = f"{daemons.python_program(unlogged_dma)} {running.domid} </dev/null >/run/unlogged 2>&1"
    pid = rig.a.ssh(f"{program} & until [ -s /run/unlogged ]; do sleep 0.1; done; echo $!").out
    log.clear()
    shell.run(READ_BY_DMA)
    rig.a.ssh(f"kill {pid}")
    log.wait_for("-> protected", LIMIT)  # after the full sync that repairs the replica
    assert scrape(rig.b)["audit_mismatches_total"] > 0
    return int(before["audit_pages_total"])


def check_power_failure(rig: Rig, tellers: Sequence[Teller]) -> str:
    """Return the uptimes of both hosts."""
    wait_commits(tellers)
    old, new = uptime(rig.a), uptime(rig.b)
    assert new < old
    before = observe(rig.a)
    rig.a.pull_plug()
    wait_commits(tellers)
    after = observe(rig.b)
    assert 0 < after.monotonic - before.monotonic < uptime(rig.b) - new
    assert after.reversals == after.interruptions == 0
    return f"{old:.0f}/{new:.0f}"


def check_data(rig: Rig, wire: Wire, tellers: Sequence[Teller], drive: Path) -> int:
    """Check the database, and after a shutdown its file system. Return the number of confirmed commits."""
    confirmed = [teller.confirmed for teller in tellers]
    check_books(wire, confirmed)
    wire.run(*PSQL, f"--command={CHECK}")
    database.shut_down(rig, rig.b)
    assert "recover" not in requirements.run("e2fsck", "-f", "-n", drive), "the file system was not unmounted"
    return sum(confirmed)
