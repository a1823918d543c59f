"""One seed of the campaign with a slow standby (docs/design/campaigns.md).

    python -m tests.support.chaos.slow_standby DIRECTORY --seed 1 --rounds 5

runs it in new namespaces, and prints its result as JSON. The rounds are logged to stderr. `--conditions 8,5,0` runs a
round with 8 Mbit/s, 5% of a core, and no delay of the disks. Each round has a new cluster.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import shutil
import signal
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from checkpointd.daemon import history
from checkpointd.hypervisor.base import PAGE_SIZE
from deploy.demos.kv import UdpTransport
from tests.support.chaos.cluster import Faults, log_line
from tests.support.chaos.cluster_campaign import protection
from tests.support.harness.processes import becomes_true, send_signal
from tests.support.oracles import volumes
from tests.support.oracles.durability import Answer, DurabilityClient
from tests.support.rigs import network
from tests.support.rigs.cpu_limit import CpuLimit
from tests.support.rigs.fork_server import forking
from tests.support.rigs.machines import parse_in_box
from tests.support.rigs.namespace_cluster import FIRST_PORT, HOSTS, SETTLE_LIMIT, Cluster, Guest

LIMIT = 5.0  # s; the default of --max-output-delay
MBITS = (1, 3, 10, 30, 100, math.inf)  # of the link towards the standby
CPU_PERCENTS = (5, 10, 25, 50, 100, math.inf)  # of one core, for all processes of the standby
DISK_DELAYS_MS = (0, 5, 20, 100)  # of each request to the standby's volumes and state directory
RESYNCS = ("the secondary is killed", "the standby loses power")
SLOW_TIME = 12.0  # s under the new conditions before the resync; two limits, and a loss of the standby
LEAST_TIME = 15.0  # s after the standby's setup, so that guests which do not fit make their attempts too
HOLD_TIME = 6.0  # s for which the guests that fit must be protected together; longer than a client can wait
DETECTION = 12.0  # s in which a primary without a replica notices the loss of its secondary: ten peer timeouts
STALL = 0.05  # s; a longer wait for the reference guest is a stall of this machine
POLL = 1.0  # s
UP_TO_DATE = ("mirrored", "protected")
PING_GAP = 0.02  # s; as in DurabilityClient
# The assumptions about what fits, and how soon. Each leaves a margin for a busy machine.
CORE_RATE = 100e6  # bytes/s that a secondary receives with one core
RUN_TIME = 0.02  # s; what a guest writes to its memory in this time must cross its share of the link in a second
GUEST_CPU_PERCENT = 3  # of a core, for the heartbeats, the checks and the epochs of a guest with a client
BUSY_DISK_MS = 500  # per second, for which a guest's writes may occupy its volume, one after the other
SETUP_CPU = 3.5  # s of CPU time for the standby to start, and to accept all guests
SETUP_REQUESTS = 300  # to its disks, one after the other, for the same
BASE_TIME = 60.0  # s; two of the agent's longest back-offs
TRANSFERS = 3  # of all data: the other guests' epochs and heartbeats share the link


class Load(NamedTuple):
    """What a guest rewrites."""

    pages: int = 0  # of its memory
    blocks: int = 0  # of its disk
    rate: int = 64  # times per second, each


IDLE_PAGES = 64  # of data in an idle guest
LOADS = {
    "idle": [Load()] * 3,
    "writes to memory": [Load(pages=64, rate=5), Load(pages=512, rate=10), Load(pages=2048, rate=20)],
    "writes to its disk": [Load(blocks=8, rate=1), Load(blocks=256, rate=1)],
}
ALL_LOADS = [load for loads in LOADS.values() for load in loads]
HEADS = ["Mbit/s", "% of a core", "ms per request", "guests that fit", "protected", "mirrored", "after", "longest wait"]


class Conditions(NamedTuple):
    mbits: float = math.inf
    cpu_percent: float = math.inf
    disk_delay_ms: float = 0

    def __str__(self) -> str:
        return f"{self.mbits:g} Mbit/s, {self.cpu_percent:g}% of a core, {self.disk_delay_ms:g} ms per request"

    @property
    def rate(self) -> float:
        """The bytes/s that the standby can receive."""
        return min(self.mbits * 1e6 / 8, CORE_RATE * min(self.cpu_percent / 100, 1))

    def fits(self, load: Load) -> bool:
        """Return whether an equal share of the standby suffices for a guest, without deltas and compression."""
        needed = (load.pages * RUN_TIME + load.blocks) * load.rate * PAGE_SIZE
        return (
            needed <= self.rate / len(ALL_LOADS)
            and GUEST_CPU_PERCENT * len(ALL_LOADS) <= self.cpu_percent
            and load.blocks * load.rate * self.disk_delay_ms <= BUSY_DISK_MS
        )

    def carries(self, load: Load) -> bool:
        """Return whether such a share suffices for a guest's disk writes."""
        return self.fits(load._replace(pages=0))

    @property
    def setup_time(self) -> float:
        """The s that the standby needs to start, and to accept all guests."""
        return SETUP_CPU / min(self.cpu_percent / 100, 1) + SETUP_REQUESTS * self.disk_delay_ms / 1000

    @property
    def sync_limit(self) -> float:
        """The s in which all guests must reach the level that fits after a loss of the standby."""
        data = sum(max(load.pages + load.blocks, IDLE_PAGES) for load in ALL_LOADS) * PAGE_SIZE
        return BASE_TIME + self.setup_time + TRANSFERS * data / self.rate


