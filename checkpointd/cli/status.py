"""checkpointd status: show the daemons and guests on this host. checkpointd.admin.daemons defines the JSON."""

from __future__ import annotations

import json
import shutil
import socket
import sys
import textwrap
import time
from typing import TYPE_CHECKING, Final

from checkpointd.admin import daemons
from checkpointd.cli import arguments
from checkpointd.cli.stdio import printable
from checkpointd.daemon import runbook
from checkpointd.daemon.history import utc
from checkpointd.daemon.status import PrimaryStatus, ReplicaStatus
from checkpointd.daemon.units import HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND, format_size, parse_duration
from checkpointd.util import codec
from checkpointd.util.errors import ProtectionLostError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence

    from checkpointd.admin.daemons import HostOverview, UnservedGuest
    from checkpointd.daemon.status import GuestStatus, PrimaryDiskStatus, ReplicaDiskStatus

    Row = dict[str, str]  # cells by column head

WIDTH: Final = 100  # columns
WATCH_WIDTH: Final = 80  # columns
MIN_NAME_WIDTH: Final = 8  # columns
WAIT_POLL: Final = 0.2  # s
WATCH_POLL: Final = 1.0  # s
INACTIVE_SHOWN_FOR: Final = 3600  # s that a guest stays in the table after its protection has ended
MIN_WAIT_SHOWN: Final = SECOND  # ns; output always waits for part of an interval
DROPS_SHOWN_FOR: Final = 10 * MINUTE  # ns after the last dropped packet

DESCRIPTION = """\
Show the daemons and guests on this host, one line per guest. Problems and unsafe options follow the table.

  STATE    primary: connecting, syncing, protected, disconnected, invalidating, unprotected, stopping
           secondary: waiting, syncing, standby (ready to fail over), active (the guest runs here), ...
  FOR      time in that state
  PEER     the other host
  AGE      age of the last acknowledged epoch: the work that a failover would lose
  EVERY    checkpoint interval
  P50 P99  time that the guest is suspended for a checkpoint: median and 99th percentile
  WAITING  how long network output has been waiting for release

--watch also shows:

  OUTPUT   size of the buffered network output
  DISKS    progress of a disk resync, or the state of the replica disks
  JOURNAL  used fraction of the disk journal"""

HEADS: Final = ("GUEST", "ROLE", "STATE", "FOR", "PEER", "AGE", "EVERY", "P50", "P99", "WAITING")
PRIMARY_HEADS: Final = ("GUEST", "STATE", "FOR", "AGE", "EVERY", "P50", "P99", "OUTPUT", "WAITING", "DISKS")
SECONDARY_HEADS: Final = ("REPLICA", "STATE", "FOR", "AGE", "EVERY", "PEER", "DISKS", "JOURNAL")
NAME_HEADS: Final = ("GUEST", "REPLICA", "PEER")  # columns that may be shortened
UNITS: Final = (("d", 24 * HOUR), ("h", HOUR), ("m", MINUTE), ("s", SECOND), ("ms", MILLISECOND), ("us", MICROSECOND))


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
        help="exit with code 1 if no daemon is running, one is not ready, or a guest has a split brain or is "
        "unprotected after a failover",
    )
    arguments.add_run_dir(parser)
    arguments.add_state_dir(parser)


def run(args: argparse.Namespace) -> int:
    timed_out = args.wait and not _wait_until_protected(args)
    if args.watch and not timed_out:
        _watch(args)
        return 0
    host = daemons.host_overview(args.run_dir, args.state_dir, args.guest)
    if host.empty:
        daemons.explain_empty(args.run_dir, args.guest)
    if args.json:
        print(json.dumps(codec.encode(host)), flush=True)
    else:
        if not host.daemons:
            print(f"No daemon is running (none is registered in {args.run_dir}).", file=sys.stderr)
        if lines := page(host, time.time()):
            print("\n".join(lines), flush=True)
    if timed_out:
        raise ProtectionLostError("Timed out: not all guests are protected. Run `checkpointd status` for the cause.")
    return int(args.exit_code and not host.healthy)


def _wait_until_protected(args: argparse.Namespace) -> bool:
    """Return False if --timeout expires. Daemons and guests may appear during the wait."""
    deadline = None if args.timeout is None else time.monotonic() + args.timeout / SECOND
    while not daemons.all_protected(daemons.only(args.guest, daemons.query_all(args.run_dir))):
        if deadline is not None and time.monotonic() >= deadline:
            return False
        time.sleep(WAIT_POLL)
    return True


def _watch(args: argparse.Namespace) -> None:
    """Redraw the screen until interrupted. Without a terminal, print it once."""

    def text() -> str:
        host = daemons.host_overview(args.run_dir, args.state_dir, args.guest)
        return "\n".join(screen(host, socket.gethostname(), time.time(), shutil.get_terminal_size().lines))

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
    hidden = 0
    for daemon in host.daemons:
        for guest in daemon.domains:
            if guest.inactive and now - guest.since > INACTIVE_SHOWN_FOR:
                hidden += 1
                continue
            rows.append({"ROLE": daemon.role, **_row(guest, now, MIN_WAIT_SHOWN)})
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
    lines = _table(HEADS, rows, WIDTH) if host.daemons or rows else []
    for note in notes:
        lines += textwrap.wrap(printable(note), WIDTH, subsequent_indent="  ", break_on_hyphens=False)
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
        lines += ["", *_table(heads, rows, WATCH_WIDTH)] if rows else []
    lines += ["", *map(_truncate, notes)] if notes else []
    lines = lines or ["", "No daemon on this host has a guest."]
    if len(lines) >= height:
        lines[height - 2 :] = [f"{len(lines) - height + 2} more lines: see `checkpointd status`"]
    total, healthy = len(primaries) + len(replicas), sum(not problem(guest) for guest in guests)
    summary = f"{healthy} of {total} guests healthy" if total else "no guests"
    return [_truncate(f"{time.strftime('%H:%M:%S UTC', time.gmtime(now))}  {summary}  {hostname}"), *lines]


