"""Runs the database guest under each method of protection, and measures it under each load."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from checkpointd.admin.bench.xl_remus import BANNER
from tests.bench.real_guest import meter
from tests.bench.real_guest.results import (
    CLIENTS,
    COLO,
    IDLE,
    INSIDE,
    OUTSIDE,
    SUSPEND_ONLY,
    UNPROTECTED,
    XL_REMUS,
    Trial,
)
from tests.support.lab import bare_suspend, daemons, database, machine, provision, requirements
from tests.support.lab.database import DATABASE, DRIVE, UUID
from tests.support.lab.guests import ADDRESS
from tests.support.lab.machine import Machine
from tests.support.lab.paths import HOSTS, SUITES, LabError, Place
from tests.support.lab.requirements import run
from tests.support.lab.rig import PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import Wire
from tests.support.lab.tellers import PSQL

HERE = Path(__file__).parent
WINDOW = 3.0  # s of virtual time that each load is measured; 30 epochs, and a minute of the wall clock
LONGER_WINDOWS = {
    "200 ms": 2 * WINDOW,  # also 30 epochs; with 15, the CPU time per epoch differed by 18 % between two runs
    COLO: 4 * WINDOW,  # checkpoints are seconds apart, and divergences cause them at random times
}
# Options of `checkpointd primary`, by method.
OPTIONS = {
    "100 ms": ("--interval", "100ms"),
    "200 ms": ("--interval", "200ms"),
    "on demand": ("--interval", "100ms", "--on-demand"),
    # A rollback must take less than --interval. A window contains a whole number of --max-interval.
    COLO: ("--interval", "1s", "--mode", "colo", "--max-interval", f"{WINDOW:g}s"),
}
METHODS = (UNPROTECTED, SUSPEND_ONLY, *OPTIONS, XL_REMUS)  # xl remus is last, because it cannot be stopped cleanly
# s before the first window. Around its 16th epoch, a primary sends one uncompressed, to measure the link.
SETTLE = {"100 ms": 2.0, "200 ms": 4.0}
DISK_BYTES = 512 << 20  # the lab's image, and space for pgbench's tables and WAL
# PostgreSQL's own checkpoints would fall into some windows and not into others.
SETTINGS = ("checkpoint_timeout = '1h'", "max_wal_size = '256MB'", "autovacuum = off")
WINDOW_LIMIT = 1200.0  # s of the wall clock, for one window on a busy machine
METRICS_PORT = 11000
# In place of `xl migrate-receive`, which acknowledges nothing either.
SINK = f"printf '{BANNER}'; exec cat >/dev/null"
BIN = "/usr/lib/postgresql/15/bin"  # in the guest
CRASH = re.compile(r".*(?:Kernel panic|Triple fault).*")  # on the guest's console, or in Xen's log
CRASH_POLL = 1.0  # s; a trial takes a hundred times as long


class GuestCrashedError(LabError):
    """The guest has crashed. QEMU occasionally causes this (docs/design/lab.md#faults-of-the-emulator)."""


@contextmanager
def bench(place: Place, log: Callable[[str], None]) -> Iterator[Bench]:
    """Run two new hosts in virtual time during the block, and the guest with pgbench's tables. Raises LabError."""
    if any(machine.Machine(place, name).record for name in HOSTS):
        raise LabError("the benchmark needs new hosts, and the lab is running. Run `deploy/lab down`.")
    if not shutil.which("pgbench"):
        requirements.install(["postgresql"])
    image = database.ensure(place, log)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=place.path)))
        stack.callback(machine.down, place)
        hosts = machine.boot(place, dict.fromkeys(HOSTS, SUITES[database.SUITE]), log, virtual_time=True)
        provision.provision(hosts, log)
        daemons.exchange_keys(*hosts)
        rig, wire = stack.enter_context(Rig(*hosts)), stack.enter_context(Wire(place))
        _make_drive(image, directory / "drive")
        for host in hosts:  # equal drives shorten the first sync
            run("cp", "--sparse=always", directory / "drive", directory / host.name)
            stack.enter_context(database.plugged_in(host, directory / host.name))
            stack.callback(host.pull_plug)  # a drive that is in use cannot be detached
        rig.a.ssh(f"mkdir -p {daemons.LOGS}")
        rig.assign(UUID, DRIVE, discard=True)
        rig.secondary()
        log("booting the guest, and creating pgbench's tables")
        guest = database.boot(rig, rig.a)
        psql = stack.enter_context(wire.start(*PSQL, "--tuples-only"))
        stack.callback(psql.kill)
        stack.enter_context(_power_off_at_crash(rig.a, guest, psql))
        made = Bench(rig, wire, guest, psql, stack.enter_context(_meter(rig.a, guest.domid)))
        made.create_tables()
        yield made


