"""Formats the status for a terminal: a heading, the guests as a table or in detail, and the notes on each."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from checkpointd.admin.status import Status
from checkpointd.cli.tables import duration, table, wrapped
from checkpointd.cluster.summary import EtcdSummary, GuestSummary, HostSummary
from checkpointd.daemon.history import utc
from checkpointd.daemon.protection import STANDBY_SLOW
from checkpointd.daemon.states import LEVELS, GuestState, PrimaryState, SecondaryState
from checkpointd.daemon.status import (
    ColoStatus,
    GuestStatus,
    LatencyLimit,
    PrimaryDiskStatus,
    PrimaryStatus,
    ReplicaDiskStatus,
    ReplicaStatus,
    queued_note,
)
from checkpointd.daemon.units import MINUTE, SECOND, format_share, format_size
from checkpointd.ha.schema import Drain
from checkpointd.util.domain_info import ArbiterKind

HEADS: Final = ("GUEST", "STATE", "HOST", "STANDBY", "MODE", "LAG", "PAUSE P99", "LATENCY")
HEADING_INDENT: Final = 8  # columns of a label in the heading
DETAIL_INDENT: Final = 16  # columns of a label in the details
MIN_WAIT_SHOWN: Final = SECOND  # ns; output always waits for part of an interval
DROPS_SHOWN_FOR: Final = 10 * MINUTE  # ns after the last dropped packet
DRAINS: Final = {Drain.OPERATOR: "drained", Drain.SHUTDOWN: "rebooting", Drain.BOTH: "drained, rebooting"}
LATENCY_LIMITS: Final = {
    LatencyLimit.CHECKPOINT: "the duration of a checkpoint",
    LatencyLimit.MAX_OVERHEAD: "--max-overhead",
    LatencyLimit.GUEST_CPU: "the guest's CPU load",
    LatencyLimit.INTERVAL: "the fixed interval",
    LatencyLimit.PAUSE: "long pauses",
    LatencyLimit.COMPARISON: "the comparison with the secondary VM",
}

Field: TypeAlias = tuple[str, str]  # a label and its text


def page(status: Status, now: float, *, detailed: bool = False) -> list[str]:
    """Format the status, with the guests in the worst state first. `now`: Unix time."""
    guests = sorted(status.guests, key=lambda guest: list(GuestState).index(guest.state))
    blocks = [_labelled(_heading(status), HEADING_INDENT), _paragraphs(map(str, status.problems + status.warnings))]
    if guests and not detailed:
        blocks.append(table(HEADS, [_row(guest) for guest in guests]))
    for guest in guests:
        if detailed:
            blocks.append(_labelled(_details(guest, now), DETAIL_INDENT))
        blocks.append(_paragraphs(f"{guest.name}: {note}" for note in dict.fromkeys(_guest_notes(guest))))
    blocks.append(_paragraphs(_general_notes(status)))
    return [line for block in blocks if block for line in ("", *block)][1:]


def _labelled(fields: Iterable[Field], indent: int) -> list[str]:
    return [line for label, text in fields if text for line in wrapped(text, f"{label}:".ljust(indent), indent)]


def _paragraphs(notes: Iterable[str]) -> list[str]:
    return [line for note in notes for line in wrapped(note)]


# -------------------------------------------------------------------- the heading and the table


def _heading(status: Status) -> Iterator[Field]:
    counts = Counter(guest.state for guest in status.guests)
    yield "Health", status.health.upper()
    yield "Guests", ", ".join(f"{counts[state]} {state}" for state in GuestState if counts[state]) or "none"
    yield "Hosts", ", ".join(map(_host, status.hosts))
    if status.etcd:
        yield "etcd", _etcd(status.etcd)


def _host(host: HostSummary) -> str:
    state = {True: "up", False: "down", None: "unknown" if host.id else "not connected"}[host.up]
    if host.problem:
        state = "unfit" if host.reachable else "unreachable"
    notes = ", ".join(filter(None, (host.zone and f"zone {host.zone}", host.drain and DRAINS[host.drain])))
    return f"{host.name} {state}" + (f" ({notes})" if notes else "")


def _etcd(etcd: EtcdSummary) -> str:
    if not etcd.quorum:
        return "no quorum"
    healthy = f"{etcd.members - len(etcd.unhealthy)} of {etcd.members} members healthy"
    return f"{healthy}; unhealthy: {', '.join(etcd.unhealthy)}" if etcd.unhealthy else healthy


def _row(guest: GuestSummary) -> tuple[str, ...]:
    pause = duration(guest.primary.pause_p99_ns if guest.primary else None)
    times = duration(guest.lag_ns), pause, _latency(guest.primary)
    return guest.name, guest.state, guest.host, guest.standby or "-", _mode(guest), *times


def _latency(primary: PrimaryStatus | None) -> str:
    if primary and primary.throttle:
        return f"{duration(primary.latency_ns)} (throttle {format_share(primary.throttle.share)})"
    if primary is None or primary.latency_ns is None or primary.latency_limit is None:
        return "-"
    return f"{duration(primary.latency_ns)} ({primary.latency_limit})"


def _mode(guest: GuestSummary) -> str:
    """Return the replication mode that is in effect for a guest: "colo", "remus", "disks", or "-" if unknown."""
    if primary := guest.primary:
        is_disks = primary.mode == "disks" and primary.state is not PrimaryState.PROTECTED  # not with an old secondary
        return primary.colo.mode if primary.colo else "disks" if is_disks else "remus"
    if guest.replica and guest.replica.disks_only and guest.replica.copy_to_promote != "checkpoint":
        return "disks"
    if guest.replica and guest.replica.state is SecondaryState.STANDBY:
        vm = guest.replica.secondary_vm
        return "colo" if vm and vm.state in ("rolling-back", "comparing", "diverged") else "remus"
    return "-"


# -------------------------------------------------------------------- the details of a guest


def _details(guest: GuestSummary, now: float) -> Iterator[Field]:
    yield "Guest", f"{guest.name} ({guest.uuid})"
    yield "State", guest.state
    yield "Host", guest.host
    yield "Standby", guest.standby or "none"
    yield "Learner", f"{guest.learner.host} ({guest.learner.state})" if guest.learner else ""
    yield "Term", f"{guest.term} ({guest.cause})" if guest.cause else str(guest.term)
    yield "Arbiter", guest.arbiter
    yield "Options", " ".join(guest.options)
    if primary := guest.primary:
        yield from _role("Primary", primary, guest, now)
        yield from _primary_details(primary)
    if replica := guest.replica:
        yield from _role("Secondary", replica, guest, now)
        yield from _replica_details(replica)


def _role(label: str, role: GuestStatus, guest: GuestSummary, now: float) -> Iterator[Field]:
    seconds = max(int(now - role.since), 0) if role.state_age_ns is None else role.state_age_ns // SECOND
    # The primary's state covers only its own part of the protection.
    is_partial = isinstance(role, PrimaryStatus) and role.replication_state in LEVELS and guest.state not in LEVELS
    state = "replicating" if is_partial else role.state
    yield label, f"{state} for {duration(seconds * SECOND)}" + (f", peer {role.peer}" if role.peer else "")
    # The guest's note has the one hint to follow.
    if (reason := role.not_ready or role.reason) and reason.message not in str(guest.detail):
        yield "  Reason", reason.message
    if role.epoch_age_ns is not None:
        yield "  Epoch", f"{role.acked_epoch or role.committed_epoch}, {duration(role.epoch_age_ns)} old"


def _primary_details(primary: PrimaryStatus) -> Iterator[Field]:
    if primary.memory_problem:
        yield "  Moves", f"only with a reboot. {primary.memory_problem.message}"
    if primary.interval_ns:
        yield "  Interval", duration(primary.interval_ns)
    links = (f"{each.address} {'up' if each.up else 'down'}{' (active)' * each.active}" for each in primary.links)
    yield "  Links", ", ".join(links)
    yield "  Options", primary.options.flags
    if primary.pause_p50_ns is not None:
        yield "  Pause", f"median {duration(primary.pause_p50_ns)}, 99th percentile {duration(primary.pause_p99_ns)}"
    if primary.suspend_p50_ns is not None:
        yield "  Suspend", f"median {duration(primary.suspend_p50_ns)} of each pause, in the guest"
    if primary.latency_ns is not None and primary.latency_limit:
        yield "  Latency", f"{duration(primary.latency_ns)}, limited by {LATENCY_LIMITS[primary.latency_limit]}"
    if primary.overhead is not None:
        limit = "" if primary.overhead_limit is None else f", limit {primary.overhead_limit:.0%}"
        paused = f"; paused for {format_share(primary.pause_share)} of the time" if primary.pause_share else ""
        yield "  Overhead", f"{format_share(primary.overhead)} of a CPU{limit}{paused}"
    if throttle := primary.throttle:
        yield "  Throttle", f"{format_share(throttle.share)} ({throttle.cause})"
    size = "" if primary.output_buffered_bytes is None else f", {primary.output_buffered_bytes:,} bytes buffered"
    yield "  Output", f"waiting for {duration(primary.output_waiting_ns)}{size}"
    if disks := primary.disks:
        yield "  Disks", f"{format_size(disks.bytes)}, {disks.percent_in_sync}% in sync"
    if colo := primary.colo:
        causes = Counter(colo.divergences).most_common()
        yield "  Mode", colo.mode
        yield "  Compared", compared(colo)
        yield "  Checkpoints", f"every {duration(colo.checkpoint_interval_ns)}" if colo.checkpoint_interval_ns else "-"
        yield "  Rollback", duration(colo.rollback_ns)
        yield "  Divergences", ", ".join(f"{count} {cause}" for cause, count in causes) or "0"
        yield "  Fallbacks", str(colo.fallbacks)


def _replica_details(replica: ReplicaStatus) -> Iterator[Field]:
    if disks := replica.disks:
        journal = "" if disks.journal_used is None else f", journal {disks.journal_used:.0%} used"
        yield "  Disks", disks.state + journal
    if drill := replica.last_drill:
        yield "  Drill", f"{drill.outcome} at {utc(drill.time)}{', with a probe' * drill.probed}"
    if vm := replica.secondary_vm:
        rollback = f", rolled back to epoch {vm.base} in {duration(vm.rollback_ns)}" if vm.base else ""
        yield "  VM", vm.state + rollback
    if vm or replica.copy_to_promote == "disks":
        needs_force = vm and vm.lost and replica.copy_to_promote != "disks"
        yield "  Promotes", "nothing without --force" if needs_force else replica.copy_to_promote or "-"


def compared(colo: ColoStatus) -> str:
    """Format the percentage of packets that COLO released without a checkpoint, rounded down; "-" if none has left."""
    total = colo.released_by_comparison + colo.released_by_checkpoint
    return f"{1000 * colo.released_by_comparison // total / 10:g}%" if total else "-"


# -------------------------------------------------------------------- notes


def _general_notes(status: Status) -> Iterator[str]:
    yield from map(str, status.link_problems)
    for daemon in status.daemons:  # a primary's unsafe options are among the notes on its guest
        yield from (
            f"UNSAFE secondary on port {daemon.id}: {each}" for each in daemon.unsafe if daemon.role == "secondary"
        )
    if len({host.version for host in status.hosts if host.version}) > 1:
        yield f"Versions differ: {', '.join(f'{host.name} {host.version}' for host in status.hosts if host.version)}."
    if crashed := [guest.name for guest in status.guests if guest.recent_crashes]:
        yield f"Crashed recently: {', '.join(crashed)}. See `checkpointd history GUEST`."
    for host in status.hosts:
        if host.problem and not any(each.detail and each.detail.code == host.problem.code for each in status.guests):
            yield str(host.problem)
    if others := [f"{name} on {host.name}" for host in status.hosts for name in host.other_guests]:
        yield f"Running without protection: {', '.join(others)}. See `checkpointd protect --help`."
    if status.former_guests:
        yield f"No longer protected: {', '.join(status.former_guests)}. See `checkpointd status GUEST`."
    if status.guests or status.problems:
        return
    if status.etcd:
        yield "To add a guest, run `checkpointd protect GUEST`."
    else:
        yield "The secondary is running. To add a guest, run `checkpointd primary GUEST` on the guest's host."


def _guest_notes(guest: GuestSummary) -> Iterator[str]:
    if guest.detail:
        yield str(guest.detail)
    if guest.learner and guest.learner.note not in str(guest.detail):
        yield guest.learner.note
    if guest.moving_to and guest.state is not GuestState.SWITCHING:
        yield f"A move to {guest.moving_to} is in progress."
    for problem in (guest.split_brain, guest.start_refusal, guest.edited_file):
        if problem and problem.message not in str(guest.detail):
            yield f"On this host: {problem}" if guest.arbiter is ArbiterKind.PAIR else str(problem)
    if primary := guest.primary:
        yield from (f"UNSAFE: {problem}" for problem in primary.unsafe)
        if primary.last_failure and primary.last_failure.problem.message not in str(guest.detail):
            yield primary.last_failure.note
        yield from output_notes(primary)
        if primary.throttle:
            yield f"{primary.throttle.note} See `checkpointd runbook guest-throttled`."
        elif primary.latency_limit is LatencyLimit.PAUSE:
            yield (
                "Pauses exceed half of the interval. Checkpoints are postponed, so that the guest keeps half of its "
                "time. See `checkpointd runbook pauses are long`."
            )
        yield from map(str, filter(None, (primary.options.problem, primary.options.restart_problem)))
        if primary.suspend_advice:
            yield str(primary.suspend_advice)
        if primary.light_epochs and primary.light_epochs.advice:
            yield str(primary.light_epochs.advice.for_guest(guest.name))
        if primary.yield_obstacle:
            yield str(primary.yield_obstacle)
        if primary.standby_slow:
            yield str(STANDBY_SLOW)
        yield from _primary_disk_notes(primary.disks) if primary.disks else ()
        if primary.sync and primary.sync.note not in str(guest.detail):
            yield f"Sync: {primary.sync.note}"
        yield from _colo_notes(primary, primary.colo) if primary.colo else ()
    if replica := guest.replica:
        if replica.syncs_ahead and not guest.primary:
            yield f"Sync: {queued_note(replica.syncs_ahead, 'standby')}"
        yield from replica_disk_notes(replica, replica.disks) if replica.disks else ()
        if (vm := replica.secondary_vm) and vm.lost_ns is not None:
            yield f"The guest's memory has been unprotected for {duration(vm.lost_ns)}."
        elif vm and vm.problem:
            yield str(vm.problem)
        if replica.internal_error and replica.internal_error.message not in str(guest.detail):
            yield f"Earlier: {replica.internal_error}"
        if replica.unverified:
            yield f"Cannot be tested before a failover: {'; '.join(replica.unverified)}."


def _colo_notes(primary: PrimaryStatus, colo: ColoStatus) -> Iterator[str]:
    if colo.reason and primary.state is PrimaryState.PROTECTED:
        retry = ""
        if colo.retry_in_ns is not None:
            retry = f", and COLO is retried in {duration(-(-colo.retry_in_ns // SECOND) * SECOND)}"
        yield f"Remus is in effect{retry}. {colo.reason}"
    if colo.vm_lost_ns is not None:
        yield f"The guest's memory has been unprotected for {duration(colo.vm_lost_ns)}."
    elif colo.last_vm_lost_ns is not None:
        yield f"After the last lost secondary VM, memory was unprotected for {duration(colo.last_vm_lost_ns)}."


def output_notes(guest: PrimaryStatus) -> Iterator[str]:
    """Yield the notes on delayed and dropped packets."""
    buffered, limit = guest.output_buffered_bytes, guest.output_limit_bytes or 0
    if guest.output_waiting_ns >= MIN_WAIT_SHOWN:
        yield f"Output has been waiting for {duration(guest.output_waiting_ns)}."
        if buffered and limit:
            packets = guest.output_buffered_packets
            yield f"{packets} packets are buffered: {buffered / limit:.0%} of the output buffer ({format_size(limit)})."
    if guest.output_repairs:
        yield (
            f"Another program changed the guest's tc filter or tap (repairs: {guest.output_repairs}). See the log, and "
            "stop that program."
        )
    age = guest.output_dropped_age_ns
    if age is not None and age < DROPS_SHOWN_FOR:
        dropped = ", ".join(f"{count} on {name}" for name, count in guest.output_dropped_by_interface.items() if count)
        yield (
            f"The output buffer ({format_size(limit)}) overflowed {duration(age)} ago. Packets dropped so far: "
            f"{dropped}. Increase --output-buffer."
        )


def _primary_disk_notes(disks: PrimaryDiskStatus) -> Iterator[str]:
    if remaining := disks.out_of_sync_bytes:
        yield f"Disk resync: {-(-remaining >> 20)}MiB of {format_size(disks.bytes)} remaining."
    if scrub := disks.scrub:
        if scrub.differing:
            yield f"{scrub.differing}MiB of the disks differ. See `checkpointd runbook CheckpointdDiskMismatch`."
        if scrub.repaired:
            yield f"{scrub.repaired}MiB were unreadable on the secondary and were resent. Check its kernel log."
        if scrub.unreadable:
            yield f"{scrub.unreadable}MiB of the disks are unreadable on one host. Check both hosts' kernel logs."


def replica_disk_notes(guest: ReplicaStatus, disks: ReplicaDiskStatus) -> Iterator[str]:
    """Yield status lines about a replica's disks: the progress of a resync, and what a forced failover would boot."""
    if disks.resynced_bytes is not None and disks.bytes:
        percent = min(99, 100 * disks.resynced_bytes // disks.bytes)  # it includes what the guest writes meanwhile
        yield f"Disk resync: {percent}% of {format_size(disks.bytes)} received."
    if disks.state == "inconsistent" and disks.undo_log == "overflowed":
        yield (
            "The replica disks are INCONSISTENT until the resync completes: the undo log (--disk-undo-log) has "
            "overflowed. A forced failover would boot from a mixture of old and new data."
        )
    elif disks.state == "inconsistent" and disks.undo_log == "active":
        target = "the state in which the guest left them on this host"
        if disks.epoch and disks.time:
            target = f"epoch {disks.epoch}, {utc(disks.time)}"
        yield f"A forced failover would roll the disks back to {target}."
    # Volumes that are in use belong to the guest while it runs here, and are stale once it runs elsewhere.
    failed = guest.state in (SecondaryState.FAILED, SecondaryState.FAILOVER_INTERRUPTED)
    usable = ("consistent", "in-use") if failed else ("consistent",)
    if disks.state in usable and disks.time and guest.committed_epoch is None:
        yield f"The replica disks contain epoch {disks.epoch}, from about {utc(disks.time)}."
