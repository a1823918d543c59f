"""checkpointd status: show the cluster, or the daemons and guests on this host.

checkpointd.admin.daemons and checkpointd.cluster.summary define the JSON.
"""

from __future__ import annotations

import argparse
import json
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from checkpointd.admin import daemons
from checkpointd.admin.daemons import HostOverview, UnservedGuest
from checkpointd.cli import arguments, cluster_status, colo_status
from checkpointd.cli.stdio import printable
from checkpointd.cli.tables import WIDTH, duration, table, wrapped
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import runbook
from checkpointd.daemon.history import utc
from checkpointd.daemon.status import GuestStatus, PrimaryDiskStatus, PrimaryStatus, ReplicaDiskStatus, ReplicaStatus
from checkpointd.daemon.units import MINUTE, SECOND, format_size, parse_duration
from checkpointd.util import codec, selector
from checkpointd.util.errors import NoSuchDomainError, ProtectionLostError

if TYPE_CHECKING:
    from checkpointd.admin.cluster.client import ClusterClient
    from checkpointd.cluster.summary import ClusterSummary

    Row = dict[str, str]  # cells by column head

WATCH_WIDTH: Final = 80  # columns
WAIT_POLL: Final = 0.2  # s
WATCH_POLL: Final = 1.0  # s
INACTIVE_SHOWN_FOR: Final = 3600  # s that a guest stays in the table after its protection has ended
MIN_WAIT_SHOWN: Final = SECOND  # ns; output always waits for part of an interval
DROPS_SHOWN_FOR: Final = 10 * MINUTE  # ns after the last dropped packet
TIMED_OUT: Final = "Timed out: not all guests are protected. Run `checkpointd status` for the cause."

DESCRIPTION = f"""\
On a member of a cluster, show all hosts and guests, also while etcd or this host's agent is down. With GUEST, show that
guest in detail. The exit code is 0 only if every guest that should run is protected, and a failover is possible.

  protected    the standby has a current replica; LAG is the work that a failover would lose
  syncing      the guest is being copied to its standby
  unprotected  the guest runs, and would not survive the loss of its host
  switching    a failover, a switchover or a boot is in progress
  blocked      the guest does not serve clients; DETAIL has the reason and the command
  stopped      the guest was shut down

For a pair, show the daemons and guests on this host. Problems and unsafe options follow the table.

  STATE    primary: connecting, syncing, protected, disconnected, invalidating, unprotected, stopping
           secondary: waiting, syncing, standby (ready to fail over), active (the guest runs here), ...
  FOR      time in that state
  PEER     the other host
  AGE      age of the last acknowledged epoch: the work that a failover to that checkpoint would lose
  EVERY    checkpoint interval; on a primary in COLO mode, the current maximum
  P50 P99  pause of a checkpoint, from the suspend request to the resume: median and 99th percentile
  WAITING  how long network output has been waiting for release

--watch also shows:

  OUTPUT   size of the buffered network output
  DISKS    progress of a disk resync, or the state of the replica disks
  JOURNAL  used fraction of the disk journal

{colo_status.DESCRIPTION}"""

HEADS: Final = ("GUEST", "ROLE", "STATE", "FOR", "PEER", "AGE", "EVERY", "P50", "P99", "WAITING")
PRIMARY_HEADS: Final = ("GUEST", "STATE", "FOR", "AGE", "EVERY", "P50", "P99", "OUTPUT", "WAITING", "DISKS")
SECONDARY_HEADS: Final = ("REPLICA", "STATE", "FOR", "AGE", "EVERY", "PEER", "DISKS", "JOURNAL")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="*", help="show only these guests, by name, domain ID or UUID")
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--json", action="store_true", help="print one JSON object")
    output.add_argument("--watch", action="store_true", help="refresh one screen every second, until Ctrl-C")
    parser.add_argument("--wait", choices=("protected",), help="wait until all guests are protected, then show them")
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        metavar="TIME",
        help="with --wait: exit with code 14 after this time, such as 1m",
    )
    parser.add_argument(
        "--exit-code",
        action="store_true",
        help="outside a cluster: exit with code 1 if no daemon is running, one is not ready, or a guest has a split "
        "brain or is unprotected after a failover",
    )
    arguments.add_run_dir(parser)
    arguments.add_state_dir(parser)


