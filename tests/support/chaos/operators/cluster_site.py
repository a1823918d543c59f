"""The storage operator's hosts as a cluster, with one etcd member on a third machine."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path

from deploy.demos.etcd import EtcdCluster, Member
from tests.support.chaos.operators.machines import BRIDGE, PROGRAM, Machine, run
from tests.support.chaos.operators.site import SETTLE, START_TIMEOUT, Site, wait

ETCD_ADDRESS = "10.77.0.100"


class ClusterSite(Site):
    def __init__(self, directory: Path, log: Callable[[str], None], mode: str) -> None:
        super().__init__(directory, log, mode)
        run("ip", "addr", "add", f"{ETCD_ADDRESS}/24", "dev", BRIDGE)
        run("mount", "--mkdir", "-t", "tmpfs", "etcd", str(directory / "etcd"))
        self._bundles = directory / "tls"
        machines = (f"etcd={ETCD_ADDRESS}", *(f"{host.name}={host.link}" for host in self.machines))
        run(str(PROGRAM), "cluster", "certificates", *machines, "--out", str(self._bundles))
        member = Member("etcd", ETCD_ADDRESS, certificates=self._bundles / "etcd")
        self._etcd = EtcdCluster(directory / "etcd", [member]).start()
        self._is_added = False  # whether `protect` has accepted the guest

    def close(self) -> None:
        super().close()
        self._etcd.close()

    def _install(self) -> None:
        if self._is_added:
            self._etcd.rebuild()
        self._is_added = False
        for host in self.machines:
            names = ("--name", host.name, "--address", host.link, "--certificates", str(self._bundles / host.name))
            self.command(host, "cluster", "join", "--etcd", self._etcd.endpoints, *names, "--no-start")

    def namespace(self, host: Machine) -> str:
        return host.name

    def power_on(self, host: Machine) -> bool:
        if not host.on:
            host.boot()
        if host.running("agent"):
            return False
        agent = host.start("agent", "agent")
        wait(lambda: agent.code is not None or host.status("secondary"))
        return True

    def ask_agents(self, host: Machine, command: str) -> None:
        """Run `start` or `switchover`. The agents continue after its timeout."""
        self.call(host, command, self.guest.name, "--timeout", "1s")

    # ------------------------------------------------------------ the runbook

    def _repair_step(self) -> str:
        first = self.machines[0]
        if not self._is_added:
            if not self.running():
                self.boot(first)
            self._is_added = not self.call(first, "protect", self.guest.name, *self.primary_options, "--no-wait")[0]
        if not self.running() and "`checkpointd start" in self._status():
            self.ask_agents(first, "start")
        wait(lambda: any(map(self.is_protected, self.machines)))
        status, processes = self._status(), self.running()
        if len(processes) == 1 and status.startswith("protected"):
            return self._verify(processes[0].host)
        if self.ambiguity:  # otherwise the agents must succeed by themselves
            self._follow_advice(status)
        time.sleep(SETTLE / 4)  # the wait above ends at once if only the standby's report is missing
        return status

    def _status(self) -> str:
        """Return the guest's state in `checkpointd status`, with the reason and the advice."""
        text = self.machines[0].call("status", "status", "--json", timeout=START_TIMEOUT)[1]
        try:
            status = json.loads(text)
            (guest,) = status["guests"]
        except (ValueError, KeyError):
            return text or "no status"
        problems = (each for each in (guest["detail"], *status["problems"]) if each)
        return f"{guest['state']} on {guest['host']}: " + " ".join(" ".join(each.values()) for each in problems)

    def _follow_advice(self, status: str) -> None:
        processes = self.running()
        keep = processes[0].host if processes else self._by_keys()[0]
        if "`checkpointd disk accept" in status and not processes:
            status = self.accept(next(host for host in self.machines if f" on {host.name}: " in status))
        if len(processes) > 1:
            self._destroy_one(processes)
        elif "runbook volume-path-changed" in status:
            self.ask_agents(keep, "switchover")
        elif "cluster rebuild`" in status:
            if "`checkpointd discard" in status:
                self.discard(self.other(keep))
            self.call(keep, "cluster", "rebuild")
        elif "--force`" in status or "`checkpointd runbook" in status:
            refusal = self.force(keep, "failover")
            if "`checkpointd discard" in refusal:
                self.discard(self.other(keep) if "there first" in refusal else keep)
                self.force(keep, "failover")
        elif "`checkpointd discard" in status:
            self.discard(self.other(keep))
        elif "--overwrite`" in status and f"{self.other(keep).name}/{self.guest.uuid}.disk" in status:
            self._overwrite(self.other(keep))

    def _overwrite(self, host: Machine) -> None:
        """Run `protect --overwrite`, the cluster's `discard` for a volume of unknown origin."""
        self.audit()
        before = self.keys(host)
        if not self.call(host, "protect", self.guest.name, "--standby", host.name, "--overwrite", "--no-wait")[0]:
            self.ledger.discarded(host.name, before)
            self.counts["`protect --overwrite` accepted"] += 1
