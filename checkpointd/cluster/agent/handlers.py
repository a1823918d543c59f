"""The agent's handlers of those requests that may block (rpc.py). None of them involves the reconciler."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from checkpointd.cluster.local.admission import pair_state
from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.local.reconfiguration import check_added_disks, redefine
from checkpointd.cluster.local.services import variables
from checkpointd.cluster.local.volumes import describe_occupied
from checkpointd.daemon import history, registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.dispatch import Handlers
from checkpointd.ha import requests
from checkpointd.ha.requests import Status
from checkpointd.ha.schema import ClusterState
from checkpointd.util import codec
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.errors import CheckpointdError, ClusterError, StateError
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from checkpointd.cluster.local.local_host import LocalHost
    from checkpointd.daemon.config import AgentOptions

STATUS_TIMEOUT: Final = 1.0  # s for the daemons; less than `checkpointd status` waits for the agent


class BlockingHandlers:
    """Handles the requests of commands and other hosts that may block, such as checks of a standby. Thread-safe.
    `state` returns the agent's copy of etcd. The handlers raise CheckpointdError.
    """

    def __init__(self, options: AgentOptions, local: LocalHost, state: Callable[[], ClusterState]) -> None:
        self._options, self._local, self._state = options, local, state
        self.cpus: dict[str, str] = {}  # the last HostReport.cpu of each peer, by its ID; also of one that is down
        self._probe_passed: dict[str, threading.Event] = {}  # by the token of each restart that has started its domain

    def handlers(self) -> Handlers:
        local = self._local
        return {
            requests.DaemonStatuses: self.status,
            requests.History: self.history,
            requests.RunCommand: self.run_command,
            requests.CachedState: self._state,
            requests.SparseDisks: lambda info: local.requests.sparse_disks(info),
            requests.PrepareStandby: lambda spec, owner, sparse: local.requests.prepare_standby(
                spec, owner, sparse, [*self._cpus().values()]
            ),
            requests.CheckStandby: lambda spec, owner, sparse, source=None: local.requests.check_standby(
                spec, owner, sparse, source, [*self._cpus().values()]
            ),
            requests.PlanConversion: lambda **plan: local.requests.plan_conversion(
                requests.PlanConversion(**plan), self._cpus()
            ),
            requests.Convert: lambda **request: local.requests.convert(requests.Convert(**request), self._cpus()),
            requests.ConvertWithProbe: self._convert_with_probe,
            requests.ReportProbe: self._report_probe,
            requests.DescribeGuest: lambda name: local.requests.describe_guest(name),
            requests.Redefine: lambda spec, edit: redefine(local.hypervisor, local.records, spec, edit),
            requests.CheckAddedDisks: lambda old, new: check_added_disks(
                local.hypervisor, local.records, old, new, local.name
            ),
            requests.OccupiedVolumes: lambda info, added: describe_occupied(
                local.hypervisor, local.records, info, added, local.name
            ),
            requests.CheckColo: lambda info: local.hypervisor.check_colo(info),
            requests.CheckOptions: lambda uuid, options: local.daemons.check_options(uuid, options),
            requests.ReadPairState: lambda uuid: pair_state(local.records.load(uuid)),
            requests.SampleReplica: lambda uuid: local.requests.sample_replica(uuid),
            requests.ReadCopy: lambda uuid, extents: local.requests.read_copy(uuid, extents),
            requests.PurgeVolumes: lambda uuid, source: local.requests.purge_volumes(uuid, source),
        }

    def _cpus(self) -> dict[str, CpuPolicy]:
        return {host: CpuPolicy.parse(self.cpus.get(host, "")) for host in self._state().hosts}

    def _convert_with_probe(self, convert: requests.Convert, token: str) -> str:
        def has_passed() -> bool:
            return self._probe_passed.setdefault(token, threading.Event()).is_set()

        try:
            return self._local.requests.convert(convert, self._cpus(), has_passed)
        finally:
            self._probe_passed.pop(token, None)

    def _report_probe(self, token: str, *, passed: bool) -> bool:
        if (event := self._probe_passed.get(token)) and passed:
            event.set()
        return event is not None

    def status(self) -> dict[str, list[Any]]:
        """Query this host's daemons, and return {"daemons": [...]} with the status of each that responds."""
        factor = self._options.timeout_factor
        probes: Probes[registry.DaemonEntry, Any] = Probes(STATUS_TIMEOUT * factor, lambda: None)
        statuses = probes.run(
            {entry: partial(_status_of, entry, factor) for entry in registry.running(self._options.run_dir)}
        )
        return {"daemons": [status for status in statuses.values() if status is not None]}

    def history(self, guest: str | None = None) -> list[history.StateChange]:
        """Return this host's events, oldest first. `guest`: only those of this name or UUID."""
        try:
            events = history.read_with_commands(self._options.state_dir)
        except OSError as error:
            raise StateError(f"Cannot read {error.filename}: {error.strerror}. Check that file.") from error
        return [event for event in events if guest in (None, event.guest, event.uuid)]

    def run_command(self, words: Sequence[str]) -> requests.CommandResult:
        """Run a forwarded command in a separate process, which first checks that it is allowed."""
        options = self._options
        files = {"run-dir": options.run_dir, "state-dir": options.state_dir, "config": options.config}
        environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        environment |= variables({name: str(path) for name, path in files.items() if path})
        try:
            done = subprocess.run(
                module_command("checkpointd.cli.forwarded", *words),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=environment,
                timeout=requests.RunCommand.timeout * options.timeout_factor,
            )
        except (OSError, ValueError, subprocess.TimeoutExpired) as error:
            raise ClusterError(f"Its process has failed: {error}. Run the command on that host.") from error
        try:
            return codec.loads(requests.CommandResult, done.stdout)
        except codec.CodecError:
            last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or "no message"
            raise ClusterError(
                f"Its process has exited with code {done.returncode} ({last}). Run the command on that host."
            ) from None


def _status_of(entry: registry.DaemonEntry, timeout_factor: int) -> Any:
    with suppress(CheckpointdError):
        return send_command(entry, Status(), timeout_factor)
    return None