def run(args: argparse.Namespace) -> int:
    membership = Membership.load(args.state_dir)
    if membership is None:
        return _run_on_pair(args)
    from checkpointd.admin.cluster.client import (
        ClusterClient,  # imported late, because only a member needs the etcd client
    )

    with ClusterClient(membership) as client:
        return _run_on_member(args, client)


def _run_on_pair(args: argparse.Namespace) -> int:
    def protected() -> bool:
        return daemons.all_protected(daemons.only(args.guest, daemons.query_all(args.run_dir)))

    def lines(height: int) -> list[str]:
        host = daemons.host_overview(args.run_dir, args.state_dir, args.guest)
        return screen(host, socket.gethostname(), time.time(), height)

    timed_out = args.wait and not _wait_until(protected, args.timeout)
    if args.watch and not timed_out:
        _watch(lines)
        return 0
    host = daemons.host_overview(args.run_dir, args.state_dir, args.guest)
    if host.empty:
        daemons.explain_empty(args.run_dir, args.guest)
    if args.json:
        print(json.dumps(codec.encode(host)), flush=True)
    else:
        if not host.daemons:
            print(f"No daemon is running (none is registered in {args.run_dir}).", file=sys.stderr)
        if shown := page(host, time.time()):
            print("\n".join(shown), flush=True)
    if timed_out:
        raise ProtectionLostError(TIMED_OUT)
    return int(args.exit_code and not host.healthy)


