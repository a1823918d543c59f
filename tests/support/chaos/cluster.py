"""Applies random faults to a cluster of three hosts, three etcd members and six guests with disks.

    python -m tests.support.chaos.cluster DIRECTORY --faults 1000 --seed 1

runs in new namespaces, logs each fault to stderr, and prints the result as JSON. Faults overlap. Each ends by itself: a
host gets its power back, a link is repaired, a killed agent is restarted as systemd would do it. No command is used for
recovery. After each round of faults, every guest must become protected and serve its client.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd.ha.term import TermRecord
from checkpointd.hypervisor.embedded import inputlog
from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.errors import StateError
from deploy.demos.etcd import EtcdCluster, Member
from tests.support.chaos.operators.machines import BRIDGE, PROGRAM, Machine, create_bridge, parse_in_box, run
from tests.support.oracles.durability import DurabilityClient
from tests.support.processes import command_line, until
from tests.support.rigs.fork_server import forking

if TYPE_CHECKING:
    Repair = Callable[[], object]

HOSTS = ("alpha", "beta", "gamma")
GUESTS = 6
COLO_GUESTS = (3, 4)  # their numbers; the others are in Remus mode
FIRST_PORT = 47001  # of the guests
ROUND = 25  # faults between two checks that all guests become protected
SETTLE_LIMIT = 240.0  # s for that; several of the agent's longest timeouts
CONCURRENT = 3  # faults at most
MEAN_GAP = 1.0  # s between two faults
SHORTEST, LONGEST = 0.2, 7.0  # s that a fault lasts: less and more than every heartbeat timeout
END = "/campaign/end"  # a key whose change ends the replay of etcd's history
STATE_SIZE = "512m"  # of a host's state directory; an undo log needs ample free space
NOWHERE = "02:00:00:00:ff:ff"  # frames to this address are lost without an error


def log_line(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%H:%M:%S', time.gmtime())}.{int(time.time() % 1 * 1000):03} {text}\n")


def record_history(etcd: EtcdCluster, bundle: Path) -> dict[str, list[TermRecord]]:
    """Return every record that each guest has had, by UUID. etcd must have a quorum."""
    flags = (f"--cacert={bundle}/ca.crt", f"--cert={bundle}/client.crt", f"--key={bundle}/client.key")
    etcdctl = ("etcdctl", f"--endpoints={etcd.endpoints}", *flags, "--write-out=json")
    environment, records = {"PATH": os.environ["PATH"]}, defaultdict(list)
    put = subprocess.run([*etcdctl, "put", END, ""], env=environment, capture_output=True, check=True)
    last = json.loads(put.stdout)["header"]["revision"]
    with subprocess.Popen(
        [*etcdctl, "watch", "--prefix", "--rev=1", "/"], env=environment, stdout=subprocess.PIPE
    ) as watch:
        assert watch.stdout
        for entry in (event["kv"] for line in watch.stdout for event in json.loads(line)["Events"]):
            key = base64.b64decode(entry["key"]).decode()
            if key.endswith("/record"):
                records[key.split("/")[-2]].append(codec.loads(TermRecord, base64.b64decode(entry["value"])))
            if entry["mod_revision"] >= last:
                break
        watch.kill()
    return records


@dataclass(frozen=True, slots=True)
class Guest:
    name: str
    uuid: str
    client: DurabilityClient


class Cluster(Closing):
    """The hosts, etcd and the protected guests, set up with the commands of the manual."""

    def __init__(self, directory: Path) -> None:
        with ExitStack() as stack:
            create_bridge()
            self.hosts = [
                stack.enter_context(Machine(name, n, directory, disk=STATE_SIZE)) for n, name in enumerate(HOSTS, 1)
            ]
            self.etcd = stack.enter_context(self._start_etcd(directory))
            self._bundle = directory / "tls" / HOSTS[0]
            self._boots: dict[str, set[float]] = defaultdict(set)  # the Unix times of each guest's boots, by UUID
            for host in self.hosts:
                host.boot()
                bundle = ("--certificates", str(directory / "tls" / host.name))
                names = ("--name", host.name, "--address", host.link)
                self.run(host, "cluster", "join", "--etcd", self.etcd.endpoints, *names, *bundle, "--no-start")
                until(host.start("agent", "agent").is_ready, f"the agent of {host.name}")
            self.guests = [self._add_guest(stack, number) for number in range(GUESTS)]
            self._stack = stack.pop_all()

    def _start_etcd(self, directory: Path) -> EtcdCluster:
        addresses = {name: f"10.77.0.{100 + n}" for n, name in enumerate(HOSTS, 1)}
        for address in addresses.values():
            run("ip", "addr", "add", f"{address}/24", "dev", BRIDGE)
        run("ip", "link", "set", BRIDGE, "address", "02:00:00:00:00:fe")  # otherwise it changes with its ports
        members = (f"{name}={address}" for name, address in addresses.items())
        run(str(PROGRAM), "cluster", "certificates", *members, "--out", str(directory / "tls"))
        return EtcdCluster(
            directory / "etcd",
            [Member(name, address, certificates=directory / "tls" / name) for name, address in addresses.items()],
        ).start()

    def _add_guest(self, stack: ExitStack, number: int) -> Guest:
        host, name, port = self.hosts[number % len(self.hosts)], f"g{number}", FIRST_PORT + number
        uuid = f"0000000{number}-0000-4000-8000-000000000000"
        names = ("--name", name, "--uuid", uuid, "--namespace", host.name, "--listen", f"0.0.0.0:{port}")
        process = host.start(name, "guest", *names, "--memory", "4MiB", "--disk", "2MiB")
        until(lambda: " runs: " in process.text(), f"the start of {name}")
        self.run(host, "protect", name, "--mode", "colo" if number in COLO_GUESTS else "remus")
        addresses = {each.name: (each.client_address, port) for each in self.hosts}
        return Guest(name, uuid, stack.enter_context(DurabilityClient(addresses)))

    @staticmethod
    def run(host: Machine, *arguments: str) -> str:
        code, text = host.call(arguments[0], *arguments, timeout=SETTLE_LIMIT)
        assert code == 0, f"{host.name}: checkpointd {' '.join(arguments)}: exit code {code}\n{text}"
        return text

    def settle(self) -> list[str]:
        """Wait until every guest is protected and has served its client. Return what is missing after SETTLE_LIMIT."""
        began = time.monotonic()
        while True:
            code, text = self.hosts[0].call("status", "status")
            unanswered = [guest.name for guest in self.guests if guest.client.last_reply < began]
            if code == 0 and not unanswered:
                return []
            if time.monotonic() > began + SETTLE_LIMIT:
                return [f"not recovered within {SETTLE_LIMIT:g} s; no reply from {unanswered}:\n{text}"]
            time.sleep(1)

    def collect_boots(self, host: Machine) -> None:
        """Find the boots of guests in a host's input logs. Call this before the host boots, which deletes them."""
        for path in host.volumes.glob("*/*.inputs"):
            uuid, started_ns, _ = path.name.split(".")
            with suppress(StateError):  # the power failed before its header was written
                if inputlog.read(path).base_step == 0:
                    self._boots[uuid].add(int(started_ns) / 1e9)

    def violations(self) -> list[str]:
        """Return all that the clients and the hosts' logs show."""
        for host in self.hosts:
            self.collect_boots(host)
        found = [text for host in self.hosts for text in host.tracebacks()]
        for guest in self.guests:
            checker = guest.client.checker
            texts = [*checker.violations, *checker.unexplained(self._boots[guest.uuid])]
            found += (f"{guest.name}: {text}" for text in texts)
        return found

    def records(self) -> dict[str, list[TermRecord]]:
        return record_history(self.etcd, self._bundle)

    def close(self) -> None:
        self._stack.close()


