"""The main loop for one seed: a burst of operations, the documented recovery, and the checks."""

from __future__ import annotations

import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from deploy.demos.rig import Daemon
from tests.support.chaos.operators.deployment import CLONE, DISKS, Deployment, Guest, GuestProcess
from tests.support.chaos.operators.operations import HARMLESS, Action, Operation, bursts
from tests.support.harness.processes import send_signal
from tests.support.rigs.machines import DROP_ALL, Machine

GUESTS = 3
MOVE_EVERY = 5  # bursts; then a guest is shut down and cold-started on the other host
TICK = 0.005  # s between two polls of the scheduled actions
# s within which recovery must leave all guests protected and replying, on a busy machine.
RECOVERY_TIMEOUT = 90.0
CLONE_DOMID, CLONE_PORT = 50, 47200
REFUSED = 30.0  # s until an engine is refused, on a busy machine
SLOW = "rate 8mbit burst 20k latency 400ms"
# Commands that must not affect a protected guest. The guest's UUID is appended to `--uuid`.
INSPECTIONS = (
    ("status",),
    ("status", "--json"),
    ("status", "--watch"),
    ("history",),
    ("history", "--json"),
    ("guest", "list"),
    ("keys", "list"),
    ("check", "--uuid"),
    ("recover", "--uuid"),
)
# Longest allowed outage in s after a single operation, on a busy machine. Other operations may cause a failover.
MAX_OUTAGE = {
    Action.STOP_SECONDARY: 5.0,
    Action.RESTART_SECONDARY: 5.0,
    Action.STOP_PRIMARY: 5.0,
    Action.SEND_SIGHUP: 3.0,
    Action.CLONE_GUEST: 3.0,
    Action.DUPLICATE_PRIMARY: 3.0,
    Action.DUPLICATE_SECONDARY: 3.0,
    Action.FALSE_OVERRIDE: 3.0,
    Action.INSPECT: 3.0,
    Action.BREAK_FENCE: 3.0,
    Action.HANG_FENCE: 3.0,
}
FAILOVER = 30.0
RESTART = 10.0  # s that a restart waits for the daemon to exit
LOSS_DETECTED = 2.0  # s until a primary has detected a heartbeat timeout, on a busy machine
RELEASED_WITHIN = 5.0  # s until clients receive the replies that `standalone --force` has released, on a busy machine


@dataclass
class Result:
    """The results of one seed."""

    seed: int
    bursts: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    failovers: int = 0
    losses: int = 0  # guests of which the operator had destroyed every copy
    fenced: int = 0
    replies: int = 0
    violations: list[str] = field(default_factory=list)
    timeline: list[str] = field(default_factory=list)  # the last lines, if there are violations


