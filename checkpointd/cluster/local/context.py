"""What the parts of LocalHost share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from checkpointd.cluster.local.daemon_options import DaemonOptions
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.ha.schema import Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import Hypervisor
from checkpointd.util.clock import Clock


@dataclass(frozen=True, slots=True, kw_only=True)
class HostContext:
    run_dir: Path
    state_dir: Path
    cluster_uuid: str
    options: DaemonOptions
    hypervisor: Hypervisor
    records: OwnershipStore
    timeout_factor: float  # multiplies the timeouts for the daemons
    clock: Clock

    @property
    def host(self) -> Host:
        """The entry of this host in etcd, as last observed."""
        return self.options.host

    def now(self) -> float:
        """Return the clock's time in s."""
        return self.clock() / 1e9

    def wake(self) -> None:
        """Have the agent observe this host again."""
        wake_agent(self.run_dir)