def _run_on_member(args: argparse.Namespace, client: ClusterClient) -> int:
    def query() -> MemberStatus:
        cluster = client.survey(members=True).summary
        return MemberStatus.of(cluster, daemons.host_overview(args.run_dir, args.state_dir, args.guest), args.guest)

    def protected() -> bool:
        last[:] = [query()]
        return last[0].protected

    last: list[MemberStatus] = []
    timed_out = args.wait and not _wait_until(protected, args.timeout, WAIT_POLL * client.factor)
    if args.watch and not timed_out:
        _watch(lambda height: _clip(query().page(time.time()), height))
        return 0
    member = last[0] if last else query()
    if args.json:
        print(json.dumps({**codec.encode(member.host), "cluster": codec.encode(member.cluster)}), flush=True)
    else:
        print("\n".join(member.page(time.time())), flush=True)
    if timed_out:
        raise ProtectionLostError(TIMED_OUT)
    return int(not member.protected)


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The status on a member of a cluster, which may also have guests in a pair."""

    cluster: ClusterSummary
    host: HostOverview  # all daemons on this host
    pair: HostOverview  # the part of it that concerns no guest of the cluster
    detailed: bool

    @classmethod
    def of(cls, cluster: ClusterSummary, host: HostOverview, guests: Sequence[str]) -> MemberStatus:
        """Limit the cluster to `guests`, if any are given. `host` is limited already. Raises NoSuchDomainError."""
        managed = {guest.uuid for guest in cluster.guests}
        # A secondary reports a guest that has left the cluster as active, inactive, or not at all.
        others = (
            replace(
                each,
                domains=tuple(
                    g for g in each.domains if g.uuid not in managed and not g.inactive and g.state != "active"
                ),
            )
            for each in host.daemons
        )
        pair = replace(
            host,
            daemons=tuple(each for each in others if each.domains or (each.error and each.id not in managed)),
            blocked_guests=tuple(guest for guest in host.blocked_guests if guest.uuid not in managed),
            locked_guests=tuple(guest for guest in host.locked_guests if guest.uuid not in managed),
        )
        if guests:
            local = {guest.uuid for guest in daemons.guests_of(host.daemons)}  # also selected by domain ID
            named = {each.uuid for each in cluster.guests if any(selector.matches(guest, each) for guest in guests)}
            cluster = cluster.limited_to(local | named)
            if not cluster.guests and pair.empty:
                raise NoSuchDomainError(f"The cluster has no guest {' or '.join(guests)}. See `checkpointd status`.")
        return cls(cluster, host, pair, bool(guests))

    @property
    def split_brains(self) -> list[str]:
        """A note for each guest of the cluster whose copy on this host has diverged. It may be protected elsewhere."""
        managed = {guest.uuid for guest in self.cluster.guests}
        locked = (guest for guest in self.host.locked_guests if guest.uuid in managed)
        return [f"{each.name}, on this host: {each.problem}" for each in locked if each.problem.code == "split-brain"]

    @property
    def protected(self) -> bool:
        if self.split_brains:
            return False
        pair = self.pair
        return self.cluster.protected and not pair.blocked_guests and (not pair.daemons or pair.healthy)

    def page(self, now: float) -> list[str]:
        lines = cluster_status.page(self.cluster) if not self.detailed else cluster_status.preamble(self.cluster)
        for guest in self.cluster.guests if self.detailed else ():
            lines += ["", *cluster_status.details(guest)]
            roles = {"primary": (guest.primary, guest.standby), "secondary": (guest.replica, guest.host)}
            found = {role: replace(status, peer=peer) for role, (status, peer) in roles.items() if status}
            rows = [{"ROLE": role, **_row(status, now, MIN_WAIT_SHOWN)} for role, status in found.items()]
            lines += ["", *table(HEADS, rows, WIDTH)] if rows else []
            lines += colo_status.tables(found.values())
            lines += [line for status in found.values() for note in _role_notes(status) for line in wrapped(note)]
        lines += [line for note in self.split_brains for line in wrapped(note)]
        if not self.pair.empty:
            lines += ["", "Outside the cluster, on this host:", *page(self.pair, now)]
        return lines


def _clip(lines: list[str], height: int) -> list[str]:
    if len(lines) < height:
        return lines
    return [*lines[: height - 2], f"{len(lines) - height + 2} more lines: see `checkpointd status`"]


def _wait_until(protected: Callable[[], bool], timeout: int | None, poll: float = WAIT_POLL) -> bool:
    """Return False if `timeout` (ns) expires. `poll` is in s. Daemons and guests may appear during the wait."""
    deadline = None if timeout is None else time.monotonic() + timeout / SECOND
    while not protected():
        if deadline is not None and time.monotonic() >= deadline:
            return False
        time.sleep(poll)
    return True


def _watch(lines: Callable[[int], list[str]]) -> None:
    """Redraw the screen until interrupted. Without a terminal, print it once. `lines` takes the screen's height."""

    def text() -> str:
        return "\n".join(lines(shutil.get_terminal_size().lines))

    if not sys.stdout.isatty():
        print(text())
        return
    print("\x1b[?1049h\x1b[?25l", end="")  # alternate screen, no cursor
    try:
        while True:  # overwrite each line and erase its remainder, so that nothing flickers
            print("\x1b[H" + text().replace("\n", "\x1b[K\n") + "\x1b[J", end="", flush=True)
            time.sleep(WATCH_POLL)
    finally:
        print("\x1b[?25h\x1b[?1049l", end="", flush=True)


# -------------------------------------------------------------------- layouts


def page(host: HostOverview, now: float) -> list[str]:
    """Format the table, followed by notes on guests and daemons. `now`: Unix time."""
    rows: list[Row] = []
    notes: list[str] = []
    listed: list[GuestStatus] = []
    hidden = 0
    for daemon in host.daemons:
        for guest in daemon.domains:
            if guest.inactive and now - guest.since > INACTIVE_SHOWN_FOR:
                hidden += 1
                continue
            rows.append({"ROLE": daemon.role, **_row(guest, now, MIN_WAIT_SHOWN)})
            listed.append(guest)
            notes += [f"{guest.name}, {daemon.role}: {note}" for note in _notes(host, guest)]
        if not daemon.domains:
            rows.append({"ROLE": daemon.role})
        if daemon.error:
            notes.append(str(daemon.error))
        notes += [f"{daemon.role} {daemon.id}: UNSAFE: {problem}" for problem in daemon.unsafe]
    rows += map(_blocked_row, host.blocked_guests)
    notes += [f"{guest.name}: {guest.problem}" for guest in host.blocked_guests]
    if hidden:
        notes.append(f"Not shown: {hidden} whose protection ended more than an hour ago. See --json.")
    shown = " ".join(notes)
    notes += [f"{guest.name}: {guest.problem}" for guest in host.locked_guests if guest.problem.message not in shown]
    lines = table(HEADS, rows, WIDTH) if host.daemons or rows else []
    lines += colo_status.tables(listed)
    for note in notes:
        lines += wrapped(note)
    return lines


