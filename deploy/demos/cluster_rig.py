"""Runs a cluster on this machine: a real etcd, and hosts with embedded guests, set up by the operator's commands."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from checkpointd.cluster.reports import HostReport
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.domain_info import DomainInfo
from deploy.demos import embedded
from deploy.demos.etcd import EtcdCluster
from deploy.demos.ports import HOST, free_port
from deploy.demos.rig import COMMAND_LIMIT, POLL, Rig, RigError


class ClusterHost(Rig):
    """A host with an agent."""

    def __init__(self, directory: Path, name: str) -> None:
        super().__init__(directory)
        self.name = name
        self.metrics = f"{HOST}:{free_port()}"  # the address of the agent's metrics
        self.hypervisor = EmbeddedHypervisor(name, self.run_dir)

    def join(self, endpoints: str, *options: str) -> str:
        """Join the cluster whose etcd is at `endpoints`, on free ports unless `options` set them. Return the output."""
        ports = (f"--{kind}-port={free_port()}" for kind in ("agent", "control", "bulk"))
        return self.run("cluster", "join", "--etcd", endpoints, "--name", self.name, *ports, "--no-start", *options)

    def power_on(self) -> None:
        """Start the agent, as a boot would. It starts everything else."""
        self.start("agent", "agent", "--metrics", self.metrics).ready()

    def power_off(self) -> None:
        """Kill all of the host's processes at one instant, and delete what was only in its memory."""
        super().power_off()
        embedded.erase_volatile(self.run_dir)

    def create_guest(self, name: str, *options: str) -> DomainInfo:
        """Start an embedded guest with the key-value store. `options` are those of `checkpointd guest`."""
        address = f"{HOST}:{free_port(socket.SOCK_DGRAM)}"
        names = ("--name", name, "--namespace", self.name, "--listen", address)
        self.guest_is_up(self.start(name, "guest", *names, *options))
        return next(info for info in self.hypervisor.domains() if info.name == name)

    def cluster_status(self) -> dict[str, Any]:
        """Return the output of `checkpointd status --json`."""
        status: dict[str, Any] = json.loads(self.call("status", "--json").stdout)
        return status

    def wait_for(self, condition: Callable[[dict[str, Any]], bool], what: str) -> dict[str, Any]:
        """Return the first cluster_status() that meets the condition. `what` describes it in an error."""
        deadline = time.monotonic() + COMMAND_LIMIT
        while not condition(status := self.cluster_status()):
            if time.monotonic() > deadline:
                raise self.failed(["status"], f"did not show {what}:\n{self.call('status').stdout}")
        return status


def _ready_hosts(observer: Rig) -> set[str]:
    """Return the names of the hosts that could be a standby, by the status of one host's agent."""
    status = observer.status("agent")
    encoded = {**status.get("peers", {}), observer.name: status.get("report")}
    reports = {host: codec.decode(HostReport, each, lenient=True) for host, each in encoded.items() if each}
    return {host for host, report in reports.items() if report.can_be_standby}


def wait_ready(*hosts: Rig) -> None:
    """Wait until each host's agent could choose any other as a standby. `status` may show that earlier, because it
    queries the hosts itself. Raises RigError.
    """
    deadline = time.monotonic() + COMMAND_LIMIT
    for host in hosts:
        while missing := {each.name for each in hosts} - _ready_hosts(host):
            if time.monotonic() > deadline:
                logs = "\n".join(each.logs() for each in hosts)
                raise RigError(
                    f"The agent on {host.name} does not show {', '.join(sorted(missing))} as ready.\n"
                    f"Fix the cause in the logs below, then retry.\n{logs}"
                )
            time.sleep(POLL)


class ClusterRig(Closing):
    """Starts etcd and the hosts' agents in `directory`, and kills everything at close(). The path has to be short,
    because it contains Unix sockets. Raises RigError.
    """

    def __init__(self, directory: Path, names: Sequence[str] = ("alpha", "beta", "gamma"), *, members: int = 3) -> None:
        """`names`: of the hosts. `members`: of etcd."""
        with ExitStack() as stack:
            self.etcd = stack.enter_context(EtcdCluster(directory / "etcd", members))
            self.etcd.start()
            self.hosts = {name: stack.enter_context(ClusterHost(directory / name, name)) for name in names}
            for host in self.hosts.values():
                host.join(self.etcd.endpoints)
                host.power_on()
            wait_ready(*self.hosts.values())
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()
