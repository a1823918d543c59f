"""One seed's operator at work: a burst of orders, what the manual says to do after it, and the judgement."""

from __future__ import annotations

import shutil
import signal
import time
from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from tests.support.chaos.operators.deployment import COPY, DISKS, Estate
from tests.support.chaos.operators.machines import DEAF
from tests.support.chaos.operators.operations import HARMLESS, Do, Order, bursts
from tests.support.processes import until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.support.chaos.operators.deployment import Guest, Life
    from tests.support.chaos.operators.machines import Machine, Program

GUESTS = 3
MOVE_EVERY = 5  # bursts; then a guest is shut down, and started from its disk on the other host
TICK = 0.005  # s between two looks at what is due
# s. All is repaired as the manual has it: then the guests have to answer, and to be protected, on a busy machine.
REST = 90.0
COPY_DOMID, COPY_PORT = 50, 47200
REFUSED = 30.0  # s until an engine is refused, on a busy machine
SLOW = "rate 8mbit burst 20k latency 400ms"
# Commands that change nothing; each is asked for the guest that the order is about.
LOOKS = (
    ("status",),
    ("status", "--json"),
    ("status", "--exit-code"),
    ("history",),
    ("history", "--json"),
    ("guest", "list"),
    ("keys", "list"),
    ("check", "--uuid"),
    ("recover", "--uuid"),
)
# s without an answer that one order alone may cost, on a busy machine. Those that are not here may cost a failover.
ALONE = {
    Do.STOP_STANDBY: 5.0,
    Do.RESTART_STANDBY: 5.0,
    Do.STOP_ENGINE: 5.0,
    Do.HANG_UP: 3.0,
    Do.COPY_GUEST: 3.0,
    Do.SECOND_ENGINE: 3.0,
    Do.SECOND_STANDBY: 3.0,
    Do.FALSE_CONFIRM: 3.0,
    Do.LOOK: 3.0,
    Do.BREAK_FENCE: 3.0,
    Do.HANG_FENCE: 3.0,
}
FAILOVER = 30.0
RESTART = 10.0  # s that somebody who restarts a daemon waits for its end
SILENT = 2.0  # s after which a primary knows that its standby is silent, on a busy machine
AT_ONCE = 5.0  # s until users have the answers that an operator's word has released, on a busy machine


@dataclass
class Result:
    """Figures of one seed."""

    seed: int
    seconds: float = 0.0
    bursts: int = 0
    troubles: dict[str, int] = field(default_factory=dict)
    failovers: int = 0
    losses: int = 0  # of guests whose copies the operator had ended, all of them
    fenced: int = 0
    answers: int = 0
    silences: list[float] = field(default_factory=list)  # s: the longest of each burst
    violations: list[str] = field(default_factory=list)
    story: list[str] = field(default_factory=list)  # its end, where there are violations

    def document(self) -> dict[str, Any]:
        return asdict(self)