def screen(host: HostOverview, hostname: str, now: float, height: int) -> list[str]:
    """Format one screen of --watch: a summary, one table per role with the unhealthy guests first, and the problems."""

    def problem(guest: GuestStatus) -> str | None:
        if guest.not_ready:
            return guest.not_ready.message
        return "The guest runs here unprotected." if host.needs_primary(guest) else None

    guests = [guest for guest in daemons.guests_of(host.daemons) if not guest.inactive]
    guests.sort(key=lambda guest: (not problem(guest), guest.name))
    primaries = [*map(_blocked_row, host.blocked_guests)]
    primaries += [_row(guest, now) for guest in guests if isinstance(guest, PrimaryStatus)]
    replicas = [_row(guest, now) for guest in guests if isinstance(guest, ReplicaStatus)]
    notes = [daemon.error.message for daemon in host.daemons if daemon.error]
    notes += [f"{guest.name}: {guest.problem.message}" for guest in (*host.blocked_guests, *host.locked_guests)]
    notes += [f"{guest.name}: {text}" for guest in guests if (text := problem(guest))]

    lines: list[str] = []
    for heads, rows in ((PRIMARY_HEADS, primaries), (SECONDARY_HEADS, replicas)):
        lines += ["", *table(heads, rows, WATCH_WIDTH)] if rows else []
    lines += colo_status.tables(guests, WATCH_WIDTH)
    lines += ["", *map(_truncate, notes)] if notes else []
    lines = _clip(lines or ["", "No daemon on this host has a guest."], height)
    total, healthy = len(primaries) + len(replicas), sum(not problem(guest) for guest in guests)
    summary = f"{healthy} of {total} guests healthy" if total else "no guests"
    return [_truncate(f"{time.strftime('%H:%M:%S UTC', time.gmtime(now))}  {summary}  {hostname}"), *lines]


# -------------------------------------------------------------------- cells


def _row(guest: GuestStatus, now: float, min_wait: int = 0) -> Row:
    row = {
        "GUEST": guest.name,
        "REPLICA": guest.name,
        "STATE": guest.state,
        "FOR": duration(max(int(now - guest.since), 0) * SECOND),
        "PEER": guest.peer or "-",
        "AGE": duration(guest.epoch_age_ns),
        "EVERY": duration(guest.interval_ns),
    }
    if isinstance(guest, PrimaryStatus):
        row["P50"], row["P99"] = duration(guest.pause_p50_ns), duration(guest.pause_p99_ns)
        row["OUTPUT"] = _size(guest.output_buffered_bytes)
        if guest.output_waiting_ns >= min_wait:
            row["WAITING"] = duration(guest.output_waiting_ns)
        if disks := guest.disks:
            eta = f" {duration(disks.resync_eta_ns)}" if disks.resync_eta_ns else ""
            done = 100 * (disks.bytes - disks.out_of_sync_bytes) // disks.bytes
            row["DISKS"] = f"{done}%{eta}" if disks.out_of_sync_bytes else "in sync"
    elif isinstance(guest, ReplicaStatus) and (replica := guest.disks):
        percent = _resynced_percent(replica)
        row["DISKS"] = replica.state if percent is None else f"{percent}%"
        if replica.journal_used is not None:
            row["JOURNAL"] = f"{replica.journal_used:.0%}"
    return row


