"""Injects partial failures into clusters, and verifies what `protected` promises (docs/design/campaigns.md).

    python -m tests.support.chaos.partial_failures DIRECTORY --seed 1 17 18 owner-uplink-down

runs these rounds in new namespaces, and prints one line of JSON for each. A round has a new cluster, and its plan
depends only on the seed and its number. DIRECTORY/ROUND has its log, and after a violation those of the hosts. A round
whose directory exists is skipped, so several processes can share one list.
"""

from __future__ import annotations

import argparse
import errno
import json
import math
import random
import shutil
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from enum import Enum, auto
from itertools import pairwise, product
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.chaos.cluster import stamped
from tests.support.harness.processes import WaitTimeoutError, until
from tests.support.oracles import advice
from tests.support.rigs import network
from tests.support.rigs.faulty_storage import FaultyStorage
from tests.support.rigs.fork_server import forking
from tests.support.rigs.machines import parse_in_box
from tests.support.rigs.namespace_cluster import (
    CLIENT_PORT,
    HOSTS,
    PEER_PORT,
    WITNESS,
    Cluster,
    Host,
    Repair,
    parse_status,
)

OWNER, STANDBY = HOSTS[:2]  # at the start of a round
# s; the documented detection times: of an error or a lost carrier, of an unresponsive agent or etcd, and of hung I/O
ERROR, NO_REPLY, HANG = 5.0, 15.0, 20.0
SERVE_LIMIT = 30.0  # s until a guest that must serve has done so; beyond every target
STORAGE_LIMIT = 5.0  # s without service at most, if a volume or a state directory hangs, fails or is slow
BLOCKED_AFTER = NO_REPLY  # s without service, after which the operator runs `status`
PROTECT_LIMIT = 90.0  # s until a third host has replaced an unfit one, or a repaired cluster is healthy
COMMAND_LIMIT = 40.0  # s; `failover --force` waits until the owner's heartbeat has expired
POLL = 4.0  # s between two `status` commands, each of which costs as much CPU time as a second of the cluster
DISK = "--disk", "64MiB", "--disk-data", "24MiB"  # so that the replica has about as many samples as a real one
FLAP = 3.0  # s for which a flapping carrier is lost, and then back


class Part(Enum):
    """What a fault affects."""

    RESOURCE = auto()  # one that the guest needs, so an owner may yield
    LINK = auto()  # the replication link; without a second one, a failover is permitted
    AGENT = auto()  # the agent, or its access to etcd
    OTHER = auto()  # nothing that another host could replace


class Fault(NamedTuple):
    part: Part
    detection: float  # s
    inject: Callable[[Cluster, Host], Repair]


def _storage(name: str, method: Callable[..., None], *arguments: float) -> Callable[[Cluster, Host], Repair]:
    def inject(_: Cluster, host: Host) -> Repair:
        storage: FaultyStorage = getattr(host, f"{name}_storage")
        method(storage, *arguments)
        return storage.repair

    return inject


def _flap(_: Cluster, host: Host) -> Repair:
    """Take the clients' carrier three times. It then stays lost, because nothing is promised between two losses."""

    def flap() -> None:
        for up in (True, False, True, False):
            time.sleep(FLAP)
            host.plug("users", up=up)

    threading.Thread(target=flap, name="flap").start()
    return host.pull_cable("users")


def _one_way(cluster: Cluster, host: Host) -> Repair:
    return cluster.cut(*((host.link, other.link) for other in cluster.hosts if other is not host))


def _stop_witness(cluster: Cluster, _: Host) -> Repair:
    cluster.etcd.kill(0)
    return lambda: cluster.etcd.restart(0)


def _freeze_witness(cluster: Cluster, _: Host) -> Repair:
    cluster.etcd.freeze(0)
    return lambda: cluster.etcd.thaw(0)


def _cut_witness(*ports: int) -> Callable[[Cluster, Host], Repair]:
    return lambda cluster, host: cluster.cut_witness(host, *ports)


