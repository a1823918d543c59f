"""What a pair and a cluster share: hosts, a network, the oracles, and the commands that inject faults."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from checkpointd.daemon.states import PrimaryState
from checkpointd.primary.machine.output_delay import MAX_BACKOFF_NS
from checkpointd.util.domain_info import EndReason
from tests.support.simulation.dirty_log import IDLE, LINK_RATE, LOADS, MIB
from tests.support.simulation.event_loop import SECOND, TICK, EventLoop, require
from tests.support.simulation.host import DOMAIN_TAKES, Domain, Host
from tests.support.simulation.network import Link, Network
from tests.support.simulation.oracles import Oracles

SETTLE_TIMEOUT_NS = 120 * SECOND  # four times the agent's longest back-off
STABLE = 3.0  # s for which a guest must stay protected; longer than both peer timeouts


class World(EventLoop, ABC):
    """Once constructed, the host `a` runs the guest, and `b` protects it."""

    CHANNELS: ClassVar[tuple[str, ...]] = ("replication",)
    PROCESSES: ClassVar[tuple[str, ...]] = ("engine", "secondary")  # that can be killed or frozen individually
    hosts: Sequence[Host]

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.network, self.oracles = Network(self), Oracles(self)
        self.load = IDLE  # of the guest, on whichever host it runs
        self.used_pages = 0  # of the guest's memory; a first sync sends at least these
        self.link_rate: float = LINK_RATE  # pages/s
        self.options: dict[str, str] = {}  # that the operator has set
        # False: the engines treat the guest as one without disks, and its volume is a part of each checkpoint.
        self.has_disks = True
        self.is_mirror_only = False  # the guest's memory cannot be replicated, as that of a PV guest
        self.client_is_idle = False
        self.has_guest_ended = False  # it has crashed or rebooted by itself, and has not booted since
        self.guest_ended_ns: int | None = None  # when it last did so

    def start(self, setup: str) -> None:
        """Apply the commands in `setup`, switch the hosts on, boot the guest on the first, and wait for protection."""
        for command in filter(None, setup.split("; ")):
            self.apply(command)
        self._tick()
        for host in self.hosts:
            host.power_on()
            self.after(self.rng.random() * TICK, host.tick)
        self.hosts[0].disk = ()
        self.hosts[0].boot()
        with self.reporting("The guest was being protected for the first time."):
            self.settle(stable=2 * TICK)
        self.history.clear()

    def _tick(self) -> None:
        self.after(TICK, self._tick)
        self.oracles.tick()

    def host(self, name: str) -> Host:
        return {host.name: host for host in self.hosts}[name]

    def links(self, host: Host, other: Host | None, *channels: str) -> set[Link]:
        """Return the links in both directions between `host` and `other`; None: and everything else."""
        others = [other.name] if other else [each.name for each in self.hosts if each is not host]
        ends = [(channel, name) for channel in channels for name in (["etcd"] if channel == "etcd" else others)]
        return {link for channel, name in ends for link in ((channel, host.name, name), (channel, name, host.name))}

    @abstractmethod
    def is_contained(self, domain: Domain) -> bool:
        """Return whether this domain may keep running while another host starts the guest."""

    @abstractmethod
    def is_protected(self) -> bool:
        """Return whether one host runs the guest, another one has its replica at the chosen level, and no change is
        pending.
        """

    @abstractmethod
    def set_option(self, name: str, value: str) -> None:
        """Change an option of the guest's engines."""

    def can_mirror(self, owner: Host, standby: Host) -> bool:
        """Return whether the present daemons of these hosts have disk epochs."""
        daemons = owner.engine, standby.secondary
        return self.has_disks and all(each is not None and each.protocol >= 18 for each in daemons)

    def chosen_level(self, owner: Host, standby: Host) -> PrimaryState:
        is_chosen = self.options.get("mode") == "disks" or self.is_mirror_only
        return PrimaryState.MIRRORED if is_chosen and self.can_mirror(owner, standby) else PrimaryState.PROTECTED

    # ------------------------------------------------------------ commands

    def apply(self, command: str) -> None:
        """Execute one line of a scenario or a schedule. Raises ValueError for an unknown one."""
        self.trace.append((self.now, command))
        self.execute(command.split())

    def execute(self, words: list[str]) -> None:
        """The commands of both modes. One that does not apply to its host's state has no effect."""
        network, host = self.network, self.host
        match words:
            case ["wait", seconds]:
                self.run(float(seconds))
            case ["load", name]:
                self.load = LOADS[name]
                for each in self.hosts:
                    each.apply_load()
            case ["reload", name]:
                self.set_option("policy", name)
            case ["mode", "remus" | "disks" as mode]:
                self.set_option("mode", mode)
            case ["protocol", name, "17" | "18" as version]:
                host(name).protocol = int(version)
            case ["guest-type", "diskless" | "mirror-only" as kind]:  # only in the setup
                self.has_disks, self.is_mirror_only = kind != "diskless", kind == "mirror-only"
            case ["guest-uses", mebibytes]:
                self.used_pages = int(mebibytes) * MIB
            case ["link", mebibytes_per_s]:
                self.link_rate = float(mebibytes_per_s) * MIB
            case ["client", "idle" | "active" as activity]:
                self.client_is_idle = activity == "idle"
            case ["until-suspended", name]:
                self.wait(lambda: (domain := host(name).domain) is not None and domain.suspended)
            case ["until", *event]:
                start, expected = len(self.history), " ".join(event)
                self.wait(lambda: expected in self.history[start:])
            case ["survives", seconds]:
                self.require_survival(float(seconds))
            case ["no-outage"]:
                require("client: no replies" not in self.history, "outage: the client has waited for a reply")
            case ["recover"]:
                self.recover()
            case ["power-off", name]:
                host(name).power_off()
            case ["power-on", name]:
                host(name).power_on()
            case ["kill", name, "engine"]:
                host(name).kill_engine()
            case ["kill", name, "secondary"]:
                host(name).kill_secondary()
            case ["restart", name, "secondary"]:
                if secondary := host(name).secondary:
                    secondary.is_stopping = True
            case ["freeze", name, *processes]:  # none: the whole host stalls
                host(name).frozen.update(processes or (*self.PROCESSES, "supervisor", "guest"))
            case ["thaw", name, *processes]:
                host(name).frozen.difference_update(processes or host(name).frozen)
            case ["cut", name, "-" | ">" | "<" as direction, other, *channels]:
                network.cut |= self.select(name, direction, other, channels)
            case ["reconnect", name, "-" | ">" | "<" as direction, other, *channels]:
                network.cut -= self.select(name, direction, other, channels)
            case ["delay", name, ">", other, seconds]:
                network.delays["replication", name, other] = float(seconds)
            case ["drop", message]:
                network.dropped.add(message)
            case ["deliver", message]:
                network.dropped.discard(message)
            case ["state-dir", name, "works" | "full" | "unsynced" | "dead" | "on-reserve" as condition]:
                host(name).store.condition = condition
            case ["uplink", name, "up" | "down" as condition]:
                host(name).uplink = condition == "up"
            case ["storage", name, "works" | "hangs" | "fails" as condition]:
                host(name).set_storage(condition)
            case ["storage", name, "slow" | "fast" as speed]:
                host(name).is_slow = speed == "slow"
            case ["storage", name, "fails-commit"]:
                host(name).fails_commit = True
            case ["toolstack", name, "works" | "fails" as condition]:
                host(name).start_fails = condition == "fails"
            case ["memory", name, "free" | "full" as condition]:
                host(name).memory_full = condition == "full"
            case ["memory", name, "fails-audit"]:
                host(name).fails_audit = True
            case ["memory", name, "damaged"]:
                host(name).damages_replica = True
            case ["memory", name, "takes", seconds]:
                host(name).domain_takes = float(seconds)
            case ["guest", name, "reboot" | "poweroff" | "crash" as reason]:
                host(name).end_guest(EndReason(reason))
            case ["guest", name, "fsfreeze" | "sync" as work, seconds, "timeout", freeze_timeout]:
                if domain := host(name).domain:
                    domain.freezer.timeout_ns = round(float(freeze_timeout) * SECOND)
                    domain.freezer.block(self.now + round(float(seconds) * SECOND), needs_thaw=work == "fsfreeze")
            case ["xl-create", name]:
                if host(name).record.volumes:  # elsewhere the guest has no disk
                    host(name).create_domain()
            case _:
                raise ValueError(f"unknown command: {' '.join(words)}")

    def select(self, name: str, direction: str, other: str, channels: Sequence[str]) -> set[Link]:
        """Return the links that the command `cut` names with these words."""
        links = self.links(self.host(name), None if other == "all" else self.host(other), *channels or self.CHANNELS)
        return {link for link in links if direction in ("-", ">" if link[1] == name else "<")}

    # ------------------------------------------------------------ liveness

    def recover(self) -> None:
        self.repair()
        self.settle()

    def repair(self) -> None:
        """End all faults."""
        self.network.repair()
        self.client_is_idle, self.link_rate = False, LINK_RATE
        for host in self.hosts:
            host.frozen.clear()
            host.start_fails, host.memory_full, host.store.condition = False, False, "works"
            host.fails_audit, host.damages_replica, host.domain_takes = False, False, DOMAIN_TAKES
            host.uplink, host.storage, host.is_slow = True, "works", False
            if host.domain:
                host.domain.damaged = False  # in place of the operator's check of its file systems
            host.power_on()

    def operate(self) -> None:
        """Take the steps that the documentation requires of an operator while the guest is not protected."""

    def serving(self, seconds: float) -> list[Host]:
        """Run for this long. Return the hosts that have replied to the client, apart from replies already in flight."""
        self.run(0.1)
        self.oracles.replied.clear()
        self.run(seconds - 0.1)
        return [host for host in self.hosts if host in self.oracles.replied]

    def require_survival(self, seconds: float) -> None:
        """Check that the guest replies after this time, without an operator, and that it has never lost its memory."""
        self.run(seconds)
        require(self.serving(1), "survival: the guest does not reply")
        require(not any(each.endswith("guest boots") for each in self.history), "survival: the guest's memory is lost")

    def settle(self, stable: float = STABLE) -> Host:
        """Wait until the guest has been protected and has replied for `stable` seconds. Return its owner."""
        start, backoff_ns = self.now, 0
        while True:
            engines = (host.engine for host in self.hosts if host.engine)
            reasons = (each.machine.reason for each in engines if not each.mirrors)  # no back-off may delay the disks
            if any(reason and reason.code in ("output-delay-exceeded", "suspend-timeout") for reason in reasons):
                backoff_ns = MAX_BACKOFF_NS  # of the next full sync
            deadline = start + SETTLE_TIMEOUT_NS + backoff_ns
            require(self.now < deadline, "liveness: the guest does not become protected")
            if self.is_protected():
                events, serving = len(self.history), self.serving(stable)
                if serving and self.is_protected() and len(self.history) == events:
                    return serving[0]
            else:
                self.operate()
                self.run(2 * TICK)
