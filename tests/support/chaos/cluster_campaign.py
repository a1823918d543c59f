"""One seed of the cluster campaign (docs/design/campaigns.md).

    python -m tests.support.chaos.cluster_campaign DIRECTORY --seed 1 --faults 50

runs it in new namespaces, and prints its result as JSON. The faults are logged to stderr. Each round has overlapping
random faults (cluster.py), and then one of SCENARIOS, which start from protected guests.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import re
import socket
import sys
import threading
import time
import traceback
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.ha.term import Cause
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError
from tests.support.chaos.cluster import COMMANDS, OUTCOMES, Faults, log_line, outcome_of, run_round
from tests.support.harness.processes import WaitTimeoutError
from tests.support.oracles import volumes
from tests.support.oracles.boots import BootCause, Crash, Event, cause_of
from tests.support.rigs.fork_server import forking
from tests.support.rigs.machines import parse_in_box
from tests.support.rigs.namespace_cluster import FIRST_PORT, HOSTS, SETTLE_LIMIT, Cluster, Guest, Host

GUESTS = 6
COLO_GUESTS = (3, 4)  # their numbers; the others are in Remus mode
DISK = 16 << 20  # bytes. The client keeps writing to four regions, and to each other one a few times a minute
ROUND = 25  # faults, including the scenario
SCENARIOS = (
    "site failure, only the standby returns",
    "restore after a power failure",
    "site failure, only the owner returns",
    "restore after a site failure",
)
SERVE_LIMIT = 60.0  # s until a returning host must serve its guests; it waits for an absent one for 10 s
RETURN_GAP = 2.0  # s at most between two hosts that return together
MONITOR_POLL = 1.0  # s between two searches for guests that have become protected
COLD_KEY = re.compile(rb"cold\d+(?=\0)")


class ViolationError(Exception):
    """Ends the seed."""


@dataclass(slots=True)
class Result:
    counts: dict[str, dict[str, int]] = field(default_factory=dict)  # by line of the report
    recoveries: list[float] = field(default_factory=list)  # s from the end of each round's random faults to protection
    violations: list[str] = field(default_factory=list)


class VolumeMonitor(Closing):
    """Compares both volumes of a guest in each term in which it is protected, in one thread for each host."""

    def __init__(self, cluster: Cluster) -> None:
        self.violations: list[str] = []
        self.comparisons = 0
        self.restored: set[tuple[Host, Guest]] = set()  # the volumes that no comparison has covered since a restore
        self._cluster = cluster
        self._protected: dict[Host, list[Guest]] = {host: [] for host in cluster.hosts}
        self._closed = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(host,), name=host.name) for host in cluster.hosts]
        for thread in self._threads:
            thread.start()

    def protected(self) -> list[Guest]:
        """Return the guests that were protected at the last poll."""
        return [guest for guests in self._protected.values() for guest in guests]

    def _run(self, host: Host) -> None:
        compared: set[tuple[str, int]] = set()  # UUID and term
        try:
            while not self._closed.wait(MONITOR_POLL):
                terms = {guest: it["term"] for guest in self._cluster.guests if (it := protection(host, guest))}
                self._protected[host] = list(terms)
                for guest, term in terms.items():
                    if (guest.uuid, term) not in compared and self.compare(host, guest):
                        compared.add((guest.uuid, term))
        except Exception:  # noqa: BLE001 - the campaign must not continue without this check
            self.violations.append(traceback.format_exc())

    def compare(self, owner: Host, guest: Guest) -> bool:
        """Compare the volumes. Returns False unless the guest is protected on this host until that is complete."""
        if not (status := protection(owner, guest)):
            return False
        (standby,) = (host for host in self._cluster.hosts if host.link == status["peer"])
        regions = volumes.compare(
            owner.volume(guest),
            standby.volume(guest),
            lambda: protection(owner, guest).get("term") == status["term"],
            partial(self._diverge, owner, guest) if status["colo"] else lambda: None,
        )
        if regions:
            where = f"on {owner.name} and {standby.name} differ in the regions {sorted(regions)}"
            self.violations.append(f"{guest.name} is protected in term {status['term']}, and its volumes {where}")
        elif regions is not None and standby.on:
            self.comparisons += 1
            self.restored.discard((standby, guest))
        return regions is not None

    def _diverge(self, owner: Host, guest: Guest) -> None:
        """Send a request to which the two VMs reply differently."""
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as udp:
            port = FIRST_PORT + self._cluster.guests.index(guest)
            udp.sendto(f"monitor {time.monotonic_ns() // 1000} random".encode(), (owner.client_address, port))

    def close(self) -> None:
        self._closed.set()
        for thread in self._threads:
            thread.join()


def protection(host: Host, guest: Guest, levels: tuple[str, ...] = ("protected",)) -> dict[str, Any]:
    """Return the status of the guest's primary on a host; {} unless that keeps the guest at one of the `levels`."""
    for entry in host.entries("primary"):
        with suppress(CheckpointdError):
            status = send_command(entry, requests.Status()) if entry.id == guest.uuid else None
            if status and status["state"] in levels and status["standby_ready"]:
                return dict(status)
    return {}