FAULTS = {
    "client carrier lost": Fault(Part.RESOURCE, ERROR, lambda _, host: host.pull_cable("users")),
    "client carrier flaps": Fault(Part.RESOURCE, 4 * FLAP + ERROR, _flap),
    "volume fails": Fault(Part.RESOURCE, ERROR, _storage("volume", FaultyStorage.fail)),
    "volume full": Fault(Part.RESOURCE, ERROR, _storage("volume", FaultyStorage.fail, errno.ENOSPC)),
    "volume hangs": Fault(Part.RESOURCE, HANG, _storage("volume", FaultyStorage.hang)),
    "volume busy": Fault(Part.OTHER, HANG, _storage("volume", FaultyStorage.delay, 0.1)),
    "state directory fails": Fault(Part.RESOURCE, ERROR, _storage("state", FaultyStorage.fail)),
    "state directory full": Fault(Part.RESOURCE, ERROR, _storage("state", FaultyStorage.fill)),
    "state directory hangs": Fault(Part.RESOURCE, HANG, _storage("state", FaultyStorage.hang)),
    "state directory busy": Fault(Part.OTHER, HANG, _storage("state", FaultyStorage.delay, 0.1)),
    "replication carrier lost": Fault(Part.LINK, ERROR, lambda _, host: host.pull_cable("link")),
    "replication link one-way": Fault(Part.LINK, ERROR, _one_way),
    "agent hangs": Fault(Part.AGENT, NO_REPLY, lambda _, host: host.freeze("agent")),
    "etcd unreachable": Fault(Part.AGENT, NO_REPLY, Cluster.cut_etcd),
    "etcd link one-way": Fault(Part.AGENT, NO_REPLY, lambda cluster, host: cluster.cut_etcd(host, only_replies=True)),
    "etcd alarm": Fault(Part.OTHER, NO_REPLY, lambda cluster, _: cluster.etcd_alarm()),
    "etcd witness off": Fault(Part.OTHER, NO_REPLY, _stop_witness),
    "etcd witness hangs": Fault(Part.OTHER, NO_REPLY, _freeze_witness),
    "etcd witness unreachable": Fault(Part.OTHER, NO_REPLY, _cut_witness(CLIENT_PORT, PEER_PORT)),
    "etcd witness peer port cut": Fault(Part.OTHER, NO_REPLY, _cut_witness(PEER_PORT)),
    "etcd witness client port cut": Fault(Part.OTHER, NO_REPLY, _cut_witness(CLIENT_PORT)),
}


@dataclass(frozen=True, slots=True)
class Plan:
    faults: Sequence[tuple[str, str]]  # a key of FAULTS, and a host
    hosts: int = 2
    links: int = 1  # with 2, the clients' network is the second replication link
    mode: str = "remus"
    victim: str = "host"  # of the power cut, as a field of the guest in `status`: "host" or "standby"
    always_cut: bool = False  # also if no host reports `protected`, to reach blocked states
    members: Sequence[str] = (WITNESS, OWNER, STANDBY)  # the machines that run etcd; the witness is the first

    @classmethod
    def draw(cls, seed: int, number: int) -> Plan:
        """The first fault takes each value in turn. A quarter of the rounds have a second one."""
        rng, every = random.Random(f"{seed} {number}"), list(product(FAULTS, (OWNER, STANDBY)))
        name, _ = first = every[number % len(every)]
        different = rng.choice([each for each in every if each[0].split()[0] != name.split()[0]])
        (faults,) = rng.choices([[first], [first, different], [(name, STANDBY), (name, OWNER)]], [75, 15, 10])
        mode, victim = "colo" if rng.random() < 0.2 else "remus", rng.choice(("host", "standby"))
        plan = cls(faults, rng.choice((2, 3)), rng.choice((1, 2)), mode, victim, rng.random() < 0.25)
        # A host that loses its network takes the spare quorum with it, unless it has no member.
        return replace(plan, members=(WITNESS,)) if rng.random() < 0.25 else plan

    def hosts_with(self, *parts: Part) -> set[str]:
        return {host for name, host in self.faults if FAULTS[name].part in parts}

    @property
    def has_only_storage_fault(self) -> bool:
        (name, _), *further = self.faults
        return name.startswith(("volume", "state directory")) and not further

    @property
    def isolates_member(self) -> bool:
        """Whether a fault cuts a host's etcd member off, and with it the second replication link."""
        cuts = ("client", "etcd unreachable", "etcd link")
        return any(name.startswith(cuts) and host in self.members for name, host in self.faults)

    @property
    def loses_replication(self) -> bool:
        is_cut = self.isolates_member or any(name.startswith("client") for name, _ in self.faults)
        has_second = self.links > 1 and not is_cut
        return bool(self.hosts_with(Part.LINK)) and not has_second

    @property
    def may_leave(self) -> set[str]:
        """The hosts from which the faults may move the guest, once each."""
        return self.hosts_with(Part.RESOURCE) | ({OWNER} if self.loses_replication else set())

    @property
    def has_replacement(self) -> bool:
        """Whether a third host must take the place of the faulty one."""
        (name, host), *further = self.faults
        if host == OWNER:  # the space for its records is reserved, so it need not yield to a full file system
            unfit = FAULTS[name].part is Part.RESOURCE and name != "state directory full"
        else:
            unfit = FAULTS[name].part is not Part.OTHER
        return unfit and self.hosts == len(HOSTS) and not further


