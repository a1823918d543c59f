"""With real daemons: a guest that rewrites its memory as fast as it can is throttled, and keeps every guarantee.

The large guest has the default options. The failure timeouts expire on request, as in the other fault tests.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from deploy.demos.rig import Rig
from tests.support.chaos.kill_plans import ENGINE, GUEST, MACHINE, PRIMARY, SECONDARY_ONLY, STALL, Phase, Plan, Victims
from tests.support.chaos.kills import EpochScenario, Report, Scenario
from tests.support.harness.clock import NEVER_NS
from tests.support.harness.processes import TIMEOUT, until, wait_stopped
from tests.support.rigs.daemon_clocks import clock_of, expire
from tests.support.rigs.embedded_hosts import NAME, two_hosts
from tests.support.rigs.installation import FAILOVER_STATES, Installation, resume

pytestmark = pytest.mark.slow

SEED = 43
STEPS_PER_S = 10**9  # the most that an embedded guest accepts; each step writes to one page
SYNC_TIMEOUT = 600.0  # s to replicate a working set several times on a busy machine
THROTTLED, OVERSIZED = "primary.throttled", "primary.oversized"


@dataclass(frozen=True, slots=True)
class Load:
    memory: int  # MiB
    working_set: int  # MiB
    options: tuple[str, ...] = ()  # of its primary

    @property
    def pages(self) -> int:
        return (self.working_set << 20) // PAGE_SIZE

    @property
    def arguments(self) -> tuple[str, ...]:
        """Those of `checkpointd guest`."""
        return "--memory", f"{self.memory}MiB", "--program", f"kv:{self.pages}@{STEPS_PER_S // self.pages}"


# The program reserves a little over half of the memory for its keys.
SMALL = Load(40, 16, ("--buffer-memory", "8MiB"))
LARGE = Load(2056, 1024)


@contextmanager
def checked(directory: Path, plan: Plan) -> Iterator[tuple[Installation, Report]]:
    """Fail with the daemons' logs if the report has a violation at the end."""
    report = Report(plan)
    with Installation(directory, seed=plan.seed, interval=None) as on:
        try:
            yield on, report
            assert not report.violations
            assert report.replies
        except BaseException as error:
            error.add_note(on.rig.logs())
            raise


def wait_rewritten(on: Installation, load: Load) -> None:
    """Wait until the guest has written to each page of its working set once more."""
    end = on.guest_view().step + load.pages
    until(lambda: on.guest_view().step >= end, "a pass over the working set", SYNC_TIMEOUT)


def wait_throttled(rig: Rig) -> None:
    until(lambda: (rig.status(PRIMARY).get("throttle") or {}).get("cause") == "memory", "the throttle")


@pytest.mark.parametrize(
    ("load", "options"),
    [(LARGE, ()), (SMALL, ("--interval", "100ms")), (SMALL, ("--mode", "colo"))],
    ids=["large", "interval", "colo"],
)
def test_busy_guest_stays_protected_and_fails_over_exactly(
    short_tmp_path: Path, load: Load, options: tuple[str, ...]
) -> None:
    plan = Plan(SEED, Phase.STEADY, MACHINE)
    with checked(short_tmp_path, plan) as (on, report):
        del on.rig.environment["CHECKPOINTD_MAX_OUTPUT_DELAY"]  # the default limit must not invalidate the replica
        on.start_guest(*load.arguments)
        on.clients.start()
        on.start_secondary()
        primary = on.start_primary(*load.options, *options)
        primary.state("protected", timeout=SYNC_TIMEOUT)
        for _ in range(2):
            wait_rewritten(on, load)
            assert on.clients.all_served(TIMEOUT)
        wait_throttled(on.rig)
        assert "protected ->" not in primary.log.read_text()
        scenario = Scenario(plan, on, report)
        scenario.kill(MACHINE)
        scenario.expect_failover()
        assert report.failed_over


class BusyScenario(EpochScenario):
    """A kill while the engine keeps a protected guest suspended."""

    def __init__(self, installation: Installation, report: Report, load: Load) -> None:
        super().__init__(report.plan, installation, report)
        self._load = load

    def _start(self) -> None:
        """Protect the paused guest, and start its load while the engine is stopped between two checkpoints."""
        on, plan = self.on, self.plan
        on.start_guest(*self._load.arguments)
        assert on.info is not None
        toolstack.pause(on.info)
        on.start_secondary()
        idle = "primary.after-release@3>primary.before-pause"
        engine = on.start_primary(*self._load.options, faults=f"{idle}=stop,{idle}>{plan.point}@{plan.hit}=stop")
        engine.state("protected", timeout=SYNC_TIMEOUT)
        assert wait_stopped(engine.pid)
        toolstack.unpause(on.info)
        on.clients.start()
        wait_rewritten(on, self._load)
        resume(engine.pid)

    def _inject(self) -> int | None:
        known = super()._inject()
        if self.plan.victims == SECONDARY_ONLY:
            expire(self.on.process_of(PRIMARY), "disconnected", since=self._since)
            clock_of(self.on.process_of(PRIMARY)).advance(NEVER_NS)  # --ack-timeout
        if self.plan.victims in (ENGINE, SECONDARY_ONLY):
            wait_rewritten(self.on, self._load)  # a throttled guest would wait for an ack
        return known

    def expect_protected(self, since: int, forbidden: tuple[str, ...] = FAILOVER_STATES) -> None:
        self.on.process_of(PRIMARY).state("protected", since=since, timeout=SYNC_TIMEOUT)
        super().expect_protected(since, forbidden)


@pytest.mark.parametrize("load", [SMALL, pytest.param(LARGE, marks=pytest.mark.campaign)], ids=["small", "large"])
@pytest.mark.parametrize(
    "victims",
    [ENGINE, SECONDARY_ONLY, GUEST, MACHINE, STALL],
    ids=["engine", "secondary", "guest_process", "machine", "stall"],
)
@pytest.mark.parametrize(("point", "hit"), [(THROTTLED, 5), (OVERSIZED, 2)])
def test_kill_during_a_long_suspend_violates_no_guarantee(
    short_tmp_path: Path, point: str, hit: int, victims: Victims, load: Load
) -> None:
    with checked(short_tmp_path, Plan(SEED, Phase.STEADY, victims, point, hit)) as (on, report):
        BusyScenario(on, report, load).run()
        assert report.failed_over == (victims not in (ENGINE, SECONDARY_ONLY))


@pytest.mark.parametrize("mode", ["remus", "colo"])
def test_throttled_guest_is_switched_over(short_tmp_path: Path, mode: str) -> None:
    with two_hosts(short_tmp_path) as (source, target):
        client = source.client()
        source.boot(*SMALL.arguments)
        target.start_secondary()
        primary = source.start_primary(target, *SMALL.options, "--mode", mode)
        primary.state("protected")
        wait_throttled(source)
        client.set("unsaved", "in memory")
        source.run("switchover", NAME, "--to", "localhost")
        assert primary.wait() == 0
        assert (source.domain, target.runs_guest) == (None, True)
        assert client.get("unsaved").value == "in memory"