class Campaign:
    """Methods raise ViolationError."""

    def __init__(self, cluster: Cluster, monitor: VolumeMonitor, seed: int) -> None:
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.recoveries: list[float] = []
        self._cluster, self._monitor, self._rng = cluster, monitor, random.Random(seed)
        self._faults = Faults(cluster, self._rng, monitor.protected)

    def run_round(self, faults: int, scenario: str) -> None:
        """Apply this many faults, of which the last is one of SCENARIOS."""
        backups = self._back_up()
        run_round(self._faults, self._rng, faults - 1, self.counts["Faults"])
        self.recoveries.append(self._recover())
        log_line(scenario)
        self.counts["Faults"][scenario] += 1
        if scenario.startswith("restore"):
            # A recent backup differs only in regions that the change logs have as dirty.
            self._restore(backups if self._rng.random() < 0.5 else self._back_up(), whole_site="site" in scenario)
        else:
            self._return_alone("standby" if "standby" in scenario else "host")
        self._recover()

    # ------------------------------------------------------------ scenarios

    def _choose(self, role: str) -> tuple[Guest, Host]:
        """Return a guest, and its host in a role: "host" or "standby", as `status` names them."""
        views = [each for each in self._cluster.hosts[0].cluster_status()["guests"] if each[role]]
        view = self._rng.choice(views)
        (guest,) = (each for each in self._cluster.guests if each.name == view["name"])
        return guest, self._cluster.hosts[HOSTS.index(view[role])]

    def _fail_site(self, guest: Guest) -> dict[Guest, Crash]:
        """Cut the power of all hosts just after a confirmed write of a guest. In half of the cases, etcd restarts."""
        crashes, etcd = self._faults.power_off(self._cluster.hosts, guest), self._cluster.etcd
        if self._rng.random() < 0.5:
            log_line("etcd restarts")
            for index in range(len(etcd.members)):
                etcd.kill(index)
            etcd.start()
        return crashes

    def _return_alone(self, role: str) -> None:
        """After a site failure, one host must boot all guests of which it has an up-to-date copy."""
        guest, first = self._choose(role)
        crashes = self._fail_site(guest)
        self._cluster.power_on(first)
        for each, crash in crashes.items():
            if crash.host == first.name or (crash.standby == first.name and crash.is_protected):
                was = "owner" if crash.host == first.name else "standby"
                self._require_served([each], f"after a site failure, although its {was} {first.name} has returned")
                self.counts["Guests served by the only host that had returned"][f"their {was}"] += 1
        self._power_on(host for host in self._rng.sample(self._cluster.hosts, len(HOSTS)) if host is not first)

    def _restore(self, backups: dict[tuple[Host, Guest], volumes.Blocks], *, whole_site: bool) -> None:
        """Roll back the volumes of a crashed host, of which another host has an up-to-date copy. That host is reachable
        when the crashed one returns: no design could detect the restore otherwise.
        """
        guest, victim = self._choose("host")
        standbys = {each["name"]: each["standby"] for each in victim.cluster_status()["guests"]}
        guest.wait_served()  # so that any backup is older than a confirmed write
        crashes = self._fail_site(guest) if whole_site else self._faults.power_off([victim], guest)
        if not whole_site:
            self._require_served((it for it in crashes if crashes[it].is_protected), "after a power failure")
        for each in self._cluster.guests:
            crash = crashes.get(each)
            if crash and crash.host == victim.name:
                role = ("owner" if whole_site else "former owner") if crash.is_protected else ""
            else:
                role = "standby" if standbys[each.name] == victim.name else ""
            backup = backups.get((victim, each))
            if role and backup is not None and volumes.differing(backup, volumes.blocks_in(victim.volume(each))):
                log_line(f"restored the volume of {each.name} on its {role} {victim.name}")
                volumes.write_blocks(victim.volume(each), backup, DISK)
                self._monitor.restored.add((victim, each))
                self.counts["Volumes restored after a crash"][role] += 1
        self._power_on(host for host in self._rng.sample(self._cluster.hosts, len(HOSTS)) if not host.on)
        self._require_served(self._cluster.guests, f"after a restore on {victim.name}")

    def _back_up(self) -> dict[tuple[Host, Guest], volumes.Blocks]:
        places = itertools.product(self._cluster.hosts, self._cluster.guests)
        return {(host, it): volumes.blocks_in(host.volume(it)) for host, it in places if host.volume(it).exists()}

    def _power_on(self, hosts: Iterable[Host]) -> None:
        for number, host in enumerate(hosts):
            time.sleep(self._rng.uniform(0, RETURN_GAP) if number else 0)
            log_line(f"{host.name} returns")
            self._cluster.power_on(host)

    # ------------------------------------------------------------ checks

    def _require_served(self, guests: Iterable[Guest], when: str) -> None:
        for guest in guests:
            try:
                guest.wait_served(SERVE_LIMIT)
            except WaitTimeoutError:
                status = next(host for host in self._cluster.hosts if host.on).call("status").stdout
                raise ViolationError(f"{guest.name} is not served {when}:\n{status}") from None

    def _recover(self) -> float:
        """Wait until all guests are protected, and check them. Return the s of that wait."""
        began = time.monotonic()
        while problems := self._cluster.settle(limit=0):
            if time.monotonic() > began + SETTLE_LIMIT or self._cluster.violations() or self._monitor.violations:
                raise ViolationError(f"after {time.monotonic() - began:.0f} s: {problems[0]}")
            if "checkpointd discard" in " ".join(problems[0].split()):
                self._discard_restored()
        seconds = time.monotonic() - began
        for host, guest in itertools.product(self._cluster.hosts, self._cluster.guests):
            saved = {name for name in guest.client.checker.saved_keys() if name.startswith("cold")}
            if self._monitor.compare(host, guest):
                content = b"".join(volumes.blocks_in(host.volume(guest)).values())
                if lost := saved - {name.decode() for name in COLD_KEY.findall(content)}:
                    raise ViolationError(f"{guest.name}: acknowledged disk writes were lost: {sorted(lost)[:8]}")
        if self._cluster.violations() or self._monitor.violations:
            raise ViolationError("the guests are protected again, with the violations below")
        return seconds

    def _discard_restored(self) -> None:
        """Follow the advice to discard a restored volume. No other command is used for recovery."""
        for view in self._cluster.hosts[0].cluster_status().get("guests", ()):
            for host, guest in list(self._monitor.restored):
                is_advised = guest.name == view["name"] and "checkpointd discard" in json.dumps(view)
                if is_advised and host.name != view["host"] and not host.call("discard", guest.name, "--yes")[0]:
                    log_line(f"{host.name}# discard {guest.name}")
                    self._monitor.restored.discard((host, guest))
                    self.counts["Volumes restored after a crash"]["discarded on the advice of `status`"] += 1

    def count_results(self) -> list[str]:
        """Complete `counts`, and return the violations that the terms show. etcd must have a quorum."""
        counts, cluster, violations = self.counts, self._cluster, []
        for name in COMMANDS:
            counts[f"`{name}` commands"].update(dict.fromkeys(OUTCOMES, 0))
            commands = (each for host in cluster.hosts for each in host.history if each.name == name)
            counts[f"`{name}` commands"].update(outcome_of(each.code, each.text()) for each in commands)
        counts["Boots, by cause"].update(dict.fromkeys(BootCause, 0))
        history = cluster.records()
        for guest in cluster.guests:
            records, client = history[guest.uuid], guest.client
            counts["Checked"].update({"replies": client.answered, "disk writes": client.checker.saved})
            counts["Terms, by cause"].update(record.cause for record in records)
            if (terms := [record.term for record in records]) != list(range(1, len(terms) + 1)):
                violations.append(f"the terms of {guest.name} are not consecutive: {terms}")
            # The owner may lose power after etcd has applied its removal of the standby.
            alone = {it.term - 1 for it in records if it.cause is Cause.STANDBY and it.standby is None}
            crashes = [replace(it, standby=None) if it.term in alone else it for it in self._faults.crashes[guest]]
            for previous, boot in itertools.pairwise(Event(*each) for each in cluster.boot_times(guest)):
                answer = client.answers[bisect(client.answers, (boot.time,)) - 1]
                cause = cause_of(boot, max(previous, Event(answer.sent, answer.host)), crashes, self._faults.outages)
                counts["Boots, by cause"][cause or "**none**"] += 1
                if cause is None:
                    when = time.strftime("%H:%M:%S", time.gmtime(boot.time))
                    violations.append(f"{guest.name} has booted on {boot.host} at {when} without a cause")
        counts["Checked"]["comparisons of both volumes"] = self._monitor.comparisons
        return violations