# Failures that were once handled wrongly.
DIRECTED = {
    "owner-uplink-down": Plan([("client carrier lost", OWNER)]),
    "owner-disk-hangs": Plan([("volume hangs", OWNER)]),
    "owner-state-full": Plan([("state directory full", OWNER)], victim="standby", always_cut=True),
    "link-cut": Plan([("replication carrier lost", OWNER)]),
    "standby-without-etcd": Plan([("etcd unreachable", STANDBY)]),
    "standby-disk-hangs": Plan([("volume hangs", STANDBY)], hosts=3),
    "owner-state-hangs": Plan([("state directory hangs", OWNER)]),
    "standby-state-hangs": Plan([("state directory hangs", STANDBY)]),
    "owner-disk-slow": Plan([("volume busy", OWNER)]),
    "failover-to-slow-disk": Plan([("volume busy", STANDBY)], members=(WITNESS,)),
    "etcd-nospace": Plan([("etcd alarm", OWNER)]),
    "standby-without-witness": Plan([("etcd witness unreachable", STANDBY)]),
    "witness-client-port": Plan([("etcd witness client port cut", STANDBY)]),
    "owner-and-member-isolated": Plan([("client carrier lost", OWNER)], hosts=3),
    "witness-off": Plan([("etcd witness off", OWNER)]),
    "failover-to-hung-disk": Plan([("volume hangs", STANDBY)], always_cut=True),
    "override-without-state": Plan(
        [("state directory fails", STANDBY), ("replication carrier lost", OWNER)], hosts=3, always_cut=True
    ),
    "failover-to-hung-agent": Plan(
        [("state directory hangs", STANDBY), ("volume hangs", STANDBY)], hosts=3, links=2, always_cut=True
    ),
}


def moves_without_cause(plan: Plan, owners: Sequence[str], powered_off: str | None) -> list[str]:
    """Return the changes of the owner that neither a fault nor the power cut explains. `owners`: of each term."""
    causes = Counter([*plan.may_leave, powered_off])
    found = []
    for old, new in pairwise(owners):
        if old != new:
            causes[old] -= 1
            shared = any({(name, old), (name, new)} <= set(plan.faults) for name in FAULTS)
            if causes[old] < 0 or (shared and old != powered_off and not plan.loses_replication):
                found.append(f"from {old} to {new}")
    return found


@dataclass(slots=True)
class Result:
    name: str
    plan: Plan
    seconds: float = 0.0
    stall: float | None = None  # s; the client's longest wait between the injection and any power cut
    promised: bool = False  # a host has reported `protected` during the fault, and the power was cut
    moves: int = 0
    moves_without_cause: int = 0
    blocked: list[str] = field(default_factory=list)  # the codes of the problems whose advice was followed
    violations: list[str] = field(default_factory=list)


class ViolationError(Exception):
    """Ends a round."""


