"""Kill plans in COLO mode, with the scenarios and checks of kills.py.

The guest saves values to its disk, writes pages in the background and balloons, and some requests diverge. A report
also records whether the secondary VM was the copy to promote at the kill, as observed rather than as planned.
"""

from __future__ import annotations

import random
import signal
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util.errors import HostLostError
from checkpointd.util.proc import with_environment
from deploy.demos.rig import Daemon
from tests.support.chaos import kill_plans
from tests.support.chaos.kill_plans import (
    BOTH_COPIES,
    DAEMONS,
    ENGINE,
    GUEST,
    HOST,
    MACHINE,
    POWER,
    PRIMARY,
    REQUEST_POINTS,
    SECONDARY,
    SECONDARY_ONLY,
    Phase,
    Plan,
    Victims,
    during_failover,
)
from tests.support.chaos.kills import (
    ENGINE_RESTART,
    EpochScenario,
    FailoverScenario,
    Report,
    Scenario,
    interval_of,
    run_and_close,
)
from tests.support.harness.clock import NEVER
from tests.support.harness.processes import TIMEOUT, send_signal, state_of, until, wait_stopped
from tests.support.oracles.kv_history import read_input_logs
from tests.support.rigs.daemon_clocks import clock_of, expire, reported
from tests.support.rigs.fork_server import running
from tests.support.rigs.host_processes import wait_exit
from tests.support.rigs.installation import DOMID, Installation, check_exit, resume

VM = "secondary-vm"  # as a victim, and as the copy to promote in `status`
VM_ONLY: Victims = frozenset({VM})  # the primary's host fails later, once the guest is protected again
VM_AND_MACHINE: Victims = VM_ONLY | MACHINE  # the primary takes no checkpoint in between

INTERVAL = "200ms"  # longer than a rollback on a busy machine
DIVERGING = 0.01  # share of the requests; a few divergences per second
RANDOM_KILL_WITHIN = 0.4  # s after the first output ack, which covers a divergence or two

# Hit once by each checkpoint or rollback.
CHECKPOINT_POINTS = {
    PRIMARY: (
        *("primary.diverged", "primary.before-pause", "primary.after-pause", "primary.before-feed-checkpoint"),
        *("send.frame", "send.end", "send.done", "primary.before-release", "primary.after-release"),
    ),
    SECONDARY: (
        *kill_plans.SECONDARY_POINTS,
        *("secondary.before-rollback", "secondary-vm.restored", "secondary.after-rollback"),
    ),
}
# Hit by each request, or by each `save`.
FRAME_POINTS = {
    PRIMARY: ("primary.before-feed", "primary.before-early-release", "primary.after-early-release"),
    SECONDARY: ("secondary.before-output-ack", "secondary.after-output-ack"),
    HOST: REQUEST_POINTS,
    VM: ("secondary-vm.step", "secondary-vm.disk-written"),
}
ROLES = {point: role for table in (CHECKPOINT_POINTS, FRAME_POINTS) for role in table for point in table[role]}
# A rule counts its hits from this point on, so that the kill comes in COLO mode.
STARTED = {PRIMARY: "primary.after-early-release>", SECONDARY: "secondary.after-output-ack>", HOST: "", VM: ""}

BEFORE_MERGE = (*kill_plans.BEFORE_FENCE, "secondary.after-fence")  # the VM has not been drained yet
MERGE_POINTS = ("secondary.before-merge", "disk.merge-recorded", "disk.merge-committed", "disk.merged")
MERGED = ("secondary.after-merge", "secondary.after-term", "secondary.before-start")
FAILOVER_POINTS = (*BEFORE_MERGE, *MERGE_POINTS, *MERGED, *kill_plans.GUEST_INDEPENDENT)

# Victims, and whether an engine that is killed alone is restarted. Two thirds of the kills cause a failover.
STEADY_KILLS = (
    *[(MACHINE, True), (GUEST, True)] * 6,
    *[(ENGINE, False)] * 4,
    *[(ENGINE, True)] * 2,
    *((victims, True) for victims in (SECONDARY_ONLY, DAEMONS, BOTH_COPIES, POWER, VM_ONLY, VM_AND_MACHINE)),
)


def steady(point: str, victims: Victims, seed: int, *, returns: bool = True) -> Plan:
    """Return a kill in COLO mode, at a failpoint or at a random time ("")."""
    rng = random.Random(f"{seed} {point}")
    frequent = any(point in points for points in FRAME_POINTS.values())
    return Plan(seed, Phase.STEADY, victims, point, rng.randint(8, 40) if frequent else rng.randint(1, 2), returns)


