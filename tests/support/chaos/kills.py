"""Runs kill plans and checks their outcome.

A plan stops one process at a failpoint of an epoch, a sync or a failover (CHECKPOINTD_FAULTS, `POINT@N=stop`), kills a
set of processes, and resumes the stopped process if it survived. It then checks that:

- the secondary failed over if and only if it had to;
- the replica equals one committed epoch, bit for bit;
- the guest that runs afterwards equals a replay of its inputs;
- no client received a reply that is missing from the surviving history.
"""

from __future__ import annotations

import random
import shutil
import threading
from dataclasses import dataclass, field, replace
from pathlib import Path

from checkpointd.util.errors import HostLostError, NoSuchDomainError, RefusedError, SplitBrainError
from tests.support.chaos.kill_plans import (
    BEFORE_FENCE,
    BOTH_COPIES,
    DAEMONS,
    DISK_COPY,
    ENGINE,
    ENGINE_POINTS,
    GUEST,
    GUEST_INDEPENDENT,
    HOST,
    HOST_POINTS,
    NEW_HOST,
    POWER,
    PRECOPY_POINTS,
    PRIMARY,
    REQUEST_POINTS,
    SECONDARY,
    SECONDARY_ONLY,
    SECONDARY_POINTS,
    STALL,
    TERM_STORED,
    Phase,
    Plan,
    Victims,
)
from tests.support.harness.clock import NEVER, NEVER_NS, TIMED_OUT_NS
from tests.support.harness.processes import TIMEOUT, send_signal, state_of, until, wait_stopped
from tests.support.rigs.daemon_clocks import clock_of, expire, heartbeat_ages, reported
from tests.support.rigs.installation import (
    DOMID,
    FAILOVER_STATES,
    INTERVAL,
    QUIET,
    Installation,
    check_exit,
    resume,
    wait_booted,
    wait_failover,
)

ENGINE_RESTART = "300ms"  # the timeout for plans that do not restart the engine
RANDOM_KILL_WITHIN = 1.5  # s; random kills come within this time after the guest is protected
MAX_KILL_DELAY = 0.03  # s between two kills of one set, in random order


@dataclass(slots=True)
class Report:
    plan: Plan
    failed_over: bool = False
    violations: list[str] = field(default_factory=list)
    replies: int = 0


class _TooEarlyError(BaseException):
    """A steady plan's failpoint was reached during the full sync, which takes more iterations on a busy machine.
    Not an Exception, because it is no violation.
    """


def interval_of(plan: Plan, fixed: str) -> str | None:
    """Return `fixed` for a third of the plans. The others use the default, in which output starts the checkpoints."""
    return random.Random(f"{plan.seed} {plan.point} interval").choice([None, None, fixed])


def run_plan(plan: Plan, directory: Path) -> Report:
    """Run the plan in `directory`, which must be new and have a short path, and check the outcome."""
    report = Report(plan)
    no_restart = not plan.returns or plan.phase is Phase.FAILOVER
    # In a resync the replica is outdated. It is promoted only if the heartbeat timeout is the shorter one.
    restart = ENGINE_RESTART if no_restart and plan.phase is not Phase.RESYNC else NEVER
    installation = Installation(
        directory, seed=plan.seed, engine_restart_timeout=restart, interval=interval_of(plan, INTERVAL), overwrites=True
    )
    scenario = FailoverScenario if plan.phase is Phase.FAILOVER else EpochScenario
    try:
        run_and_close(scenario(plan, installation, report))
    except _TooEarlyError:  # nothing was killed or checked yet
        shutil.rmtree(directory)
        directory.mkdir()
        return run_plan(replace(plan, hit=4 * plan.hit), directory)
    return report


