"""Random faults of a cluster, each logged to stderr. Faults overlap, and each ends by itself: a host gets its power
back, a link is repaired, a killed agent is restarted as systemd would do it. No command is used for recovery.
"""

from __future__ import annotations

import json
import random
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from checkpointd.daemon import history
from checkpointd.ha.store import OwnershipStore
from deploy.demos.rig import Daemon
from tests.support.harness.processes import command_line, send_signal, until
from tests.support.oracles.boots import Crash, Loss, Outage, last_replica
from tests.support.rigs.namespace_cluster import HOSTS, SETTLE_LIMIT, Cluster, Guest, Host, Repair

COMMANDS = ("switchover", "drain", "undrain")
OUTCOMES = ("completed", "without effect", "refused", "killed", "failed")
CONCURRENT = 3  # faults at most
MEAN_GAP = 1.0  # s between two faults
SHORTEST, LONGEST = 0.2, 7.0  # s that a fault lasts: less and more than every heartbeat timeout
WRITE_WAIT = 1.0  # s for which a site failure waits for a confirmed write; the guest may be down


def stamped(text: str) -> str:
    """Return a line for a log."""
    return f"{time.strftime('%H:%M:%S', time.gmtime())}.{int(time.time() % 1 * 1000):03} {text}\n"


def log_line(text: str) -> None:
    sys.stderr.write(stamped(text))


