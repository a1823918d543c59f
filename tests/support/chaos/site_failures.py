"""One configuration of the campaign of site failures (docs/design/campaigns.md).

    python -m tests.support.chaos.site_failures DIRECTORY pair remus --seed 1 --rounds 25

runs it in new namespaces, and prints its result as JSON. The rounds are logged to stderr.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import signal
import subprocess
import sys
import threading
import time
import traceback
from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from checkpointd.admin.cluster.maintenance import SITE_LIMIT
from checkpointd.daemon import poweroff
from checkpointd.devices.block.geometry import REGION_BYTES
from checkpointd.util.closing import Closing
from tests.support.chaos.cluster import log_line
from tests.support.chaos.cluster_campaign import SERVE_LIMIT, protection
from tests.support.harness.processes import becomes_true, send_signal, until
from tests.support.oracles import volumes
from tests.support.oracles.durability import RETRY, DurabilityClient
from tests.support.rigs.fork_server import forking
from tests.support.rigs.kv_clients import RecordingTransport, Reply
from tests.support.rigs.machines import DROP_ALL, create_bridge, parse_in_box
from tests.support.rigs.maintenance import MaintainedCluster
from tests.support.rigs.namespace_cluster import FIRST_PORT, HOSTS, SETTLE_LIMIT, WITNESS, Guest, Host

MODES = ("remus", "colo")
DISK = "256MiB"  # each of the guest's 256 pages of values is then in a separate region
VOLUMES = "600m"  # of a host's file system; a resync may allocate entire regions
MANY_REGIONS = 128
LOADS = {  # the keys that the guest saves in turn, besides those of the DurabilityClient
    "a few blocks": [],
    "hot blocks": ["w0", "w1"],
    "scattered blocks": [f"w{number}" for number in range(320)],
}
WRITE_GAP = 0.002  # s between two of those writes
LOAD_TIME = 1.5  # s of the load before the failure
CUTS = ("none", "the carrier", "towards the standby", "towards the owner")  # of the replication link
CUT_TIME = 0.05, 1.0  # s from the cut to the power failure, at least and at most
POWER_SKEW = 0.2  # s at most for which one host's power supply outlasts the other's
# s from one host's poweroff to the other's. The third is around the moment at which the first host begins to drain.
SKEWS = (0.0, 1.0), (1.0, SITE_LIMIT - 5), (SITE_LIMIT - 1, SITE_LIMIT + 4)
# s from one host's return to the other's. A cluster's host waits 10 s for an absent one.
DELAYS = {"within 2 s": (0.0, 2.0), "within 10 s": (2.0, 10.0), "after more than 10 s": (10.0, 16.0)}
ALONE = "once the first served the guest"
COLO_WAIT = 20.0  # s for which a round waits for the secondary VM
POLL = 0.25, 0.25  # s
# Several sites share one machine. A cut link is not detected before the power fails.
TIMEOUTS = """\
[secondary]
peer-timeout = "8s"
[primary]
peer-timeout = "6s"
max-output-delay = "30s"
"""


@dataclass(slots=True)
class Result:
    counts: dict[str, dict[str, int]] = field(default_factory=dict)  # by line of the report
    violations: list[str] = field(default_factory=list)


class Site(Closing):
    """Two hosts with one guest. Only what the boot and the shutdown of a host do is available, and no command."""

    hosts: Sequence[Host]
    guest: Guest

    @abstractmethod
    def power_on(self, host: Host) -> None: ...

    @abstractmethod
    def power_down(self, host: Host) -> None:
        """Do what systemd does at a poweroff."""

    @abstractmethod
    def boots(self) -> int:
        """Return how often the guest has booted."""

    @abstractmethod
    def violations(self) -> list[str]:
        """Return all that the DurabilityClient and the hosts' logs show."""


class ClusterSite(Site):
    """Each host and a witness have an etcd member."""

    def __init__(self, directory: Path, mode: str) -> None:
        self._cluster = MaintainedCluster(directory, 2, TIMEOUTS, members=(WITNESS, *HOSTS[:2]))
        self.hosts, self._has_witness = self._cluster.hosts, True
        for host in self.hosts:
            host.resize_volumes(VOLUMES)
        self.guest = self._cluster.add_guest(self.hosts[0], "--mode", mode, disk=("--disk", DISK))

    def lose_witness(self) -> None:
        """It returns with the first host."""
        self._cluster.etcd.kill(0)
        self._has_witness = False

    def power_on(self, host: Host) -> None:
        if not self._has_witness:
            self._cluster.etcd.restart(0)
            self._has_witness = True
        self._cluster.power_on(host)

    def power_down(self, host: Host) -> None:
        self._cluster.power_down(host)

    def boots(self) -> int:
        return self._cluster.boots(self.guest)

    def violations(self) -> list[str]:
        return self._cluster.violations()

    def close(self) -> None:
        self._cluster.close()