def run_and_close(scenario: EpochScenario | FailoverScenario) -> None:
    """Run a scenario. An error or a process that is left behind is a violation."""
    violations = scenario.report.violations
    try:
        scenario.run()
    except Exception as error:  # noqa: BLE001 - reported with the logs, like any other violation
        violations.append(f"{type(error).__name__}: {error}")
    finally:
        if violations:
            violations.append(scenario.on.rig.logs())
        violations += [f"left behind: {stray}" for stray in scenario.on.close()]


class Scenario:
    """Kills and outcome checks that both kinds of plan share."""

    def __init__(self, plan: Plan, installation: Installation, report: Report) -> None:
        self.plan = plan
        self.on = installation
        self.report = report
        # The number of status notifications of each daemon at the time of the kill.
        self._since = self._secondary_since = 0

    def check(self, holds: bool, violation: str) -> None:
        if not holds:
            self.report.violations.append(violation)

    def kill(self, victims: Victims) -> None:
        """Kill the victims. The seed determines the order and the delays."""
        rng = random.Random(f"{self.plan.seed} order")
        order = sorted(victims - {NEW_HOST})
        rng.shuffle(order)
        for name in order:
            self.on.process_of(name).kill()
            threading.Event().wait(rng.uniform(0, MAX_KILL_DELAY))

    # ------------------------------------------------------------ outcomes

    def expect_failover(self, known_acked: int | None = None) -> None:
        """Check that the guest runs on the secondary, if there was a replica."""
        may_boot = self.plan.phase in (Phase.INITIAL_SYNC, Phase.MIRRORED)
        self.on.clients.connect(connected=not may_boot)  # they would take a boot for the loss of their writes
        status = wait_failover(self.on)
        if may_boot and status and status["promoted_copy"] == "disks":
            self._expect_booted()
            return
        self.on.clients.connect(connected=True)
        if status is None:
            # No epoch was committed, so the secondary must not start the guest.
            never = not reported(self.on.process_of(SECONDARY), "standby", *FAILOVER_STATES)
            self.check(never, "a replica existed and was not promoted")
            if HOST in self.plan.victims:
                self.expect_lost()
            else:  # the guest still runs, possibly with blocked output, and needs a new engine
                self.on.start_primary()
                self.expect_protected(0)
            return
        self.report.failed_over = True
        epoch = status["committed_epoch"]
        acked = status["acked_epoch"] or epoch  # no ack in this session: the epoch is from the previous one
        self.check(
            epoch == acked >= (known_acked or 0),
            f"epoch {epoch} was promoted; the last ack was {acked} (secondary), {known_acked} (primary)",
        )
        self.report.violations += self.on.prove_replica(epoch)
        self.expect_running("secondary")

    def _expect_booted(self) -> None:
        """Check that the guest runs only on the secondary, and has every value that a client has saved."""
        self.report.failed_over = True
        places = [place for place, _ in self.on.hosts()]
        self.check(places == ["secondary"], f"guests run in {places}")
        self.on.clients.abort()
        self.report.replies = len(self.on.clients.seen)
        self.report.violations += self.on.clients.booted()

    def expect_running(self, namespace: str) -> None:
        """Check that the guest runs only in `namespace`, serves every client, and has lost no visible state."""
        self.check(self.on.clients.all_served(TIMEOUT), "a client receives no replies")
        places = [place for place, _ in self.on.hosts()]
        self.check(places == [namespace], f"guests run in {places}")
        self.report.violations += self.on.clients.finish()
        if namespace == "primary" and self.on.guest_view().engine:
            self._check_replica()
        self.report.violations += self.on.prove_guest(namespace)
        self._check_replies_and_disk(namespace)

    def expect_lost(self) -> None:
        """Check that no guest runs or replies after both copies of its memory were lost, and that its disk boots."""
        self.on.outlast_timeout()
        self.check(self.on.clients.no_replies_for(QUIET), "a lost guest has replied")
        self.check(not self.on.hosts(), f"a guest runs in {self.on.hosts()}")
        self.report.violations += self.on.clients.abort()
        if len(self.on.logs()) == 1:
            self.report.violations += self.on.prove_secondary_disk()
        self._check_replies_and_disk(self.surviving_disk())

    def surviving_disk(self) -> str:
        """Return the namespace whose disk must have every saved value: the one in which the guest has run last."""
        return ("primary", "secondary")[len(self.on.logs()) - 1]

    def expect_protected(self, since: int, forbidden: tuple[str, ...] = FAILOVER_STATES) -> None:
        """Check that the guest is protected again, and that the secondary was never in a `forbidden` state."""
        self.on.process_of(PRIMARY).state("protected", since=since)
        self.check(not reported(self.on.process_of(SECONDARY), *forbidden), "unexpected failover")
        self.expect_running("primary")

    def _check_replica(self) -> None:
        """Stop the secondary cleanly, check the replica that it exports, and kill the primary."""
        epoch = self.on.secondary_status()["committed_epoch"]
        self.check(self.on.process_of(SECONDARY).stop() == 0, "the secondary has failed after SIGTERM")
        images = sorted(
            (path for path in self.on.image(0).parent.glob("*.xen") if not path.is_symlink()),
            key=lambda path: int(path.suffixes[-2][1:]),
        )
        newest = int(images[-1].suffixes[-2][1:]) if images else 0
        self.check(newest >= epoch, f"image of epoch {newest} is kept, {epoch} was committed")
        self.report.violations += self.on.prove_replica(newest, disk=True)
        self.on.process_of(PRIMARY).kill()
        until(lambda: not self.on.guest_view().engine, "the host to detect the engine's exit")

    def _check_replies_and_disk(self, namespace: str) -> None:
        """Check all replies, then boot the guest from the disk in `namespace` and check its keys."""
        self.report.violations += self.on.prove_replies()
        self.report.replies = len(self.on.clients.seen)
        self.on.boot(namespace)
        self.report.violations += self.on.clients.booted()