class Campaign:
    def __init__(self, directory: Path, seed: int, say: Callable[[str], None]) -> None:
        self._began = time.monotonic()
        self._say_aloud = say
        self._story: list[str] = []
        self._due: list[tuple[Callable[[], bool], Callable[[], None]]] = []  # (when, what) to do later
        self._result = Result(seed)
        self._counts: Counter[str] = Counter()
        self.estate = Estate(directory, GUESTS, seed, self._say)

    def _say(self, text: str) -> None:
        line = f"{time.monotonic() - self._began:8.2f} {text}"
        self._story.append(line)
        self._say_aloud(line)

    # ------------------------------------------------------------ the run

    def play(self, seconds: float, most: int | None = None) -> Result:
        """Bursts until the time is over, or `most` were played, or something is wrong."""
        result = self._result
        self._rest("the first protection")
        for burst in bursts(result.seed, GUESTS):
            if result.violations or time.monotonic() - self._began > seconds or result.bursts == most:
                break
            result.bursts += 1
            self._play(burst)
            if result.bursts % MOVE_EVERY == 0 and not result.violations:
                self._move(self.estate.guests[result.bursts // MOVE_EVERY % DISKS])
        self.estate.close()
        self._judge()
        for machine in self.estate.machines:
            for text in machine.tracebacks():
                self._wrong(f"a traceback is no message to a person: {text}")
        result.seconds = time.monotonic() - self._began
        result.troubles = dict(self._counts)
        result.failovers, result.losses = self.estate.failovers, self.estate.losses
        result.fenced, result.answers = self.estate.fenced, self.estate.answers
        if result.violations:
            result.story = self._story[-150:]
        return result

    def _play(self, burst: list[Order]) -> None:
        for guest in self.estate.guests:
            assert guest.users is not None
            guest.users.longest_silence()
        for number, order in enumerate(burst):
            self._wait(order.pause)
            self._say(f"burst {self._result.bursts}: {order}")
            self._counts[order.do] += order.do not in HARMLESS
            self._obey(order, first=number == 0, alone=len(burst) == 1)
        while self._due:  # what lasts is over before anything is repaired
            self._wait(TICK)
        self._rest(f"burst {self._result.bursts}")
        limit = ALONE.get(burst[0].do, FAILOVER) if len(burst) == 1 else REST
        for guest in self.estate.guests:
            assert guest.users is not None
            silence = guest.users.longest_silence()
            self._result.silences.append(round(silence, 2))
            if silence > limit:
                self._wrong(f"{guest.name} gave no answer for {silence:.1f} s after {[str(order) for order in burst]}")

    def _move(self, guest: Guest) -> None:
        self.estate.move(guest)
        self._rest(f"a move of {guest.name}")

    def _rest(self, what: str) -> None:
        began = time.monotonic()
        missing = self.estate.rest(REST)
        if missing:
            self._wrong(f"{what}: not well again within {REST:g} s: {'; '.join(missing)}")
        self._judge()
        self._say(f"at rest after {time.monotonic() - began:.1f} s")

    def _judge(self) -> None:
        found = list(self.estate.violations)
        self.estate.violations.clear()
        for guest in self.estate.guests:
            if guest.users is not None:
                found += guest.users.violations()
        for text in found:
            self._wrong(text)

    def _wrong(self, text: str) -> None:
        self._say(f"VIOLATION: {text}")
        self._result.violations.append(text)

    def _wait(self, seconds: float) -> None:
        """Meanwhile what is due is done."""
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

    def _once_ended(self, program: Program, action: Callable[[], None]) -> None:
        """Act once the daemon has ended; never if it goes on, as a secondary does that may have a guest's only copy."""
        until = time.monotonic() + RESTART

        def over() -> bool:
            return program.code is not None or time.monotonic() > until

        self._due.append((over, lambda: action() if program.code is not None else None))

    # ------------------------------------------------------------ orders

    def _obey(self, order: Order, *, first: bool, alone: bool) -> None:
        """`first` of its burst: everything is well still. `alone` in it: so it stays."""
        estate = self.estate
        guest = estate.guests[order.guest]
        lives = estate.lives(guest)
        runner = lives[0].host if lives else estate.runner(guest)
        host = runner if order.at_runner else estate.other(runner)
        engine, standby = estate.engine(guest), estate.standby(host)
        match order.do:
            case Do.KILL_GUEST:
                for life in lives[:1]:
                    self._kill_guest(guest, life)
            case Do.KILL_ENGINE if engine:
                engine.signal(signal.SIGKILL)
            case Do.KILL_STANDBY if standby:
                self._kill_standby(host, standby)
            case Do.STOP_ENGINE if engine:
                self._stop_engine(guest, engine)
            case Do.RESTART_ENGINE if engine:
                self._stop_engine(guest, engine)
                self._once_ended(engine, lambda: self._start_engine(guest))
            case Do.STOP_STANDBY if standby:
                self._stop_standby(host, standby)
            case Do.RESTART_STANDBY if standby:
                self._stop_standby(host, standby)
                self._once_ended(standby, lambda: self._start_standby(host))
            case Do.FREEZE_GUEST:
                for life in lives[:1]:
                    self._freeze(life.host, life.pid, order.lasts)
            case Do.FREEZE_ENGINE if engine:
                self._freeze(engine.host, engine.pid, order.lasts)
            case Do.FREEZE_STANDBY if standby:
                self._freeze(host, standby.pid, order.lasts)
            case Do.FREEZE_HOST:
                host.signal_all(signal.SIGSTOP)
                self._after(order.lasts, lambda: host.signal_all(signal.SIGCONT))
            case Do.CUT_POWER:
                host.cut_power()
                estate.died(host, "power cut")
            case Do.CUT_LINK | Do.CUT_USERS:
                cable = "link" if order.do is Do.CUT_LINK else "users"
                host.plug(cable, up=False)
                self._after(order.lasts, lambda: host.plug(cable, up=True))
            case Do.CUT_ONE_WAY | Do.SLOW_LINK:
                host.shape("link", SLOW if order.do is Do.SLOW_LINK else DEAF)
                self._after(order.lasts, lambda: host.shape("link", ""))
            case Do.FILL_DISK:
                host.fill_disk(full=True)
                self._after(order.lasts, lambda: host.fill_disk(full=False))
            case Do.BREAK_FENCE:
                estate.switch.fail(order.lasts)
            case Do.HANG_FENCE:
                estate.switch.hang(order.lasts)
            case Do.DAWDLE:
                self._after(order.lasts, lambda: None)
            case Do.HANG_UP:
                for program in filter(None, (engine, standby)):
                    program.signal(signal.SIGHUP)
            case Do.SECOND_ENGINE:
                for life in lives[:1]:
                    estate.start_engine(guest, life)
            case Do.SECOND_STANDBY:
                self._start_standby(host)
            case Do.LOSE_STANDBY:
                host.cut_power()
                estate.died(host, "power cut")
                self._after(SILENT, lambda: self._confirm_lost(host, alone=alone))
            case Do.COPY_GUEST if first and lives:
                self._copy(host, guest)
            case Do.FALSE_CONFIRM if first and lives:
                self._confirm_falsely(host, guest)
            case Do.FALSE_CONFIRM | Do.COPY_GUEST | Do.LOOK:
                self._look(host, guest, LOOKS[order.dice % len(LOOKS)])

    def _kill_guest(self, guest: Guest, life: Life) -> None:
        life.host.signal(life.pid, signal.SIGKILL)
        with self.estate.lock:
            guest.copies.runs(life.place, self.estate.standby_place(life.host))
            guest.copies.killed(life.place, "killed")

    def _kill_standby(self, host: Machine, standby: Program) -> None:
        place = self.estate.standby_place(host)
        standby.signal(signal.SIGKILL)
        with self.estate.lock:
            for guest in self.estate.guests:
                guest.copies.killed(place, "killed")

    def _stop_engine(self, guest: Guest, engine: Program) -> None:
        with self.estate.lock:
            guest.copies.told_to_end("its protection was ended in order")
        engine.signal(signal.SIGTERM)

    def _stop_standby(self, host: Machine, standby: Program) -> None:
        place = self.estate.standby_place(host)
        with self.estate.lock:
            for guest in self.estate.guests:
                if place in guest.copies.left:
                    guest.copies.told_to_end("its standby was ended in order")
        standby.signal(signal.SIGTERM)

    def _start_engine(self, guest: Guest) -> None:
        for life in self.estate.lives(guest)[:1]:
            self.estate.start_engine(guest, life)

    def _start_standby(self, host: Machine) -> None:
        if host.on:
            self.estate.start_standby(host)

    def _freeze(self, host: Machine, pid: int, seconds: float) -> None:
        host.signal(pid, signal.SIGSTOP)
        self._after(seconds, lambda: host.signal(pid, signal.SIGCONT))

    def _confirm_falsely(self, host: Machine, guest: Guest) -> None:
        """Everything is well, so nobody may believe that the other host is off."""
        command = "standalone" if host is self.estate.runner(guest) else "failover"
        code, text = host.call(command, command, guest.uuid, "--force")
        if code == 0:
            self._wrong(f"{host.name} believed that the other host is off, which it hears: {text.strip()}")

    def _confirm_lost(self, lost: Machine, *, alone: bool) -> None:
        """Say of each guest on the other host that its standby is off, so that its users need not wait for it."""
        host = self.estate.other(lost)
        guests = [guest for guest in self.estate.guests if any(life.host is host for life in self.estate.lives(guest))]
        if lost.on or not guests:
            return
        for guest in guests:
            code, text = host.call("standalone", "standalone", guest.uuid, "--force")
            self._say(f"{guest.name}: standalone --force on {host.name}: {code} {text.strip()}")
        said = time.monotonic()

        def judge() -> None:
            for guest in guests:
                if guest.users and not guest.users.answered_since(said):
                    self._wrong(f"{guest.name} gives no answers, though its standby was confirmed to be off")

        if alone:
            self._after(AT_ONCE, judge)

    def _copy(self, host: Machine, guest: Guest) -> None:
        """The guest is well, so no standby may take a copy of it for the guest."""
        domid = COPY_DOMID + guest.number
        which = ("--domid", str(domid), "--namespace", COPY)
        words = ("--name", "copy", *which, "--uuid", guest.uuid, "--memory", "4MiB")
        copy = host.start(COPY, "guest", *words, "--listen", f"127.0.0.1:{COPY_PORT + guest.number}")
        until(lambda: " runs: " in copy.text() or copy.code is not None, "a copy of a guest")
        standby = self.estate.other(host).link
        engine = host.start("copy-primary", "primary", *which, "--secondary", standby)
        if not engine.daemon.ended(REFUSED):
            self._wrong(f"a copy of {guest.name} on {host.name} is {engine.state()}, and was not refused")
        self._say(f"the copy's primary ended with {engine.code}: {engine.text().strip().rpartition(chr(10))[2]}")
        copy.signal(signal.SIGTERM)
        copy.daemon.ended(REFUSED)
        shutil.rmtree(host.state_dir / "embedded" / COPY, ignore_errors=True)  # the next copy is a new one

    def _look(self, host: Machine, guest: Guest, words: tuple[str, ...]) -> None:
        if host.on:
            host.start("look", *words, *([guest.uuid] if words[-1] == "--uuid" else []))