class Faults:
    """Each method in `weights` applies a fault, and returns the function that ends it, or one for each host; None: it
    does not apply now.
    """

    def __init__(self, cluster: Cluster, rng: random.Random, protected: Callable[[], Sequence[Guest]]) -> None:
        """`protected` returns the guests that a switchover would probably accept."""
        self.crashes: dict[Guest, list[Crash]] = defaultdict(list)
        self.outages: list[Outage] = []
        self._cluster, self._rng, self._etcd, self._protected = cluster, rng, cluster.etcd, protected
        self._names = {host["id"]: host["name"] for host in cluster.hosts[0].cluster_status()["hosts"]}
        self._switchovers: list[Daemon] = []
        self._faulty_members: set[int] = set()
        self._draining: Host | None = None
        self.weights: dict[Callable[[], Repair | list[Repair] | None], int] = {
            self.power_failure: 12,
            self.site_failure: 2,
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

    def _host(self) -> Host | None:
        on = [host for host in self._cluster.hosts if host.on]
        return self._rng.choice(on) if on else None

    def _until_repair(self, repair: Repair, *hosts: Host) -> Repair:
        """Record that these hosts may be unreachable until the result is called in place of `repair`."""
        outages = [Outage(host.name, Loss.CONTACT, time.time()) for host in hosts]
        self.outages += outages

        def end() -> None:
            repair()
            for each in outages:
                each.ended = time.time()

        return end

    # ------------------------------------------------------------ hosts and processes

    def power_off(self, hosts: Sequence[Host], writer: Guest | None = None) -> dict[Guest, Crash]:
        """Cut the power of these hosts at one instant: just after a confirmed write of `writer`. Return the guests that
        they have run.
        """
        pids = [pid for host in hosts for pid, _ in host.pids()]
        if writer:
            writer.client.write_confirmed.clear()
            writer.client.write_confirmed.wait(WRITE_WAIT)
        for pid in pids:
            send_signal(pid, signal.SIGSTOP)
        for pid in [pid for host in hosts for pid, _ in host.pids() if pid not in pids]:  # started during the wait
            send_signal(pid, signal.SIGSTOP)
        now = time.time()
        self.outages += (Outage(host.name, Loss.POWER, now) for host in hosts)
        domains = {host: self._domains(host) for host in hosts}
        crashes: dict[Guest, Crash] = {}
        for host in hosts:
            host.power_off()
            for guest in domains[host]:
                record = OwnershipStore(host.state_dir, host.name).load(guest.uuid)
                if record.is_owner:
                    replica = last_replica(each for each in history.read(host.state_dir) if each.uuid == guest.uuid)
                    standby = self._names.get(record.standby)
                    crashes[guest] = Crash(time=now, host=host.name, term=record.term, standby=standby, replica=replica)
                    self.crashes[guest].append(crashes[guest])
        return crashes

    def _domains(self, host: Host) -> list[Guest]:
        files = host.files("run/checkpointd/embedded/*/*/domain.json")
        uuids = {json.loads(path.read_text())["uuid"] for path in files}
        return [guest for guest in self._cluster.guests if guest.uuid in uuids]

    def power_failure(self) -> Repair | None:
        if (host := self._host()) is None:
            return None
        log_line(f"power failure of {host.name}")
        self.power_off([host])
        return lambda: self._cluster.power_on(host)

    def site_failure(self) -> list[Repair] | None:
        if not (hosts := [host for host in self._cluster.hosts if host.on]):
            return None
        log_line("power failure of all hosts")
        self.power_off(hosts, self._rng.choice(self._cluster.guests))
        return [partial(self._cluster.power_on, host) for host in hosts]

    def killed_agent(self) -> Repair | None:
        if (host := self._host()) is None or (agent := host.running("agent")) is None:
            return None
        log_line(f"killed the agent of {host.name}")
        agent.signal(signal.SIGKILL)
        until(lambda: agent.code is not None, "the agent's exit")
        return self._until_repair(lambda: host.on and host.start_agent(), host)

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
        send_signal(pid, number)
        if (number, wanted) == (signal.SIGKILL, " secondary"):
            self.outages.append(Outage(host.name, Loss.SECONDARY, time.time()))
        is_unreachable = number == signal.SIGSTOP and wanted in (" secondary", " agent")
        return self._until_repair(lambda: send_signal(pid, signal.SIGCONT), *[host] * is_unreachable)

    def frozen_host(self) -> Repair | None:
        if (host := self._host()) is None:
            return None
        log_line(f"froze {host.name}")
        host.signal_all(signal.SIGSTOP)
        return self._until_repair(lambda: host.signal_all(signal.SIGCONT), host)

    # ------------------------------------------------------------ the network

    def one_way_partition(self) -> Repair:
        source, destination = self._rng.sample(self._cluster.hosts, 2)
        return self._cut((source.link, destination.link))

    def partition(self) -> Repair:
        one, other = self._rng.sample(self._cluster.hosts, 2)
        return self._cut((one.link, other.link), (other.link, one.link))

    def etcd_partition(self) -> Repair:
        host, only_replies = self._rng.choice(self._cluster.hosts), self._rng.random() < 0.5
        log_line(f"cut {host.name} off from etcd{only_replies * ', only the replies'}")
        return self._cluster.cut_etcd(host, only_replies=only_replies)

    def isolated_host(self) -> Repair:
        host = self._rng.choice(self._cluster.hosts)
        outgoing = [(host.link, other.link) for other in self._cluster.hosts if other is not host]
        outgoing += [(host.client_address, member.address) for member in self._etcd.members]
        return self._cut(*outgoing, *(path[::-1] for path in outgoing))

    def _cut(self, *paths: tuple[str, str]) -> Repair:
        log_line("cut " + ", ".join(f"{source} -> {destination}" for source, destination in paths))
        hosts = (host for host in self._cluster.hosts if any(host.link in path for path in paths))
        return self._until_repair(self._cluster.cut(*paths), *hosts)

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
        """Every second command is for a protected guest, if there is one, and is not killed."""
        if (host := self._host()) is None:
            return None
        may_finish = len(self._switchovers) % 2 == 0
        guest = self._rng.choice((may_finish and self._protected()) or self._cluster.guests)
        target = ("--to", self._rng.choice(HOSTS)) if self._rng.random() < 0.3 else ()
        arguments = ("switchover", guest.name, *target)
        log_line(f"{host.name}# {' '.join(arguments)}")
        command = host.start("switchover", *arguments, "--json")
        self._switchovers.append(command)
        return lambda: None if may_finish else command.signal(signal.SIGKILL)

    def await_switchovers(self) -> None:
        until(lambda: all(each.code is not None for each in self._switchovers), "the switchovers", SETTLE_LIMIT)

    def drain(self) -> Repair | None:
        if self._draining or (host := self._host()) is None:
            return None
        self._draining = host
        log_line(f"{host.name}# drain {host.name}")
        command = host.start("drain", "drain", host.name, "--json")

        def end() -> None:
            command.signal(signal.SIGKILL)
            self.undrain(required=False)

        return end

    def undrain(self, *, required: bool) -> None:
        """End the maintenance. During other faults the command may fail, and is repeated at the end of the round."""
        if (drained := self._draining) is None or (host := self._host()) is None:
            return
        if required:
            until(lambda: host.call("undrain", drained.name, "--json")[0] == 0, "undrain", SETTLE_LIMIT)
            self._draining = None
        else:
            host.start("undrain", "undrain", drained.name, "--json")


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
            repairs = ends if isinstance(ends, list) else [ends]
            active += ((time.monotonic() + rng.uniform(SHORTEST, LONGEST), fault.__name__, each) for each in repairs)
            applied[fault.__name__.replace("_", " ")] += 1
            count -= 1
            next_fault = time.monotonic() + rng.expovariate(1 / MEAN_GAP)
    faults.undrain(required=True)
    faults.await_switchovers()


def outcome_of(code: int | None, output: str) -> str:
    """Return one of OUTCOMES for a command with --json. One that still runs is killed with its host."""
    if code is None or code < 0:
        return "killed"
    if '"changed": false' in output:
        return "refused" if code else "without effect"
    return "failed" if code else "completed"
