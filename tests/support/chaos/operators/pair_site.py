"""The storage operator's hosts as a pair: the operator starts the daemons, and boots the guest."""

from __future__ import annotations

import re
import signal

from checkpointd.daemon.units import SECOND
from checkpointd.util.errors import SplitBrainError
from tests.support.chaos.operators.deployment import NAMESPACE, GuestProcess
from tests.support.chaos.operators.machines import Machine, Program
from tests.support.chaos.operators.site import PEER_TIMEOUT, PRIMARY, SETTLE, START_TIMEOUT, WITH_REPLICA, Site, wait
from tests.support.processes import until

OVERRIDE = re.compile(r"`checkpointd (failover|standalone) \S+ --force`")


class PairSite(Site):
    def _install(self) -> None:
        self._exchange_keys()

    def namespace(self, host: Machine) -> str:
        return NAMESPACE

    def secondary_arguments(self, machine: Machine) -> list[str]:
        return [
            *("secondary", "--listen", machine.link, "--namespace", NAMESPACE, "--no-metrics"),
            *("--peer-timeout", PEER_TIMEOUT),
            *("--fence-command", str(self.switch.command)),
        ]

    def power_on(self, host: Machine) -> bool:
        if not host.on:
            host.boot()
        if self.secondary(host):
            return False
        secondary = self.start_secondary(host)
        until(lambda: secondary.code is not None or secondary.is_ready(), "the secondary", START_TIMEOUT)
        return True

    def begin_resync(self, host: Machine, variables: dict[str, str]) -> None:
        super().begin_resync(host, variables)
        self.start_primary(host)

    def start_primary(self, host: Machine, name: str = "", namespace: str = NAMESPACE) -> Program:
        return host.start(
            name or self.guest.engine_name,
            *("primary", "--uuid", self.guest.uuid, "--namespace", namespace, "--secondary", self.other(host).link),
            *(*self.primary_options, "--no-metrics"),
        )

    def primary(self, host: Machine) -> Program | None:
        return host.running(self.guest.engine_name)

    def settle(self, primary: Program) -> None:
        """Wait until a new primary protects its guest, has exited, or waits for a secondary."""
        wait(lambda: primary.code is not None or primary.state(), START_TIMEOUT)

        def reachable() -> bool:
            return self.secondary(self.other(primary.host)) is not None and not self.is_partitioned

        wait(lambda: primary.code is not None or primary.state() == "protected" or not reachable())
        outcome = primary.state() if primary.code is None else f"{primary.code}: {primary.text().strip()[-400:]}"
        self.log(f"  {primary.host.name}: {primary.name}: {' '.join(outcome.split())}")
        self.counts["split brains reported"] += primary.code == SplitBrainError.exit_code

    def stop(self, program: Program, number: int = signal.SIGTERM) -> None:
        """Signal a daemon, and wait for its exit. A daemon that waits for its peer keeps running."""
        program.signal(number)
        wait(lambda: program.code is not None, SETTLE / 2)

    # ------------------------------------------------------------ the runbook

    def _repair_step(self) -> str:
        if len(processes := self.running()) > 1:
            return self._destroy_one(processes)
        return self._protect(processes[0]) if processes else self._revive()

    def _protect(self, process: GuestProcess) -> str:
        host, peer = process.host, self.other(process.host)
        primary = self.primary(host) or self.start_primary(host)
        self.settle(primary)
        if primary.code is None:
            return self._verify(host) if self.is_protected(host) else f"the primary is {primary.state()}"
        if process.ask("info").get("paused"):
            self.destroy(process)  # the other host has failed over
        elif primary.code == SplitBrainError.exit_code and not self.running(peer):
            self._require_ambiguity(primary.text()[-400:])
            self.discard(peer)
        return f"the primary on {host.name} has exited with code {primary.code}"

    def _has_replica(self, host: Machine) -> bool:
        replica = self.replica(host)
        if replica.get("state") == "syncing":  # also after its primary was lost
            return bool((replica["last_heartbeat_age_ns"] or 0) < 2 * SECOND)
        return replica.get("state") in WITH_REPLICA and replica["committed_epoch"] is not None

    def _revive(self) -> str:
        for host in self.machines:
            self.end(host, PRIMARY, signal.SIGKILL)  # it waits for a guest that has exited

        def failing_over() -> list[Machine]:
            return [host for host in self.machines if self._has_replica(host)]

        wait(lambda: self.running() or not failing_over(), SETTLE if self.ambiguity else START_TIMEOUT / 2)
        if self.running() or not all(host.on for host in self.machines):
            return "the guest has just failed over"
        for host in failing_over():
            problem = f"the secondary on {host.name} is {self.replica(host).get('state')}"
            self._require_ambiguity(problem)
            if self.force(host, "failover") or not wait(self.running):
                self.discard(host)
            return problem
        best, other = self._by_keys()
        refusals = []
        for host in (other, best):  # the start gate must refuse the older copy
            if (guest := self.boot(host)).code is None or self.running():
                return "the guest has just booted"
            refusals.append(guest.text())
        self._require_ambiguity(" ".join(refusals))
        if "`checkpointd disk accept" in refusals[-1]:
            if not (refusal := self.accept(best)):
                return "the volume has just been accepted"
            refusals.append(refusal)
        if advice := OVERRIDE.search(refusals[-1]):
            refusal = self.force(best, advice[1])
            if "`checkpointd discard" not in refusal and (advice := OVERRIDE.search(refusal)):
                refusal = self.force(best, advice[1])
            if "`checkpointd discard" in refusal:
                self.discard(best)
        elif "`checkpointd discard" in refusals[-1]:
            self.discard(other)
        return f"the guest does not boot: {refusals[-1]}"
