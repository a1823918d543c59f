"""The hosts with their daemons and guests, and what the manual says to do until all is protected again."""

from __future__ import annotations

import json
import socket
import threading
import time
import uuid
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from checkpointd.hypervisor.embedded import protocol
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError
from tests.support.chaos.operators.checks import Copies
from tests.support.chaos.operators.clients import Users
from tests.support.chaos.operators.machines import Machine, lay_cables
from tests.support.chaos.operators.power_switch import PowerSwitch
from tests.support.processes import until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.support.chaos.operators.machines import Program

HOSTS = "ab"
STANDBY = "secondary"
NAMESPACE = "primary"  # of all guests, booted or failed over: as on Xen, a host has one record and one volume of each
COPY = "copy"  # name of the program that runs a copy of a guest, which is nobody's guest
INTERVAL = "50ms"
FENCE_TIMEOUT = 1.0  # s
# s. The first host has the lead, as the manual wants it: the other listens longer than its silence and its fence take.
SILENCES = {"a": 1.0, "b": 2.5}
MEMORY = "4MiB"
DISK = "2MiB"  # of each guest that has one
DISKS = 2  # the first guests have a disk, one on each host
FIRST_PORT = 47100
LOOK_EVERY = 0.1  # s between two looks at everything
# s without a process that runs the guest, or is about to, until it counts as lost: with a whole copy somewhere, and
# without one. A standby listens for up to 2.5 s, and a failover that has begun shows.
LOST_AFTER = (10.0, 4.0)
LACKS = "lacks what it has written last"  # in a primary's log, of a guest that has ended
AGAIN_AFTER = 1.0  # s between two starts of the same daemon, or two words to it


@dataclass(frozen=True, slots=True)
class Life:
    """A process that runs a guest."""

    host: Machine
    pid: int  # seen from here
    domid: int
    namespace: str
    control: Path

    @property
    def place(self) -> str:
        return f"{self.host.life}:guest-{self.pid}"

    def ask(self, op: str) -> dict[str, object]:
        """Give the guest's process an order, as a toolstack does. {}: it does not answer."""
        with suppress(OSError, CheckpointdError), closing(protocol.connect(self.control, 1.0)) as connection:
            return protocol.call(connection, {"op": op})[0]
        return {}


@dataclass
class Guest:
    number: int
    uuid: str = ""
    users: Users | None = None
    copies: Copies = field(default_factory=Copies)
    engine_since: float = 0.0  # when one was started last
    runner: str = ""  # name of the host where it was seen last
    gone_since: float | None = None  # since when nobody runs it
    confirmed: float = 0.0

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