class EpochScenario(Scenario):
    """A kill during an epoch or a sync."""

    def run(self) -> None:
        self._start()
        known = self._inject()
        victims = self.plan.victims
        if victims == STALL:
            self._stalled()
        elif victims == ENGINE and self.plan.returns:
            self._engine_restarted()
        elif victims == SECONDARY_ONLY:
            self.on.start_secondary()
            self.expect_protected(self._since)
        elif victims == DAEMONS:
            self.on.start_secondary()
            self.on.start_primary()
            self.expect_protected(0)
        elif victims == POWER:
            self.expect_lost()
        elif victims == BOTH_COPIES:
            self._host_lost()
            self.on.start_secondary()
            self.expect_lost()
            self.check(not reported(self.on.process_of(SECONDARY), *FAILOVER_STATES), "unexpected failover")
        else:
            if victims == GUEST:
                self._host_lost()
            elif victims == ENGINE and self.plan.phase is Phase.RESYNC:
                expire(self.on.process_of(SECONDARY), "engine-lost", since=self._secondary_since)
                clock_of(self.on.process_of(SECONDARY)).advance(NEVER_NS)  # --engine-restart-timeout
            self.expect_failover(known)

    @property
    def _is_steady(self) -> bool:
        return self.plan.phase in (Phase.STEADY, Phase.MIRRORED)

    def _armed(self, points: tuple[str, ...]) -> str:
        wanted = self.plan.point in points
        # On a busy machine the full sync hits a failpoint more often.
        after = "secondary.after-commit@2>" if self._is_steady and points is SECONDARY_POINTS else ""
        return f"{after}{self.plan.point}@{self.plan.hit}=stop" if wanted else ""

    def _start(self) -> None:
        self.on.start_guest(faults=self._armed((*HOST_POINTS, DISK_COPY)))
        early = self.plan.point not in REQUEST_POINTS
        if early:
            self.on.clients.start()
        self.on.start_secondary(faults=self._armed(SECONDARY_POINTS))
        engine = self._armed((*ENGINE_POINTS, *PRECOPY_POINTS, "primary.before-disk-epoch"))
        if self.plan.phase is Phase.RESYNC:
            self.on.start_primary().state("protected")
            self.on.process_of(PRIMARY).kill()
        is_mirrored = self.plan.phase is Phase.MIRRORED
        self.on.start_primary(*["--mode=disks"] * is_mirrored, faults=engine)
        if not early:
            self.on.process_of(PRIMARY).state("mirrored" if is_mirrored else "protected")
            self.on.clients.start()

    def _inject(self) -> int | None:
        """Kill the victims. Return the primary's last acknowledged epoch before that, if it can be queried."""
        plan = self.plan
        if not plan.point:
            self.on.process_of(PRIMARY).state("protected")
            moment = random.Random(f"{plan.seed} moment").uniform(0, RANDOM_KILL_WITHIN)
            threading.Event().wait(moment)  # picks the random time
            target = None
        else:
            target = self.on.process_of(plan.target_role)
            assert wait_stopped(target.pid), f"{target.name} exited before the failpoint\n{target.tail()}"
            level = "protected" if plan.phase is Phase.STEADY else "mirrored"
            if self._is_steady and not reported(self.on.process_of(PRIMARY), level):
                raise _TooEarlyError
        known: int | None = None
        if target is not self.on.primary:
            known = self.on.rig.status(PRIMARY).get("acked_epoch")
        self._since = self.on.process_of(PRIMARY).catch_up()
        self._secondary_since = self.on.process_of(SECONDARY).catch_up()
        self.kill(plan.victims)
        if plan.victims and target is not None and target.process.returncode is None:
            resume(target.pid)
        return known

    def _stalled(self) -> None:
        """Check a plan without kills: one process stays stopped beyond all timeouts, and then resumes."""
        target = self.on.process_of(self.plan.target_role)
        match self.plan.target_role:
            case "primary":
                expire(self.on.process_of(SECONDARY), "active", since=self._secondary_since)
                resume(target.pid)
                self.report.violations += check_exit(target, HostLostError, RefusedError)
                self.expect_failover()
            case "secondary":
                expire(self.on.process_of(PRIMARY), "disconnected", since=self._since)
                self.check(self.on.clients.no_replies_for(0.3), "output was released while the secondary was stopped")
                since = self.on.process_of(PRIMARY).catch_up()
                clock_of(target).jump()
                resume(target.pid)
                self.expect_protected(since)
            case _:
                clock, rig = clock_of(self.on.process_of(SECONDARY)), self.on.rig
                end_ns = clock() + TIMED_OUT_NS
                clock.expire(lambda: clock() > end_ns, "heartbeats", lambda: [*heartbeat_ages(rig).values()])
                self.check(self.on.clients.no_replies_for(QUIET), "a stopped host has replied")
                resume(target.pid)
                self.check(not reported(self.on.process_of(SECONDARY), *FAILOVER_STATES), "unexpected failover")
                self.expect_running("primary")

    def _host_lost(self) -> None:
        self.report.violations += check_exit(self.on.process_of(PRIMARY), HostLostError)

    def _engine_restarted(self) -> None:
        """Check that the guest keeps running, with its output blocked, until a new engine attaches."""
        has_replica = self.plan.phase is not Phase.INITIAL_SYNC
        if has_replica:
            expire(self.on.process_of(SECONDARY), "engine-lost", since=self._secondary_since)
            view = self.on.guest_view()
            self.check(not view.engine and not view.paused, f"still attached or paused: {view}")
            self.check(view.buffering, "the engine's death has unblocked the output")
            self.check(self.on.clients.no_replies_for(0.3), "output was released without an engine")
            until(lambda: self.on.guest_view().step > view.step, "a guest step without an engine")
        self.on.start_primary()
        self.expect_protected(0)


