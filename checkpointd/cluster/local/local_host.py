"""Assembles the parts through which the agent observes its own host, and acts on it."""

from __future__ import annotations

from pathlib import Path

from checkpointd.cluster.local.context import HostContext
from checkpointd.cluster.local.daemon_options import DaemonOptions
from checkpointd.cluster.local.daemons import Daemons
from checkpointd.cluster.local.domains import Domains
from checkpointd.cluster.local.executor import Executor
from checkpointd.cluster.local.observer import Observer
from checkpointd.cluster.local.peer_requests import PeerRequests
from checkpointd.ha.schema import Host
from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.util.clock import MONOTONIC, Clock


class LocalHost:
    """The agent's access to this host's hypervisor, daemons, ownership records and volumes."""

    def __init__(
        self,
        *,
        run_dir: Path,
        state_dir: Path,
        host: Host,
        cluster_uuid: str = "",
        config: Path | None = None,
        timeout_factor: float = 1.0,
        clock: Clock = MONOTONIC,
    ) -> None:
        """`host` is this host's entry in etcd. `config` is the daemons' configuration file, or None for the default.
        `timeout_factor` multiplies the timeouts for the daemons. Raises UsageError if the secondary's configuration is
        invalid, and HypervisorError.
        """
        self.name = host.name
        self.options = DaemonOptions(run_dir, state_dir, host, config)
        secondary = self.options.secondary_configuration()
        self.options.common["hypervisor"] = secondary.hypervisor  # the agent's, even if the file changes
        self._allow = UnsafeOptions.of_host(secondary)
        self.hypervisor = choose_hypervisor(secondary.hypervisor, run_dir, host.name, self._allow)
        self.records = self.hypervisor.records(state_dir)
        context = HostContext(
            run_dir=run_dir,
            state_dir=state_dir,
            cluster_uuid=cluster_uuid,
            options=self.options,
            hypervisor=self.hypervisor,
            records=self.records,
            timeout_factor=timeout_factor,
            clock=clock,
        )
        self.daemons = Daemons(context)
        self.domains = Domains(context, self.daemons)
        self.observer = Observer(context, self.daemons, self.domains)
        self.requests = PeerRequests(context, self.daemons, self.domains)
        self.executor = Executor(context, self.daemons, self.domains, self.requests)

    def reload_allow_lists(self) -> None:
        """Apply the present storage-paths and allow-guest-settings to the agent and to the secondary, so that the agent
        accepts no guest that the secondary would refuse. Raises UsageError.
        """
        if self._allow.lists.update(self.options.secondary_configuration()):
            self.daemons.reload_secondary()
