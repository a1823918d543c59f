"""The hosts with their daemons and guests, and the documented procedures that restore protection."""

from __future__ import annotations

import json
import re
import socket
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from checkpointd.hypervisor.embedded import protocol
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError, SplitBrainError
from deploy.demos.rig import Daemon
from tests.support.chaos.operators.checks import Copies
from tests.support.chaos.operators.clients import ClientGroup
from tests.support.chaos.operators.power_switch import PowerSwitch
from tests.support.harness.processes import until
from tests.support.rigs.machines import Machine, create_bridge

HOSTS = "ab"
SECONDARY = "secondary"
NAMESPACE = "primary"  # for booted and promoted guests: as on Xen, a host has one record and one volume per guest
CLONE = "copy"  # program name and namespace of a clone, which is not counted as the guest
INTERVAL = "50ms"
FENCE_TIMEOUT = 1.0  # s
# s. As the manual recommends, host b's heartbeat timeout exceeds host a's timeout plus its fencing time.
PEER_TIMEOUTS = {"a": 1.0, "b": 2.5}
RESTART_TIMEOUT = 5  # s, for --engine-restart-timeout
MEMORY = "4MiB"
DISK = "2MiB"  # of each guest that has one
DISKS = 2  # the first guests have a disk, one on each host
FIRST_PORT = 47100
POLL_INTERVAL = 0.1  # s between two recovery steps
# s without a running or starting guest until it counts as lost: with a surviving copy, and without one. The heartbeat
# timeout is at most 2.5 s, and a failover in progress shows in the status.
LOST_AFTER = (10.0, 4.0)
SWITCHED_OVER = "The guest now runs on the secondary's host"  # in the primary's log
WRITES_MISSING = "does not have its last disk writes"  # in the primary's log after the guest has shut down
HEARTBEAT_AGE = re.compile(r"no heartbeat has arrived from \S+ for ([\d.]+) s")  # printed by `failover --force`
RETRY_AFTER = 1.0  # s between two starts of the same daemon, or two overrides


@dataclass(frozen=True, slots=True)
class GuestProcess:
    """A process that runs a guest."""

    host: Machine
    pid: int  # in this PID namespace
    domid: int
    namespace: str
    control: Path
    has_disk: bool

    @property
    def place(self) -> str:
        return f"{self.host.boot_name}:guest-{self.pid}"

    def ask(self, op: str) -> dict[str, object]:
        """Send a toolstack command to the guest's process. Returns {} if it does not respond."""
        with suppress(OSError, CheckpointdError), closing(protocol.connect(self.control, 1.0)) as connection:
            return protocol.call(connection, {"op": op})[0]
        return {}


@dataclass
class Guest:
    number: int
    uuid: str = ""
    clients: ClientGroup | None = None
    copies: Copies = field(default_factory=Copies)
    engine_since: float = 0.0  # time of the last engine start
    primary_host: str = ""  # the host on which it was last seen
    gone_since: float | None = None  # since when no process runs it
    confirmed: float = 0.0
    forced_stale: bool = False  # `failover --force` has started a stale replica, so the old copy needs a `discard`
    protected_by: tuple[str, Daemon] | None = None  # the guest's process and its primary, when it was last protected

    @property
    def name(self) -> str:
        return f"g{self.number}"

    @property
    def has_disk(self) -> bool:
        return self.number < DISKS

    @property
    def engine_name(self) -> str:
        return f"primary-{self.name}-{self.uuid[:4]}"

    @property
    def port(self) -> int:
        return FIRST_PORT + self.number