class Campaign:
    def __init__(self, directory: Path, seed: int, log: Callable[[str], None]) -> None:
        self._began = time.monotonic()
        self._output = log
        self._timeline: list[str] = []
        self._due: list[tuple[Callable[[], bool], Callable[[], None]]] = []  # scheduled (condition, action) pairs
        self._result = Result(seed)
        self._counts: Counter[str] = Counter()
        self.deployment = Deployment(directory, GUESTS, seed, self._log)

    def _log(self, text: str) -> None:
        line = f"{time.monotonic() - self._began:8.2f} {text}"
        self._timeline.append(line)
        self._output(line)

    # ------------------------------------------------------------ the run

    def run(self, seconds: float, most: int | None = None) -> Result:
        """Run bursts until `seconds` have passed, `most` bursts have run, or a violation is found."""
        result = self._result
        self._recover("the first protection")
        for burst in bursts(result.seed, GUESTS):
            if result.violations or time.monotonic() - self._began > seconds or result.bursts == most:
                break
            result.bursts += 1
            self._run_burst(burst)
            if result.bursts % MOVE_EVERY == 0 and not result.violations:
                self._move(self.deployment.guests[result.bursts // MOVE_EVERY % DISKS])
        self.deployment.close()
        self._check()
        for machine in self.deployment.machines:
            for text in machine.tracebacks():
                self._violation(f"traceback: {text}")
        result.faults = dict(self._counts)
        result.failovers, result.losses = self.deployment.failovers, self.deployment.losses
        result.fenced, result.replies = self.deployment.fenced, self.deployment.replies
        if result.violations:
            result.timeline = self._timeline[-150:]
        return result

    def _run_burst(self, burst: list[Operation]) -> None:
        for guest in self.deployment.guests:
            assert guest.clients is not None
            guest.clients.longest_outage()
        for number, operation in enumerate(burst):
            self._wait(operation.pause)
            self._log(f"burst {self._result.bursts}: {operation}")
            self._counts[operation.action] += operation.action not in HARMLESS
            self._perform(operation, first=number == 0, alone=len(burst) == 1)
        while self._due:  # temporary faults expire before recovery starts
            self._wait(TICK)
        self._recover(f"burst {self._result.bursts}")
        limit = MAX_OUTAGE.get(burst[0].action, FAILOVER) if len(burst) == 1 else RECOVERY_TIMEOUT
        for guest in self.deployment.guests:
            assert guest.clients is not None
            outage = guest.clients.longest_outage()
            if outage > limit:
                self._violation(
                    f"{guest.name} did not reply for {outage:.1f} s after {[str(operation) for operation in burst]}"
                )

    def _move(self, guest: Guest) -> None:
        self.deployment.move(guest)
        self._recover(f"a move of {guest.name}")

    def _recover(self, what: str) -> None:
        began = time.monotonic()
        missing = self.deployment.recover(RECOVERY_TIMEOUT)
        if missing:
            self._violation(f"{what}: not recovered within {RECOVERY_TIMEOUT:g} s: {'; '.join(missing)}")
        self._check()
        self._log(f"recovered after {time.monotonic() - began:.1f} s")

    def _check(self) -> None:
        found = list(self.deployment.violations)
        self.deployment.violations.clear()
        for guest in self.deployment.guests:
            if guest.clients is not None:
                found += guest.clients.violations()
        for text in found:
            self._violation(text)

    def _violation(self, text: str) -> None:
        self._log(f"VIOLATION: {text}")
        self._result.violations.append(text)

    def _wait(self, seconds: float) -> None:
        """Sleep, and run the scheduled actions meanwhile."""
        until = time.monotonic() + seconds
        while True:
            for entry in [entry for entry in self._due if entry[0]()]:
                self._due.remove(entry)
                entry[1]()
            left = until - time.monotonic()
            if left <= 0:
                return
            time.sleep(min(TICK, left))

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        when = time.monotonic() + seconds
        self._due.append((lambda: time.monotonic() >= when, action))

    def _on_exit(self, program: Daemon, action: Callable[[], None]) -> None:
        """Schedule `action` for the daemon's exit. Skipped if it keeps running, as a secondary with the only copy
        does.
        """
        until = time.monotonic() + RESTART

        def over() -> bool:
            return program.code is not None or time.monotonic() > until

        self._due.append((over, lambda: action() if program.code is not None else None))

    # ------------------------------------------------------------ operations

    def _perform(self, operation: Operation, *, first: bool, alone: bool) -> None:
        """Perform an operation. `first`: no fault of this burst precedes it. `alone`: none follows it either."""
        deployment = self.deployment
        guest = deployment.guests[operation.guest]
        processes = deployment.processes(guest)
        primary_host = processes[0].host if processes else deployment.primary_host(guest)
        host = primary_host if operation.at_primary else deployment.other(primary_host)
        engine, secondary = deployment.engine(guest), deployment.secondary(host)
        match operation.action:
            case Action.KILL_GUEST:
                for process in processes[:1]:
                    self._kill_guest(guest, process)
            case Action.KILL_PRIMARY if engine:
                engine.signal(signal.SIGKILL)
            case Action.KILL_SECONDARY if secondary:
                self._kill_secondary(host, secondary)
            case Action.STOP_PRIMARY if engine:
                self._stop_engine(guest, engine)
            case Action.RESTART_PRIMARY if engine:
                self._stop_engine(guest, engine)
                self._on_exit(engine, lambda: self._start_engine(guest))
            case Action.STOP_SECONDARY if secondary:
                self._stop_secondary(host, secondary)
            case Action.RESTART_SECONDARY if secondary:
                self._stop_secondary(host, secondary)
                self._on_exit(secondary, lambda: self._start_secondary(host))
            case Action.FREEZE_GUEST:
                for process in processes[:1]:
                    self._freeze(process.pid, operation.duration)
            case Action.FREEZE_PRIMARY if engine:
                self._freeze(engine.pid, operation.duration)
            case Action.FREEZE_SECONDARY if secondary:
                self._freeze(secondary.pid, operation.duration)
            case Action.FREEZE_HOST:
                host.signal_all(signal.SIGSTOP)
                self._after(operation.duration, lambda: host.signal_all(signal.SIGCONT))
            case Action.CUT_POWER:
                host.power_off()
                deployment.died(host, "power cut")
            case Action.CUT_LINK | Action.CUT_CLIENTS:
                cable = "link" if operation.action is Action.CUT_LINK else "users"
                host.plug(cable, up=False)
                self._after(operation.duration, lambda: host.plug(cable, up=True))
            case Action.CUT_ONE_WAY | Action.SLOW_LINK:
                host.shape("link", SLOW if operation.action is Action.SLOW_LINK else DROP_ALL)
                self._after(operation.duration, lambda: host.shape("link", ""))
            case Action.FILL_DISK:
                host.fill_disk(full=True)
                self._after(operation.duration, lambda: host.fill_disk(full=False))
            case Action.BREAK_FENCE:
                deployment.switch.fail(operation.duration)
            case Action.HANG_FENCE:
                deployment.switch.hang(operation.duration)
            case Action.WAIT:
                self._after(operation.duration, lambda: None)
            case Action.SEND_SIGHUP:
                for program in filter(None, (engine, secondary)):
                    program.signal(signal.SIGHUP)
            case Action.DUPLICATE_PRIMARY:
                for process in processes[:1]:
                    deployment.start_engine(guest, process)
            case Action.DUPLICATE_SECONDARY:
                self._start_secondary(host)
            case Action.LOSE_SECONDARY:
                host.power_off()
                deployment.died(host, "power cut")
                self._after(LOSS_DETECTED, lambda: self._force_standalone(host, alone=alone))
            case Action.CLONE_GUEST if first and processes:
                self._clone_guest(host, guest)
            case Action.FALSE_OVERRIDE if first and processes:
                self._override_falsely(host, guest)
            case Action.FALSE_OVERRIDE | Action.CLONE_GUEST | Action.INSPECT:
                self._inspect(host, guest, INSPECTIONS[operation.choice % len(INSPECTIONS)])

    def _kill_guest(self, guest: Guest, process: GuestProcess) -> None:
        send_signal(process.pid, signal.SIGKILL)
        with self.deployment.lock:
            guest.copies.runs(process.place, self.deployment.secondary_place(process.host))
            guest.copies.killed(process.place, "killed")

    def _kill_secondary(self, host: Machine, secondary: Daemon) -> None:
        place = self.deployment.secondary_place(host)
        secondary.signal(signal.SIGKILL)
        with self.deployment.lock:
            for guest in self.deployment.guests:
                guest.copies.killed(place, "killed")

    def _stop_engine(self, guest: Guest, engine: Daemon) -> None:
        with self.deployment.lock:
            guest.copies.stopped_cleanly("its primary was stopped cleanly")
        engine.signal(signal.SIGTERM)

    def _stop_secondary(self, host: Machine, secondary: Daemon) -> None:
        place = self.deployment.secondary_place(host)
        with self.deployment.lock:
            for guest in self.deployment.guests:
                if place in guest.copies.left:
                    guest.copies.stopped_cleanly("its secondary was stopped cleanly")
        secondary.signal(signal.SIGTERM)

    def _start_engine(self, guest: Guest) -> None:
        for process in self.deployment.processes(guest)[:1]:
            self.deployment.start_engine(guest, process)

    def _start_secondary(self, host: Machine) -> None:
        if host.on:
            self.deployment.start_secondary(host)

    def _freeze(self, pid: int, seconds: float) -> None:
        send_signal(pid, signal.SIGSTOP)
        self._after(seconds, lambda: send_signal(pid, signal.SIGCONT))

    def _override_falsely(self, host: Machine, guest: Guest) -> None:
        """Check that an override is refused while both hosts are healthy."""
        command = "standalone" if host is self.deployment.primary_host(guest) else "failover"
        code, text = host.call(command, guest.uuid, "--force")
        if code == 0 and "Nothing was changed" not in text:
            self._violation(f"{host.name} accepted an override although its peer is reachable: {text.strip()}")

    def _force_standalone(self, lost: Machine, *, alone: bool) -> None:
        """Run `standalone --force` for each guest on the surviving host, which must release its output."""
        host = self.deployment.other(lost)
        guests = [
            guest
            for guest in self.deployment.guests
            if any(process.host is host for process in self.deployment.processes(guest))
        ]
        if lost.on or not guests:
            return
        for guest in guests:
            code, text = host.call("standalone", guest.uuid, "--force")
            self._log(f"{guest.name}: standalone --force on {host.name}: {code} {text.strip()}")
        forced_at = time.monotonic()

        def check() -> None:
            for guest in guests:
                if guest.clients and not guest.clients.replied_since(forced_at):
                    self._violation(f"{guest.name} does not reply after `standalone --force`")

        if alone:
            self._after(RELEASED_WITHIN, check)

    def _clone_guest(self, host: Machine, guest: Guest) -> None:
        """Check that the secondary refuses a clone of a healthy guest."""
        domid = CLONE_DOMID + guest.number
        which = ("--domid", str(domid), "--namespace", CLONE)
        argv = ("--name", "copy", *which, "--uuid", guest.uuid, "--memory", "4MiB")
        copy = host.start(CLONE, "guest", *argv, "--listen", f"127.0.0.1:{CLONE_PORT + guest.number}")
        copy.has_booted()
        secondary = self.deployment.other(host).link
        engine = host.start("copy-primary", "primary", *which, "--secondary", secondary)
        if not engine.ended(REFUSED):
            self._violation(f"a copy of {guest.name} on {host.name} is {engine.last_state()}, and was not refused")
        self._log(f"the copy's primary exited with {engine.code}: {engine.text().strip().rpartition(chr(10))[2]}")
        copy.signal(signal.SIGTERM)
        copy.ended(REFUSED)
        shutil.rmtree(host.state_dir / "embedded" / CLONE, ignore_errors=True)  # the next clone starts without state

    def _inspect(self, host: Machine, guest: Guest, argv: tuple[str, ...]) -> None:
        if host.on:
            host.start("inspect", *argv, *([guest.uuid] if argv[-1] == "--uuid" else []))
