"""Decides when an unfit owner yields the guest to its standby, and when the replica is the better copy
(docs/design/switchover.md). Pure; times are nanoseconds of this host's monotonic clock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.devices.block import io_stall
from checkpointd.ha.ownership import LastYield
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.exit_status import FailedYield
from checkpointd.util.fitness import NO_EVIDENCE, Fault, Fitness, Resource
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.primary.machine.policy import PrimaryPolicy

# A fault must last for this long. By then a standby with the same fault has probed and reported it. For a stall, this
# follows io_stall.WAITING, so the guest moves after io_stall.CLIENT_WAIT.
CONFIRMATION_NS: Final = 2_000_000_000
# After a fault of both hosts, this one gets this long to recover too. The ports of a switch return one by one.
SHARED_RECOVERY_NS: Final = 30_000_000_000
# The delay after a failed attempt doubles, because each attempt may pause the guest.
FIRST_RETRY_NS: Final = 2_000_000_000
LAST_RETRY_NS: Final = 60_000_000_000


class YieldPolicy:
    """Decides from the fitness of both hosts whether the guest must be moved to its standby.

    Call update() after each event. No decision here affects safety.
    """

    def __init__(self, policy: PrimaryPolicy, last: LastYield | None, failure: FailedYield | None = None) -> None:
        """Start without a fault. `last`: the yield that has brought the guest to this host since the host's boot, if
        any, which starts the hold-down. `failure`: the previous engine's failed yield, whose backoff continues.
        """
        self.fitness_changed(NO_EVIDENCE, NO_EVIDENCE)
        self._storage_waiting = False  # as in Tick and GuestEnded
        self._peer_responds = False  # as in Tick
        self._reboots = False  # see update()
        self._stall: Fault | None = None  # the storage is waiting, and the standby's is not
        self._device_model_stall: Fault | None = None  # unlike its loss, that may end
        self.damage: Problem | None = None  # a storage fault that the guest's state may reflect; it never ends
        self.end_deferred = False  # the last result of defer_end()
        self._resync_fault: Problem | None = None  # like `damage`, but it ends if the guest cannot move
        self._policy = policy
        self._last = last
        self._confirmed_ns: dict[Resource, int] = {}  # when each present fault has lasted long enough
        self._shared_until_ns = 0
        self.failure = failure  # cleared once this host is fit

    @property
    def fault(self) -> Fault | None:
        """The fault of this host for which the guest should move to its standby. None: there is none.

        A mere stall of the storage or the device model counts too, because a yield loses nothing.
        """
        past = self.damage or self._resync_fault
        if past:
            return Fault(Resource.STORAGE, past)
        if self._own_fault and self._own_fault.resource in (Resource.STORAGE, Resource.DEVICE_MODEL):
            return self._own_fault
        return self._stall or self._device_model_stall or self._own_fault  # the others may be held down

    @property
    def storage_failed(self) -> bool:
        return self.damage is not None or self._resync_fault is not None or self._own_storage_failed

    @property
    def cannot_serve(self) -> bool:
        """Whether this host's storage, device model or client network has failed, so the guest can serve no client."""
        return self.storage_failed or self.device_model_lost or self.own.client_network.failed

    @property
    def replica_is_better(self) -> bool:
        """Whether this host's storage or device model has failed, so a replica is kept even if output is blocked."""
        return (self.storage_failed or self.device_model_lost) and self._replica_is_sound

    @property
    def replica_may_be_better(self) -> bool:
        """Whether this host's storage or device model has failed or is stalled, so that a replica is kept for now.

        Confirming that a stall is a hang takes longer than --max-output-delay.
        """
        is_suspect = self.storage_suspect or self.device_model_lost or self._device_model_stall is not None
        return is_suspect and self._replica_is_sound

    @property
    def storage_suspect(self) -> bool:
        return self.storage_failed or self._storage_waiting

    @property
    def _replica_is_sound(self) -> bool:
        """Whether the replica is worth keeping for a yield. It is not if an --unsafe option is set, or if the standby's
        storage has failed while this host's still works.
        """
        is_down_here = self._own_storage_failed or self._storage_waiting
        return self._policy.lossless_failover and (is_down_here or not self.peer.storage.failed)

    @property
    def present_storage_fault(self) -> Fault | None:
        """The fault of this host's storage, if that has failed or makes no progress now. Past faults do not count."""
        if self._own_storage_failed and self.own.storage.problem:
            return Fault(Resource.STORAGE, self.own.storage.problem)
        return Fault(Resource.STORAGE, problems.STORAGE_WAITING) if self._storage_waiting else None

    def has_storage_recovered(self, fault: Fault | None) -> bool:
        """Return whether `fault` is a fault of this host's storage, and that storage is known to work again."""
        works = self.own.storage.ok and not self._storage_waiting
        return works and fault is not None and fault.resource is Resource.STORAGE

    def is_storage_lost(self, now: int) -> bool:
        """Return whether this host's storage has failed for so long that even a boot on the standby is better."""
        since_ns = self._confirmed_ns.get(Resource.STORAGE, now + CONFIRMATION_NS) - CONFIRMATION_NS
        return self.storage_failed and now - since_ns >= io_stall.RECOVERY * 1_000_000_000

    def reconfigure(self, policy: PrimaryPolicy) -> None:
        self._policy = policy

    def fitness_changed(self, own: Fitness, peer: Fitness) -> None:
        self.own, self.peer = own, peer
        # Each event reads these several times.
        self._own_fault, self._own_ok, self._own_storage_failed = own.fault, own.ok, own.storage.failed
        self.device_model_lost = own.device_model.failed  # like `damage`, this fault never ends
        if own.device_model.problem and self.device_model_lost and not own.storage.failed:
            self._own_fault = Fault(Resource.DEVICE_MODEL, own.device_model.problem)  # the others can wait

    def storage_polled(self, *, waiting: bool, peer_responds: bool = False) -> None:
        """Record whether requests to a volume of this host make no progress (`waiting`).

        `peer_responds`: the standby's storage responds. Only then does the wait count as a fault.
        """
        self._storage_waiting, self._peer_responds = waiting, peer_responds
        self._stall = Fault(Resource.STORAGE, problems.STORAGE_STALLED) if waiting and peer_responds else None

    def device_model_polled(self, *, waiting: bool) -> None:
        """Record whether the device model keeps the guest from suspending. Call this after storage_polled().

        It is no fault of the device model while the storage is suspect, because a hung volume also blocks it.
        """
        is_stalled = waiting and not self.storage_suspect
        self._device_model_stall = Fault(Resource.DEVICE_MODEL, problems.DEVICE_MODEL_STALLED) if is_stalled else None

    def volume_failed(self, problem: Problem) -> None:
        """Record `problem` as a permanent storage fault, because the guest may have received an I/O error."""
        self.damage = problem

    def update(self, now: int, *, disconnected: bool, resyncing: bool = False, reboots: bool = False) -> None:
        """Update the timers that delay a yield until a fault is confirmed, or longer if both hosts have that fault.

        `disconnected`: the secondary has timed out. A failed client network then counts as a fault of both hosts,
        because one switch may serve both the clients and replication. `resyncing`: a replica exists, and the next epoch
        includes a resync. A resync hides the guest's I/O errors, so even a brief storage fault then causes a yield.
        `reboots`: the replica has no memory.
        """
        self._reboots = reboots
        if not resyncing or self.obstacle(now, has_replica=True) not in (None, problems.YIELD_UNCONFIRMED):
            self._resync_fault = None
        elif self._own_storage_failed:
            self._resync_fault = self.own.storage.problem
        if (fault := self.fault) is None:
            self._confirmed_ns.clear()
            if self._own_ok:
                self._shared_until_ns, self.failure = 0, None
            return
        failed = {fault.resource, *(name for name, each in self.own.by_resource().items() if each.failed)}
        self._confirmed_ns = {name: self._confirmed_ns.get(name, now + CONFIRMATION_NS) for name in failed}
        same_switch = disconnected and fault.resource is Resource.CLIENT_NETWORK
        if same_switch or self.peer.by_resource()[fault.resource].failed:
            self._shared_until_ns = now + SHARED_RECOVERY_NS

    def stop_capture(self) -> None:
        """Record that the guest cannot be checkpointed again, so that a present storage fault counts as permanent."""
        if self.storage_failed:
            self.damage = self.damage or self._resync_fault or self.own.storage.problem

    def defer_end(self, end: EndReason, *, replicated: bool) -> bool:
        """Return whether to keep the replica although the guest has ended. `replicated`: a replica may exist.

        It is kept after a crash or reboot while this host's storage or device model is suspect, which may be the cause.
        """
        self.end_deferred = replicated and self.replica_may_be_better and end in (EndReason.CRASH, EndReason.REBOOT)
        if self.end_deferred:
            self.stop_capture()
        return self.end_deferred

    def failed(self, cause: Problem, now: int) -> None:
        """Record that a switchover or yield has failed, and delay the next yield by a backoff."""
        backoff_ns = min(2 * self.failure.backoff_ns, LAST_RETRY_NS) if self.failure else FIRST_RETRY_NS
        self.failure = FailedYield(cause, now, backoff_ns)

    def obstacle(self, now: int, *, has_replica: bool) -> Problem | None:
        """Return why the guest is not yielded although this host has a fault. None: it is yielded now, or there is no
        fault. `has_replica`: the secondary is connected, and has acknowledged an epoch.
        """
        if (fault := self.fault) is None:
            return None
        if not self._policy.lossless_failover:
            return problems.YIELD_UNSAFE
        if not has_replica:
            return problems.YIELD_WITHOUT_REPLICA
        if self._reboots and not self.cannot_serve:
            return problems.YIELD_WOULD_REBOOT
        # A takeover on hung storage keeps the guest paused until that storage counts as failed.
        if self.peer.failure or not (self.peer.ok or (self.cannot_serve and self._peer_responds)):
            return problems.yield_to_unfit_standby(self.peer.failure)
        if self._is_held_down(fault, now):
            return problems.yield_held_down(self._policy.hold_down_ns)
        if now < self._shared_until_ns and not (self.damage or self.device_model_lost):
            return problems.yield_after_shared_fault(SHARED_RECOVERY_NS)
        if self.failure and now < self.failure.at_ns + self.failure.backoff_ns:
            return problems.yield_failed(self.failure.cause)
        if self.device_model_lost and fault.resource is Resource.DEVICE_MODEL:
            return None  # it cannot recover, and the standby cannot share that fault
        confirmed_ns = self._confirmed_ns.get(fault.resource)
        return problems.YIELD_UNCONFIRMED if confirmed_ns is None or now < confirmed_ns else None

    def _is_held_down(self, fault: Fault, now: int) -> bool:
        """Return whether --hold-down delays a yield for `fault`, because a recent yield has brought the guest here.

        A fault of the state directory is delayed after any yield. A stall, which the guest's own load may cause, is
        delayed only after a yield for the same resource. Nothing is delayed if the guest can serve no client here.
        """
        last, is_stall = self._last, fault.resource is not Resource.STATE_DIRECTORY
        if last is None or self.cannot_serve or (is_stall and last.resource is not fault.resource):
            return False
        return now < last.at_ns + self._policy.hold_down_ns
