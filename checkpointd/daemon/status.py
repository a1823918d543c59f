"""The status that daemons report through the control socket, and that `checkpointd status --json` prints.

The agent and the commands act on these fields. For any other reader they are diagnostic, so any release can change
them (docs/reference/compatibility.md). A daemon may be older than the CLI or the agent that queries it, so decoding is
lenient and a new field needs a default.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum
from typing import Final, Literal, cast

from checkpointd.daemon.drill import DrillResult
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.protection import (
    MEMORY_MISSING,
    OWNER_NOT_READY,
    STANDBY_NOT_READY,
    Verdict,
    fitness_verdicts,
    worst,
)
from checkpointd.daemon.states import (
    GUEST_STATES,
    INACTIVE_STATES,
    LEVELS,
    GuestState,
    PrimaryState,
    RoleState,
    SecondaryState,
)
from checkpointd.daemon.units import MINUTE, SECOND, format_duration, format_rate, format_share
from checkpointd.util import failpoints
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.util.problem import Problem, ProblemCode

# The problems that determine the guest's state, in any state of the role that reports them.
_STATE_BY_PROBLEM: Final[dict[ProblemCode, GuestState]] = {
    "output-blocked": GuestState.BLOCKED,
    "daemon-unresponsive": GuestState.UNKNOWN,
    "primary-stuck": GuestState.UNKNOWN,
    "sync-interrupted": GuestState.UNKNOWN,
    "sync-abandoned": GuestState.UNKNOWN,
    "readiness-check-pending": GuestState.SYNCING,
    "replication-too-slow": GuestState.UNPROTECTED,
    "guest-crashed": GuestState.BLOCKED,
    "guest-ended": GuestState.STOPPED,
}
# The problems with which a failover does not complete, unless a retry succeeds or an operator acts.
_FAILOVER_OBSTACLES: Final[frozenset[ProblemCode]] = frozenset(
    {
        "fence-failed",
        "replica-stale",
        "replica-suspect",
        "secondary-vm-lost",
        "claim-failed",
        "term-not-stored",
        "override-expired",
    }
)


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class GuestStatus:
    """The fields that a guest's status has on both the primary and the secondary."""

    uuid: str  # stable across reboots and failovers
    domain: str | None = None  # the guest's name
    domid: int | None = None  # its domain ID on the primary's host
    state: RoleState  # the replication state; see `checkpointd runbook STATE`
    since: float  # when the guest entered that state, by the clock of this role's host
    state_age_ns: int | None = None  # the time since then
    reason: Problem | None = None  # why it is in that state
    not_ready: Problem | None = None  # why this daemon does not protect the guest, apart from `fitness`; else null
    peer: str | None = None  # the other host
    peer_connected: bool = False  # whether its heartbeats arrive
    term: int = 0  # increases with each failover; the higher term owns the guest
    acked_epoch: int | None = None  # the last epoch that the secondary acknowledged
    committed_epoch: int | None = None  # the epoch that the replica contains
    epoch_age_ns: int | None = None  # age of the last acknowledged epoch: the work that a failover to it would lose
    ram_pages: int | None = None  # the guest's memory, in pages of 4 KiB
    can_force: bool = False  # whether `standalone --force` (primary) or `failover --force` (secondary) would apply
    fitness: Fitness = NO_EVIDENCE  # whether this host can run the guest
    peer_fitness: Fitness = NO_EVIDENCE  # the same for the other host; `unknown` without a recent heartbeat

    @property
    def name(self) -> str:
        return self.domain or self.uuid

    @property
    def inactive(self) -> bool:
        return self.state in INACTIVE_STATES

    @property
    def chosen_level(self) -> GuestState:
        """The state in which the guest is healthy: `mirrored` with `--mode disks`, and otherwise `protected`."""
        raise NotImplementedError

    @property
    def replication_state(self) -> GuestState:
        """The guest's state by its replication alone, without any problem or evidence about its hosts."""
        return GUEST_STATES[self.state]

    @property
    def verdict(self) -> Verdict:
        """The guest's overall state and the problem that causes it, if any, as far as this daemon can determine.
        `mirrored` has a problem unless it is the guest's chosen level.
        """
        own, (owner, standby) = self._replication_verdict(), self.owner_and_standby()
        hosts = [*fitness_verdicts("owner", owner), *fitness_verdicts("standby", standby)]
        if own[0] in LEVELS:
            return worst(hosts) if hosts else self._peer_verdict() or own
        if GUEST_STATES[self.state] is GuestState.SWITCHING:
            # The guest is leaving the owner, so only a fault of the standby keeps it from its clients.
            return worst([own, (GuestState.BLOCKED, standby.failure)]) if standby.failure else own
        if self.inactive or self.state is SecondaryState.ACTIVE:
            return own
        # A failed resource is the likely cause of the role's problem. Missing evidence explains nothing.
        return worst([*(each for each in hosts if each[0] is not GuestState.UNKNOWN), own])

    @property
    def fault(self) -> Problem | None:
        """Why the guest is below its chosen level although it should not be, or None. For `/readyz` and the metrics.

        While the standby is up to date, this may be the missing memory, an unfit host or a peer that is not ready. In
        any other state, it is only this daemon's own problem, the field `not_ready`.
        """
        state, problem = self.verdict
        return problem if self.replication_state in LEVELS and state is not GuestState.PROTECTED else self.not_ready

    def owner_and_standby(self) -> tuple[Fitness, Fitness]:
        """Return the fitness of the owner and that of the standby."""
        raise NotImplementedError

    def _peer_verdict(self) -> Verdict | None:
        """Return the guest's verdict if the peer has not confirmed that it is ready; None if it has."""
        raise NotImplementedError

    def _replication_verdict(self) -> Verdict:
        state, problem = self.replication_state, self.not_ready or self.reason  # not_ready includes the reason
        # The reason of a primary in the state `mirrored` concerns only the memory.
        if state is GuestState.MIRRORED and not self.not_ready and (self.state is PrimaryState.MIRRORED or not problem):
            return state, None if state is self.chosen_level else problem or MEMORY_MISSING
        if problem is None:
            return state, None
        if state is GuestState.SWITCHING and problem.code in _FAILOVER_OBSTACLES:
            state = GuestState.BLOCKED
        elif state in LEVELS and self.not_ready:
            state = GuestState.UNPROTECTED
        return _STATE_BY_PROBLEM.get(problem.code, state), problem


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ScrubStatus:
    """The results of the scrub, which compares both hosts' disks in the background, in regions of 1 MiB."""

    compared: int = 0  # regions compared in the current pass
    differing: int = 0  # regions that differ, possibly because the guest changed a buffer during a write
    repaired: int = 0  # regions that the secondary could not read and that were resent, since the primary started
    unreadable: int = 0  # regions that one of the hosts cannot read


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class PrimaryDiskStatus:
    """The size of a guest's disks, and the progress of their replication, as its primary reports them."""

    bytes: int  # total size of the disks
    out_of_sync_bytes: int = 0  # what remains to be resynced
    sent_bytes: int = 0  # disk data sent since the primary started
    scrub: ScrubStatus | None = None  # null until scrubbing starts

    @property
    def percent_in_sync(self) -> int:
        return 100 * (self.bytes - self.out_of_sync_bytes) // self.bytes if self.bytes else 100


