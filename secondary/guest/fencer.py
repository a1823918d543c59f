"""Selects and runs the fence that stops an old guest, and stores terms in the ownership record."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.ha import permits
from checkpointd.ha.failover_log import PROOF_KEPT, FailoverLog
from checkpointd.ha.fencing.base import Fence, FenceResult, FenceTarget, HostProbe, NoFence
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import CheckpointdError, FenceError, StateError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id, is_this_boot

log = logging.getLogger(__name__)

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
    """Create the fence for a guest whose primary is at `address`. Raises FenceError."""
    match fence_method(options, hypervisor, info.host.boot_id):
        case FenceMethod.DISABLED:
            return NoFence()
        case FenceMethod.PROCESS:
            assert hypervisor.process_fence is not None
            return hypervisor.process_fence(info.host)
        case FenceMethod.UNAVAILABLE if hypervisor.process_fence is not None and is_this_boot(info.host.boot_id):
            raise FenceError(
                f"{info.name} is a process in another container of this machine. Run the secondary in that container."
            )
    fence = host_fence(options, FenceTarget(info.uuid, info.name, info.domid, address, info.host.boot_id))
    if fence is None:
        raise FenceError(f"{no_fence(address)} To accept the risk of a split brain instead, use --unsafe-no-fencing.")
    return fence


class Fencer:
    """Probes and fences one guest's primary, and stores terms. The methods block."""

    def __init__(
        self,
        uuid: str,
        failover_log: FailoverLog,
        make_fence: Callable[[DomainInfo, str], Fence],
        fence_timeout: float,
        clock: Clock,
    ) -> None:
        """`fence_timeout` is in seconds."""
        self.forced_ns: int | None = None  # when an operator last ran `failover --force`
        self._uuid = uuid
        self._records = failover_log.records
        self._failover_log = failover_log
        self._make_fence = make_fence
        self._fence_timeout = fence_timeout
        self._clock = clock
        self._fence: Fence | None = None
        self._no_fence = Problem("no-fence", "No session has started.")  # applies while `_fence` is None
        self._name = self._address = ""  # of the session's guest and its primary

    def start_session(self, info: DomainInfo, address: str) -> Problem | None:
        """Create the fence for a new session, while the primary is reachable."""
        self.close()
        self.describe(info, address)
        try:
            self._fence = self._make_fence(info, address)
        except (CheckpointdError, OSError) as error:
            self._no_fence = Problem("no-fence", f"The primary's host cannot be fenced: {error}")
            return self._no_fence
        return None

    def describe(self, info: DomainInfo, address: str) -> None:
        """Set the guest and its primary for the failover record. Without start_session(), only an override fences."""
        self._name, self._address = info.name, address

    def test_fence(self) -> Problem | None:
        """Test the fence without affecting the old guest. Call this on another thread, so that it delays no fence."""
        fence = self._fence
        return fence.check() if fence is not None else None

    def check_ready(self) -> Problem | None:
        """Check that there is a fence, and that the ownership record is writable, by rewriting it unchanged."""
        if self._fence is None:
            return self._no_fence
        try:
            self._records.update(self._uuid, lambda record: record, always=True)
        except CheckpointdError as error:
            return Problem("record-unwritable", str(error))
        return self._fence.precheck()

    def probe(self, attempt: int, since_ns: int) -> ev.ProbeDone:
        """Check whether the primary's host is up. If that is unknown, an override after `since_ns` counts as "down"."""
        failpoints.point("secondary.before-probe")
        view = self._fence.probe(PROBE_TIMEOUT) if self._fence else HostProbe(None, None, str(self._no_fence))
        if view.alive is None and self._is_forced(since_ns):
            view = HostProbe(False, None, self._override_proof)
        return ev.ProbeDone(attempt, view, self._clock())

    def fence(
        self,
        attempt: int,
        term: int,
        epoch: int,
        since_ns: int,
        *,
        override_only: bool = False,
        returned: Callable[[], bool] = lambda: False,
    ) -> ev.FenceDone:
        """Stop the old guest, so that `epoch` can be promoted in `term`. The failover record is written first. It
        remains after a failure, because the fence may still have stopped the guest.

        `since_ns`: the primary's last message. Only a later power-off counts, and an operator's later override replaces
        the fence. With `override_only`, the fence itself is never run. If the primary has `returned()`, the fence is
        not started, or is killed. A killed one counts as failed, because its request may still take effect.
        """
        failpoints.point("secondary.before-fence")
        result = FenceResult(False, str(self._no_fence))
        forced = self._is_forced(since_ns)
        if override_only and not forced:
            return ev.FenceDone(attempt, FenceResult(False, "no override"), self._clock(), no_override=True)
        if self._fence is not None or forced:
            record = FailoverRecord(
                self._uuid, self._name, self._address, term, epoch, FailoverPhase.FENCING, boot_id()
            )
            try:
                self._failover_log.begin(record)
            except StateError as error:
                # The term could not be stored either, so the old guest would be stopped in vain.
                return ev.FenceDone(attempt, FenceResult(False, str(error)), self._clock())
            failpoints.point("secondary.fencing")
            reachable = FenceResult(False, f"{self._address} is reachable again")
            if returned():
                return ev.FenceDone(attempt, reachable, self._clock(), cancelled=True)
            if forced:
                result = FenceResult(True, self._override_proof)
            elif self._fence is not None:
                self._fence.begin_attempt(self._clock.to_monotonic(since_ns), returned)
                result = self._fence.fence(self._fence_timeout)
                if not result.fenced and returned():
                    result = reachable
        failpoints.point("secondary.after-fence")
        if result.fenced:
            self._failover_log.advance(self._uuid, FailoverPhase.FEEDING, proof=result.detail[:PROOF_KEPT])
            failpoints.point("secondary.fence-recorded")
        return ev.FenceDone(attempt, result, self._clock())

    def store_term(self, step: ev.StoreTerm) -> ev.TermStored | ev.TermFailed:
        def updated(record: Ownership) -> Ownership:
            if step.copy is Copy.CURRENT and record.term >= step.term and record.has_booted_since(step.term):
                return record  # this is a retry, and the record of that boot must prevent the start of the replica
            record = replace(record, next_epoch=max(record.next_epoch, step.next_epoch))
            # A primary's term does not change ownership. That waits until its session may overwrite the volumes.
            if step.copy is Copy.STALE or (record.promoted and record.term == step.term):
                return record.in_term(step.term)
            epoch, proof = (record.failover.epoch, record.failover.proof) if record.failover else (0, "")
            if step.handover is not None:
                epoch, proof = step.handover, "its primary has handed it over"
            claim = record.claimed(
                step.term - 1,
                epoch,
                boot_id(),
                complete=step.complete,
                proof=proof or "it was fenced",
                handover=step.handover is not None,
            )
            return claim.adopted(claim.claim_record())

        try:
            if step.handover is not None:
                failpoints.point("secondary.before-handover-term")
                self._records.sync()  # an unsynced term would be relinquished, which is final
            self._records.update(self._uuid, updated)
            if step.copy is Copy.CURRENT:
                failpoints.point("secondary.after-term")
        except CheckpointdError as error:
            return ev.TermFailed(str(error), self._clock())
        return ev.TermStored(step.term, step.copy)

    def clear_record(self) -> None:
        """Remove the guest's failover record."""
        self._failover_log.clear(self._uuid)

    def close(self) -> None:
        if self._fence is not None:
            self._fence.close()
            self._fence = None

    def _is_forced(self, since_ns: int) -> bool:
        return self.forced_ns is not None and self.forced_ns > since_ns

    @property
    def _override_proof(self) -> str:
        return f"an operator confirmed that the guest no longer runs on {self._address}"


def store_claim(records: OwnershipStore, uuid: str, step: ev.StoreClaim) -> Problem | None:
    """Store the claim. The disks must be synced. Blocks."""

    def claimed(record: Ownership) -> Ownership:
        record = replace(record, next_epoch=max(record.next_epoch, step.next_epoch))
        return record.claimed(step.term, step.epoch, boot_id(), complete=step.complete)

    try:
        records.update(uuid, claimed)
        failpoints.point("secondary.after-claim")
    except CheckpointdError as error:
        return Problem("claim-failed", str(error))
    return None


def store_override(records: OwnershipStore, run_dir: Path, uuid: str, term: int) -> Problem | None:
    """Make this host the owner without etcd, unless its claim in `term` has been resolved meanwhile. Blocks."""

    def forced(record: Ownership) -> Ownership:
        return record.adopted(record.override_record()) if record.has_claim and record.term == term else record

    try:
        permits.update(records, run_dir, uuid, forced)
    except CheckpointdError as error:
        return Problem("override-failed", str(error), "Then repeat `checkpointd failover GUEST --force`.")
    return None