class Round:
    def __init__(self, cluster: Cluster, result: Result, log: Callable[[str], object]) -> None:
        self._cluster, self._result, self._plan, self._log = cluster, result, result.plan, log
        self._hosts = {host.name: host for host in cluster.hosts}
        options = "--standby", STANDBY, "--mode", self._plan.mode
        self._guest = cluster.add_guest(self._hosts[OWNER], *options, disk=DISK)
        self._names = {host["id"]: host["name"] for host in cluster.hosts[0].cluster_status()["hosts"]}
        self._views: dict[str, dict[str, Any]] = {}  # the guest in the last `status` of each host
        self._powered_off: str | None = None

    def run(self) -> None:
        """Fill in the result. Raises ViolationError."""
        plan = self._plan
        self._require_served("before the fault")
        self._guest.client.longest_wait = 0.0
        self._log(f"inject {plan.faults}")
        repairs = [FAULTS[name].inject(self._cluster, self._hosts[host]) for name, host in plan.faults]
        time.sleep(max(FAULTS[name].detection for name, _ in plan.faults))
        if plan.isolates_member and plan.hosts_with(Part.RESOURCE):
            time.sleep(NO_REPLY - ERROR)  # the other hosts detect a member's lost carrier only by a timeout
        self._check_during_fault()

        found = self._cluster.violations()
        overridden = self._follow_advice()
        self._log("repair")
        for repair in reversed(repairs):
            repair()
        if not overridden:  # an override may lose writes, and needs further commands
            if self._powered_off:
                self._cluster.power_on(self._hosts[self._powered_off])
            found = self._cluster.settle(PROTECT_LIMIT, POLL) + self._cluster.violations()
        self._result.violations += dict.fromkeys(found)  # the client repeats a request that has failed
        self._count_moves(max(view["term"] for view in self._views.values()) if overridden else math.inf)

    def _check_during_fault(self) -> None:
        plan, view = self._plan, self._reported_protected()
        if len(plan.faults) == 1:
            self._require_served("after a single fault")
            self._result.stall = round(self._guest.client.longest_wait, 1)
            self._require_memory("by the fault")
            self._require_short_stall("during the fault")
        if len(plan.faults) == 1 and plan.hosts_with(Part.LINK) and plan.links > 1 and (not view or view["term"] > 2):
            raise ViolationError("replication has not continued over the second link")
        deadline = time.monotonic() + PROTECT_LIMIT
        while plan.has_replacement and not view and not self._is_replaced_without_spare_quorum():
            if time.monotonic() > deadline:
                raise ViolationError("the third host has not replaced the unfit one")
            time.sleep(POLL)
            view = self._reported_protected(self._cluster.hosts[-1:])
        if view:
            self._result.promised = True
            self._cut_power(view[plan.victim])
            self._require_served(f"after `protected` and a power cut of {self._powered_off}")
            self._require_memory(f"after `protected` and a power cut of {self._powered_off}")
            if plan.victim == "host" and self._powered_off not in plan.members:  # an election in etcd takes longer
                self._require_short_stall("in the failover")
        elif plan.always_cut and self._views:
            latest = max(self._views.values(), key=lambda each: each["term"])
            self._cut_power(latest[plan.victim] or latest["host"])
            if len(plan.faults) == 1 and plan.hosts_with(Part.RESOURCE) and self._powered_off != latest["host"]:
                self._require_served("after the loss of the standby, although the owner reaches etcd")

    def _is_replaced_without_spare_quorum(self) -> bool:
        details = (view["detail"] for view in self._views.values() if view["standby"] == HOSTS[-1])
        return self._plan.isolates_member and any(each and each["code"] == "no-spare-quorum" for each in details)

    def _cut_power(self, name: str) -> None:
        self._log(f"cut the power of {name}")
        self._powered_off = name
        self._hosts[name].power_off()

    def _reported_protected(self, hosts: Sequence[Host] = ()) -> dict[str, Any] | None:
        """Run `status` on these hosts at once, or on all. As soon as one shows the guest as protected, verify that it
        serves, and return it.
        """
        self._views = {}
        pending = {host.start("status", "status", "--json"): host for host in hosts or self._cluster.hosts if host.on}
        with suppress(WaitTimeoutError):  # it may wait for a hung state directory
            while pending:
                until(lambda: any(each.code is not None for each in pending), "`status`", HANG)
                host = pending.pop(done := next(each for each in pending if each.code is not None))
                for view in parse_status(done.text()).get("guests", ()):
                    self._views[host.name] = view
                    fields = (view[key] for key in ("state", "host", "standby", "term", "detail"))
                    self._log(f"{host.name} shows: {' '.join(map(str, fields))}")
                    if view["state"] == "protected":
                        if not self._powered_off and not self._is_served(ERROR):
                            raise ViolationError(f"{host.name} reports `protected`, and the client is not served")
                        return dict(view)
        return None

    def _is_served(self, limit: float) -> bool:
        with suppress(WaitTimeoutError):
            self._guest.wait_served(limit)
            return True
        return False

    def _require_served(self, when: str) -> None:
        if not self._is_served(SERVE_LIMIT):
            self._reported_protected()  # for the log
            raise ViolationError(f"the client is not served {when}")

    def _require_short_stall(self, when: str) -> None:
        """Check the client's longest wait since the last call. A violation does not end the round."""
        client = self._guest.client
        waited, client.longest_wait = client.longest_wait, 0.0
        self._log(f"the client has waited for {waited:.1f} s {when}")
        if self._plan.has_only_storage_fault and waited > STORAGE_LIMIT:
            self._result.violations.append(f"the client has waited for {waited:.1f} s {when}")

    def _require_memory(self, when: str) -> None:
        if self._cluster.boots(self._guest) > 1 or self._guest.client.checker.rollbacks:
            raise ViolationError(f"the guest's memory was lost {when}")

    def _follow_advice(self) -> bool:
        """Follow the advice of each host that shows a blocked guest. Return whether a command has changed the state."""
        if self._result.promised:
            return False
        served = self._is_served(BLOCKED_AFTER)
        if not served or self._powered_off:
            self._reported_protected()
        views = {name: view for name, view in self._views.items() if view["state"] in ("blocked", "unknown")}
        if self._views and not views and not served and not self._is_served(BLOCKED_AFTER):
            raise ViolationError("the client is not served, and no host shows the guest as `blocked` or `unknown`")
        self._result.blocked = sorted({view["detail"]["code"] for view in views.values() if view["detail"]})
        guest, first = self._guest.name, [advice.Step(name, "status") for name in views]
        if served:  # the owner is alive, so the override must be refused
            first += [advice.Step(name, f"failover {guest} --force") for name in views if name != views[name]["host"]]
        trail = advice.follow(first, guest, [name for name, host in self._hosts.items() if host.on], self._command)
        if circle := trail.circle or (trail.refused_overrides if self._powered_off and not served else []):
            raise ViolationError(f"the advice leads in a circle: {', '.join(map(str, circle))}")
        if served and len(self._plan.faults) == 1 and trail.succeeded and "failover" in trail.succeeded.command:
            raise ViolationError(f"accepted while the owner serves its client: {trail.succeeded}")
        return trail.succeeded is not None

    def _command(self, step: advice.Step) -> tuple[int, str]:
        words = step.command.split()
        if words[0] in ("switchover", "start", "protect", "drain") or "--wait" in words:
            words += ("--timeout", "10s")
        program = self._hosts[step.host].start(words[0], *words)
        program.ended(COMMAND_LIMIT)
        code = 1 if program.code is None else program.code
        program.signal(signal.SIGKILL)
        self._log(f"{step}: exit code {code}\n{program.text()}")
        return code, program.text()

    def _count_moves(self, last_term: float) -> None:
        """`last_term`: the last one that no command of the operator has caused."""
        records = self._cluster.records()[self._guest.uuid]
        self._log(f"terms: {[(self._names[record.owner], record.cause.value) for record in records]}")
        owners = [self._names[record.owner] for record in records if record.term <= last_term]
        found = moves_without_cause(self._plan, owners, self._powered_off)
        self._result.moves = sum(old != new for old, new in pairwise(owners))
        self._result.moves_without_cause = len(found)
        self._result.violations += (f"a move without a cause, {text}" for text in found)