class PairSite(Site):
    """The first host is the primary. It tries to boot the guest when it returns, and once more when the secondary has
    started. The fence fails, as a BMC without power does.
    """

    def __init__(self, directory: Path, mode: str) -> None:
        self._mode, self._boot_times = mode, list[float]()
        (config := directory / "checkpointd.toml").write_text(TIMEOUTS)
        create_bridge()
        with ExitStack() as stack:
            self.hosts = self._owner, self._standby = [
                stack.enter_context(Host(name, number, directory, faulty_storage=False))
                for number, name in enumerate(HOSTS[:2], 1)
            ]
            for host in self.hosts:
                host.environment["CHECKPOINTD_CONFIG"] = str(config)
                host.resize_volumes(VOLUMES)
                host.boot()
            for one, other in itertools.permutations(self.hosts):
                other.run("keys", "trust", one.link, one.run("keys", "show", "--quiet").strip())
            client = stack.enter_context(DurabilityClient(addresses_of(self.hosts)))
            self.guest = Guest("g0", "00000000-0000-4000-8000-000000000000", client)
            self._start(self._standby)
            self._stack = stack.pop_all()

    def power_on(self, host: Host) -> None:
        host.boot()
        self._start(host)

    def _start(self, host: Host) -> None:
        owner, standby, guest = self._owner, self._standby, self.guest
        if host is standby:
            options = "--listen", host.link, "--namespace", host.name, "--fence-command", "/bin/false"
            host.start("secondary", "secondary", *options).ready()
        if not owner.on or owner.running("guest"):
            return
        # An ARP request from before the standby's boot may still be about to fail. A real boot outlasts it.
        subprocess.run([*owner.network_prefix, "ip", "neigh", "flush", "dev", "link"], check=True)
        names, began = ("--uuid", guest.uuid, "--namespace", owner.name), time.time()
        sizes = "--memory", "4MiB", "--disk", DISK
        process = owner.start("guest", "guest", "--name", guest.name, *names, *sizes, f"--listen=0.0.0.0:{FIRST_PORT}")
        if process.has_booted():
            self._boot_times.append(began)
            owner.start("primary", "primary", *names, "--secondary", standby.link, "--mode", self._mode)
        else:
            assert not standby.on, f"the boot is refused, although both hosts are up:\n{process.tail()}"

    def power_down(self, host: Host) -> None:
        """The daemons stop before xendomains shuts the guest down."""
        poweroff.begin(host.run_dir)  # in place of systemd's job
        host.stop("primary", "secondary")
        if process := host.running("guest"):
            send_once(self.hosts, "poweroff")
            process.wait()
        host.power_off()

    def boots(self) -> int:
        return len(self._boot_times)

    def violations(self) -> list[str]:
        checker = self.guest.client.checker
        tracebacks = (text for host in self.hosts for text in host.tracebacks())
        return [*tracebacks, *checker.violations, *checker.unexplained(self._boot_times)]

    def close(self) -> None:
        self._stack.close()


SITES = {"pair": PairSite, "cluster": ClusterSite}


def addresses_of(hosts: Sequence[Host]) -> dict[str, tuple[str, int]]:
    return {host.name: (host.client_address, FIRST_PORT) for host in hosts}


def send_once(hosts: Sequence[Host], verb: str) -> None:
    """Send a request to the guest, and ignore the reply."""
    transport = RecordingTransport(addresses_of(hosts))
    transport.send(f"campaign {time.monotonic_ns() // 1000} {verb}".encode())
    transport.close()


