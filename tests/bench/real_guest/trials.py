"""Runs the database guest under each method of protection, and measures it under each load."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.bench import clients
from tests.bench.real_guest import drbd, meter, plan, waiting_client
from tests.bench.real_guest.plan import (
    BUSY,
    COLO,
    DEFAULT,
    DISKS,
    DRBD,
    FIXED,
    INSIDE,
    SUSPEND_ONLY,
    UNPROTECTED,
    XL_REMUS,
    Case,
)
from tests.bench.real_guest.results import Trial, WorkloadTrial
from tests.support.lab import bare_suspend, daemons, database, machine, provision
from tests.support.lab.database import DRIVE, PSQL, UUID
from tests.support.lab.guests import ADDRESS
from tests.support.lab.machine import Machine
from tests.support.lab.paths import HOSTS, PAIR, SUITES, LabError, Place
from tests.support.lab.requirements import run
from tests.support.lab.rig import CONSOLE_FILE, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import CARD, Wire
from tests.support.measurement.host_info import commit

HERE = Path(__file__).parent
# s of virtual time, by method: how long a load runs before it is measured, and how long it is measured. Each second
# takes 10 to 25 of the wall clock.
WINDOWS = {
    **dict.fromkeys((UNPROTECTED, DRBD), (0.3, 1.0)),
    # The scheduler takes that long to spend its burst, and to adapt to a saturated guest.
    **dict.fromkeys((DEFAULT, DISKS), (1.5, 2.0)),
    **dict.fromkeys((FIXED, SUSPEND_ONLY, XL_REMUS), (0.3, 2.0)),  # 20 epochs
    COLO: (0.3, 3.0),  # one --max-interval
}
# Options of `checkpointd primary`, by method.
OPTIONS = {
    DEFAULT: (),
    FIXED: ("--interval=100ms",),
    COLO: ("--mode=colo", "--max-interval=3s"),
    DISKS: ("--mode=disks",),
}
UNSET = ("--interval=", "--mode=", "--max-interval=")  # for `checkpointd reload`
SETTLE_EPOCHS = 20  # before the first trial. Around its 16th, a primary sends one uncompressed, to measure the link.
# s of virtual time for a workload, by method. The throttle in the status covers the last 2 s.
WORKLOAD_WINDOWS = {UNPROTECTED: 1.5, DEFAULT: 4.0, DISKS: 3.0, DRBD: 3.0}
THINK_TIME = 0.02  # s between a reply and the next request, so that an unprotected guest has time for its workload
WORKLOAD_PORT = 7000
WORKLOAD_SERVER = f"setsid busybox nc -ll -p {WORKLOAD_PORT} -e /usr/local/bin/workload </dev/null >/dev/console 2>&1 &"
# By load: the command that starts programs beside the database, and their names.
BACKGROUND = {
    # The program replies once it has all threads.
    plan.THREADS: ("({ echo; sleep 1d; } | /usr/local/bin/threads &) | read -r reply", "threads sleep"),
    plan.JOB: ("/usr/bin/sha256sum /dev/zero &", "sha256sum"),  # changes few pages, unlike plan.WORKLOADS
}
# Linux derives both limits from the memory, which leaves about 500 threads to the database's user.
ALLOW_THREADS = """
echo 4096 >/proc/sys/kernel/threads-max
prlimit --nproc=4096 --pid="$(head -n 1 /var/lib/postgresql/15/main/postmaster.pid)"
"""
PACKAGES = "postgresql-15,nginx-light,openssh-server,busybox-static,nodejs,xz-utils"
DISK_BYTES = 704 << 20  # half is free, for pgbench's tables and WAL, or for the file copy
WINDOW_LIMIT = 1200.0  # s of the wall clock, for one window on a busy machine
# Linux's defaults, with the timeout of 200 ms in virtual time. Otherwise clients retransmit while their replies wait.
CLIENT_TCP = "congctl", "cubic", "rto_min", f"{200 * machine.SLOWDOWN / machine.IDLE_RATE:.0f}ms"
METRICS_PORT = 11000
FETCH_METRICS = f"busybox wget -q -O - http://127.0.0.1:{METRICS_PORT}/metrics"
# In place of `xl migrate-receive`, which acknowledges nothing either.
XL_SINK = "echo 'xl migration receiver ready, send binary domain data.'; exec cat >/dev/null"
BARE_SUSPEND_PID = f"{daemons.LOGS}/bare-suspend.pid"  # where daemons.clear() finds it
CRASH = re.compile(r".*(?:Kernel panic|Triple fault).*")  # on the guest's console, or in Xen's log
CRASH_POLL = 1.0  # s; a trial takes sixty times as long


@contextmanager
def hosts(place: Place, log: Callable[[str], None]) -> Iterator[Hosts]:
    """Run two new hosts in virtual time during the block, with this checkout installed. Raises LabError."""
    if any(Machine(place, name).record for name in HOSTS):
        raise LabError("the benchmark needs new hosts, and the lab is running. Run `deploy/lab down`.")
    clients.install()
    image = database.ensure(place, log, "benchmark", PACKAGES, DISK_BYTES)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=place.path)))
        stack.callback(machine.down, place)
        configs = dict.fromkeys(PAIR, machine.HostConfig(virtual_time=True))
        a, b = machine.boot(place, dict.fromkeys(PAIR, SUITES[database.SUITE]), log, configs=configs)
        provision.provision((a, b), log)
        daemons.exchange_keys(a, b)
        _make_drive(image, directory / "drive")
        database.make_bootable(directory / "drive", a)
        run("truncate", f"--size=+{drbd.METADATA_BYTES}", directory / "drive")
        for host in (a, b):
            run("truncate", "--reference", directory / "drive", directory / host.name)
            stack.enter_context(database.plugged_in(host, directory / host.name))
            stack.callback(host.pull_plug)  # a drive that is in use cannot be detached
        wire = stack.enter_context(Wire(place))
        wire.run("ip", "route", "add", ADDRESS, "dev", CARD, *CLIENT_TCP)
        yield Hosts(a, b, wire, directory, commit())


def _make_drive(image: Path, drive: Path) -> None:
    """Copy the guest's file system, and add the benchmark's programs."""
    shutil.copyfile(image, drive)
    for name in ("measure", "workload", "service.js", "threads.c"):
        database.add_program(drive, HERE / name)
    database.add_program(drive, HERE / "probe.c", 0o4755)  # SCHED_FIFO requires root


@dataclass(frozen=True, slots=True)
class Hosts:
    """The running hosts. Methods raise LabError."""

    a: Machine
    b: Machine
    wire: Wire
    directory: Path  # has the guest's file system as `drive`, and each host's drive under the host's name
    commit: str  # of the installed checkpointd

    @contextmanager
    def guest(self, kind: str) -> Iterator[Bench]:
        """Replace any earlier guest and daemons by a new, unprotected guest of this kind, and a secondary."""
        with ExitStack() as stack:
            rig = stack.enter_context(Rig(self.a, self.b))
            with ThreadPoolExecutor() as pool:
                list(pool.map(self._reset, (self.a, self.b)))
                if kind == plan.ON_DRBD:
                    drbd.start(self.a, self.b)
                secondary = pool.submit(_start_secondary, rig) if kind != plan.ON_DRBD else None
                guest = database.boot(rig, rig.a, plan.GUESTS[kind])
                interrupts = stack.enter_context(_crash_watch(guest))
                script = "" if kind == BUSY else clients.PREPARE.read_text() + ALLOW_THREADS
                script += WORKLOAD_SERVER * (kind in (BUSY, plan.MIRRORED, plan.ON_DRBD))
                with self.wire.start(*database.ssh(self.a.place), script) as prepare:
                    interrupts.append(prepare.kill)
                    output = prepare.communicate()[0]
                if prepare.returncode:
                    raise LabError(f"cannot prepare the guest: {output}")
                if secondary:
                    secondary.result()
            psql = stack.enter_context(self.wire.start(*PSQL))
            stack.callback(psql.kill)
            interrupts.append(psql.kill)
            yield Bench(self, rig, guest, psql, stack.enter_context(_meter(rig.a, guest.domid)), interrupts)

    def _reset(self, host: Machine) -> None:
        """Both hosts get the same drive, which shortens the first sync."""
        daemons.clear(host)
        host.ssh(f"{drbd.STOP}; blockdev --flushbufs {DRIVE}")
        run("dd", f"if={self.directory / 'drive'}", f"of={self.directory / host.name}", "bs=1M", "conv=notrunc,fsync")


def _start_secondary(rig: Rig) -> None:
    rig.assign(UUID, DRIVE, discard=True)
    # This fence always fails, so a heartbeat timeout costs one trial, and not host a.
    daemons.start(rig.b, "secondary", "secondary", f"--listen={rig.b.address}", "--fence-command=false", CONSOLE_FILE)


@contextmanager
def _crash_watch(guest: RunningGuest) -> Iterator[list[Callable[[], None]]]:
    """If the guest crashes during the block, call the functions in the provided list, and raise LabError.

    QEMU occasionally causes such a crash (docs/design/lab.md#faults-of-the-emulator).
    """
    done, crashes = threading.Event(), []
    interrupts: list[Callable[[], None]] = [guest.console.close]
    earlier = guest.host.serial.stat().st_size

    def watch() -> None:
        while not done.wait(CRASH_POLL):
            xen = guest.host.serial.read_bytes()[earlier:].decode(errors="replace")
            if found := CRASH.search(f"{guest.console.text}\n{xen}"):
                crashes.append(found[0].strip())
                for interrupt in interrupts:
                    interrupt()

    thread = threading.Thread(target=watch, name="crash-watch")
    thread.start()
    try:
        yield interrupts
    finally:
        done.set()
        thread.join()
        if crashes:
            raise LabError(f"the guest has crashed: {crashes[0]}")


@dataclass
class Bench:
    """The running guest, and its surroundings. Methods raise LabError."""

    hosts: Hosts
    rig: Rig
    guest: RunningGuest
    psql: subprocess.Popen[str]  # one connection for all commands, because a new one causes a checkpoint in COLO mode
    sample: Callable[[], list[int]]  # see meter.py
    interrupts: list[Callable[[], None]]  # each ends a wait for the guest
    primary: daemons.Daemon | None = None

    def protect(self, method: str) -> None:
        """Change to a later method of plan.CASES, and wait until it is in effect."""
        a, pid = self.rig.a, BARE_SUSPEND_PID
        a.ssh(f"if [ -e {pid} ]; then kill $(cat {pid}); tail -s 0.1 --pid=$(cat {pid}) -f /dev/null; rm {pid}; fi")
        if method == SUSPEND_ONLY:
            self._start_baseline(f"{daemons.python_program(bare_suspend)} {self.guest.domid} 0.1 log", pid)
        elif method == XL_REMUS:
            if self.primary:
                self.primary.end()
                self.primary = None
            ssh = f"ssh -o StrictHostKeyChecking=no {self.rig.b.address} {shlex.quote(XL_SINK)}"
            command = f"xl remus -F -n -d -i 100 -s '' {self.guest.domid} {shlex.quote(ssh)}"
            self._start_baseline(command, f"{daemons.LOGS}/xl-remus.pid")
        elif method in OPTIONS:
            self._configure_primary(method)

    def _start_baseline(self, command: str, pid_file: str) -> None:
        """Start a program in dom0, and wait until it suspends the guest repeatedly."""
        log = f"{daemons.LOGS}/baseline.log"
        self.rig.a.ssh(f"{command} </dev/null >{log} 2>&1 & echo $! >{pid_file}")
        while self._measure_database(Case(plan.PVH, UNPROTECTED, plan.IDLE, 0)).suspends < 2:
            self.rig.a.ssh(f"kill -0 $(cat {pid_file}) || ! cat {log}")

    def _configure_primary(self, method: str) -> None:
        if self.primary:
            self.rig.a.ssh(shlex.join(["checkpointd", "reload", self.guest.guest.name, *UNSET, *OPTIONS[method]]))
        else:
            metrics = f"--metrics=127.0.0.1:{METRICS_PORT}"
            target = f"--domid={self.guest.domid}", f"--secondary={self.rig.b.address}"
            self.primary = daemons.start(self.rig.a, "primary", "primary", *target, metrics, *OPTIONS[method])
            self._wait_for_log(_reached(method))
            for _ in range(SETTLE_EPOCHS):
                self._sql("SELECT")
            if method not in (COLO, DISKS):
                self.rig.warm()  # until then, xl competes with the secondary
        if method == COLO:
            self._wait_for_log("The mode in effect is colo")

    def _wait_for_log(self, text: str) -> None:
        assert self.primary
        with self.primary.follow() as log:
            self.interrupts.append(log.close)
            log.wait_for(text, PROTECT_LIMIT)

    def measure(self, case: Case) -> Trial | WorkloadTrial:
        """Run a load under the current method, and measure it."""
        trial = self._measure(case)
        if case.method == DRBD and not drbd.is_replicating(self.rig.a):
            raise LabError("DRBD has lost its connection")
        return trial

    def _measure(self, case: Case) -> Trial | WorkloadTrial:
        if case.load in plan.WORKLOADS:
            return self._measure_workload(case)
        if case.load not in BACKGROUND:
            return self._measure_database(case)
        start, programs = BACKGROUND[case.load]
        self._shell(start)
        trial = self._measure_database(case)
        self._shell(f"/bin/busybox killall {programs}")  # fails unless they are running
        return trial

    def _measure_workload(self, case: Case) -> WorkloadTrial:
        state, window = self._report()[0], WORKLOAD_WINDOWS[case.method]
        times = str(window), str(THINK_TIME if case.clients else window)
        arguments = ADDRESS, str(WORKLOAD_PORT), case.load, *times, FETCH_METRICS if self.primary else ":"
        command = f"{daemons.python_program(waiting_client)} {shlex.join(arguments)}"
        try:
            replies, metrics = self.rig.a.ssh(command, timeout=WINDOW_LIMIT).out.split("\n", 1)
        except subprocess.TimeoutExpired:
            raise LabError(f"the workload {case.load} has not ended within {WINDOW_LIMIT:.0f} s") from None
        throttle = _totals(metrics)["checkpointd_throttle_ratio"] if self.primary else 0.0
        protected = _reached(case.method) in state and self._report()[0] == state
        return WorkloadTrial(case, self.hosts.commit, json.loads(replies), throttle, protected)

    def _measure_database(self, case: Case) -> Trial:
        console, (warm_up, window) = self.guest.console, WINDOWS[case.method]
        state, *paused_before = self._report()
        with self._clients_outside(case) as outside:
            console.clear()
            command = f"/usr/local/bin/measure {warm_up} {window} {case.clients if case.load == INSIDE else ''}"
            self._shell(f"{command} &")
            console.wait_for("probe begin", WINDOW_LIMIT)
            before, begin = self.sample(), time.monotonic()
            probe = console.wait_for("probe end", WINDOW_LIMIT).text
            after, end = self.sample(), time.monotonic()
            operations = outside.operations(begin, end) if outside else 0.0
        console.wait_for("measured", WINDOW_LIMIT)
        self.hosts.wire.forget()
        later_state, *paused = self._report()
        if self.primary and (later_state != state or _reached(case.method) not in state):
            raise LabError(f"the guest was not protected throughout the trial: {later_state}")
        clock, dom0, guest = (new - old for old, new in zip(before, after, strict=True))
        first, last = map(int, re.findall(r"^transaction (\d+)", console.text, re.MULTILINE))
        totals = {name: int(value) for name, value in re.findall(r"(\w+)=(\d+)", probe)}
        pause_seconds, pauses = (new - old for old, new in zip(paused_before, paused, strict=True))
        return Trial(
            case,
            self.hosts.commit,
            seconds=totals["elapsed"] / 1e9,
            rate=1e9 * ((last - first - 1) / totals["elapsed"] if case.load == INSIDE else operations / clock),
            suspends=totals["suspends"],
            stalled=totals["stalled"] / 1e9,
            pause=pause_seconds / pauses if pauses else 0.0,
            dom0_share=dom0 / clock,
            guest_share=guest / clock,
        )

    @contextmanager
    def _clients_outside(self, case: Case) -> Iterator[clients.Clients | None]:
        url = f"postgresql://postgres@{ADDRESS}/postgres?sslmode=disable"
        scripts = {
            **dict.fromkeys((plan.TRANSACTION, *BACKGROUND), clients.pgbench("transaction", url, case.clients)),
            plan.STATEMENTS: clients.pgbench("statements", url, case.clients),
            plan.HTTPS: clients.https(f"https://{ADDRESS}/10kB", case.clients),
            plan.SSH: clients.repeated(shlex.join([*database.ssh(self.rig.a.place), "true"])),
            plan.DOWNLOAD: clients.https(f"https://{ADDRESS}/1MiB", case.clients),
        }
        if case.load not in scripts:
            yield None
            return
        with clients.Clients(self.hosts.wire.start, scripts[case.load], case.clients) as running:
            self.interrupts.append(running.interrupt)
            # The first operation is slow: caches are cold, and the guest still serves requests of the previous trial.
            running.wait(1)
            yield running

    def _report(self) -> tuple[str, float, float]:
        """Return the primary's last change of protection, and the total seconds and the number of its pauses."""
        if not self.primary:
            return "", 0, 0
        state, text = self.rig.a.ssh(
            f"grep -E '(protected|mirrored) ->|-> (protected|mirrored)' {self.primary.log} | tail -n 1; {FETCH_METRICS}"
        ).out.split("\n", 1)
        values = _totals(text)
        return state, values["checkpointd_epoch_pause_seconds_sum"], values["checkpointd_epoch_pause_seconds_count"]

    def _shell(self, command: str) -> None:
        """Run a command in the guest. Its output goes to the console."""
        self._sql(f"COPY (SELECT WHERE false) TO PROGRAM $$exec >&2; {command}$$")

    def _sql(self, statement: str) -> None:
        """Run a statement, and wait for its reply."""
        assert self.psql.stdin
        assert self.psql.stdout
        self.psql.stdin.write(f"{statement};\n\\warn done\n")
        self.psql.stdin.flush()
        output = ""
        while (line := self.psql.stdout.readline()) != "done\n":
            if not line:
                raise LabError(f"psql has exited: {output}")
            output += line


def _reached(method: str) -> str:
    """Return what the primary logs when the guest reaches the level of this method."""
    return "-> mirrored" if method == DISKS else "-> protected"


def _totals(metrics: str) -> dict[str, float]:
    """Return each metric of a scrape, summed over its labels."""
    totals: dict[str, float] = {}
    for family in text_string_to_metric_families(metrics):
        for sample in family.samples:
            totals[sample.name] = totals.get(sample.name, 0.0) + sample.value
    return totals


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