def plans(seed: int, count: int) -> list[Plan]:
    """Return `count` kills: of every ten, six at failpoints of COLO mode, three at random times, one in a failover."""
    rng = random.Random(f"{seed} colo")
    points = rng.sample(sorted(ROLES), len(ROLES))
    failovers = [
        (point, victims)
        for point in FAILOVER_POINTS
        for victims in (SECONDARY_ONLY, VM_ONLY)
        if victims == SECONDARY_ONLY or point not in kill_plans.GUEST_INDEPENDENT
    ]
    rng.shuffle(failovers)
    made = []
    for n in range(count):
        tens, kind = divmod(n, 10)
        victims, returns = rng.choice(STEADY_KILLS)
        if kind == 9:
            point, victims = failovers[tens % len(failovers)]
            made.append(during_failover(point, rng.choice(kill_plans.TRIGGERS), victims, seed + n))
        else:
            point = points[(6 * tens + kind) % len(points)] if kind < 6 else ""
            made.append(steady(point, victims, seed + n, returns=returns))
    return made


@dataclass(slots=True)
class ColoReport(Report):
    vm_was_copy: bool = False  # the secondary VM was the copy to promote at the kill
    vm_promoted: bool = False
    divergences: int = 0  # requests `random` that the primary VM has received


class ColoInstallation(Installation):
    """An installation in COLO mode, whose processes are started by a fork server."""

    def __init__(self, directory: Path, plan: Plan) -> None:
        in_failover = plan.phase is Phase.FAILOVER
        super().__init__(
            directory,
            seed=plan.seed,
            engine_restart_timeout=ENGINE_RESTART if in_failover or not plan.returns else NEVER,
            diverging=0 if in_failover else DIVERGING,  # so that the failover reaches the points of the merge
            interval=interval_of(plan, INTERVAL),
        )

    def start_primary(self, *arguments: str, domid: int = DOMID, faults: str = "") -> Daemon:
        return super().start_primary("--mode", "colo", *arguments, domid=domid, faults=faults)

    def _pid_of(self, module: str) -> int:
        own = with_environment(f"CHECKPOINTD_RUN_DIR={self.rig.run_dir}")
        return min(running(f"checkpointd.hypervisor.embedded.{module}").intersection(own), default=0)

    def vm_pid(self) -> int:
        """Return the pid of the secondary VM, also after its promotion; 0 if there is none."""
        return self._pid_of("secondary_host")

    def new_host_pid(self) -> int:
        return self.vm_pid() or self._pid_of("incoming")

    def colo_status(self) -> dict[str, Any]:
        return dict(self.rig.status(PRIMARY).get("colo") or {})

    def vm_status(self) -> dict[str, Any]:
        return dict(self.secondary_status().get("secondary_vm") or {})

    def vm_is_copy(self) -> bool:
        return self.secondary_status().get("copy_to_promote") == VM

    def divergences(self) -> int:
        inputs = [data for _, run in read_input_logs(self.logs()[:1]) for data in run.values()]
        return sum(b" random " in data for data in inputs)


class _ColoScenario(Scenario):
    on: ColoInstallation
    report: ColoReport

    def start_colo(self, faults: dict[str, str]) -> None:
        """Start all processes, with these failpoint rules by role, and then the clients."""
        on = self.on
        # Background steps would pass the host's failpoints before the clients start.
        program = "kv" if faults.get(HOST) or self.plan.seed % 2 else "kv:64@10"
        on.start_guest("--program", program, faults=faults.get(HOST, ""))
        # The clients have to stop before a boot, which loses the values that they have not saved.
        rules = faults.get(SECONDARY) or faults.get(VM), "secondary.before-boot=stop"
        on.start_secondary(faults=",".join(filter(None, rules)))
        on.start_primary(faults=faults.get(PRIMARY, "")).state("protected")
        until(lambda: on.colo_status().get("mode") == "colo", "COLO mode")
        assert on.info is not None
        toolstack.balloon_out(on.info, range(on.info.nr_pfns - 64, on.info.nr_pfns))
        toolstack.balloon_in(on.info, range(on.info.nr_pfns - 32, on.info.nr_pfns))
        on.clients.start()

    def wait_output_ack(self) -> None:
        until(lambda: self.on.colo_status().get("released_by_comparison"), "an output ack")

    def kill_vm(self) -> None:
        until(self.on.vm_pid, "a secondary VM")
        wait_exit(self.on.vm_pid(), signal.SIGKILL)

    def expect_running(self, namespace: str) -> None:
        if namespace == "secondary":
            promoted = [info.host.pid for info in self.on.hypervisor(namespace).domains()]
            self.report.vm_promoted = promoted == [self.on.vm_pid()]
            self.report.vm_was_copy |= self.report.vm_promoted
        super().expect_running(namespace)

    def expect_failover_without_vm(self) -> None:
        """Check the failover after the VM's death. If that was the copy to promote, the guest boots from its disks."""
        on, secondary = self.on, self.on.process_of(SECONDARY)
        clock_of(secondary).expire(
            lambda: state_of(secondary.pid) == "T" or reported(secondary, "active"), "a decision"
        )
        if state_of(secondary.pid) != "T":
            self.expect_failover()
            return
        self.report.vm_was_copy = self.report.failed_over = True
        self.report.violations += on.clients.abort() + on.prove_replies()
        self.report.replies = len(on.clients.seen)
        resume(secondary.pid)
        until(lambda: on.secondary_status().get("promoted_copy") == "disks", "the boot")
        self.report.violations += on.clients.booted()