def _blocked_row(guest: UnservedGuest) -> Row:
    return {"GUEST": guest.name, "STATE": "no engine"}


def _resynced_percent(disks: ReplicaDiskStatus) -> int | None:
    """Return the progress of a resync, at most 99: the data received includes what the guest writes meanwhile."""
    if disks.resynced_bytes is None or not disks.bytes:
        return None
    return min(99, 100 * disks.resynced_bytes // disks.bytes)


def _size(nbytes: int | None) -> str:
    """Format a size in at most five columns."""
    if nbytes is None:
        return "-"
    for unit in "BKMG":
        if nbytes < 1000:
            return f"{nbytes}{unit}"
        nbytes = -(-nbytes >> 10)
    return f"{nbytes}T"


def _truncate(text: str) -> str:
    return printable(text if len(text) <= WATCH_WIDTH else f"{text[: WATCH_WIDTH - 2]}..")


# -------------------------------------------------------------------- notes below the table


def _notes(host: HostOverview, guest: GuestStatus) -> Iterator[str]:
    if problem := guest.not_ready or guest.reason:  # not_ready includes the reason
        if host.needs_primary(guest):
            yield f"{problem} The guest is not protected.{runbook.advice(guest.state)}"
        else:
            yield f"{problem}{'' if guest.state == 'active' else runbook.advice(guest.state)}"
    yield from _role_notes(guest)


def _role_notes(guest: GuestStatus) -> Iterator[str]:
    yield from colo_status.notes(guest)
    if isinstance(guest, PrimaryStatus):
        yield from output_notes(guest)
        yield from _primary_disk_notes(guest.disks) if guest.disks else ()
    elif isinstance(guest, ReplicaStatus):
        yield from replica_disk_notes(guest, guest.disks) if guest.disks else ()
        if guest.internal_error and guest.internal_error.message not in str(guest.not_ready or guest.reason):
            yield f"Earlier: {guest.internal_error}"
        if guest.unverified:
            yield f"Cannot be tested before a failover: {'; '.join(guest.unverified)}."


def output_notes(guest: PrimaryStatus) -> Iterator[str]:
    buffered, limit = guest.output_buffered_bytes, guest.output_limit_bytes or 0
    if buffered and limit and guest.output_waiting_ns >= MIN_WAIT_SHOWN:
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
            f"{dropped}. Shorten --interval, or increase --output-buffer."
        )


def _primary_disk_notes(disks: PrimaryDiskStatus) -> Iterator[str]:
    if remaining := disks.out_of_sync_bytes:
        speed = ""
        if disks.resync_eta_ns and disks.resync_bytes_per_s is not None:
            limit = f" (--resync-rate {format_size(disks.resync_rate)})" if disks.resync_rate else ""
            speed = f", {duration(disks.resync_eta_ns)} at {disks.resync_bytes_per_s >> 20}MiB/s{limit}"
        yield f"Disk resync: {-(-remaining >> 20)}MiB of {format_size(disks.bytes)} remaining{speed}."
    if scrub := disks.scrub:
        if scrub.differing:
            yield f"{scrub.differing}MiB of the disks differ. See `checkpointd runbook CheckpointdDiskMismatch`."
        if scrub.repaired:
            yield f"{scrub.repaired}MiB were unreadable on the secondary and were resent. Check its kernel log."
        if scrub.unreadable:
            yield f"{scrub.unreadable}MiB of the disks are unreadable on one host. Check both hosts' kernel logs."


def replica_disk_notes(guest: ReplicaStatus, disks: ReplicaDiskStatus) -> Iterator[str]:
    if (percent := _resynced_percent(disks)) is not None:
        yield f"Disk resync: {percent}% of {format_size(disks.bytes or 0)} received."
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
    usable = ("consistent", "in-use") if guest.state in ("failed", "failover-interrupted") else ("consistent",)
    if disks.state in usable and disks.time and guest.committed_epoch is None:
        yield f"The replica disks contain epoch {disks.epoch}, from about {utc(disks.time)}."