class Estate(Closing):
    """Two hosts that stand by for each other, and some guests."""

    def __init__(self, directory: Path, guests: int, seed: int, say: Callable[[str], None]) -> None:
        self.say = say
        self.lock = threading.RLock()  # of the copies: the power switch has threads of its own
        self.machines = [Machine(name, number, directory) for number, name in enumerate(HOSTS, 1)]
        self.guests = [Guest(number) for number in range(guests)]
        self._standby_since: dict[str, float] = {}
        self.failovers = 0
        self.losses = 0
        self.fenced = 0
        self.answers = 0  # to users who have closed
        self.violations: list[str] = []
        self._seed = seed
        self._invited = 0  # users, so far
        lay_cables()
        self.switch = PowerSwitch(directory, self.machines, self._fenced)
        for machine in self.machines:
            machine.boot()
        self._exchange_keys()
        for guest in self.guests:
            self.create(guest, self.machines[guest.number % len(self.machines)])

    def _exchange_keys(self) -> None:
        def key(machine: Machine, role: str) -> str:
            return self.command(machine, "keys", "show", "--quiet", "--role", role).strip()

        for one in self.machines:
            for other in self.machines:
                if one is not other:
                    trust = ("keys", "trust", "--role")
                    self.command(one, *trust, "primary", other.link, key(other, "secondary"))
                    self.command(other, *trust, "secondary", one.name, key(one, "primary"))

    def command(self, machine: Machine, *arguments: str) -> str:
        code, text = machine.call(arguments[0], *arguments)
        assert code == 0, f"{machine.name}: checkpointd {' '.join(arguments)}: {code}: {text}"
        return text

    # ------------------------------------------------------------ what there is

    def other(self, machine: Machine) -> Machine:
        return next(other for other in self.machines if other is not machine)

    def lives(self, guest: Guest) -> list[Life]:
        """All processes that run this guest, on any host."""
        found = []
        for machine in self.machines:
            copies = [program.pid for program in machine.programs if program.name == COPY]
            pids = {inner: outer for outer, inner in machine.pids() if outer not in copies}
            for path in machine.files("run/checkpointd/embedded/*/*/domain.json"):
                with suppress(OSError, ValueError):
                    info = json.loads(path.read_text())
                    if info["uuid"] == guest.uuid and (pid := pids.get(info["host"]["pid"])):
                        namespace = path.parent.parent.name
                        found.append(Life(machine, pid, info["domid"], namespace, path.with_name("control")))
        return found

    def runner(self, guest: Guest) -> Machine:
        """The host where it runs, or ran when it was seen last."""
        lives = self.lives(guest)
        return lives[0].host if lives else next(m for m in self.machines if m.name == guest.runner)

    def engine(self, guest: Guest) -> Program | None:
        """The guest's primary: the oldest that lives, because it must refuse every other."""
        found = [machine.running(guest.engine_name) for machine in self.machines]
        return next(filter(None, found), None)

    def standby(self, machine: Machine) -> Program | None:
        return machine.running(STANDBY)

    def standby_place(self, machine: Machine) -> str:
        program = self.standby(machine)
        return f"{machine.life}:secondary-{program.pid}" if program else ""

    # ------------------------------------------------------------ what happens

    def create(self, guest: Guest, machine: Machine) -> None:
        """Start a new guest, with users who know no other."""
        guest.uuid = str(uuid.uuid4())
        self._boot(guest, machine)
        self._invite(guest)

    def _boot(self, guest: Guest, machine: Machine) -> Program:
        guest.runner = machine.name
        guest.gone_since = None
        guest.copies = Copies()
        return machine.start(
            guest.name,
            *("guest", "--name", guest.name, "--uuid", guest.uuid, "--memory", MEMORY, "--namespace", NAMESPACE),
            *("--listen", f"0.0.0.0:{guest.port}", *["--disk", DISK] * guest.has_disk),
        )

    def _invite(self, guest: Guest) -> None:
        self._invited += 1
        addresses = {host.name: (host.users, guest.port) for host in self.machines}
        name = f"{guest.name}-{guest.uuid[:8]}-{self._invited}"
        guest.users = Users(name, addresses, self._seed * 100 + guest.number, disk=guest.has_disk)

    def move(self, guest: Guest) -> None:
        """Shut a guest down that is protected, and start it from its disk on the other host, as the manual has it. All
        that it had answered to have saved has to be there.
        """
        (life,) = self.lives(guest)
        engine, there = life.host.running(guest.engine_name), self.other(life.host)
        assert engine is not None, "it is protected"
        assert guest.users is not None
        guest.users.leave()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as operator:
            operator.sendto(b"operator 1 poweroff", (life.host.users, guest.port))
        until(lambda: engine.code is not None and not self.lives(guest), f"the end of {guest.name} and its primary")
        if LACKS in engine.text():
            self.violations.append(f"{guest.name} was protected, and its standby lacks what it wrote last")
        self.command(there, "failover", guest.uuid, "--force")
        again = self._boot(guest, there)
        until(lambda: " runs: " in again.text() or again.code is not None, f"{guest.name} to boot")
        self.say(f"{guest.name} was shut down on {life.host.name}, and runs from its disk on {there.name}")
        found = guest.users.booted()
        self.violations += [f"{guest.name} was started from its disk on {there.name}: {text}" for text in found]
        self.answers += guest.users.answers
        self._invite(guest)

    def died(self, machine: Machine, how: str) -> None:
        """Note that a whole host is off."""
        with self.lock:
            for guest in self.guests:
                guest.copies.killed_with(machine.life, how)

    def _fenced(self, machine: Machine) -> None:
        self.fenced += 1
        self.say(f"{machine.name} was fenced")
        self.died(machine, "fenced")

    def start_standby(self, machine: Machine) -> Program:
        """Start a secondary, with the options that the manual has for two hosts that stand by for each other."""
        self._standby_since[machine.name] = time.monotonic()
        return machine.start(STANDBY, *self.standby_arguments(machine))

    def standby_arguments(self, machine: Machine) -> list[str]:
        return [
            *("secondary", "--listen", machine.link, "--peer-timeout", f"{SILENCES[machine.name] * 1000:.0f}ms"),
            *("--fence-command", str(self.switch.command), "--fence-timeout", f"{FENCE_TIMEOUT * 1000:.0f}ms"),
            *("--engine-restart-timeout", "5s", "--namespace", NAMESPACE),
        ]

    def start_engine(self, guest: Guest, life: Life) -> Program:
        guest.engine_since = time.monotonic()
        return life.host.start(guest.engine_name, *self.engine_arguments(guest, life))

    def engine_arguments(self, guest: Guest, life: Life) -> list[str]:
        return [
            *("primary", "--uuid", guest.uuid, "--namespace", life.namespace),
            *("--secondary", self.other(life.host).link, "--interval", INTERVAL),
            # Whoever waits here is patient, and a replica that is dropped for the users' sake is in nobody's books.
            *("--max-output-delay", "0s"),
        ]

    # ------------------------------------------------------------ what the manual says to do

    def rest(self, timeout: float) -> list[str]:
        """Repair until every guest is protected and answers; what was still missing when time was up."""
        began = time.monotonic()
        deadline = began + timeout
        told = ""
        while True:
            missing = [text for machine in self.machines if (text := self._tend_host(machine))]
            missing += [text for guest in self.guests if (text := self._tend(guest, began))]
            if not missing or time.monotonic() > deadline:
                return missing
            if told != (told := "; ".join(missing)):
                self.say(f"  {told}")
            time.sleep(LOOK_EVERY)

    def _tend_host(self, machine: Machine) -> str:
        if not machine.on:
            self.say(f"{machine.name} is booted")
            machine.boot()
        if self.standby(machine) is None:
            if time.monotonic() - self._standby_since.get(machine.name, 0.0) > AGAIN_AFTER:
                self.say(f"{machine.name}: secondary started")
                self.start_standby(machine)
            return f"{machine.name} has no secondary"
        return ""

    def _tend(self, guest: Guest, began: float) -> str:
        now = time.monotonic()
        lives = self.lives(guest)
        if not lives:
            return self._missing(guest, now)
        guest.gone_since = None
        life = self._right_one(guest, lives)
        self._seen(guest, life)
        engine = life.host.running(guest.engine_name)
        if engine is None:
            if now - guest.engine_since > AGAIN_AFTER:
                codes = [program.code for program in life.host.programs if program.name == guest.engine_name]
                self.say(f"{guest.name}: primary started on {life.host.name}; the last ones there ended with {codes}")
                self.start_engine(guest, life)
            return f"{guest.name} has no primary"
        state = engine.state()
        standby = self.other(life.host)
        there = standby.standing_by().get(guest.uuid, "")
        assert guest.users is not None
        if state != "protected" or there != "standby":
            return f"{guest.name} is {state or 'starting'} on {life.host.name}, {there or 'unknown'} on {standby.name}"
        if not guest.users.answered_since(began):  # what was done just before may not show in any state yet
            return f"{guest.name} does not answer"
        with self.lock:
            guest.copies.protected(life.place, self.standby_place(standby))
        return ""

    def _seen(self, guest: Guest, life: Life) -> None:
        if life.host.name != guest.runner:
            self.failovers += 1
            self.say(f"{guest.name} runs on {life.host.name} now, and was on {guest.runner}")
        guest.runner = life.host.name
        with self.lock:
            guest.copies.runs(life.place, self.standby_place(life.host))

    def _right_one(self, guest: Guest, lives: list[Life]) -> Life:
        """Choose the process that runs the guest. The manual has a paused one destroyed once another is seen to run."""
        if len(lives) == 1:
            return lives[0]
        paused = [life for life in lives if life.ask("info").get("paused")]
        running = [life for life in lives if life not in paused]
        if not running:
            return lives[0]
        for life in paused:
            self.say(f"{guest.name}: the paused one on {life.host.name} is destroyed")
            life.ask("destroy")
        return running[0]

    def _missing(self, guest: Guest, now: float) -> str:
        """Help a guest that nobody runs: its standby may wait for an operator's word. A new one may not run yet."""
        if any(machine.running(guest.name) for machine in self.machines):
            return f"{guest.name} is starting"
        guest.gone_since = guest.gone_since or now
        for machine in self.machines:
            state = machine.standing_by().get(guest.uuid, "")
            if state in ("failed", "engine-lost") and now - guest.confirmed > AGAIN_AFTER:
                guest.confirmed = now
                # True: no process that runs it is left anywhere.
                code, text = machine.call("failover", "failover", guest.uuid, "--force")
                self.say(f"{guest.name}: failover --force on {machine.name}: {code} {text.strip()}")
            if state in ("probing", "fencing", "promoting", "failed", "engine-lost"):
                return f"{guest.name} is {state} on {machine.name}"
        if now - guest.gone_since > LOST_AFTER[not guest.copies.left]:
            self._lost(guest)
        return f"nobody runs {guest.name}"

    def _lost(self, guest: Guest) -> None:
        with self.lock:
            left, story = guest.copies.left, "; ".join(guest.copies.story)
        if left:
            self.violations.append(f"nobody runs {guest.name} ({guest.uuid}), and {left} had all of it: {story}")
        self.losses += 1
        self.say(f"{guest.name} is lost: {story}")
        assert guest.users is not None
        self._part(guest.users, guest_answers=False)
        for machine in self.machines:
            machine.forget_disk(guest.uuid)
        self.create(guest, self.machines[guest.number % len(self.machines)])

    def _part(self, users: Users, *, guest_answers: bool) -> None:
        self.violations += users.close(guest_answers=guest_answers)
        self.answers += users.answers

    def close(self) -> None:
        for guest in self.guests:
            if guest.users is not None:
                self._part(guest.users, guest_answers=guest.users.silent_for() < 1)
                guest.users = None
        self.switch.close()
        for machine in self.machines:
            machine.close()