@dataclass
class Result:
    counts: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))  # by line of the report
    rows: list[list[str]] = field(default_factory=list)  # of its table
    violations: list[str] = field(default_factory=list)


class PingClient(DurabilityClient):
    """Only measures the waits, for a guest without a store."""

    def _run(self) -> None:
        for number in itertools.count(1):
            request, sent, reply = f"ping {number}", time.time(), None
            while reply is None:
                if self._closed.is_set():
                    return
                self._transport.send(f"{request} ping".encode())
                deadline = time.monotonic() + self._retry
                while reply is None and self._transport.receive(deadline - time.monotonic()):
                    seen = self._transport.seen.pop()
                    reply = seen if seen.request == request else None
            self.last_reply = time.monotonic()
            self.answers.append(Answer(time.time(), sent, reply.host))
            self._closed.wait(PING_GAP)


def waits(client: DurabilityClient, since: float) -> list[tuple[float, float]]:
    """Return the start and the end of each wait that has ended after a Unix time, and of the present one."""
    answers = list(client.answers)
    return [(each.sent, each.received) for each in answers if each.received > since] + [
        (answers[-1].received, time.time())
    ]


def longest_wait(periods: Iterable[tuple[float, float]], stalls: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the longest of these periods without the parts that overlap `stalls`, and its start."""
    return max(
        (end - start - sum(max(0, min(end, until) - max(start, since)) for since, until in stalls), start)
        for start, end in periods
    )


def clock_time(unix_time: float) -> str:
    return time.strftime("%H:%M:%S", time.gmtime(unix_time))


class Campaign:
    """One round. alpha runs all guests, and beta is their standby."""

    def __init__(self, cluster: Cluster, cpu: CpuLimit, stack: ExitStack, result: Result) -> None:
        self.counts, self.rows = result.counts, result.rows
        self._cluster, self._cpu, self._stack = cluster, cpu, stack
        self._owner, self._standby = cluster.hosts
        self.apply(Conditions())
        self._loads = {self._add_guest(load): load for load in ALL_LOADS}
        self._reference = self._boot("reference", "kv").client
        assert cluster.settle() == []
        for number, load in enumerate(ALL_LOADS):
            if not (load.pages or load.blocks):
                with closing(UdpTransport(f"{self._owner.client_address}:{FIRST_PORT + number}")) as transport:
                    transport.send(b"campaign 1 load 0")

    def _add_guest(self, load: Load) -> Guest:
        if not load.blocks:
            options = "--disk", "2MiB", "--program", f"kv:{load.pages or IDLE_PAGES}@{load.rate}"
            return self._cluster.add_guest(self._owner, "--no-wait", disk=options, memory="24MiB")
        guest = self._boot(f"g{len(self._cluster.guests)}", f"disk:{load.blocks}@{load.rate}")
        self._owner.run("protect", guest.name, "--no-wait")
        self._cluster.guests.append(guest)
        return guest

    def _boot(self, name: str, program: str) -> Guest:
        number = len(self._cluster.guests)
        port, uuid = FIRST_PORT + number, f"{number:08}-0000-4000-8000-000000000000"
        names = "--name", name, "--uuid", uuid, "--namespace", self._owner.name, "--listen", f"0.0.0.0:{port}"
        process = self._owner.start(name, "guest", *names, "--memory", "4MiB", "--disk", "8MiB", "--program", program)
        assert process.has_booted(), process.tail()
        addresses = {host.name: (host.client_address, port) for host in self._cluster.hosts}
        return Guest(name, uuid, self._stack.enter_context(PingClient(addresses)))

    def apply(self, conditions: Conditions) -> None:
        standby = self._standby
        bucket = f"rate {conditions.mbits}mbit burst 64kb latency 50ms"
        standby.shape("link", bucket if conditions.mbits < math.inf else "")
        self._cpu.add(pid for pid, _ in standby.pids())
        self._cpu.set(conditions.cpu_percent / 100 if conditions.cpu_percent < math.inf else None)
        for storage in (standby.state_storage, standby.volume_storage):
            storage.delay(conditions.disk_delay_ms / 1000)

    def run_round(self, conditions: Conditions, resync: str) -> list[str]:
        """Return the violations."""
        began, fitting = time.time(), [guest for guest, load in self._loads.items() if conditions.fits(load)]
        carried = [guest for guest, load in self._loads.items() if conditions.carries(load)]
        log_line(f"{conditions}; these fit: {' '.join(guest.name for guest in fitting)}")
        self.apply(conditions)
        time.sleep(SLOW_TIME)
        log_line(resync)
        self.counts["Resyncs"][resync] += 1
        lost = time.time()
        if resync == RESYNCS[0]:
            for pid in self._standby.pids_of("secondary"):
                send_signal(pid, signal.SIGKILL)
        else:
            self._standby.power_off()
            self._cluster.power_on(self._standby)
            self.apply(conditions)
        protected, mirrored, since = self._await_protection(fitting, carried, lost, conditions)
        after = f"{since - lost:.0f} s" if carried else ""
        violations = [f"{it.name} fits, and is not protected" for it in fitting if it not in protected]
        violations += (f"{it.name} is not mirrored, and its disks fit" for it in set(carried) - protected - mirrored)
        violations += self._abandoned_syncs(carried, began, lost)
        violations += (text for guest in protected for text in self._compare_volumes(guest))
        stalls = [(start, end) for start, end in waits(self._reference, began) if end - start > STALL]
        longest = {guest.name: longest_wait(waits(guest.client, began), stalls) for guest in self._loads}
        for name, (wait, start) in longest.items():
            if wait > LIMIT:
                violations.append(f"the client of {name} has waited for {wait:.1f} s from {clock_time(start)}")
        row = [str(len(fitting)), str(len(protected)), str(len(mirrored)), after, f"{max(longest.values())[0]:.1f} s"]
        self.rows.append([*(f"{each:g}".replace("inf", "any") for each in conditions), *row])
        log_line(f"fit, protected, mirrored, after, longest wait: {', '.join(row)}")
        if violations:
            violations.append(self._owner.call("status").stdout)
        return violations + self._fail_owner(carried)

    def _await_protection(
        self, fitting: Sequence[Guest], carried: Sequence[Guest], lost: float, conditions: Conditions
    ) -> tuple[set[Guest], set[Guest], float]:
        """Wait until the `fitting` guests are protected, and the `carried` ones at least mirrored, for HOLD_TIME.
        Return all protected guests, all mirrored ones, and when that time has begun.
        """
        since, protected, mirrored = time.time(), set[Guest](), set[Guest]()
        end = lost + conditions.setup_time + LEAST_TIME
        while time.time() < max(since + HOLD_TIME, end) and since < lost + conditions.sync_limit:
            time.sleep(POLL)
            levels = {guest: protection(self._owner, guest, UP_TO_DATE).get("state") for guest in self._loads}
            mirrored, protected = ({it for it in levels if levels[it] == level} for level in UP_TO_DATE)
            if not (protected.issuperset(fitting) and (protected | mirrored).issuperset(carried)):
                since = time.time()
        return protected, mirrored, since

    def _abandoned_syncs(self, carried: Sequence[Guest], began: float, lost: float) -> Iterator[str]:
        """Find the syncs that have ended without protection, except by the loss of the standby at the time `lost`. One
        of a guest whose disk writes are not `carried` may end at --max-output-delay.
        """
        names, changed = {guest.name for guest in carried}, dict[str, float]()
        for event in (each for each in history.read(self._owner.state_dir) if each.role == "primary"):
            since, changed[event.guest] = changed.get(event.guest, 0), event.time
            # This sync has begun with the secondary that was lost. The next one replies to heartbeats long before
            # HELLO, which prevents the peer timeout, but it never acknowledges a part of that sync.
            was_killed = since < lost < event.time and event.code in ("peer-restarted", "ack-timeout")
            if event.time < began or lost <= event.time <= lost + DETECTION or was_killed:
                continue
            is_allowed = event.state in UP_TO_DATE or (
                event.guest not in names and event.code == "output-delay-exceeded"
            )
            if event.before == "protected":
                self.counts["Protection ended without a failure"][event.code or event.state] += 1
            elif event.before == "mirrored" and event.state != "protected":
                self.counts["Mirroring ended without a failure"][event.code or event.state] += 1
            elif event.before == "syncing" and not is_allowed:
                yield f"the sync of {event.guest} was abandoned at {clock_time(event.time)}: {event.reason}"

    def _compare_volumes(self, guest: Guest) -> Iterator[str]:
        paths = self._owner.volume(guest), self._standby.volume(guest)
        regions = volumes.compare(*paths, partial(self._is_protected, guest), lambda: None)
        self.counts["Checked"]["comparisons of both volumes"] += regions is not None
        if regions:
            yield f"{guest.name} is protected, and its volumes differ in the regions {sorted(regions)}"

    def _is_protected(self, guest: Guest) -> bool:
        return bool(protection(self._owner, guest))

    def _fail_owner(self, carried: Sequence[Guest]) -> list[str]:
        """Cut the owner's power under the round's conditions. The `carried` guests must serve on the standby without a
        command. The others may need the owner's return. Return the violations, and those of the clients' whole run.
        """
        cluster = self._cluster

        def is_down(guest: Guest) -> bool:
            return guest.client.answers[-1].host != self._standby.name

        log_line("the owner loses power")
        crashes = Faults(cluster, random.Random(), list).power_off([self._owner], cluster.guests[0])
        self.apply(Conditions())
        becomes_true(lambda: not any(map(is_down, carried)), SETTLE_LIMIT)
        violations = [f"{guest.name} does not serve on the standby" for guest in carried if is_down(guest)]
        moved = {guest for guest in crashes if not is_down(guest)}
        cluster.power_on(self._owner)
        violations += [*cluster.settle(), *cluster.violations()]
        for guest, crash in crashes.items():
            outcome = "resumed" if cluster.boots(guest) == 1 else "booted" if guest in moved else "booted later"
            self.counts["After the owner's power failure"][outcome] += 1
            self.counts["Checked"].update({"replies": guest.client.answered, "disk writes": guest.client.checker.saved})
            if cluster.boots(guest) > 1 + (not crash.is_protected):
                violations.append(f"{guest.name} has booted, and lost its memory")
        return violations


def draw(rng: random.Random) -> Iterator[Conditions]:
    """Yield conditions without end. Each value occurs once before any is repeated."""

    def values(choices: Sequence[float]) -> Iterator[float]:
        while True:
            yield from rng.sample(choices, len(choices))

    return map(Conditions, values(MBITS), values(CPU_PERCENTS), values(DISK_DELAYS_MS))


def run_round(directory: Path, conditions: Conditions, resync: str, result: Result) -> list[str]:
    """Run a round with a new cluster, in a new network namespace. Return the violations."""
    directory.mkdir(parents=True)
    with network.Host() as switch, switch.entered(), CpuLimit() as cpu, ExitStack() as stack:
        cluster = stack.enter_context(Cluster(directory, faulty_storage=HOSTS[1]))
        stack.callback(cpu.set, None)
        return Campaign(cluster, cpu, stack, result).run_round(conditions, resync)


def run(directory: Path, seed: int, plan: Iterable[Conditions], seconds: float) -> Result:
    """Run rounds until the end of `plan` or of `seconds`. Only the logs of those that fail are kept."""
    deadline, result, rng = time.monotonic() + seconds, Result(), random.Random(seed)
    for number, conditions in enumerate(plan, 1):
        try:
            violations = run_round(directory / str(number), conditions, rng.choice(RESYNCS), result)
        except Exception:  # noqa: BLE001 - the other rounds continue
            violations = [traceback.format_exc()]
        result.counts["Rounds"]["failed" if violations else "passed"] += 1
        for text in violations:
            log_line(text)
            result.violations.append(f"{conditions}: {text}")
        if not violations:
            shutil.rmtree(directory / str(number))
        if time.monotonic() > deadline:
            break
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.slow_standby", description=__doc__)
    parser.add_argument("directory", type=Path, help="its path must be absolute, and short enough for Unix sockets")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=0, help="stop after this many")
    parser.add_argument("--minutes", type=float, default=10.0, help="start no further round after this time")
    parser.add_argument("--conditions", nargs="+", default=(), help="of each round, instead of random ones; inf: any")
    options = parse_in_box(parser)
    given = [Conditions(*map(float, each.split(","))) for each in options.conditions]
    plan = itertools.islice(given or draw(random.Random(options.seed)), options.rounds or None)
    with forking():
        result = run(options.directory, options.seed, plan, 60 * options.minutes)
    sys.stdout.write(json.dumps(vars(result)) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