class Faults:
    """Each public method applies a fault, and returns the function that ends it; None: it does not apply now."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster, self._rng, self._etcd = cluster, rng, cluster.etcd
        self._cuts: Counter[tuple[str, str]] = Counter()  # by source and destination address
        self._faulty_members: set[int] = set()
        self._draining: Machine | None = None
        self.weights: dict[Callable[[], Repair | None], int] = {
            self.power_failure: 12,
            self.one_way_partition: 14,
            self.partition: 10,
            self.isolated_host: 8,
            self.etcd_partition: 6,
            self.frozen_host: 6,
            self.frozen_process: 10,
            self.killed_agent: 8,
            self.killed_daemon: 6,
            self.lost_member: 4,
            self.lost_quorum: 5,
            self.drain: 3,
            self.switchover: 10,
        }

    def _host(self) -> Machine | None:
        on = [host for host in self._cluster.hosts if host.on]
        return self._rng.choice(on) if on else None

    # ------------------------------------------------------------ hosts and processes

    def power_failure(self) -> Repair | None:
        if (host := self._host()) is None:
            return None
        log_line(f"power failure of {host.name}")
        host.cut_power()

        def boot() -> None:
            self._cluster.collect_boots(host)
            host.boot()
            for source, destination in +self._cuts:
                self._apply_cut(source, destination)
            self._start_agent(host)

        return boot

    def killed_agent(self) -> Repair | None:
        if (host := self._host()) is None or (agent := host.running("agent")) is None:
            return None
        log_line(f"killed the agent of {host.name}")
        agent.signal(signal.SIGKILL)
        until(lambda: agent.code is not None, "the agent's exit")
        return lambda: self._start_agent(host)

    @staticmethod
    def _start_agent(host: Machine) -> None:
        if host.on and host.running("agent") is None:
            host.start("agent", "agent")

    def killed_daemon(self) -> Repair | None:
        return self._signal_one((" primary", " secondary"), signal.SIGKILL, "killed")

    def frozen_process(self) -> Repair | None:
        return self._signal_one((" primary", " secondary", " agent", " guest"), signal.SIGSTOP, "froze")

    def _signal_one(self, commands: tuple[str, ...], number: int, verb: str) -> Repair | None:
        if (host := self._host()) is None:
            return None
        wanted = self._rng.choice(commands)
        if not (pids := [pid for pid, _ in host.pids() if f"{wanted} " in command_line(pid)]):
            return None
        pid = self._rng.choice(pids)
        log_line(f"{verb} on {host.name}: {command_line(pid)[-70:]}")
        host.signal(pid, number)
        return lambda: host.signal(pid, signal.SIGCONT)

    def frozen_host(self) -> Repair | None:
        if (host := self._host()) is None:
            return None
        log_line(f"froze {host.name}")
        host.signal_all(signal.SIGSTOP)
        return lambda: host.signal_all(signal.SIGCONT)

    # ------------------------------------------------------------ the network

    def one_way_partition(self) -> Repair:
        source, destination = self._rng.sample(self._cluster.hosts, 2)
        return self._cut((source.link, destination.link))

    def partition(self) -> Repair:
        one, other = self._rng.sample(self._cluster.hosts, 2)
        return self._cut((one.link, other.link), (other.link, one.link))

    def etcd_partition(self) -> Repair:
        """Cut a host off from etcd, in either direction. If only the replies are lost, its compare-and-swaps are
        still applied.
        """
        host, members = self._rng.choice(self._cluster.hosts), self._etcd.members
        if self._rng.random() < 0.5:
            return self._cut((BRIDGE, host.link))
        return self._cut(*((host.link, member.address) for member in members))

    def isolated_host(self) -> Repair:
        host = self._rng.choice(self._cluster.hosts)
        others = [other.link for other in self._cluster.hosts if other is not host]
        outgoing = [(host.link, to) for to in (*others, *(member.address for member in self._etcd.members))]
        return self._cut(*outgoing, *((source, host.link) for source in (*others, BRIDGE)))

    def _cut(self, *paths: tuple[str, str]) -> Repair:
        """Drop the packets from each source to its destination. The source BRIDGE stands for all etcd members."""
        log_line("cut " + ", ".join(f"{source} -> {destination}" for source, destination in paths))

        def change(by: int) -> None:
            for path in paths:
                self._cuts[path] += by
                self._apply_cut(*path)

        change(1)
        return lambda: change(-1)

    def _apply_cut(self, source: str, destination: str) -> None:
        host = next((each for each in self._cluster.hosts if each.link == source), None)
        entry = (destination, "dev", "link" if host else BRIDGE)
        cut = self._cuts[source, destination]
        words = ("replace", *entry, "lladdr", NOWHERE, "nud", "permanent") if cut else ("del", *entry)
        if host is None or host.on:
            prefix = host.network_prefix if host else ()
            subprocess.run([*prefix, "ip", "neigh", *words], check=bool(cut), stderr=subprocess.DEVNULL)

    # ------------------------------------------------------------ etcd

    def lost_member(self) -> Repair | None:
        return self._lose_members(1)

    def lost_quorum(self) -> Repair | None:
        return self._lose_members(2)

    def _lose_members(self, count: int) -> Repair | None:
        healthy = sorted(set(range(len(self._etcd.members))) - self._faulty_members)
        if len(healthy) < count:
            return None
        lost, frozen = self._rng.sample(healthy, count), self._rng.random() < 0.5
        log_line(f"{'froze' if frozen else 'killed'} etcd members {lost}")
        self._faulty_members.update(lost)
        for index in lost:
            (self._etcd.freeze if frozen else self._etcd.kill)(index)

        def repair() -> None:
            self._faulty_members.difference_update(lost)
            for index in lost:
                (self._etcd.thaw if frozen else self._etcd.restart)(index)

        return repair

    # ------------------------------------------------------------ maintenance, which other faults may interrupt

    def switchover(self) -> Repair | None:
        if (host := self._host()) is None:
            return None
        target = ("--to", self._rng.choice(HOSTS)) if self._rng.random() < 0.3 else ()
        arguments = ("switchover", self._rng.choice(self._cluster.guests).name, *target)
        log_line(f"{host.name}# {' '.join(arguments)}")
        command = host.start("switchover", *arguments)
        return lambda: command.signal(signal.SIGKILL)

    def drain(self) -> Repair | None:
        if self._draining or (host := self._host()) is None:
            return None
        self._draining = host
        log_line(f"{host.name}# drain {host.name}")
        command = host.start("drain", "drain", host.name)

        def end() -> None:
            command.signal(signal.SIGKILL)
            self.undrain(required=False)

        return end

    def undrain(self, *, required: bool) -> None:
        """End the maintenance. During other faults the command may fail, and is repeated at the end of the round."""
        if (drained := self._draining) is None or (host := self._host()) is None:
            return
        if required:
            until(lambda: host.call("undrain", "undrain", drained.name)[0] == 0, "undrain", SETTLE_LIMIT)
            self._draining = None
        else:
            host.start("undrain", "undrain", drained.name)


def run_round(faults: Faults, rng: random.Random, count: int, applied: Counter[str]) -> None:
    """Apply `count` overlapping faults, and end them all."""
    active: list[tuple[float, str, Repair]] = []  # with the time at which each ends
    next_fault = time.monotonic()
    while count or active:
        active.sort(key=lambda each: each[0])
        may_start = count > 0 and len(active) < CONCURRENT
        if active and (not may_start or active[0][0] <= next_fault):
            end, name, repair = active.pop(0)
            time.sleep(max(0.0, end - time.monotonic()))
            log_line(f"end of {name}")
            repair()
            continue
        time.sleep(max(0.0, next_fault - time.monotonic()))
        (fault,) = rng.choices(list(faults.weights), list(faults.weights.values()))
        if (ends := fault()) is not None:
            active.append((time.monotonic() + rng.uniform(SHORTEST, LONGEST), fault.__name__, ends))
            applied[fault.__name__] += 1
            count -= 1
            next_fault = time.monotonic() + rng.expovariate(1 / MEAN_GAP)
    faults.undrain(required=True)


def campaign(directory: Path, seed: int, count: int) -> dict[str, Any]:
    """Apply `count` faults, or fewer if there is a violation. Return the result."""
    rng, applied, settled, began = random.Random(seed), Counter[str](), [], time.monotonic()
    with Cluster(directory) as cluster:
        faults = Faults(cluster, rng)
        violations = cluster.settle()
        while applied.total() < count and not violations:
            run_round(faults, rng, min(ROUND, count - applied.total()), applied)
            ended = time.monotonic()
            violations = cluster.settle() + cluster.violations()
            settled.append(round(time.monotonic() - ended, 1))
            log_line(f"{applied.total()} faults; recovered after {settled[-1]} s; {len(violations)} violations")
        history = cluster.records()
        for uuid, records in history.items():
            if (terms := [record.term for record in records]) != list(range(1, len(terms) + 1)):
                violations.append(f"the terms of {uuid} are not consecutive: {terms}")
        return {
            "seed": seed,
            "faults": dict(applied),
            "terms": dict(Counter(record.cause for records in history.values() for record in records)),
            "replies": sum(guest.client.answered for guest in cluster.guests),
            "disk_writes": sum(guest.client.checker.saved for guest in cluster.guests),
            "recovery_s": settled,
            "minutes": round((time.monotonic() - began) / 60, 1),
            "violations": violations,
        }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.cluster", description=__doc__)
    parser.add_argument("directory", type=Path, help="a new directory; its path must be short enough for Unix sockets")
    parser.add_argument("--faults", type=int, default=ROUND)
    parser.add_argument("--seed", type=int, default=1)
    options = parse_in_box(parser)
    options.directory.mkdir(parents=True)
    with forking():
        sys.stdout.write(json.dumps(campaign(options.directory, options.seed, options.faults)) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