@contextmanager
def _power_off_at_crash(host: Machine, guest: RunningGuest, psql: subprocess.Popen[str]) -> Iterator[None]:
    """If the guest crashes during the block, interrupt every wait for it, and raise GuestCrashedError."""
    done, crashes = threading.Event(), []

    def watch() -> None:
        while not done.wait(CRASH_POLL):
            if found := CRASH.search(f"{guest.console.text}\n{host.serial.read_text(errors='replace')}"):
                crashes.append(found[0].strip())
                host.pull_plug()
                psql.kill()
                return

    thread = threading.Thread(target=watch, name="crash-watch")
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        if crashes:
            raise GuestCrashedError(f"the guest has crashed: {crashes[0]}")


def _make_drive(image: Path, drive: Path) -> None:
    """Copy the guest's file system, enlarge it, and add the programs that measure."""
    probe = drive.with_name("probe")
    run("gcc", "-O2", "-Wall", "-Wextra", "-Werror", "-static", "-o", probe, HERE / "probe.c")
    shutil.copyfile(image, drive)
    os.truncate(drive, DISK_BYTES)
    run("resize2fs", "-f", drive)
    for program, mode in ((probe, "0104755"), (HERE / "measure", "0100755")):  # SCHED_FIFO requires root
        path = f"/usr/local/bin/{program.name}"
        for command in (f'write "{program}" {path}', f"set_inode_field {path} mode {mode}"):
            run("debugfs", "-w", "-R", command, drive)


