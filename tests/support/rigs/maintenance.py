"""Hosts in namespaces that are rebooted and drained as in docs/guide/cluster.md."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

from checkpointd.daemon import history
from checkpointd.ha.term import Cause
from tests.support.harness.processes import until
from tests.support.rigs.namespace_cluster import SETTLE_LIMIT, WITNESS, Cluster, Guest, Host

COMMAND_LIMIT = 900.0  # s; a drain waits for several slow syncs, one after the other
# No host fails, so only a busy machine could make one of these expire.
TIMEOUTS = """\
[agent]
timeout-factor = 2
[secondary]
peer-timeout = "5m"
[primary]
peer-timeout = "4m"
ack-timeout = "4m"
heartbeat = "500ms"
"""


class MaintainedCluster(Cluster):
    def __init__(
        self, directory: Path, hosts: int = 3, timeouts: str = TIMEOUTS, members: Sequence[str] = (WITNESS,)
    ) -> None:
        self._config, self._systemctl = directory / "checkpointd.toml", directory / "bin/systemctl"
        self._config.write_text(timeouts)
        self._systemctl.parent.mkdir()
        job = '[ "$1" = list-jobs ] && echo "412 $TARGET start waiting"'
        self._systemctl.write_text(f"#!/bin/sh\n{job} || echo stopping\n")
        self._systemctl.chmod(0o755)
        environment = {"CHECKPOINTD_CONFIG": str(self._config)}
        super().__init__(directory, hosts, members=members, environment=environment, faulty_storage=False)
        for host in self.hosts:
            host.command_limit = COMMAND_LIMIT

    def limit_syncs(self, rate: str) -> None:
        """Set --sync-rate on all hosts, each of which must run a guest."""
        self._config.write_text(f'{TIMEOUTS}sync-rate = "{rate}"\n')
        for host in self.hosts:
            host.run("reload")

    def shut_down(self, host: Host) -> None:
        """Do what systemd does at a shutdown, and wait until each guest has served its client without the host."""
        self._drain(host, "reboot.target")
        host.power_off()
        for guest in self.guests:
            guest.wait_served()

    def power_down(self, *hosts: Host) -> None:
        """Do what systemd does at a poweroff, on these hosts at the same time."""

        def run(host: Host) -> None:
            self._drain(host, "poweroff.target")
            host.stop("agent", "primary", "secondary")
            host.power_off()

        with ThreadPoolExecutor() as pool:
            list(pool.map(run, hosts))

    def _drain(self, host: Host, target: str) -> None:
        """Run the agent's ExecStop while systemd has a job for this target."""
        with patch.dict(host.environment, PATH=f"{self._systemctl.parent}:{os.environ['PATH']}", TARGET=target):
            host.run("drain", "--shutdown")

    def boot(self, host: Host) -> None:
        """Power a host on, and wait only for its agent. The guests are not protected by it yet."""
        self.power_on(host)
        until(host.start_agent().is_ready, f"the agent of {host.name}", SETTLE_LIMIT)

    def unprotected_periods(self, guest: Guest, since: float) -> list[float]:
        """Return the s of each period without protection that has begun after the Unix time `since`, and has ended."""
        events = (each for host in self.hosts for each in history.read(host.state_dir) if each.uuid == guest.uuid)
        periods, began = [], None
        for event in sorted((each for each in events if each.time > since), key=lambda each: each.time):
            if event.state == "protected" and began:
                periods.append(event.time - began)
                began = None
            elif event.before == "protected" or event.state.startswith("term "):
                began = began or event.time
        return periods

    def assert_undisturbed(self) -> None:
        """Check that all guests become protected, and that none has booted, failed over or lost a write."""
        assert self.settle(COMMAND_LIMIT) == []
        assert self.violations() == []
        assert [(self.boots(each), each.client.checker.rollbacks) for each in self.guests] == [(1, [])] * len(
            self.guests
        )
        causes = {record.cause for records in self.records().values() for record in records}
        assert causes <= {Cause.PROTECT, Cause.STANDBY, Cause.SWITCHOVER}, causes
