"""The storage operator's hosts as a pair: the operator starts the daemons, and boots the guest."""

from __future__ import annotations

import signal
from collections.abc import Sequence

from checkpointd.daemon.units import SECOND
from checkpointd.util.errors import SplitBrainError
from deploy.demos.rig import Daemon
from tests.support.chaos.operators.deployment import NAMESPACE, GuestProcess
from tests.support.chaos.operators.site import (
    PEER_TIMEOUT,
    PRIMARY,
    SERVE_LIMIT,
    SETTLE,
    START_TIMEOUT,
    WITH_REPLICA,
    Site,
    ViolationError,
    wait,
)
from tests.support.harness.processes import until
from tests.support.rigs.machines import Machine


class PairSite(Site):
    def _install(self) -> None:
        self._exchange_keys()
        self._keys = {host: host.run("keys", "show", "--quiet").strip() for host in self.machines}

    def _placeholders(self, host: Machine) -> dict[str, object]:
        return super()._placeholders(host) | {"peer_key": self._keys[self.other(host)]}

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

    def require_service(self, standby: Machine) -> None:
        """Without its owner, a pair needs the operator. An owner boots the guest unless its volume was restored."""
        confirmed, owner = set(self._current), self.other(standby)
        if owner.on:
            if not standby.on or (guest := self.boot(owner)).code is None:
                return
            self._require_ambiguity(guest.text())
        refusal = self.force(standby, "failover")
        if not self.running():
            refusal += self.boot(standby).text()
        if not wait(self.write, SERVE_LIMIT if self.running() else 0):
            raise ViolationError(f"not repairable: the standby has returned from a site failure: {refusal}")
        if stale := confirmed - self.keys(standby):
            raise ViolationError(f"stale start: the standby {standby.name} is missing {len(stale)} acknowledged keys")

    def begin_resync(self, host: Machine, variables: dict[str, str]) -> None:
        super().begin_resync(host, variables)
        self.start_primary(host)

    def start_primary(
        self, host: Machine, name: str = "", namespace: str = NAMESPACE, options: Sequence[str] = ()
    ) -> Daemon:
        return host.start(
            name or self.guest.engine_name,
            *("primary", "--uuid", self.guest.uuid, "--namespace", namespace, "--secondary", self.other(host).link),
            *(*self.primary_options, "--no-metrics", *options),
        )

    def primary(self, host: Machine) -> Daemon | None:
        return host.running(self.guest.engine_name)

    def settle(self, host: Machine, primary: Daemon) -> None:
        """Wait until a new primary protects its guest, has exited, or waits for a secondary."""
        wait(lambda: primary.code is not None or primary.last_state(), START_TIMEOUT)

        def reachable() -> bool:
            return self.secondary(self.other(host)) is not None and not self.is_partitioned

        wait(lambda: primary.code is not None or primary.last_state() == "protected" or not reachable())
        outcome = primary.last_state() if primary.code is None else f"{primary.code}: {primary.text().strip()[-400:]}"
        self.log(f"  {host.name}: {primary.name}: {' '.join(outcome.split())}")
        self.counts["split brains reported"] += primary.code == SplitBrainError.exit_code

    def stop(self, program: Daemon, number: int = signal.SIGTERM) -> None:
        """Signal a daemon, and wait for its exit. A daemon that waits for its peer keeps running."""
        program.signal(number)
        wait(lambda: program.code is not None, SETTLE / 2)

    # ------------------------------------------------------------ the runbook

    def _repair_step(self) -> str:
        if len(processes := self.running()) > 1:
            return self._destroy_one(processes)
        if processes and not processes[0].has_disk:
            self.destroy(processes[0])
            return "the guest runs without its disk"
        return self._protect(processes[0]) if processes else self._revive()

    def _protect(self, process: GuestProcess) -> str:
        host, peer = process.host, self.other(process.host)
        primary = self.primary(host) or self.start_primary(host)
        self.settle(host, primary)
        if primary.code is None:
            if primary.last_state() == "protected" and wait(lambda: self.is_protected(host)):
                return self._verify(host)
            return f"the primary is {primary.last_state()}: {host.status('primary').get('not_ready')}"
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

        wait(lambda: self.running() or not failing_over(), SETTLE if self.may_override else START_TIMEOUT / 2)
        if self.running() or not all(host.on for host in self.machines):
            return "the guest has just failed over"
        for host in failing_over():
            problem = f"the secondary on {host.name} is {self.replica(host).get('state')}"
            self._require_ambiguity(problem)
            if self.force(host, "failover") or not wait(self.running):
                self.discard(host)
            return problem
        return self._boot_best()