class Writer(Closing):
    """Saves keys without waiting for the replies, so that writes are in flight at any time. Each key is a client."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self.saved = 0  # acknowledged disk writes
        self._transport = RecordingTransport(addresses_of(hosts), self._received)
        self._verbs: list[str] = []  # by the request's number, minus 1
        self._versions: dict[str, dict[str, int]] = defaultdict(dict)  # in the last reply, by verb and key

    def _send(self, verb: str, key: str) -> None:
        self._verbs.append(verb)
        self._transport.send(f"{key} {len(self._verbs)} {verb} {key}".encode())

    def _received(self, reply: Reply) -> None:
        (key, number), (result, *rest) = reply.request.split(), reply.text.split()
        assert result == "ok", reply
        verb = self._verbs[int(number) - 1]
        self._versions[verb][key] = int(rest[0])
        self.saved += verb == "save"

    def _receive(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while self._transport.receive(deadline - time.monotonic()):
            self._transport.seen.clear()

    @contextmanager
    def writing(self, keys: Sequence[str]) -> Iterator[None]:
        """Change and save the keys in turn, in a thread, until the end of the block."""
        ended = threading.Event()

        def write() -> None:
            for key in itertools.takewhile(lambda _: not ended.is_set(), itertools.cycle(keys)):
                self._send("incr", key)
                self._send("save", key)
                self._receive(WRITE_GAP)

        with ThreadPoolExecutor() as pool:
            thread = pool.submit(write)
            try:
                yield
            finally:
                ended.set()
            thread.result()

    def lost(self) -> list[str]:
        """Read each saved key from the guest, and return those that are older than their last acknowledged `save`."""
        self._receive(0)
        saved, read, deadline = self._versions["save"], self._versions["get"], time.monotonic() + SERVE_LIMIT
        read.clear()
        while unread := [key for key in saved if key not in read]:
            assert time.monotonic() < deadline, f"the guest does not return the keys {unread[:8]}"
            for key in unread[:100]:  # their replies fit into the socket's buffer
                self._send("get", key)
            self._receive(RETRY)
        return [key for key, version in saved.items() if read[key] < version]

    def close(self) -> None:
        self._transport.close()


def regions_differing(one: volumes.Blocks, other: volumes.Blocks) -> int:
    return len({offset // REGION_BYTES for offset in volumes.differing(one, other)})


class Campaign:
    """Its methods raise an exception for a violation."""

    def __init__(self, site: Site, writer: Writer, mode: str, seed: str) -> None:
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self._site, self._writer, self._mode, self._rng = site, writer, mode, random.Random(seed)
        self._owner, self._standby = self._await_protection()

    def run_round(self) -> None:
        site, rng, boots = self._site, self._rng, self._site.boots()
        is_clean = self._draw("Failures", ["power cut", "power cut", "poweroff"]) == "poweroff"
        keys = LOADS[self._draw("Writes", list(LOADS))]
        has_secondary_vm = self._mode == "colo" and becomes_true(self._has_secondary_vm, COLO_WAIT, POLL)
        self.counts["Before the failure"]["a secondary VM ran"] += has_secondary_vm
        before = self._content(self._owner)
        with self._writer.writing(keys):
            time.sleep(LOAD_TIME)
            both_current = self._power_down() if is_clean else self._cut_power()
        after = self._content(self._owner)
        self.counts["Before the failure"][f"more than {MANY_REGIONS} regions were written"] += (
            regions_differing(before, after) > MANY_REGIONS
        )
        self.counts["After the failure"]["the volumes differed"] += after != self._content(self._standby)

        is_owner_first = self._draw("First to return", ["owner", "standby"]) == "owner"
        first, second = (self._owner, self._standby) if is_owner_first else (self._standby, self._owner)
        must_serve_alone = isinstance(site, ClusterSite) and both_current
        delay = self._draw("The other host returned", [*DELAYS, *[ALONE] * 2 * must_serve_alone])
        site.power_on(first)
        if delay == ALONE:
            site.guest.wait_served(SERVE_LIMIT)
        else:
            time.sleep(rng.uniform(*DELAYS[delay]))
        log_line(f"{second.name} returns")
        site.power_on(second)
        site.guest.wait_served(SERVE_LIMIT)
        self._check()
        assert site.boots() == boots + 1, f"one failure has caused {site.boots() - boots} boots"

    def _draw(self, line: str, choices: Sequence[str]) -> str:
        choice = self._rng.choice(choices)
        log_line(f"{line}: {choice}")
        self.counts[line][choice] += 1
        return choice

    # ------------------------------------------------------------ failures

    def _cut_power(self) -> bool:
        """Return True: either host has every confirmed write."""
        site, rng = self._site, self._rng
        pids = [[pid for pid, _ in host.pids()] for host in rng.sample(site.hosts, 2)]
        match self._draw("Links cut just before a power cut", CUTS):
            case "none":
                site.guest.client.write_confirmed.clear()
                site.guest.client.write_confirmed.wait(SERVE_LIMIT)
            case "the carrier":
                self._standby.plug("link", up=False)
                time.sleep(rng.uniform(*CUT_TIME))
            case direction:
                (self._standby if "standby" in direction else self._owner).shape("link", DROP_ALL)
                time.sleep(rng.uniform(*CUT_TIME))
        for of_host in pids:
            for pid in of_host:
                send_signal(pid, signal.SIGSTOP)
            time.sleep(rng.choice([0.0, rng.uniform(0, POWER_SKEW)]))
        for host in site.hosts:
            host.power_off()
        self._lose_witness()
        return True

    def _power_down(self) -> bool:
        """Return whether either host must have every confirmed write."""
        skew = self._rng.uniform(*self._rng.choice(SKEWS))
        first, second = self._rng.sample(self._site.hosts, 2)
        self._lose_witness()
        log_line(f"{first.name} powers off, and {second.name} {skew:.1f} s later")
        with ThreadPoolExecutor() as pool:
            thread = pool.submit(self._site.power_down, first)
            time.sleep(skew)
            self._site.power_down(second)
            thread.result()
        return skew < SKEWS[-1][0]

    def _lose_witness(self) -> None:
        if (
            isinstance(self._site, ClusterSite)
            and self._draw("The witness", ["stayed up", "failed too"]) != "stayed up"
        ):
            self._site.lose_witness()

    # ------------------------------------------------------------ checks

    def _content(self, host: Host) -> volumes.Blocks:
        return volumes.blocks_in(host.volume(self._site.guest))

    def _has_secondary_vm(self) -> bool:
        return bool((protection(self._owner, self._site.guest).get("colo") or {}).get("mode") == "colo")

    def _await_protection(self) -> tuple[Host, Host]:
        """Return the owner and the standby."""
        deadline = time.monotonic() + SETTLE_LIMIT / 2
        while time.monotonic() < deadline:
            for owner, standby in itertools.permutations(self._site.hosts):
                if protection(owner, self._site.guest):
                    log_line(f"{owner.name} runs the guest, and {standby.name} protects it")
                    return owner, standby
            time.sleep(POLL[0])
        raise AssertionError("the guest does not become protected")

    def _check(self) -> None:
        site, guest = self._site, self._site.guest
        lost = self._writer.lost()
        assert not lost, f"acknowledged disk writes were lost: {lost[:8]}"
        regions = None
        while regions is None:
            self._owner, self._standby = self._await_protection()
            regions = volumes.compare(
                self._owner.volume(guest),
                self._standby.volume(guest),
                lambda: bool(protection(self._owner, guest)),
                partial(send_once, site.hosts, "random"),  # the two VMs of COLO mode reply differently
            )
        assert not regions, f"the guest is protected, and its volumes differ in the regions {sorted(regions)}"
        until(lambda: self._owner.call("status").returncode == 0, "a healthy status")
        assert not site.violations(), site.violations()


def run(directory: Path, arbiter: str, mode: str, seed: int, rounds: float, seconds: float) -> Result:
    """Run rounds until `rounds` or `seconds` is reached, or until a violation."""
    deadline, result = time.monotonic() + seconds, Result()
    with SITES[arbiter](directory, mode) as site, Writer(site.hosts) as writer:
        campaign = Campaign(site, writer, mode, f"{arbiter} {mode} {seed}")
        counts = campaign.counts
        try:
            for number in itertools.count(1):
                log_line(f"round {number}")
                campaign.run_round()
                counts["Rounds"]["passed"] += 1
                if number >= rounds or time.monotonic() > deadline:
                    break
        except Exception:  # noqa: BLE001 - the counts are reported too
            counts["Rounds"]["failed"] += 1
            statuses = (host.call("status").stdout for host in site.hosts if host.on)
            result.violations += [traceback.format_exc(), *statuses]
        counts["Configurations"][f"{arbiter}-{mode}"] = counts["Rounds"].total()
        counts["Checked"]["disk writes"] = site.guest.client.checker.saved + writer.saved
    result.counts = {line: dict(each) for line, each in counts.items()}
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.site_failures", description=__doc__)
    parser.add_argument("directory", type=Path, help="its path must be absolute, and short enough for Unix sockets")
    parser.add_argument("arbiter", choices=SITES)
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=float, default=math.inf, help="stop after this many")
    parser.add_argument("--minutes", type=float, default=10.0, help="start no further round after this time")
    options = parse_in_box(parser)
    with forking():
        result = run(
            options.directory, options.arbiter, options.mode, options.seed, options.rounds, 60 * options.minutes
        )
    sys.stdout.write(json.dumps(asdict(result)) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