class _SteadyScenario(_ColoScenario, EpochScenario):
    """A kill while the secondary VM is compared, or during a checkpoint or a rollback."""

    def run(self) -> None:
        if VM not in self.plan.victims:
            super().run()
            return
        self._start()
        on, stopped = self.on, self._reach_point()
        primary = on.process_of(PRIMARY)
        if self.plan.victims == VM_AND_MACHINE:
            send_signal(primary.pid, signal.SIGSTOP)
            wait_stopped(primary.pid)
        self.kill_vm()
        if stopped and (stopped != primary.pid or self.plan.victims == VM_ONLY):
            resume(stopped)
        if self.plan.victims == VM_ONLY:
            until(lambda: on.colo_status().get("fallbacks"), "the fallback to Remus")
            until(lambda: on.colo_status()["vm_lost_ns"] is None, "the checkpoint that replaces the VM")
            self.report.vm_was_copy = on.colo_status()["last_vm_lost_ns"] is not None
            self.check(on.clients.all_served(TIMEOUT), "no replies after the fallback")
            until(lambda: not on.vm_status().get("lost"), "the end of the window")
        self.kill(MACHINE)
        if self.plan.victims == VM_ONLY:
            self.expect_failover()
        else:
            self.expect_failover_without_vm()

    def _start(self) -> None:
        point, role = self.plan.point, ROLES.get(self.plan.point)
        self.start_colo({role: f"{STARTED[role]}{point}@{self.plan.hit}=stop"} if role else {})

    def _reach_point(self) -> int:
        """Wait for the plan's failpoint or random time. Return the pid that has stopped; 0: none."""
        role = ROLES.get(self.plan.point)
        if role is None:
            self.wait_output_ack()
            threading.Event().wait(random.Random(f"{self.plan.seed} moment").uniform(0, RANDOM_KILL_WITHIN))
            return 0
        if role == VM:
            until(lambda: state_of(self.on.vm_pid()) == "T", "a stop of the secondary VM")
            return self.on.vm_pid()
        target = self.on.process_of(role)
        assert wait_stopped(target.pid), f"{target.name} exited before the failpoint\n{target.tail()}"
        return target.pid

    def _inject(self) -> int | None:
        plan, on = self.plan, self.on
        stopped, role = self._reach_point(), ROLES.get(plan.point)
        known = None if role == PRIMARY else on.rig.status(PRIMARY).get("acked_epoch")
        if SECONDARY in plan.victims:  # exact only if no ack can follow, so other kills are not counted
            before_ack = role == PRIMARY and plan.point in ("primary.diverged", "primary.before-pause")
            self.report.vm_was_copy = plan.point in FRAME_POINTS[SECONDARY] or (before_ack and on.vm_is_copy())
        self._since = on.process_of(PRIMARY).catch_up()
        self._secondary_since = on.process_of(SECONDARY).catch_up()
        self.kill(plan.victims)
        if stopped and state_of(stopped) == "T":
            resume(stopped)
        if plan.victims == ENGINE and plan.returns:
            expire(on.process_of(SECONDARY), "engine-lost", since=self._secondary_since)
            self.report.vm_was_copy = on.vm_is_copy()
        return known


class _PromotionScenario(_ColoScenario, FailoverScenario):
    """A kill of the secondary or of its VM, during a failover that promotes the VM."""

    def run(self) -> None:
        plan, on = self.plan, self.on
        self.start_colo({SECONDARY: f"{plan.point}@{plan.hit}=stop"})
        secondary = on.process_of(SECONDARY)
        until(lambda: len(on.clients.seen) > 60 and on.vm_is_copy(), "output acks, also for saved values")
        self.kill(plan.trigger)
        if PRIMARY not in plan.trigger:
            self.report.violations += check_exit(on.process_of(PRIMARY), HostLostError)
        clock_of(secondary).expire(lambda: self.stopped_pid() or reported(secondary, "active"), "the failpoint")
        # On a busy machine a late checkpoint may have replaced the VM, or have emptied its overlay.
        if not (pid := self.stopped_pid()) or not on.vm_pid():
            if pid:
                resume(pid)
            self.expect_failover()
            return
        self.report.vm_was_copy = plan.point not in BEFORE_MERGE  # an obsolete VM is destroyed by then
        if plan.victims == VM_ONLY:
            self.kill_vm()
        else:
            self.kill(plan.victims)
        if state_of(pid) == "T":
            resume(pid)
        if plan.victims == SECONDARY_ONLY:
            self._after_restart()
        else:
            self.expect_failover_without_vm()

    def surviving_disk(self) -> str:
        """After the merge, the secondary's disk must have every saved value, although no guest has run on it."""
        return "secondary" if self.plan.point in MERGED else super().surviving_disk()


def run_plan(plan: Plan, directory: Path) -> ColoReport:
    """Run the plan in `directory`, which must be new and have a short path, and check the outcome."""
    report = ColoReport(plan)
    installation = ColoInstallation(directory, plan)
    scenario = _PromotionScenario if plan.phase is Phase.FAILOVER else _SteadyScenario
    run_and_close(scenario(plan, installation, report))
    report.divergences = installation.divergences()
    return report
