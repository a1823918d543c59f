"""Selects and runs the fence that stops an old guest."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.ha.failover_log import PROOF_KEPT, FailoverLog
from checkpointd.ha.fencing.base import Fence, FenceResult, FenceTarget, HostProbe, NoFence
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import CheckpointdError, StateError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id, is_this_boot

PROBE_TIMEOUT = 1.0  # s; probing a process on this machine takes a millisecond, unless it hangs


class FenceMethod(Enum):
    DISABLED = auto()  # --unsafe-no-fencing
    PROCESS = auto()  # kill the guest's process on this machine
    POWER = auto()  # power off the guest's machine, if a fence is configured for its address
    UNAVAILABLE = auto()  # there is no automatic failover


def fence_method(options: SecondaryOptions, hypervisor: Hypervisor, host_boot: str) -> FenceMethod:
    """Select how to stop a guest on the machine with the boot ID `host_boot`."""
    if options.unsafe_no_fencing:
        return FenceMethod.DISABLED
    if hypervisor.process_fence is not None and host_boot == boot_id():
        return FenceMethod.PROCESS
    return FenceMethod.POWER if options.has_fence else FenceMethod.UNAVAILABLE


def fence_scope(options: SecondaryOptions, hypervisor: Hypervisor, host: HostIdentity) -> HostIdentity:
    """Return what a fence of a guest on `host` stops: the entire machine for a power-off, otherwise `host`."""
    if fence_method(options, hypervisor, host.boot_id) is FenceMethod.POWER:
        return HostIdentity(host.boot_id, 0, 0)
    return host


def create_fence(options: SecondaryOptions, hypervisor: Hypervisor, info: DomainInfo, address: str) -> Fence:
    """Create the fence for a guest whose primary is at `address`. Raises CheckpointdError."""
    match fence_method(options, hypervisor, info.host.boot_id):
        case FenceMethod.DISABLED:
            return NoFence()
        case FenceMethod.PROCESS:
            assert hypervisor.process_fence is not None
            return hypervisor.process_fence(info.host)
        case FenceMethod.UNAVAILABLE if hypervisor.process_fence is not None and is_this_boot(info.host.boot_id):
            raise CheckpointdError(
                f"{info.name} is a process in another container of this machine. Run the secondary in that container."
            )
    fence = host_fence(options, FenceTarget(info.uuid, info.name, info.domid, address, info.host.boot_id))
    if fence is None:
        raise CheckpointdError(
            f"{no_fence(address)} To accept the risk of a split brain instead, use --unsafe-no-fencing."
        )
    return fence


class Fencer:
    """Probes and fences one guest's primary. The methods block, and run on the fencer thread."""

    def __init__(
        self,
        uuid: str,
        failover_log: FailoverLog,
        make_fence: Callable[[DomainInfo, str], Fence],
        fence_timeout: float,
        clock: Clock,
    ) -> None:
        """Create a fencer whose fences come from `make_fence(info, address)`, and may take `fence_timeout` seconds."""
        self._uuid = uuid
        self._records = failover_log.records
        self._failover_log = failover_log
        self._make_fence = make_fence
        self._fence_timeout = fence_timeout
        self._clock = clock
        self._fence: Fence | None = None
        self._no_fence = Problem("no-fence", "No session has started.")  # applies while `_fence` is None
        self._name = self._address = ""  # of the session's guest and its primary

    def start_session(self, info: DomainInfo, address: str, *, needs_fence: bool = True) -> Problem | None:
        """Create the fence for a new session's primary at `address`. Return None on success, and otherwise the problem.
        Without `needs_fence`, create a placeholder that fences nothing.
        """
        self.close()
        self._name, self._address = info.name, address
        try:
            self._fence = self._make_fence(info, address) if needs_fence else NoFence()
        except (CheckpointdError, OSError) as error:
            self._no_fence = Problem("no-fence", f"The primary's host cannot be fenced: {error}")
            return self._no_fence
        return None

    def test_fence(self) -> Problem | None:
        """Test the fence without stopping anything, and return its problem. Use another thread, to delay no fence."""
        fence = self._fence
        return fence.check() if fence is not None else None

    def check_ready(self) -> Problem | None:
        """Return a problem if no fence is usable, or if the ownership record cannot be rewritten unchanged."""
        if self._fence is None:
            return self._no_fence
        try:
            self._records.update(self._uuid, lambda record: record, always=True)
        except CheckpointdError as error:
            return Problem("record-unwritable", str(error))
        return self._fence.precheck()

    def probe(self, attempt: int) -> ev.ProbeDone:
        """Check whether the primary's host is up."""
        failpoints.point("secondary.before-probe")
        view = (
            self._fence.probe(PROBE_TIMEOUT)
            if self._fence
            else HostProbe(alive=None, engine_attached=None, detail=str(self._no_fence))
        )
        return ev.ProbeDone(attempt, view, self._clock())

    def fence(
        self, attempt: int, term: int, epoch: int, since_ns: int, *, returned: Callable[[], bool] = lambda: False
    ) -> ev.FenceDone:
        """Fence the primary's host, so that `epoch` can be promoted in `term`. The failover record is written first. It
        remains after a failure, because the fence may still have stopped the guest.

        `since_ns` is the time of the primary's last message, and only a later power-off counts. Once `returned()` is
        true, the primary is reachable again, so the fence is not started, or is killed. A killed fence counts as
        failed, although its request may still take effect.
        """
        failpoints.point("secondary.before-fence")
        if self._fence is None:
            return ev.FenceDone(attempt, FenceResult(False, str(self._no_fence)), self._clock())
        record = FailoverRecord(
            self._uuid,
            name=self._name,
            address=self._address,
            term=term,
            epoch=epoch,
            phase=FailoverPhase.FENCING,
            boot_id=boot_id(),
        )
        try:
            self._failover_log.begin(record)
        except StateError as error:  # the claim could not be stored either, so the old guest would be stopped in vain
            return ev.FenceDone(attempt, FenceResult(False, str(error)), self._clock())
        failpoints.point("secondary.fencing")
        reachable = FenceResult(False, f"{self._address} is reachable again")
        if returned():
            return ev.FenceDone(attempt, reachable, self._clock(), cancelled=True)
        self._fence.begin_attempt(self._clock.to_monotonic(since_ns), returned)
        result = self._fence.fence(self._fence_timeout)
        failpoints.point("secondary.after-fence")
        if result.fenced:
            self._failover_log.advance(self._uuid, FailoverPhase.RESTORING, proof=result.detail[:PROOF_KEPT])
            failpoints.point("secondary.fence-recorded")
        elif returned():
            result = reachable
        return ev.FenceDone(attempt, result, self._clock())

    def close(self) -> None:
        if self._fence is not None:
            self._fence.close()
            self._fence = None