class FailoverScenario(Scenario):
    """A kill or a stall during a failover."""

    def run(self) -> None:
        plan = self.plan
        self.on.start_guest()
        self.on.clients.start()
        target = self.on.start_secondary(faults=f"{plan.point}@{plan.hit}=stop")
        self.on.start_primary().state("protected")
        self.check(self.on.clients.all_served(TIMEOUT), "no replies under protection")
        self.kill(plan.trigger)
        if PRIMARY not in plan.trigger:
            self.report.violations += check_exit(self.on.process_of(PRIMARY), HostLostError)
        clock_of(target).expire(lambda: self.stopped_pid() or target.ended(0), "the failpoint")
        stopped = self.stopped_pid()
        assert stopped, f"the secondary exited before the failpoint\n{target.tail()}"
        new_host = self.on.new_host_pid()
        self.kill(plan.victims)
        if NEW_HOST in plan.victims:
            assert new_host, "no new host to kill"
            send_signal(new_host)
        if plan.returns:
            self.on.start_primary().ready()  # it has attached, but the stopped secondary cannot receive its hello yet
        if state_of(stopped) == "T":
            resume(stopped)
        if plan.returns:
            self._race_with_engine()
        elif SECONDARY in plan.victims:
            self._after_restart()
        elif plan.point == "secondary.after-start" and plan.victims:
            target.state("active")  # the failover succeeded, and an unprotected guest is not monitored
            self.expect_lost()
        else:
            self.expect_failover()

    def stopped_pid(self) -> int:
        """Return the pid of the process that has stopped at the plan's failpoint; 0: it has not."""
        pid = self.on.new_host_pid() if self.plan.point.startswith("host.") else self.on.process_of(SECONDARY).pid
        return pid if state_of(pid) == "T" else 0

    def _race_with_engine(self) -> None:
        """Check the race with a restarted engine: either protection resumes, or the guest runs on the secondary."""
        primary = self.on.process_of(PRIMARY)
        until(
            lambda: (
                primary.ended(0)
                or reported(primary, "protected")
                or self.on.secondary_status().get("state") == "active"
            ),
            "the outcome of the race between primary and secondary",
        )
        if reported(primary, "protected"):
            self.expect_protected(0, ("promoting", "active"))  # fencing that has not started is cancelled
            return
        self.report.violations += check_exit(primary, HostLostError, RefusedError)
        self.expect_failover()

    def _after_restart(self) -> None:
        """Check the outcome after the secondary was killed during the failover, which destroyed the replica."""
        plan = self.plan
        self.on.start_secondary()
        if plan.point in BEFORE_FENCE and HOST not in plan.trigger:
            self.on.start_primary()
            self.expect_protected(0)
            return
        if plan.point in GUEST_INDEPENDENT and NEW_HOST not in plan.victims:
            self.report.failed_over = True
            self.report.violations += stale_engine_refused(self.on)
            self.expect_running("secondary")
            return
        if plan.point in TERM_STORED:
            self.report.violations += stale_engine_refused(self.on)
        else:
            self.on.start_primary()
            self.report.violations += check_exit(self.on.process_of(PRIMARY), NoSuchDomainError)
        self.expect_lost()


def stale_engine_refused(on: Installation, *, domid: int = DOMID + 1) -> list[str]:
    """Check that the start gate refuses a stale copy of the guest on the primary host. Then bypass the gate, and check
    that an engine for that copy is refused: as a split brain if the guest runs on the secondary, otherwise for its
    stale term. Kills the copy afterwards.
    """
    assert on.info is not None
    argv = "--uuid", on.info.uuid, "--memory", "4MiB"
    if wait_booted(on.rig.guest(domid, *argv)):
        return ["the start gate has admitted a stale guest"]
    stale = on.rig.guest_is_up(on.rig.guest(domid, *argv, "--state-dir", str(on.rig.directory / "no-state")))
    error = SplitBrainError if on.hypervisor("secondary").domains() else RefusedError
    violations = check_exit(on.start_primary(domid=domid), error)
    stale.kill()
    return violations
