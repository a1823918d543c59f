"""The agent's handlers of those requests that may block (rpc.py). None of them involves the reconciler."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from checkpointd.cluster.local.pair_state import PairState, pair_state
from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.schema import ClusterState, GuestSpec, Host
from checkpointd.daemon import history, registry
from checkpointd.daemon.control import send_command
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import CheckpointdError, StateError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.cluster.local.resource_manager import LocalHost
    from checkpointd.daemon.config import AgentOptions

STATUS_TIMEOUT: Final = 1.0  # s for the daemons; less than `checkpointd status` waits for the agent


class Requests:
    """Thread-safe. `state` returns the agent's copy of etcd. The handlers raise CheckpointdError or CodecError."""

    def __init__(self, options: AgentOptions, local: LocalHost, state: Callable[[], ClusterState]) -> None:
        self._options, self._local, self._state = options, local, state

    def handlers(self) -> dict[str, Callable[..., Any]]:
        return {
            "status": self.status,
            "history": self.history,
            "cached_state": self._state,
            "prepare_standby": self.prepare_standby,
            "describe_guest": self.describe_guest,
            "check_colo": self.check_colo,
            "pair_state": self.pair_state,
            "purge_volumes": self.purge_volumes,
        }

    def status(self) -> dict[str, list[Any]]:
        """Return under "daemons" the status of each daemon that responds."""
        probes: Probes[registry.DaemonEntry, Any] = Probes(STATUS_TIMEOUT * self._options.timeout_factor, lambda: None)
        statuses = probes.run({entry: partial(_status_of, entry) for entry in registry.running(self._options.run_dir)})
        return {"daemons": [status for status in statuses.values() if status is not None]}

    def history(self, guest: object = None) -> list[history.StateChange]:
        """Return this host's events, oldest first. `guest`: only those of this name or UUID."""
        try:
            events = history.read(self._options.state_dir)
        except OSError as error:
            raise StateError(f"Cannot read {error.filename}: {error.strerror}. Check that file.") from error
        return [event for event in events if guest in (None, event.guest, event.uuid)]

    def prepare_standby(self, spec: object, owner: object, overwrite: object = False) -> Problem | None:
        return self._local.prepare_standby(
            codec.decode(GuestSpec, spec, lenient=True),
            codec.decode(Host, owner, lenient=True),
            codec.decode(bool, overwrite),
        )

    def describe_guest(self, name: object) -> DomainInfo:
        return self._local.describe_guest(codec.decode(str, name))

    def check_colo(self, info: object) -> Problem | None:
        return self._local.hypervisor.check_colo(codec.decode(DomainInfo, info, lenient=True))

    def pair_state(self, uuid: object) -> PairState:
        return pair_state(self._local.records.load(codec.decode(str, uuid)))

    def purge_volumes(self, uuid: object) -> list[str]:
        return self._local.purge_volumes(codec.decode(str, uuid))


def _status_of(entry: registry.DaemonEntry) -> Any:
    with suppress(CheckpointdError):
        return send_command(entry, "status")
    return None
