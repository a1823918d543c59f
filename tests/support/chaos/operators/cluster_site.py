"""The storage operator's hosts as a cluster, with one etcd member on a third machine."""

from __future__ import annotations

import json
import re
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from deploy.demos.etcd import Member
from tests.support.chaos.operators.site import SERVE_LIMIT, SETTLE, START_TIMEOUT, Site, ViolationError, wait
from tests.support.harness import advice
from tests.support.rigs.machines import BRIDGE, Machine, run
from tests.support.rigs.namespace_cluster import TlsEtcd

ETCD_ADDRESS = "10.77.0.100"
UNMANAGED = "the guest is not in the cluster"
REJOIN = "join again"  # in Site.undo


class ClusterSite(Site):
    def __init__(self, directory: Path, log: Callable[[str], None], mode: str) -> None:
        super().__init__(directory, log, mode)
        run("ip", "addr", "add", f"{ETCD_ADDRESS}/24", "dev", BRIDGE)
        self._renewed = directory / "renewed"
        clients = [f"{host.name}={host.link}" for host in self.machines]
        self._etcd = TlsEtcd(directory, [Member("etcd", ETCD_ADDRESS)], clients).start()

    def close(self) -> None:
        super().close()
        self._etcd.close()

    def _install(self) -> None:
        if self._credentials:  # of an earlier installation
            self._etcd.rebuild()
        for host in self.machines:
            host.run(*self._join(host))

    def _join(self, host: Machine) -> tuple[str, ...]:
        return *self._etcd.join_command(host), "--address", host.link

    def namespace(self, host: Machine) -> str:
        return host.name

    def _placeholders(self, host: Machine) -> dict[str, object]:
        return super()._placeholders(host) | {"etcd": self._etcd.endpoints, "bundles": self._renewed}

    def power_on(self, host: Machine) -> bool:
        if not host.on:
            host.boot()
        if host.running("agent"):
            return False
        agent = host.start("agent", "agent")
        wait(lambda: agent.code is not None or host.status("secondary"))
        return True

    def require_service(self, standby: Machine) -> None:
        if not wait(self.write, SERVE_LIMIT) and not (status := self._status()).startswith("stopped"):
            returned = " and ".join(host.name for host in self.machines if host.on)
            raise ViolationError(f"needless intervention: {returned} returned from a site failure: {status}")

    # ------------------------------------------------------------ commands

    def is_stopped(self) -> bool:
        """Return whether no agent will boot the guest without a command."""
        return self._status().startswith("stopped")

    def restart_agent(self, host: Machine) -> None:
        if agent := host.running("agent"):
            agent.signal(signal.SIGKILL)
            wait(lambda: agent.code is not None, START_TIMEOUT)
        self.power_on(host)

    def protect(self, host: Machine, *options: str) -> tuple[int, str]:
        return self.call(host, "protect", self.guest.name, *self.primary_options, *options)

    def _run_remedy(self, host: Machine, line: str) -> None:
        """Run the commands that a refusal has printed for a host, until one fails."""
        for program, *words in advice.commands_of(line):
            if program == "rm":
                assert words == [self.volume_on(host)], line
                self.audit()
                self.ambiguity = "rm"
                self.ledger.discarded(host.name, self.keys(host))
                self.volume(host).unlink(missing_ok=True)
                self.log(f"  {host.name}: rm {words[0]}")
                continue
            if words[0] == "discard":
                has_failed = bool(self.discard(host))
            elif words[:2] == ["disk", "accept"]:
                has_failed = bool(self.accept(host, "--disk disk"))
            else:
                has_failed = bool(self.call(host, *words)[0])
            if has_failed:
                return

    def renew_certificates(self, host: Machine, words: Sequence[str]) -> None:
        """Renew a copy of the bundles, because the next installation needs complete ones."""
        shutil.copytree(self._etcd.bundles, self._renewed, dirs_exist_ok=True)
        self.call(host, *words)

    def remove_peer(self, host: Machine, words: Sequence[str]) -> None:
        self.tamper(self.other(host), "cluster remove")
        self.undo.append((self.other(host), REJOIN))
        self.call(host, *words)

    def _undo(self, host: Machine, line: str) -> bool:
        """A removed host joins with a new key, which is backed up."""
        if line != REJOIN:
            return super()._undo(host, line)
        code, text = self.call(host, *self._join(host))
        if "was removed" in text and not self.call(host, "cluster", "leave")[0]:
            code, _ = self.call(host, *self._join(host))
            if not code:
                self._credentials[host] = {path: path.read_bytes() for path in self._credentials[host]}
        return not code

    def replace_member(self, host: Machine, words: Sequence[str]) -> None:
        """Reboot a host without its agent, and let it take its own place. The new credentials are backed up."""
        self.interruption = None  # or neither the old nor the new ones might be valid
        host.power_off()
        self._restore_credentials(host)
        host.boot()
        if not self.call(host, *words)[0]:
            self._credentials[host] = {path: path.read_bytes() for path in self._credentials[host]}
        self.power_on(host)

    # ------------------------------------------------------------ the runbook

    def _repair_step(self) -> str:
        first = self.machines[0]
        status = "" if any(map(self.is_protected, self.machines)) else self._status()
        if status == UNMANAGED:
            return self._add()
        if not self.running() and (start := re.search("`checkpointd (cluster )?start", status)):
            self.call(first, *(("cluster", "start") if start[1] else ("start", self.guest.name)), "--timeout", "1s")
        wait(lambda: any(map(self.is_protected, self.machines)))
        status, processes = self._status(), self.running()
        if len(processes) == 1 and status.startswith("protected"):
            return (self._verify if processes[0].has_disk else self._add_disk)(processes[0].host)
        if self.may_override:  # otherwise the agents must succeed by themselves
            self._follow_advice(status)
        time.sleep(SETTLE / 4)  # the wait above ends at once if only the standby's report is missing
        return status

    def _add(self) -> str:
        """Take the next step for a guest that is new, or was unprotected."""
        if len(processes := self.running()) > 1:
            return self._destroy_one(processes)
        if not processes:
            return self._boot_best()
        code, text = self.protect(processes[0].host, "--no-wait")
        if code and self.may_override:
            self._follow_advice(text)
        return UNMANAGED

    def _add_disk(self, host: Machine) -> str:
        words = self.words(host, "configure {guest} --disk {size} --restart --timeout {time}")
        for name, line in advice.advised(self.call(host, *words)[1]):  # the next step repeats the command
            self._run_remedy(next(each for each in self.machines if each.name == name), line)
        return "the guest runs without its disk"

    def _status(self) -> str:
        """Return the guest's state in `checkpointd status`, with the reason and the advice."""
        text = max(self.machines, key=lambda host: host.on).call("status", "--json", timeout=START_TIMEOUT)[1]
        try:
            status = json.loads(text)
            guests = [each for each in status["guests"] if each["arbiter"] == "cluster"]
            if not guests:
                return UNMANAGED
            (guest,) = guests
        except (ValueError, KeyError):
            return text or "no status"
        problems = (each for each in (guest["detail"], *status["problems"]) if each)
        return f"{guest['state']} on {guest['host']}: " + " ".join(" ".join(each.values()) for each in problems)

    def _follow_advice(self, status: str) -> None:
        processes = self.running()
        keep = processes[0].host if processes else self._by_keys()[0]
        if "`checkpointd disk accept" in status and not processes:
            owner = next((host for host in self.machines if f" on {host.name}: " in status), keep)
            status = self.accept(owner, status)
        if len(processes) > 1:
            self._destroy_one(processes)
        elif "runbook volume-path-changed" in status:
            self.call(keep, "switchover", self.guest.name, "--timeout", "1s")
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
        elif line := dict(advice.advised(status)).get(self.other(keep).name):
            self._run_remedy(self.other(keep), line)