class Deployment(Closing):
    """Two hosts, each the secondary of the other, and some guests."""

    def __init__(self, directory: Path, guests: int, seed: int, log: Callable[[str], None]) -> None:
        self.log = log
        self.lock = threading.RLock()  # protects the guests' Copies, which the power switch's threads also update
        self.machines = [Machine(name, number, directory) for number, name in enumerate(HOSTS, 1)]
        self.guests = [Guest(number) for number in range(guests)]
        self._secondary_since: dict[str, float] = {}
        self.failovers = 0
        self.losses = 0
        self.fenced = 0
        self.replies = 0  # to clients that were closed
        self.violations: list[str] = []
        self._seed = seed
        self._client_groups = 0  # client groups so far
        create_bridge()
        self.switch = PowerSwitch(directory, self.machines, self._fenced)
        for machine in self.machines:
            machine.boot()
        self._exchange_keys()
        for guest in self.guests:
            self.create(guest, self.machines[guest.number % len(self.machines)])

    def _exchange_keys(self) -> None:
        for one in self.machines:
            key = one.run("keys", "show", "--quiet").strip()
            for other in self.machines:
                if one is not other:
                    other.run("keys", "trust", one.link, key)

    # ------------------------------------------------------------ inspection

    def other(self, machine: Machine) -> Machine:
        return next(other for other in self.machines if other is not machine)

    def addresses(self, guest: Guest) -> dict[str, tuple[str, int]]:
        return {host.name: (host.client_address, guest.port) for host in self.machines}

    def processes(self, guest: Guest) -> list[GuestProcess]:
        """Return all processes that run this guest, on any host."""
        found = []
        for machine in self.machines:
            copies = [program.pid for program in machine.daemons if program.name == CLONE]
            pids = {inner: outer for outer, inner in machine.pids() if outer not in copies}
            for path in machine.files("run/checkpointd/embedded/*/*/domain.json"):
                with suppress(OSError, ValueError):
                    info = json.loads(path.read_text())
                    if info["uuid"] == guest.uuid and (pid := pids.get(info["host"]["pid"])):
                        namespace, control = path.parent.parent.name, path.with_name("control")
                        found.append(GuestProcess(machine, pid, info["domid"], namespace, control, bool(info["disks"])))
        return found

    def primary_host(self, guest: Guest) -> Machine:
        """Return the host on which the guest runs, or was last seen."""
        processes = self.processes(guest)
        return processes[0].host if processes else next(m for m in self.machines if m.name == guest.primary_host)

    def engine(self, guest: Guest) -> Daemon | None:
        """Return the guest's oldest running primary. Any later one must be refused."""
        found = [machine.running(guest.engine_name) for machine in self.machines]
        return next(filter(None, found), None)

    def secondary(self, machine: Machine) -> Daemon | None:
        return machine.running(SECONDARY)

    def secondary_place(self, machine: Machine) -> str:
        program = self.secondary(machine)
        return f"{machine.boot_name}:secondary-{program.pid}" if program else ""

    # ------------------------------------------------------------ actions

    def create(self, guest: Guest, machine: Machine) -> None:
        """Start a new guest with new clients."""
        guest.uuid = str(uuid.uuid4())
        self._boot(guest, machine)
        self._start_clients(guest)

    def _boot(self, guest: Guest, machine: Machine) -> Daemon:
        guest.primary_host = machine.name
        guest.gone_since = None
        guest.copies = Copies()
        return machine.start(
            guest.name,
            *("guest", "--name", guest.name, "--uuid", guest.uuid, "--memory", MEMORY, "--namespace", NAMESPACE),
            *("--listen", f"0.0.0.0:{guest.port}", *["--disk", DISK] * guest.has_disk),
        )

    def _start_clients(self, guest: Guest) -> None:
        self._client_groups += 1
        name = f"{guest.name}-{guest.uuid[:8]}-{self._client_groups}"
        guest.clients = ClientGroup(name, self.addresses(guest), self._seed * 100 + guest.number, disk=guest.has_disk)

    def move(self, guest: Guest) -> None:
        """Shut down a protected guest, and cold-start it on the other host as documented. Every acknowledged `save`
        must survive.
        """
        (process,) = self.processes(guest)
        engine, there = process.host.running(guest.engine_name), self.other(process.host)
        assert engine is not None, "the guest must be protected"
        assert guest.clients is not None
        guest.clients.finish()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as operator:
            operator.sendto(b"operator 1 poweroff", (process.host.client_address, guest.port))
        until(
            lambda: engine.code is not None and not self.processes(guest), f"the exit of {guest.name} and its primary"
        )
        if WRITES_MISSING in engine.text():
            self.violations.append(f"{guest.name} was protected, and its last writes are missing on the secondary")
        there.run("failover", guest.uuid, "--force")
        self._boot(guest, there).has_booted()
        self.log(f"{guest.name} was shut down on {process.host.name}, and runs from its disk on {there.name}")
        found = guest.clients.booted()
        self.violations += [f"{guest.name} was started from its disk on {there.name}: {text}" for text in found]
        self.replies += guest.clients.history.replies
        guest.clients.close()
        self._start_clients(guest)

    def died(self, machine: Machine, how: str) -> None:
        """Record that a host is powered off."""
        with self.lock:
            for guest in self.guests:
                guest.copies.killed_with(machine.boot_name, how)

    def _fenced(self, machine: Machine) -> None:
        self.fenced += 1
        self.log(f"{machine.name} was fenced")
        self.died(machine, "fenced")

    def start_secondary(self, machine: Machine) -> Daemon:
        """Start a secondary with the options that the manual recommends for two hosts that protect each other."""
        self._secondary_since[machine.name] = time.monotonic()
        return machine.start(SECONDARY, *self.secondary_arguments(machine))

    def secondary_arguments(self, machine: Machine) -> list[str]:
        return [
            *("secondary", "--listen", machine.link, "--peer-timeout", f"{PEER_TIMEOUTS[machine.name] * 1000:.0f}ms"),
            *("--fence-command", str(self.switch.command), "--fence-timeout", f"{FENCE_TIMEOUT * 1000:.0f}ms"),
            *("--engine-restart-timeout", f"{RESTART_TIMEOUT}s", "--namespace", NAMESPACE),
        ]

    def start_engine(self, guest: Guest, process: GuestProcess) -> Daemon:
        guest.engine_since = time.monotonic()
        return process.host.start(guest.engine_name, *self.engine_arguments(guest, process))

    def engine_arguments(self, guest: Guest, process: GuestProcess) -> list[str]:
        return [
            *("primary", "--uuid", guest.uuid, "--namespace", process.namespace),
            *("--secondary", self.other(process.host).link, "--interval", INTERVAL),
            # Never drop the replica to release output: Copies would not know about it.
            *("--max-output-delay", "0s"),
        ]

    # ------------------------------------------------------------ documented recovery

    def recover(self, timeout: float) -> list[str]:
        """Repair until every guest is protected and replies. Return the problems that remain at the timeout."""
        began = time.monotonic()
        deadline = began + timeout
        logged = ""
        while True:
            missing = [text for machine in self.machines if (text := self._repair_host(machine))]
            missing += [text for guest in self.guests if (text := self._repair_guest(guest, began))]
            if not missing or time.monotonic() > deadline:
                return missing
            if logged != (logged := "; ".join(missing)):
                self.log(f"  {logged}")
            time.sleep(POLL_INTERVAL)

    def _repair_host(self, machine: Machine) -> str:
        if not machine.on:
            self.log(f"{machine.name} is booted")
            machine.boot()
        if self.secondary(machine) is None:
            if time.monotonic() - self._secondary_since.get(machine.name, 0.0) > RETRY_AFTER:
                self.log(f"{machine.name}: secondary started")
                self.start_secondary(machine)
            return f"{machine.name} has no secondary"
        return ""

    def _repair_guest(self, guest: Guest, began: float) -> str:
        now = time.monotonic()
        processes = self.processes(guest)
        if not processes:
            return self._repair_missing(guest, now)
        guest.gone_since = None
        process = self._choose_process(guest, processes)
        self._seen(guest, process)
        engine = process.host.running(guest.engine_name)
        if engine is None:
            if now - guest.engine_since > RETRY_AFTER:
                codes = [program.code for program in process.host.daemons if program.name == guest.engine_name]
                self.log(f"{guest.name}: primary started on {process.host.name}; previous exit codes there: {codes}")
                if guest.forced_stale and codes[-1:] == [SplitBrainError.exit_code]:
                    self._discard(guest, self.other(process.host))
                self.start_engine(guest, process)
            return f"{guest.name} has no primary"
        state = engine.last_state()
        peer = self.other(process.host)
        there = peer.secondary_states().get(guest.uuid, "")
        assert guest.clients is not None
        if state != "protected" or there != "standby":
            return f"{guest.name} is {state or 'starting'} on {process.host.name}, {there or 'unknown'} on {peer.name}"
        if not guest.clients.replied_since(began):  # the latest fault may not show in any state yet
            return f"{guest.name} does not reply"
        with self.lock:
            guest.copies.protected(process.place, self.secondary_place(peer))
            guest.protected_by = process.place, engine
        guest.forced_stale = False
        return ""

    def _discard(self, guest: Guest, machine: Machine) -> None:
        code, text = machine.call("discard", guest.uuid, "--yes", "--namespace", NAMESPACE)
        self.log(f"{guest.name}: discard on {machine.name}: {code} {text.strip()}")

    def _seen(self, guest: Guest, process: GuestProcess) -> None:
        if process.host.name != guest.primary_host:
            self.failovers += 1
            self.log(f"{guest.name} runs on {process.host.name} now, and was on {guest.primary_host}")
        guest.primary_host = process.host.name
        with self.lock:
            guest.copies.runs(process.place, self.secondary_place(process.host))

    def _choose_process(self, guest: Guest, processes: list[GuestProcess]) -> GuestProcess:
        """Return the process that runs the guest. As documented, destroy a paused copy if another one is running."""
        if len(processes) == 1:
            return processes[0]
        paused = [process for process in processes if process.ask("info").get("paused")]
        running = [process for process in processes if process not in paused]
        if not running:
            return processes[0]
        for process in paused:
            self.log(f"{guest.name}: the paused one on {process.host.name} is destroyed")
            process.ask("destroy")
        return running[0]

    def _repair_missing(self, guest: Guest, now: float) -> str:
        """Recover a guest that runs nowhere. It may still be starting, or its secondary may need an override."""
        if any(machine.running(guest.name) for machine in self.machines):
            return f"{guest.name} is starting"
        guest.gone_since = guest.gone_since or now
        for machine in self.machines:
            state = machine.secondary_states().get(guest.uuid, "")
            if state in ("peer-lost", "failed", "engine-lost") and now - guest.confirmed > RETRY_AFTER:
                guest.confirmed = now
                # The override is safe: no process runs the guest.
                code, text = machine.call("failover", guest.uuid, "--force")
                self.log(f"{guest.name}: failover --force on {machine.name}: {code} {text.strip()}")
                if not code and (age := HEARTBEAT_AGE.search(text)):
                    guest.forced_stale = float(age[1]) >= RESTART_TIMEOUT
            if state in ("peer-lost", "claiming", "claimed", "promoting", "failed", "engine-lost"):
                return f"{guest.name} is {state} on {machine.name}"
        if now - guest.gone_since > LOST_AFTER[not guest.copies.left]:
            self._lost(guest)
        return f"{guest.name} runs nowhere"

    def _lost(self, guest: Guest) -> None:
        with self.lock:
            if guest.protected_by and SWITCHED_OVER in guest.protected_by[1].text():
                guest.copies.killed(guest.protected_by[0], "destroyed after a yield")
            left, timeline = guest.copies.left, "; ".join(guest.copies.timeline)
        if left:
            self.violations.append(
                f"{guest.name} ({guest.uuid}) was lost although {left} had a complete copy: {timeline}"
            )
        self.losses += 1
        self.log(f"{guest.name} is lost: {timeline}")
        assert guest.clients is not None
        self._close_clients(guest.clients, guest_replies=False)
        for machine in self.machines:
            machine.remove_disk(guest.uuid)
        self.create(guest, self.machines[guest.number % len(self.machines)])

    def _close_clients(self, clients: ClientGroup, *, guest_replies: bool) -> None:
        self.violations += clients.finish() if guest_replies else clients.abort()
        clients.close()
        self.replies += clients.history.replies

    def close(self) -> None:
        for guest in self.guests:
            if guest.clients is not None:
                self._close_clients(guest.clients, guest_replies=guest.clients.outage_so_far() < 1)
                guest.clients = None
        self.switch.close()
        for machine in self.machines:
            machine.close()
