"""Thousands of epochs of two guests: memory, descriptors and threads of every process stay flat."""

from __future__ import annotations

import statistics
import time
from pathlib import Path

import pytest

from deploy.demos.kv import KvLoad, UdpTransport
from deploy.demos.rig import Daemon, Rig
from tests.support import clock
from tests.support.docs.report import commit, machine, write_section
from tests.support.oracles.resources import ResourceUsage, resource_usage, status_of
from tests.support.processes import TIMEOUT
from tests.support.rigs.fork_server import executing

KV, DIRTY = 4, 5  # domids
INTERVAL_MS = 20
CLIENTS = 4  # of the kv guest; each waits for its reply, which takes an epoch
SEED = 20141
SAMPLE_EVERY = 0.25  # s
# Share of the run in which queues, arenas and allocators are still growing.
WARM_UP = 0.3
# Between the middle and the end of a run. The long run detects a leak of 600 bytes per epoch.
GROWTH_MAX_KIB = 2048


class Sampler:
    """Resource usage samples of some processes."""

    def __init__(self, daemons: list[Daemon]) -> None:
        self.daemons = daemons
        self.samples: dict[str, list[ResourceUsage]] = {daemon.name: [] for daemon in daemons}

    def sample(self) -> None:
        for daemon in self.daemons:
            assert daemon.process.poll() is None, f"{daemon.name} has exited\n{daemon.tail()}"
            self.samples[daemon.name].append(resource_usage(daemon.pid))

    def growth(self, name: str) -> ResourceUsage:
        """Return the growth after the warm-up: the median of the second half minus that of the first."""
        samples = self.samples[name]
        warm = samples[int(len(samples) * WARM_UP) :]
        halves = warm[: len(warm) // 2], warm[len(warm) // 2 :]
        return ResourceUsage(
            *(
                round(statistics.median(part[1]) - statistics.median(part[0]))
                for part in (
                    [[getattr(sample, field) for sample in half] for half in halves]
                    for field in ("rss_kib", "anonymous_kib", "descriptors", "threads")
                )
            )
        )


@pytest.mark.parametrize(
    "epochs",
    [pytest.param(200, marks=pytest.mark.slow), pytest.param(10_000, marks=pytest.mark.campaign)],
    ids=["short", "long"],
)
def test_soak_resource_usage_stays_flat(tmp_path: Path, epochs: int) -> None:
    with executing(), Rig(tmp_path) as rig:
        rig.environment |= clock.environment(tmp_path)
        kv = rig.guest(KV, "--memory", "16MiB")
        dirty = rig.guest(DIRTY, "--memory", "32MiB", "--program", "dirty:300@20")
        rig.guest_is_up(kv)
        rig.guest_is_up(dirty)
        secondary = rig.secondary().ready()
        primaries = [
            rig.primary(domid, "--interval", f"{INTERVAL_MS}ms", "--audit-pages", "1024") for domid in (KV, DIRTY)
        ]
        for primary in primaries:
            primary.state("protected")
        address = next(word for word in kv.log.read_text().split() if word.startswith("127."))
        transports = [UdpTransport(address.rstrip(",")) for _ in range(CLIENTS)]
        loads = [KvLoad(transport, seed=SEED + n) for n, transport in enumerate(transports)]
        for load in loads:
            load.start()
        sampler = Sampler([kv, dirty, secondary, *primaries])
        began = time.monotonic()
        try:
            first = [status_of(rig, primary)["acked_epoch"] for primary in primaries]
            done, progressed = [0] * len(primaries), began
            while min(done) < epochs:
                assert time.monotonic() - progressed < TIMEOUT, f"no progress after {done} epochs"
                before = min(done)
                time.sleep(SAMPLE_EVERY)
                sampler.sample()
                statuses = [status_of(rig, primary) for primary in primaries]
                done = [status["acked_epoch"] - start for status, start in zip(statuses, first, strict=True)]
                if min(done) > before:
                    progressed = time.monotonic()
            seconds = time.monotonic() - began
        finally:
            reports = [load.stop() for load in loads]
            for transport in transports:
                transport.close()
        assert not [text for report in reports for text in report.violations]
        answered = sum(report.answered for report in reports)
        assert answered > 0
        long = epochs >= 10_000
        if long:
            write_section("soak", _report(sampler, done, seconds, answered))
        for name in sampler.samples:
            growth = sampler.growth(name)
            assert growth.anonymous_kib <= GROWTH_MAX_KIB, f"{name}: {growth}"
            if long:  # by then the audit has touched every page of the replicas
                assert growth.rss_kib <= GROWTH_MAX_KIB, f"{name}: {growth}"
            assert growth.descriptors <= 0, f"{name}: {growth}"
            assert growth.threads <= 0, f"{name}: {growth}"


def _report(sampler: Sampler, done: list[int], seconds: float, answered: int) -> str:
    rows = []
    for name, samples in sampler.samples.items():
        growth = sampler.growth(name)
        start, end = samples[int(len(samples) * WARM_UP)], samples[-1]
        rows.append(
            f"| {name} | {start.rss_kib} | {end.rss_kib} | {growth.rss_kib:+d} "
            f"| {end.anonymous_kib} | {growth.anonymous_kib:+d} "
            f"| {start.descriptors} | {max(s.descriptors for s in samples)} | {end.descriptors} "
            f"| {start.threads} | {end.threads} |\n"
        )
    return (
        f"Commit {commit()}; {machine()}; seed {SEED}.\n\n"
        f"Two guests, kv with {CLIENTS} busy clients and `dirty:300@20`, {done[0]} and {done[1]} epochs of "
        f"{INTERVAL_MS} ms in {seconds:.0f} s; {answered} requests answered, no violation.\n"
        f"Measured after a warm-up of {WARM_UP:.0%} of the run. Growth is the difference between the medians of the "
        f"two halves of the remainder.\n\n"
        "| process | RSS at start, KiB | at end | growth | anonymous at end | growth "
        "| descriptors at start | max | at end | threads at start | at end |\n"
        "|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|\n" + "".join(rows) + "\n"
        "Anonymous memory after each tenth of the run, KiB. A leak rises steadily; a queue peak is one step.\n\n"
        + "".join(
            f"- {name}: {', '.join(str(sample.anonymous_kib) for sample in _tenths(samples))}\n"
            for name, samples in sampler.samples.items()
        )
    )


def _tenths(samples: list[ResourceUsage]) -> list[ResourceUsage]:
    return [samples[len(samples) * tenth // 10 - 1] for tenth in range(1, 11)]