def run(directory: Path, seed: int, faults: float, seconds: float) -> Result:
    """Run rounds until `faults` or `seconds` is reached, or until a violation."""
    deadline, result = time.monotonic() + seconds, Result()
    members = ("etcd0", "etcd1", "etcd2")
    with Cluster(directory, len(HOSTS), members=members, faulty_storage=False) as cluster:
        for number in range(GUESTS):
            fixed = ("--interval", "100ms") if (seed + number) % 3 == 0 else ()
            options = "--no-wait", "--mode", "colo" if number in COLO_GUESTS else "remus", *fixed
            cluster.add_guest(
                cluster.hosts[number % len(HOSTS)], *options, disk=("--disk", f"{DISK >> 20}MiB"), cold=True
            )
        assert cluster.settle() == []
        with VolumeMonitor(cluster) as monitor:
            campaign = Campaign(cluster, monitor, seed)
            applied, rounds = campaign.counts["Faults"], campaign.counts["Rounds"]
            try:
                for number in itertools.count(seed):
                    campaign.run_round(int(min(ROUND, faults - applied.total())), SCENARIOS[number % len(SCENARIOS)])
                    rounds.update(passed=1, failed=0)
                    if applied.total() >= faults or time.monotonic() > deadline:
                        break
            except ViolationError as error:
                rounds.update(passed=0, failed=1)
                result.violations.append(str(error))
        result.violations += [*cluster.violations(), *monitor.violations, *campaign.count_results()]
    result.counts = {line: dict(counts) for line, counts in campaign.counts.items()}
    result.recoveries = campaign.recoveries
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.cluster_campaign", description=__doc__)
    parser.add_argument("directory", type=Path, help="its path must be absolute, and short enough for Unix sockets")
    parser.add_argument("--seed", type=int, default=1, help="it also selects the first scenario")
    parser.add_argument("--faults", type=float, default=math.inf, help="stop after this many")
    parser.add_argument("--minutes", type=float, default=10.0, help="start no further round after this time")
    options = parse_in_box(parser)
    with forking():
        result = run(options.directory, options.seed, options.faults, 60 * options.minutes)
    sys.stdout.write(json.dumps(asdict(result)) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