@dataclass(frozen=True, slots=True)
class Bench:
    """The running guest, and its surroundings. Methods raise LabError."""

    rig: Rig
    wire: Wire
    guest: RunningGuest
    psql: subprocess.Popen[str]  # one connection for all commands, because a new one causes a checkpoint in COLO mode
    sample: Callable[[], list[int]]  # see meter.py

    def create_tables(self) -> None:
        """Also runs transactions until most pages are cached and have had their full-page write to the WAL."""
        self._sql(*(f"ALTER SYSTEM SET {setting}" for setting in SETTINGS), "SELECT pg_reload_conf()")
        self._in_guest(f"{BIN}/pgbench --initialize --quiet && {BIN}/pgbench --client={CLIENTS} --transactions=1000")

    @contextmanager
    def protected(self, method: str) -> Iterator[None]:
        """Protect the guest by this method during the block."""
        if method == UNPROTECTED:
            yield
        elif method == SUSPEND_ONLY:
            command = f"{daemons.python_program(bare_suspend)} {self.guest.domid} 0.1 log"
            pid = self.rig.a.ssh(f"rm -f {bare_suspend.PAUSES}; {command} </dev/null >/dev/null 2>&1 & echo $!").out
            self.rig.a.ssh(f"until [ -s {bare_suspend.PAUSES} ]; do sleep 0.1; done")
            yield
            self.rig.a.ssh(f"kill {int(pid)}; tail -s 0.1 --pid={int(pid)} -f /dev/null")
        elif method == XL_REMUS:
            ssh = f"ssh -o StrictHostKeyChecking=no {self.rig.b.address} {shlex.quote(SINK)}"
            command = f"xl remus -F -n -d -i 100 -s '' {DATABASE.name} {shlex.quote(ssh)}"
            self.rig.a.ssh(f"setsid {command} </dev/null >{daemons.LOGS}/xl-remus.log 2>&1 &")
            while self.measure(method, IDLE, 1.0).suspends < 2:  # its first copy
                self.rig.a.ssh(f"pgrep -f '[x]l remus' || ! cat {daemons.LOGS}/xl-remus.log")
            yield
        else:
            common = ("--metrics", f"127.0.0.1:{METRICS_PORT}")
            primary = self.rig.primary(self.guest, *common, *OPTIONS[method], name=method.replace(" ", "-"))
            with primary.follow() as log:
                log.wait_for("The mode in effect is colo" if method == COLO else "-> protected", PROTECT_LIMIT)
            self.rig.a.ssh(f"sleep {SETTLE.get(method, 0)}")
            yield
            primary.end()

    def measure(self, method: str, load: str, seconds: float | None = None) -> Trial:
        """Run a load, and measure it for `seconds` of virtual time. The default is the method's window."""
        console, seconds = self.guest.console, seconds or LONGER_WINDOWS.get(method, WINDOW)
        self._sql("VACUUM pgbench_branches, pgbench_tellers")  # as pgbench does before a run
        with self._clients_outside(load):
            console.clear()
            paused_before = self._pauses(method)
            self._in_guest(f"/usr/local/bin/measure {seconds} {CLIENTS if load == INSIDE else ''} &")
            console.wait_for("probe begin", WINDOW_LIMIT)
            before = self.sample()
            probe = console.wait_for("probe end", WINDOW_LIMIT).text
            clock, dom0, guest = (new - old for old, new in zip(before, self.sample(), strict=True))
            paused = self._pauses(method)
            console.wait_for("measured", WINDOW_LIMIT)
        self.wire.forget()
        first, last = map(int, re.findall(r"^transaction (\d+)", console.text, re.MULTILINE))
        totals = {name: int(value) for name, value in re.findall(r"(\w+)=(\d+)", probe)}
        pause_seconds, pauses = (new - old for old, new in zip(paused_before, paused, strict=True))
        return Trial(
            method,
            load,
            seconds=totals["elapsed"] / 1e9,
            transactions=last - first - 1,
            suspends=totals["suspends"],
            stalled=totals["stalled"] / 1e9,
            pause=pause_seconds / pauses if pauses else 0.0,
            dom0_share=dom0 / clock,
            guest_share=guest / clock,
        )

    @contextmanager
    def _clients_outside(self, load: str) -> Iterator[None]:
        if load != OUTSIDE:
            yield
            return
        options = f"--file={HERE / 'transaction.sql'}", "--no-vacuum", f"--client={CLIENTS}", "--time=86400"
        with self.wire.start("pgbench", *options, f"postgresql://postgres@{ADDRESS}/postgres") as bench:
            try:
                self._wait_for_clients(bench)
                yield
            finally:
                bench.kill()

    def _wait_for_clients(self, bench: subprocess.Popen[str]) -> None:
        """pgbench connects its clients one after the other, which takes several epochs each."""
        started = "application_name = 'pgbench' AND query LIKE 'BEGIN%'"
        while int(self._sql(f"SELECT count(*) FROM pg_stat_activity WHERE {started}")) < CLIENTS:
            if bench.poll() is not None:
                raise LabError(f"pgbench has exited: {bench.communicate()[0]}")

    def _pauses(self, method: str) -> tuple[float, ...]:
        """Return the total seconds and the number of the pauses that a method has reported."""
        if method == SUSPEND_ONLY:
            return tuple(map(float, self.rig.a.ssh(f"cat {bare_suspend.PAUSES}").out.split()))
        if method not in OPTIONS:
            return 0, 0
        text = self.rig.a.ssh(f"busybox wget -q -O - http://127.0.0.1:{METRICS_PORT}/metrics").out
        values = {one.name: one.value for family in text_string_to_metric_families(text) for one in family.samples}
        return values["checkpointd_epoch_pause_seconds_sum"], values["checkpointd_epoch_pause_seconds_count"]

    def _in_guest(self, command: str) -> None:
        """Run a shell command in the guest. Its output goes to the console."""
        self._sql(f"COPY (SELECT WHERE false) TO PROGRAM $$exec >&2; {command}$$")

    def _sql(self, *commands: str) -> str:
        """Run these statements, and return their output."""
        assert self.psql.stdin
        assert self.psql.stdout
        self.psql.stdin.write("".join(f"{command};\n" for command in commands) + "\\warn done\n")
        self.psql.stdin.flush()
        output = ""
        while (line := self.psql.stdout.readline()) != "done\n":
            if not line:
                raise LabError(f"psql has exited: {output}")
            output += line
        return output


@contextmanager
def _meter(host: Machine, domid: int) -> Iterator[Callable[[], list[int]]]:
    """Run meter.py in dom0 during the block, and provide a function that returns a sample."""
    command = f"{daemons.python_program(meter)} {domid}"
    pipe = subprocess.PIPE
    with subprocess.Popen([*host.ssh_command(), command], stdin=pipe, stdout=pipe, bufsize=0) as process:

        def sample() -> list[int]:
            assert process.stdin
            assert process.stdout
            process.stdin.write(b"\n")
            if not (line := process.stdout.readline()):
                raise LabError(f"the meter on host {host.name} has exited")
            return [int(word) for word in line.split()]

        sample()  # its imports must not fall into the window
        yield sample