# -------------------------------------------------------------------- cells


def _row(guest: GuestStatus, now: float, min_wait: int = 0) -> Row:
    row = {
        "GUEST": guest.name,
        "REPLICA": guest.name,
        "STATE": guest.state,
        "FOR": _duration(max(int(now - guest.since), 0) * SECOND),
        "PEER": guest.peer or "-",
        "AGE": _duration(guest.epoch_age_ns),
        "EVERY": _duration(guest.interval_ns),
    }
    if isinstance(guest, PrimaryStatus):
        row["P50"], row["P99"] = _duration(guest.pause_p50_ns), _duration(guest.pause_p99_ns)
        row["OUTPUT"] = _size(guest.output_buffered_bytes)
        if guest.output_waiting_ns >= min_wait:
            row["WAITING"] = _duration(guest.output_waiting_ns)
        if disks := guest.disks:
            eta = f" {_duration(disks.resync_eta_ns)}" if disks.resync_eta_ns else ""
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


def _duration(nanoseconds: float | None) -> str:
    """Format a duration with two significant digits, in at most six columns."""
    if not nanoseconds:
        return "-" if nanoseconds is None else "0s"
    name, size = next(((name, size) for name, size in UNITS if nanoseconds >= size), UNITS[-1])
    value = max(nanoseconds, 0) / size
    return f"{value:.1f}{name}" if value < 10 and name in ("ms", "s") and value % 1 else f"{int(value)}{name}"


def _size(nbytes: int | None) -> str:
    """Format a size in at most five columns."""
    if nbytes is None:
        return "-"
    for unit in "BKMG":
        if nbytes < 1000:
            return f"{nbytes}{unit}"
        nbytes = -(-nbytes >> 10)
    return f"{nbytes}T"


def _table(heads: Sequence[str], rows: Sequence[Row], width: int) -> list[str]:
    """Align the columns `heads` within `width`, shortening names and addresses if necessary."""
    cells = [heads, *([printable(row.get(head, "-")) for head in heads] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    names = [column for column, head in enumerate(heads) if head in NAME_HEADS]
    while sum(widths) + 2 * (len(widths) - 1) > width:
        widest = max(names, key=lambda column: widths[column])
        if widths[widest] <= MIN_NAME_WIDTH:
            break
        widths[widest] -= 1
    return [
        "  ".join(_shorten(cell, width).ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in cells
    ]


def _shorten(text: str, width: int) -> str:
    """Omit the middle of a long name, because names often differ at the end."""
    if len(text) <= width:
        return text
    end = (width - 2) // 2
    return f"{text[: width - 2 - end]}..{text[-end:]}"


def _truncate(text: str) -> str:
    return printable(text if len(text) <= WATCH_WIDTH else f"{text[: WATCH_WIDTH - 2]}..")


# -------------------------------------------------------------------- notes below the table


def _notes(host: HostOverview, guest: GuestStatus) -> Iterator[str]:
    if problem := guest.not_ready or guest.reason:  # not_ready includes the reason
        if host.needs_primary(guest):
            yield f"{problem} The guest is not protected.{runbook.advice(guest.state)}"
        else:
            yield f"{problem}{'' if guest.state == 'active' else runbook.advice(guest.state)}"
    if isinstance(guest, PrimaryStatus):
        yield from output_notes(guest)
        yield from _primary_disk_notes(guest.disks) if guest.disks else ()
    elif isinstance(guest, ReplicaStatus):
        yield from replica_disk_notes(guest, guest.disks) if guest.disks else ()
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
            f"The output buffer ({format_size(limit)}) overflowed {_duration(age)} ago. Packets dropped so far: "
            f"{dropped}. Shorten --interval, or increase --output-buffer."
        )


def _primary_disk_notes(disks: PrimaryDiskStatus) -> Iterator[str]:
    if remaining := disks.out_of_sync_bytes:
        speed = ""
        if disks.resync_eta_ns and disks.resync_bytes_per_s is not None:
            limit = f" (--resync-rate {format_size(disks.resync_rate)})" if disks.resync_rate else ""
            speed = f", {_duration(disks.resync_eta_ns)} at {disks.resync_bytes_per_s >> 20}MiB/s{limit}"
        yield f"Disk resync: {-(-remaining >> 20)}MiB of {format_size(disks.bytes)} remaining{speed}."
    if scrub := disks.scrub:
        if scrub.differences:
            yield f"{scrub.differences}MiB of the replica disks differed from the guest's disks and were resent."
        if scrub.damaged:
            yield f"{scrub.damaged}MiB differed again after repair. Check both hosts' kernel logs for disk errors."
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
