"""Thousands of epochs of two guests: memory, descriptors and threads of every process stay flat."""

from __future__ import annotations

import ctypes
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from deploy.demos.kv import KvLoad, UdpTransport
from deploy.demos.rig import Daemon, Rig
from tests.campaign.runs import Run
from tests.support.docs.tables import quantity, table
from tests.support.harness import clock
from tests.support.harness.processes import TIMEOUT
from tests.support.oracles.resources import ResourceUsage, resource_usage, status_of
from tests.support.rigs.fork_server import executing

KV, DIRTY = 4, 5  # domids
INTERVAL_MS = 20
CLIENTS = 4  # of the kv guest; each waits for its reply, which takes an epoch
SEED = 20141
SHORT, LONG = 200, 10_000  # epochs
SAMPLE_EVERY = 0.25  # s
# Share of the run in which queues, arenas and allocators are still growing.
WARM_UP = 0.3
# Between the middle and the end of a run. A LONG run detects a leak of 600 bytes per epoch.
GROWTH_MAX_KIB = 2048
PR_SET_THP_DISABLE = 41  # linux/prctl.h


@contextmanager
def small_pages() -> Iterator[None]:
    """Start processes without transparent huge pages. The first use of one further byte of an arena would otherwise
    add 2 MiB, at any time.
    """
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, *4 * [ctypes.c_ulong]]
    assert prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        prctl(PR_SET_THP_DISABLE, 0, 0, 0, 0)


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


@pytest.mark.slow
def test_short_soak_keeps_resource_usage_flat(tmp_path: Path) -> None:
    soak(tmp_path, None)


@pytest.mark.campaign
def test_soak_keeps_resource_usage_flat(tmp_path: Path) -> None:
    with Run("soak") as run:
        soak(tmp_path, run)


def soak(tmp_path: Path, run: Run | None) -> None:
    with executing(), small_pages(), Rig(tmp_path) as rig:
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
            while min(done) < SHORT or (run and run.remaining > 0):
                assert time.monotonic() - progressed < TIMEOUT, f"no progress after {done} epochs"
                before = min(done)
                time.sleep(SAMPLE_EVERY)
                sampler.sample()
                statuses = [status_of(rig, primary) for primary in primaries]
                done = [status["acked_epoch"] - start for status, start in zip(statuses, first, strict=True)]
                if min(done) > before:
                    progressed = time.monotonic()
        finally:
            reports = [load.stop() for load in loads]
            for transport in transports:
                transport.close()
        assert not [text for report in reports for text in report.violations]
        answered = sum(report.answered for report in reports)
        assert answered > 0
        if run:
            run.counts["Checked"].update({"epochs of each guest": min(done), "replies": answered})
            run.details = _report(sampler)
        for name in sampler.samples:
            growth = sampler.growth(name)
            assert growth.anonymous_kib <= GROWTH_MAX_KIB, f"{name}: {growth}"
            if min(done) >= LONG:  # by then the audit has touched every page of the replicas
                assert growth.rss_kib <= GROWTH_MAX_KIB, f"{name}: {growth}"
            assert growth.descriptors <= 0, f"{name}: {growth}"
            assert growth.threads <= 0, f"{name}: {growth}"


def _report(sampler: Sampler) -> str:
    rows = []
    for name, samples in sampler.samples.items():
        last, growth = samples[-1], sampler.growth(name)
        sizes = quantity(last.rss_kib / 1024, "MiB"), f"{growth.rss_kib:+,} KiB"
        rows.append(
            [name, *sizes, f"{last.descriptors} ({growth.descriptors:+d})", f"{last.threads} ({growth.threads:+d})"]
        )
    return table(["process", "RSS", "growth of RSS", "descriptors (growth)", "threads (growth)"], rows)
