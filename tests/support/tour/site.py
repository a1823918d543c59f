"""What a step operates on: three Xen hosts, the guest `web`, and its client."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from checkpointd.util.closing import Closing
from tests.support.lab import database, switch
from tests.support.lab.guests import ADDRESS, MAC
from tests.support.lab.machine import CPU, SLOWDOWN, HostConfig, Machine
from tests.support.lab.paths import HOSTS, SUITES, LabError, Place
from tests.support.tour import client, package

SUITE = SUITES["bookworm"]
# There is enough memory for two copies of the guest, and for COLO. The emulator does not speculate.
HOST = HostConfig(virtual_time=True, memory=2304, dom0_memory=1536, xen_options="spec-ctrl=no")
# By the number of processors. In virtual time they would take turns, so two run by a slow clock instead.
HOST_CONFIGS = {1: HOST, 2: replace(HOST, cpus=2, virtual_time=False, slow_clock=True)}
LIMIT = 1800.0 * SLOWDOWN  # s of the wall clock for a command or wait; a second of a busy host takes up to a minute
POLL = 1.0  # s
# The client's TCP runs in real time, so an outage seems ten times as long to it.
CLIENT_TCP = {"retries2": 50, "thin_linear_timeouts": 1, "keepalive_time": 20, "keepalive_intvl": 20}
CLIENT_TCP |= {"keepalive_probes": 127}
CONNECT_LIMIT = 20.0  # s for each attempt


def tour_name(cpus: int) -> str:
    """Return the name of the directories, the results and the report's section for hosts with so many processors."""
    return "tour" if cpus == 1 else f"tour-{cpus}-cpus"


def log(text: str) -> None:
    """Add to the step's transcript."""
    sys.stdout.write(f"{time.strftime('%H:%M:%S')} {text.rstrip()}\n")
    sys.stdout.flush()


def until(condition: Callable[[], object], what: str, limit: float = LIMIT) -> None:
    deadline = time.monotonic() + limit
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"timeout after {limit:.0f} s: {what}")
        time.sleep(POLL)


def in_parallel(action: Callable[[Host], object], *hosts: Host) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(action, hosts))


def _execute(prompt: str, script: str, process: subprocess.Popen[str], expect: str, code: int | None) -> str:
    """Log a command and its output, and check them. `code`: None for any failure."""
    log(f"{prompt}# {script}")
    began = time.monotonic()
    with process:
        try:
            output = process.communicate(timeout=LIMIT)[0]
        except subprocess.TimeoutExpired as timeout:
            raise LabError(f"{prompt}# {script}: timeout\n{(timeout.output or b'').decode()}") from None
        finally:
            process.kill()
    log(f"{prompt}: exit code {process.returncode} after {time.monotonic() - began:.0f} s\n{output}")
    if process.returncode in (0, 255) if code is None else process.returncode != code:  # 255: ssh has failed
        raise LabError(f"{prompt}# {script}: exit code {process.returncode}")
    if not re.search(expect, output):
        raise LabError(f"{prompt}# {script}: the output does not match {expect!r}")
    return output


@dataclass(frozen=True, slots=True)
class Build:
    """The directories of image.ensure(), debian.ensure() and package.ensure(), and the processors of each host."""

    host: Path
    guest: Path
    package: Path
    cpus: int

    @property
    def config(self) -> HostConfig:
        return HOST_CONFIGS[self.cpus]


class Host(Closing):
    """A host, whose journal is copied to `logs` while it runs. Methods raise LabError."""

    def __init__(self, machine: Machine, build: Build, logs: Path) -> None:
        self.machine, self.name, self.address = machine, machine.name, machine.address
        self.package: Path | None = None  # the installed build of this checkout, which is kept up to date
        self.journal = logs / f"{self.name}-journal.log"
        self.journal.touch()
        self._build = build
        self._follower: subprocess.Popen[bytes] | None = None

    @property
    def is_on(self) -> bool:
        return self.machine.record is not None

    @property
    def is_syncing(self) -> bool:
        states = re.findall(rb"primary.status: \w+ -> (\w+)", self.journal.read_bytes())
        return states[-1:] in ([b"connecting"], [b"syncing"])

    def run(self, script: str, expect: str = "", *, code: int | None = 0) -> str:
        """Run a script in dom0, and return its output, which must match `expect`. `code`: None for any failure."""
        command = [*self.machine.ssh_command(), f"set -e; exec 2>&1; {script}"]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        return _execute(self.name, script, process, expect, code)

    def checkpointd(self, arguments: str, expect: str = "", *, code: int | None = 0) -> str:
        return self.run(f"checkpointd {arguments}", expect, code=code)

    def write(self, path: str, text: str) -> None:
        self.run(f"printf %s {shlex.quote(text)} >{path}; sync {path}")

    def status(self, *options: str) -> dict[str, Any]:
        """Return the guest's entry of `status --json`."""
        result = self.machine.ssh(f"checkpointd status web --json {shlex.join(options)}", timeout=LIMIT, check=False)
        if not (guests := json.loads(result.out or "{}").get("guests")):
            raise LabError(f"{self.name} has no status of the guest: {result}")
        log(f"{self.name}: status {json.dumps(guests[0])}")
        return dict(guests[0])

    @contextmanager
    def logs(self, pattern: str, limit: float = LIMIT) -> Iterator[None]:
        """After the block, wait until the journal since its start matches."""
        start = self.journal.stat().st_size
        yield
        log(f"{self.name}: waiting for {pattern!r}")
        until(lambda: re.search(pattern.encode(), self.journal.read_bytes()[start:]), f"{self.name}: {pattern}", limit)

    @contextmanager
    def stays_protected(self) -> Iterator[None]:
        """Fail if this host's primary leaves the state `protected` during the block."""
        start = self.journal.stat().st_size
        yield
        self.flush_journal()
        if change := re.search(rb"\bprotected ->.*|primary.*Main process exited.*", self.journal.read_bytes()[start:]):
            raise LabError(f"{self.name} has logged: {change[0].decode()}")

    def flush_journal(self) -> None:
        """Wait until `journal` has all that was logged so far."""
        with self.logs("journal is complete"):
            self.run("logger the journal is complete")

    def power_on(self, cpu_model: str = CPU) -> None:
        """Boot the host, and wait for that. No later step can start from a host with another `cpu_model`."""
        log(f"{self.name}: power on")
        self.machine.power_on(SUITE, self._build.host, replace(self._build.config, cpu_model=cpu_model))
        self.machine.wait_up(LIMIT)
        self.attach("--boot --lines=all")
        if self.update():  # it was off in the snapshot
            self.run("systemctl try-restart 'checkpointd*'")

    def attach(self, lines: str = "--lines=0") -> None:
        """Follow the journal of the running host."""
        self.close()
        self.machine.open_ssh()
        with self.journal.open("ab") as file:
            command = [*self.machine.ssh_command(), f"exec journalctl --follow --output=short-monotonic {lines}"]
            self._follower = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file)

    def update(self) -> bool:
        """Update an outdated package, and return whether there was one. No daemon is restarted."""
        if not self.package or self.package == self._build.package:
            return False
        package.update(self.machine, self.package, self._build.package)
        self.package = self._build.package
        return True

    def active_units(self) -> list[str]:
        return re.findall(
            r"(?m)^\S+", self.run("systemctl --plain --no-legend --state=active list-units 'checkpointd*'")
        )

    def close(self) -> None:
        if self._follower:
            self._follower.kill()
            self._follower.wait()