@serializable
@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """The progress of copying a guest's disks to its learner, the host that is to become its standby."""

    host: str  # the ID of that host
    term: int  # the guest's term in which the copy is made
    _: KW_ONLY
    caught_up: bool  # whether only the writes of the last seconds are missing
    failed: bool  # whether the copy has been aborted
    remaining_bytes: int  # still to be compared or copied
    problem: Problem | None  # why it has failed, is being retried, or does not catch up


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class SyncStatus:
    """The progress of a running or queued sync, up to the end of its first pass over memory."""

    remaining_bytes: int  # of disks and memory, still to be compared or copied
    bytes_per_s: int | None = None  # how fast `remaining_bytes` has decreased in the last 10 to 20 s
    eta_ns: int | None = None  # the remaining time at that speed
    stalled_ns: int | None = None  # time since `remaining_bytes` fell to a new minimum; null before the first part
    rate_limit: int | None = None  # its share of `--sync-rate` in bytes per second; null if unlimited or queued
    ahead_on_owner: int = 0  # the syncs from this host for which it waits
    ahead_on_standby: int = 0  # the syncs to its secondary for which it waits

    @property
    def is_queued(self) -> bool:
        return bool(self.ahead_on_owner or self.ahead_on_standby)

    @property
    def note(self) -> str:
        """A sentence with the sync's place in the queue, or its remaining time and speed. Empty if unknown."""
        if self.ahead_on_standby:
            return queued_note(self.ahead_on_standby, "standby")
        if self.ahead_on_owner:
            return queued_note(self.ahead_on_owner, "owner")
        if not (self.bytes_per_s and self.eta_ns):
            return ""
        unit = MINUTE if self.eta_ns > 10 * MINUTE else SECOND
        remaining = format_duration(-(-self.eta_ns // unit) * unit)
        limit = f" (--sync-rate allows {self.rate_limit / 2**20:.1f})" if self.rate_limit else ""
        return f"{remaining} left at {format_rate(self.bytes_per_s)}{limit}."


def queued_note(ahead: int, host: str) -> str:
    """Describe a sync that waits for `ahead` others on its `host`: the owner or the standby."""
    return f"Queued behind {ahead} sync{'s' * (ahead > 1)} on the {host}."


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ColoStatus:
    """The state and the statistics of COLO mode, on a guest's primary. Counters start at 0 with each process."""

    mode: str = "remus"  # the mode in effect: `colo` or `remus`
    reason: Problem | None = None  # why Remus is in effect
    retry_in_ns: int | None = None  # time until COLO is tried again; null unless it has fallen back
    fallbacks: int = 0  # how often it has fallen back to Remus
    released_by_comparison: int = 0  # packets released because the secondary VM produced the same output
    released_by_checkpoint: int = 0  # packets that waited for a checkpoint while a secondary VM was requested
    divergences: Mapping[str, int] = field(default_factory=dict)  # by cause
    checkpoint_interval_ns: int | None = None  # mean time between the recent checkpoints in COLO mode
    rollback_ns: int | None = None  # mean duration of the recent rollbacks of the secondary VM
    vm_lost_ns: int | None = None  # how long memory has been unprotected because the secondary VM died; else null
    last_vm_lost_ns: int | None = None  # how long it was unprotected after the previous loss of that VM


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class LinkStatus:
    """One of several links from a primary to its secondary."""

    address: str  # of the secondary
    up: bool  # whether both ports reply there
    active: bool  # whether replication uses it


class LatencyLimit(StrEnum):
    """The factor that currently determines how long a guest's output is buffered."""

    CHECKPOINT = "checkpoint"  # the duration of one checkpoint, up to its ack
    MAX_OVERHEAD = "max-overhead"  # the guest has spent its part of the budget
    GUEST_CPU = "guest-cpu"  # the guest has no CPU time to spare for more checkpoints
    INTERVAL = "interval"  # the interval is fixed
    PAUSE = "pause"  # pauses exceed half of the interval, and the guest runs for as long as each
    COMPARISON = "comparison"  # COLO is in effect


class ThrottleCause(StrEnum):
    """The kind of data that a throttled guest writes faster than it can be replicated."""

    MEMORY = "memory"
    DISKS = "disks"
    SYNC = "sync"  # memory, during a full sync that would not converge otherwise


class Bottleneck(StrEnum):
    """The slowest stage of replication."""

    LINK = "link"  # compressing, encrypting and sending
    SECONDARY = "secondary"  # the wait for the ack after delivery


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ThrottleStatus:
    """How much a guest is slowed down so that replication keeps up with its writes. It remains protected."""

    share: float  # the part of the last seconds for which the throttle kept the guest suspended, from 0 to 1
    cause: ThrottleCause  # writes to `memory` or `disks`, or to memory during a full `sync`
    bottleneck: Bottleneck  # `link`: compressing, encrypting and sending; `secondary`: the wait for the ack after that
    bytes_per_s: int  # what replication sustains, in bytes on the link: after deltas and compression
    at_limit: bool  # whether `--max-throttle` keeps the throttle from being sufficient
    missing_buffer_bytes: int = 0  # further buffer memory for the pages that it rewrites; 0: that would not help

    @property
    def note(self) -> str:
        """A description of the throttle and its cause, for an operator."""
        what = "its disks" if self.cause is ThrottleCause.DISKS else "memory"
        sync = " so that its sync completes" if self.cause is ThrottleCause.SYNC else ""
        limit = " --max-throttle prevents a sufficient throttle, so protection is at risk." if self.at_limit else ""
        memory = (
            f" Its buffers are {self.missing_buffer_bytes >> 20:,} MiB too small: more memory for dom0, or a larger "
            "--buffer-memory, would help."
        )
        return (
            f"Throttled by {format_share(self.share)}{sync}. Its writes to {what} need more than the "
            f"{format_rate(self.bytes_per_s)} that the {self.bottleneck} sustains.{limit}"
            f"{memory if self.missing_buffer_bytes else ''}"
        )


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class LightEpochStatus:
    """The counts of a virtio guest's light and full epochs since its primary has started."""

    light: int = 0  # checkpoints that have not stopped the guest's QEMU
    full: Mapping[str, int] = field(default_factory=dict)  # the others, by their cause
    audits: int = 0  # full ones that were compared with the prediction of a light one
    mismatches: int = 0  # failed audits; the first one ends light epochs for this QEMU
    advice: Problem | None = None  # `full-epochs` or `no-write-cache`; the health is unaffected


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class OptionsStatus:
    """The options with which a primary runs, by their names, and the result of its last reload."""

    in_effect: Mapping[str, str] = field(default_factory=dict)  # the tuning options that differ from their defaults
    overrides: Mapping[str, str] = field(default_factory=dict)  # those given to `reload` or `protect`; empty: removed
    pending_restart: tuple[str, ...] = ()  # those that have changed, and are not reloadable
    reloads: int = 0  # successful reloads since the primary started
    changed: bool = False  # whether the last of them has changed an option or an override
    problem: Problem | None = None  # why the last reload of the configuration file has failed

    @property
    def flags(self) -> str:
        """The primary's non-default tuning options as `--name=value` flags, or "the defaults" if it has none."""
        return " ".join(f"--{name}={text}" for name, text in self.in_effect.items()) or "the defaults"

    @property
    def restart_problem(self) -> Problem | None:
        if not self.pending_restart:
            return None
        names = ", ".join(f"--{name}" for name in self.pending_restart)
        return Problem(
            "restart-pending",
            f"The change of {names} applies only from the primary's next start.",
            "A restart needs a resync. See `checkpointd runbook restart-pending`.",
        )


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class PrimaryStatus(GuestStatus):
    """The status of a guest, as its primary reports it."""

    state: PrimaryState  # one of the primary's states
    role: Literal["primary"] = "primary"  # `primary`
    hypervisor: str = ""  # `xen` or `embedded`
    mode: str = "remus"  # `--mode`; `disks` needs a replicated disk, and makes `mirrored` the chosen level
    memory_problem: Problem | None = None  # why this type of guest can only be mirrored, and so cannot move live
    memory_refusal: Problem | None = None  # why the secondary has failed the last attempt to replicate the memory
    memory_obstacle: Problem | None = None  # that refusal, or why else a mirrored guest cannot become protected now
    unsafe: tuple[Problem, ...] = ()  # the options and conditions that make this primary unsafe
    epoch: int = 0  # the epoch in progress, which the next checkpoint ends
    interval_ns: int | None = None  # the checkpoint interval; without `--interval`, output ends it early
    links: tuple[LinkStatus, ...] = ()  # in order of preference; empty if the secondary has one address
    in_flight: int = 0  # parts of epochs that are not acknowledged yet
    early_epochs: Mapping[str, int] = field(default_factory=dict)  # epochs started before the interval, by trigger
    latency_ns: int | None = None  # mean wait of the packets released in the last 5 s; null if there were none
    latency_limit: LatencyLimit | None = None  # what has mostly determined that wait
    overhead: float | None = None  # the pauses and the primary's CPU time of the last seconds, where 1 is one CPU
    overhead_limit: float | None = None  # its part of `--max-overhead`, given the other guests; null with `--interval`
    throttle: ThrottleStatus | None = None  # null unless the guest was throttled in the last seconds
    pause_share: float | None = None  # the part of the last seconds that the guest has spent in checkpoints' pauses
    pause_p50_ns: int | None = None  # median time from a checkpoint's suspend request to the resume
    pause_p99_ns: int | None = None  # 99th percentile of that time
    suspend_p50_ns: int | None = None  # median time that the guest takes to suspend itself; null if its host stops it
    suspend_advice: Problem | None = None  # `suspend-dominates`, if that is the main cost; the health is unaffected
    device_model_warning: Problem | None = None  # `device-model-memory` or `light-epoch-mismatch`
    device_model_needs_renewal: bool = False  # `device-model-memory` is approaching, so a cluster moves the guest
    light_epochs: LightEpochStatus | None = None  # null unless it is a virtio guest
    last_failure: Failure | None = None  # the last failure of a sync or of its checkpoint, until the guest is protected
    dirty_pages: int | None = None  # pages changed in the last epoch
    copied_pages: int = 0  # progress of the full sync of memory
    output_buffering: bool = False  # whether network output is buffered until it is acknowledged
    output_waiting_ns: int = 0  # how long the oldest buffered output has been waiting
    output_buffered_packets: int | None = None  # packets in the output buffer
    output_buffered_bytes: int | None = None  # their size
    output_limit_bytes: int | None = None  # `--output-buffer`
    output_repairs: int = 0  # how often a tc filter or tap was restored after another program changed it
    output_dropped_by_interface: Mapping[str, int] = field(default_factory=dict)  # packets lost to a full buffer
    output_dropped_age_ns: int | None = None  # time since the last drop
    sent_bytes: int = 0  # epoch data sent, after compression
    peer_lost: bool = False  # the secondary has timed out, or does not accept a session
    standby_ready: bool = False  # whether the secondary's last heartbeat has confirmed that it could fail over
    standby_slow: bool = False  # whether the secondary keeps acknowledging epochs later than their size explains
    backs_off: bool = False  # whether the sync is delayed, because replication has repeatedly been too slow
    arbiter: ArbiterKind = ArbiterKind.PAIR  # `pair` or `cluster`
    options: OptionsStatus = field(default_factory=OptionsStatus)  # what the epoch loop runs with
    on_peer_loss: str = ""  # `--on-peer-loss`
    secondary: str = ""  # `--secondary`
    secondary_volumes: Mapping[str, int] = field(default_factory=dict)  # size of each volume open on the secondary
    protocol: int | None = None  # the protocol version of the session; null until the secondary has accepted one
    switching: bool = False  # whether a switchover is in progress
    switchover_problem: Problem | None = None  # why the last switchover has failed; null if it has not
    awaits_yield: bool = False  # the storage or the device model here does not respond, so the replica is kept
    awaits_storage: bool = False  # the storage here hangs or has failed, so the replica may be the better copy
    yield_obstacle: Problem | None = None  # why the guest stays on this host although that is unfit
    disks: PrimaryDiskStatus | None = None  # null if no disk is replicated
    sync: SyncStatus | None = None  # null unless a sync is running or queued
    learner: LearnerStatus | None = None  # null unless the disks are being copied to the next standby
    colo: ColoStatus | None = None  # null without `--mode colo`

    @property
    def chosen_level(self) -> GuestState:
        return GuestState.MIRRORED if self.mode == "disks" else GuestState.PROTECTED

    def owner_and_standby(self) -> tuple[Fitness, Fitness]:
        return self.fitness, self.peer_fitness

    def _peer_verdict(self) -> Verdict | None:
        return None if self.standby_ready else (GuestState.UNPROTECTED, STANDBY_NOT_READY)


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaDiskStatus:
    """The state of a guest's replica disks, as its secondary reports it."""

    state: str  # `consistent`, `inconsistent`, `in-use` by a guest, or `unknown`
    epoch: int | None = None  # the epoch on stable storage
    time: float | None = None  # when that epoch was received
    bytes: int | None = None  # total size of the disks
    resynced_bytes: int | None = None  # progress of the resync; null if none is running
    journal_used: float | None = None  # used fraction of the journal
    undo_log: str = "none"  # whether a resync can be rolled back: `active`, `overflowed`, or `none` (also initial sync)


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class SecondaryVmStatus:
    """The status of a guest's secondary VM in COLO mode."""

    state: str  # `none`, `creating`, `rolling-back`, `comparing`, `diverged` or `failed`
    base: int | None = None  # the epoch of its last rollback
    rollback_ns: int | None = None  # duration of that rollback
    problem: Problem | None = None  # the cause, in the state `failed`
    lost: Problem | None = None  # it has ended after an output ack, so the guest's memory is unprotected; else null
    lost_ns: int | None = None  # for how long that has been so


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaStatus(GuestStatus):
    """The status of a guest, as its secondary reports it."""

    state: SecondaryState  # one of the secondary's states
    session: str | None = None  # identifies the primary's session
    handover: bool = False  # whether the primary has handed the guest over at the replica's epoch
    syncs_ahead: int = 0  # the number of syncs to this secondary that are queued before the guest's
    owner_ready: bool = False  # whether the primary's last heartbeat has confirmed that it protects the guest
    last_heartbeat_age_ns: int | None = None  # time since the last message from the primary
    stalls: int = 0  # how often the secondary itself stalled, and so could not measure the peer timeout
    link_down: bool = False  # whether the primary reports that one of several links has failed
    replica_bytes: int = 0  # size of the memory replica
    reserved_bytes: int = 0  # the size to which the memory replica can grow; 0 without a session or replica
    unverified: tuple[str, ...] = ()  # requirements of a failover that cannot be tested in advance
    fence_problem: Problem | None = None  # why fencing would fail
    suspect: Problem | None = None  # why the replica may be incorrect
    alarm: Problem | None = None  # the last alarm
    internal_error: Problem | None = None  # the last internal error for this guest, since the secondary started
    host_dir: str = ""  # the directory with the guest's ownership record and disk journal
    replica_domid: int | None = None  # the paused domain whose memory is the replica; null if there is none
    disks: ReplicaDiskStatus | None = None  # null if no disk is replicated
    copy_to_promote: str | None = None  # `checkpoint`, `secondary-vm`, or `disks` for a boot; null without a replica
    disks_only: bool = False  # whether the primary has `--mode disks`
    secondary_vm: SecondaryVmStatus | None = None  # null unless the primary uses COLO mode, or a VM remains
    never_acked: bool = False  # whether this process has acknowledged no epoch of the guest, in any session
    promoted_copy: str | None = None  # the copy that this process has promoted, in the state `active`; else null
    last_drill: DrillResult | None = None  # the last drill that has passed or failed on this host

    @property
    def failed_drill(self) -> DrillResult | None:
        """The result of the last drill if it failed, and otherwise None. A failure is reported only in the state
        `standby`, because in other states the operator could not run a new drill to clear it.
        """
        drill = self.last_drill
        return drill if drill and drill.problem and self.state is SecondaryState.STANDBY else None

    @property
    def chosen_level(self) -> GuestState:
        return GuestState.MIRRORED if self.disks_only else GuestState.PROTECTED

    @property
    def replication_state(self) -> GuestState:
        is_mirrored = self.state is SecondaryState.STANDBY and self.copy_to_promote == "disks"
        return GuestState.MIRRORED if is_mirrored else GUEST_STATES[self.state]

    def owner_and_standby(self) -> tuple[Fitness, Fitness]:
        return self.peer_fitness, self.fitness

    def _peer_verdict(self) -> Verdict | None:
        return None if self.owner_ready else (GuestState.UNKNOWN, OWNER_NOT_READY)


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class SecondaryStatus:
    """The status of a secondary daemon, and of all its guests."""

    role: Literal["secondary"] = "secondary"
    domains: tuple[ReplicaStatus, ...]
    unsafe: tuple[Problem, ...] = ()
    receive_buffer_used: int = 0  # bytes
    # The memory that is kept for each guest's next replica (secondary/replica/retention.py), by UUID.
    retained_bytes: Mapping[str, int] = field(default_factory=dict)
    dropped: Mapping[str, int] = field(default_factory=dict)  # messages of unknown sessions, by kind
    stopping: bool = False
    state_problem: Problem | None = None  # why a directory that a takeover needs cannot be written


def unsafe_settings(flags: Iterable[str]) -> tuple[Problem, ...]:
    """Return a problem for each of these unsafe options, and for each failpoint that is armed in this process."""
    return (
        *(
            Problem(
                cast(ProblemCode, flag.removeprefix("--")),  # test_runbook.py checks these
                f"{flag} is enabled.",
                "This disables a safety guarantee. Remove the option unless you accept that risk.",
            )
            for flag in flags
        ),
        *(
            Problem(
                "failpoint-armed",
                f"The failpoint {rule.point} is armed.",
                f"Outside tests, restart without {failpoints.ENVIRONMENT}.",
            )
            for rule in failpoints.armed()
        ),
    )