def run_round(directory: Path, plan: Plan) -> Result:
    """Run a round in an empty directory and a new network namespace. An error of the rig counts as a violation."""
    result, began = Result(directory.name, plan), time.monotonic()

    def join(host: Host) -> Sequence[str]:
        return "--address", ",".join((host.link, host.client_address)[: plan.links])

    with (directory / "round.log").open("w", buffering=1) as log, network.Host() as switch, switch.entered():
        try:
            with Cluster(directory, plan.hosts, members=plan.members, join=join) as cluster:
                Round(cluster, result, lambda text: log.write(stamped(text))).run()
        except ViolationError as error:
            result.violations.append(str(error))
        except Exception:  # noqa: BLE001 - the other rounds continue
            result.violations.append(traceback.format_exc())
        result.seconds = round(time.monotonic() - began, 1)
        log.write(stamped(str(result)))
    if not result.violations:
        for path in directory.glob("*/"):
            shutil.rmtree(path)
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.partial_failures", description=__doc__)
    parser.add_argument("directory", type=Path, help="its path must be absolute, and short enough for Unix sockets")
    parser.add_argument("rounds", nargs="+", help=f"numbers, or: {', '.join(DIRECTED)}")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no further round after this time")
    options = parse_in_box(parser)
    deadline = time.monotonic() + 60 * options.minutes
    with forking():
        for name in options.rounds:
            plan = DIRECTED.get(name) or Plan.draw(options.seed, int(name))
            try:
                (options.directory / name).mkdir(parents=True)
            except FileExistsError:
                continue
            sys.stdout.write(json.dumps(asdict(run_round(options.directory / name, plan))) + "\n")
            sys.stdout.flush()
            if time.monotonic() > deadline:
                break
    return 0


if __name__ == "__main__":
    sys.exit(main())