class Site(Closing):
    """The hosts are off at first. `confirmed`: the commits of earlier steps. Methods raise LabError."""

    def __init__(self, place: Place, build: Build, logs: Path, confirmed: int) -> None:
        self.place, self.build = place, build
        self.owner: Host | None = None  # the host that has last served the client
        self.boots = 0  # that the step has expected
        self.notes: list[str] = []  # measurements for the report
        self._open = ExitStack()
        self.hosts = [self._open.enter_context(Host(Machine(place, name), build, logs)) for name in HOSTS]
        self.a, self.b, self.c = self.hosts
        self.wire = self._open.enter_context(switch.Wire(place))
        self.wire.run("ip", "neighbour", "add", ADDRESS, "dev", switch.CARD, "lladdr", MAC)
        self.wire.add_router()
        self.wire.run("sysctl", *(f"net.ipv4.tcp_{name}={value}" for name, value in CLIENT_TCP.items()))
        self.wire.run("ip", "route", "add", ADDRESS, "via", f"{switch.REMOTE_NET}.1", "rto_min", "4s")
        connect = partial(self.wire.connect, ADDRESS, client.PORT, CONNECT_LIMIT)
        self.client = self._open.enter_context(client.Client(connect, confirmed))
        self._frames = 0  # that served_by() has checked

    def close(self) -> None:
        self._open.close()

    @property
    def running(self) -> list[Host]:
        return [host for host in self.hosts if host.is_on]

    def pause(self) -> None:
        in_parallel(lambda host: host.machine.pause(), *self.running)

    def guest(self, script: str, expect: str = "") -> str:
        """Like Host.run(), in the guest."""
        return _execute("web", script, self.start_in_guest(script), expect, 0)

    def start_in_guest(self, script: str) -> subprocess.Popen[str]:
        """Return the process of ssh, with pipes for the script's input and its merged output."""
        ssh, *options = database.ssh(self.place)
        return self.wire.start(ssh, "-oKexAlgorithms=curve25519-sha256", *options, f"set -e; {script}")

    def served_by(self, host: Host, *, booted: bool = False, limit: float = LIMIT) -> None:
        """Wait until this host confirms a new commit. The client must still have its connection, unless the guest has
        `booted`. No other host may have sent a frame of the guest, except the last one before this one's first.
        """
        self.boots += booted

        def senders() -> str:
            return "".join(frame.host for frame in self.wire.seen(lambda frame: frame.source == MAC)[self._frames :])

        def serves() -> bool:
            return self.client.wait(0, 0) and senders().endswith(host.name) and self.client.connections > self.boots

        until(serves, f"the guest does not run on {host.name}", limit)
        if not self.client.wait(2, limit):  # the first may have been in flight
            raise LabError(f"{host.name} confirms no commit")
        if self.client.connections != 1 + self.boots:
            raise LabError("the client has lost its connection")
        if not re.fullmatch(f"{(self.owner or host).name}*{host.name}+", sequence := senders()):
            raise LabError(f"the guest's frames came from the hosts {sequence}")
        self._frames += len(sequence)
        self.owner = host
        log(f"{host.name} has confirmed commit {self.client.confirmed}")

    def protected_on(self, host: Host, *, booted: bool = False, any_level: bool = False) -> dict[str, Any]:
        """Like served_by(), and wait until the guest is protected. Return its status. `any_level`: in --mode disks, it
        may be mirrored instead.
        """
        self.served_by(host, booted=booted)
        until(lambda: not host.is_syncing, "the end of the sync")  # a polling command would slow that down
        status = host.status("--wait", "protected")
        if status["state"] != (status["level"] if any_level else "protected"):
            raise LabError(f"the guest is {status['state']}")
        return status

    def cut_power(self, *hosts: Host) -> None:
        """Kill these hosts just after a confirmation, when a premature one would be lost."""
        if not self.client.wait(1, LIMIT):
            raise LabError("no commit is confirmed")
        for host in hosts:
            host.machine.pull_plug()
            log(f"{host.name}: power failure")
