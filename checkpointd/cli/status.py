"""checkpointd status: show the daemons of this machine and the guests they protect.

The JSON (--json) is an interface. `schema` grows when a field changes its meaning or is removed. New fields may be
added without that. docs/guide/operations.md describes them.
"""

from __future__ import annotations

import json
import shlex
import sys
import textwrap
import time
from typing import TYPE_CHECKING, Any

from checkpointd.admin import daemons as fleet
from checkpointd.cli import arguments
from checkpointd.daemon import runbook
from checkpointd.daemon.units import HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND, format_size, parse_duration
from checkpointd.ha.arbiter import RefusalCode
from checkpointd.util.errors import NoSuchDomainError, ProtectionLostError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator

    from checkpointd.admin.daemons import Daemon, Guest

SCHEMA = 2
WIDTH = 100  # columns
LEAST = 8  # columns; no name is shortened to less
LOOK_EVERY = 0.2  # s; between two looks of --wait
SHOWN_FOR = 3600  # s; a guest whose protection has ended is in the table for so long
WAITS = SECOND  # ns; a shorter wait of a guest's output is not shown: a part of the interval is always waited for
DROPS_SHOWN_FOR = 10 * MINUTE  # ns; so long after the last one, `status` tells of packets that were dropped

DESCRIPTION = """\
Show the daemons of this machine and the guests they protect, a line for each guest:

  STATE   primary: connecting, syncing, protected, disconnected, invalidating, unprotected, stopping
          secondary: waiting, syncing, standby (it could go on with the guest), active (the guest runs here), ...
  FOR     how long it has been in that state
  PEER    the other side
  AGE     how old the last epoch is that the secondary has: what a failover would lose of the guest's work
  EVERY   the interval between two epochs
  P50 P99 how long the guest stands still for an epoch: the median, and 99 of 100 epochs
  WAITING how long the guest's users have been waiting for an answer that is held back

Below are the reasons, and whatever is unsafe. `checkpointd top` shows the guests anew each second."""

HEADS = ("GUEST", "ROLE", "STATE", "FOR", "PEER", "AGE", "EVERY", "P50", "P99", "WAITING")
SHORTENED = (0, 4)  # columns whose texts may be shortened: GUEST and PEER
UNITS = (("d", 24 * HOUR), ("h", HOUR), ("m", MINUTE), ("s", SECOND), ("ms", MILLISECOND), ("us", MICROSECOND))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="*", help="show only these guests, by name or UUID")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--wait", choices=("protected",), help="wait until all guests are protected, then show them")
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        metavar="TIME",
        help="with --wait: give up after this time, such as 1m, with exit code 14",
    )
    parser.add_argument(
        "--exit-code",
        action="store_true",
        help="end with exit code 1 if no daemon runs, one is not ready, or a guest has a split brain or is unprotected "
        "after a failover",
    )
    arguments.add_run_dir(parser)
    arguments.add_state_dir(parser)


def run(args: argparse.Namespace) -> int:
    deadline = None if args.timeout is None else time.monotonic() + args.timeout / SECOND
    # Daemons that are waited for may not have their names in the run directory yet.
    while args.wait and not fleet.all_protected(fleet.only(args.guest, fleet.gather(args.run_dir))):
        if deadline is not None and time.monotonic() >= deadline:
            _show(args, *_look(args))
            raise ProtectionLostError("not all guests are protected, and the time of --timeout is over")
        time.sleep(LOOK_EVERY)
    daemons, held = _look(args)
    _show(args, daemons, held)
    if not args.exit_code:
        return 0
    split_brain = any(guest["code"] == RefusalCode.SPLIT_BRAIN for guest in _blocked(args, daemons))
    return 0 if fleet.all_well(daemons) and not held and not split_brain else 1


def _look(args: argparse.Namespace) -> tuple[list[Daemon], list[Guest]]:
    daemons = fleet.gather(args.run_dir)
    held = fleet.held_alone(args.run_dir, daemons)
    if not (daemons or held or _blocked(args, daemons)):
        fleet.refuse_if_elsewhere(args.run_dir)
    if not args.guest:
        return daemons, held
    found = fleet.only(args.guest, daemons), [guest for guest in held if fleet.is_called(guest, args.guest)]
    if not any(found) and not _blocked(args, daemons):
        raise NoSuchDomainError(f"no daemon here knows {' or '.join(args.guest)}: `checkpointd status` shows all")
    return found


def _blocked(args: argparse.Namespace, daemons: list[Daemon]) -> list[Guest]:
    blocked = fleet.blocked(args.state_dir, daemons)
    return [guest for guest in blocked if not args.guest or fleet.is_called(guest, args.guest)]


def _show(args: argparse.Namespace, daemons: list[Daemon], held: list[Guest]) -> None:
    blocked = _blocked(args, daemons)
    if args.json:
        print(json.dumps({"schema": SCHEMA, "daemons": daemons, "held": held, "blocked": blocked}), flush=True)
        return
    if not daemons:
        print(f"no daemon is running (none has its name in {args.run_dir})", file=sys.stderr)
    lines = page(daemons, held, time.time()) if daemons or held else []
    shown = [domain.get("not_ready") or "" for daemon in daemons for domain in daemon["domains"]]
    for guest in (guest for guest in blocked if not any(guest["why"] in text for text in shown)):
        lines += wrapped(f"{called(guest)}: {guest['why']}")
    if lines:
        print("\n".join(lines), flush=True)


# -------------------------------------------------------------------- for people


def page(daemons: list[Daemon], held: list[Guest], now: float) -> list[str]:
    """Format the table, and below it notes on guests and daemons: reasons, troubles, unsafe options. `held`: guests
    that held_alone() has found. `now`: s since 1970.
    """
    rows: list[tuple[str, ...]] = [HEADS]
    notes: list[str] = []
    hidden = 0
    protected = fleet.with_engine(daemons)
    for daemon in daemons:
        role = daemon["role"]
        for domain in daemon["domains"]:
            if domain.get("state") in fleet.OVER and now - domain.get("since", now) > SHOWN_FOR:
                hidden += 1
                continue
            rows.append(row(role, domain, now))
            # `not_ready` has the reason in it.
            if said := domain.get("not_ready") or domain.get("reason"):
                if domain.get("state") != "active":
                    said += runbook.advice(str(domain.get("state")))
                elif domain.get("uuid") not in protected:
                    said += ". It is not protected" + runbook.advice("active")
                notes.append(f"{called(domain)}, {role}: {said}")
            notes += [f"{called(domain)}, {role}: {text}" for text in (*of_output(domain), *of_disks(domain))]
            if unverified := domain.get("unverified"):
                notes.append(f"{called(domain)}, {role}: unknown until a failover: {'; '.join(unverified)}")
        if not daemon["domains"]:
            rows.append(("-", role, *"-" * (len(HEADS) - 2)))
        if daemon["trouble"]:
            notes.append(daemon["trouble"])
        notes += [f"{role} {daemon['id']}: UNSAFE: {option}" for option in daemon["unsafe"]]
    for guest in held:
        name = called(guest)
        rows.append((name, "-", "no engine", *"-" * (len(HEADS) - 3)))
        notes.append(
            f"{name}: its users get no answers, because its engine has ended and its secondary has not given it up. "
            f"Protect it again: checkpointd primary {guest['options']}. Or, if the secondary will not come back, "
            f"make sure that its host is off, and run here: checkpointd standalone {shlex.quote(name)} --force"
        )
    if hidden:
        notes.append(f"{hidden} more whose protection ended over an hour ago: see --json")
    return [*table(rows), *(line for note in notes for line in wrapped(note))]


def row(role: str, domain: dict[str, Any], now: float) -> tuple[str, ...]:
    since, waiting = domain.get("since"), domain.get("output_waiting_ns") or 0
    return (
        called(domain),
        role,
        str(domain.get("state") or "-"),
        "-" if since is None else short(max(int(now - since), 0) * SECOND),
        str(domain.get("peer") or "-"),
        *(short(domain.get(name)) for name in ("epoch_age_ns", "interval_ns", "pause_p50_ns", "pause_p99_ns")),
        short(waiting) if waiting >= WAITS else "-",
    )


def of_output(domain: dict[str, Any]) -> Iterator[str]:
    """Tell what the guest's output buffer holds while users wait for it, and what it has dropped lately."""
    held, limit = domain.get("output_buffered_bytes"), domain.get("output_limit_bytes") or 0
    if held and limit and (domain.get("output_waiting_ns") or 0) >= WAITS:
        packets = domain.get("output_buffered_packets")
        yield f"{packets} packets are held: {100 * held / limit:.0f}% of its output buffer ({format_size(limit)})"
    if repairs := domain.get("output_repairs"):
        yield f"another program changed its tc filter or tap (repairs: {repairs}). Stop that program; see the log"
    age = domain.get("output_dropped_age_ns")
    if age is not None and age < DROPS_SHOWN_FOR:
        dropped = ", ".join(f"{packets} of {name}" for name, packets in domain["output_dropped_of"].items() if packets)
        yield (
            f"its output buffer ({format_size(limit)}) was full {short(age)} ago. Packets dropped so far: {dropped}. "
            "Shorten --interval, or set a larger output-buffer"
        )


def of_disks(domain: dict[str, Any]) -> Iterator[str]:
    """Tell how far a copy of the guest's disks is, and which epoch of them a guest has left here."""
    disks = domain.get("disks") or {}
    if left := disks.get("to_copy_bytes"):  # on the primary
        limit = f" (resync-rate: {format_size(rate)})" if (rate := disks.get("copy_rate")) else ""
        speed = (
            f", at {disks['copied_per_s'] >> 20}MiB/s{limit}: {short(disks['to_copy_ns'])} to go"
            if disks["to_copy_ns"]
            else ""
        )
        yield f"{-(-left >> 20)}MiB of its disks ({format_size(disks['bytes'])}) are still to be copied{speed}"
    found = disks.get("scrub") or {}
    if found.get("differences"):
        yield f"{found['differences']}MiB of the secondary's disks differed from the guest's, and were sent again"
    if found.get("damaged"):
        yield f"{found['damaged']}MiB of that differed once more: look for errors of disks in both kernels' logs"
    if found.get("unreadable"):
        yield f"{found['unreadable']}MiB of its disks cannot be read on one of the hosts: see both kernels' logs"
    copied = disks.get("copied_bytes")
    if copied is not None:
        # The guest writes on meanwhile, and that is copied, too.
        yield f"its disks are being copied: {min(99, 100 * copied // disks['bytes'])}% of {format_size(disks['bytes'])}"
    if disks.get("state") == "inconsistent":
        yield from of_undo_log(disks)
    # Volumes that were handed over are the guest's as long as it runs, and stale once it runs elsewhere.
    kept = ("consistent", "in-use") if domain.get("state") in ("failed", "failover-interrupted") else ("consistent",)
    if disks.get("state") in kept and disks["time"] and domain.get("committed_epoch") is None:
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(disks["time"]))
        yield f"its disks are here as they were at epoch {disks['epoch']}, about {when} UTC"


def of_undo_log(disks: dict[str, Any]) -> Iterator[str]:
    """Report what a forced failover would boot from while a resync is incomplete."""
    if disks.get("undo_log") == "overflowed":
        yield (
            "its disks here are INCONSISTENT until the resync completes, because the undo log has overflowed "
            "(disk-undo-log). A forced failover would boot from a mixture of old and new data"
        )
    elif disks.get("undo_log") == "active":
        state = "the state in which the guest left them on this host"
        if disks["epoch"] and disks["time"]:
            state = f"epoch {disks['epoch']}, {time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(disks['time']))} UTC"
        yield f"a forced failover would roll its disks back to {state}"


def called(domain: dict[str, Any]) -> str:
    return str(domain.get("domain") or domain.get("uuid") or "-")


def short(nanoseconds: float | None) -> str:
    """Format a duration in six columns at most. Two digits are enough."""
    if not nanoseconds:
        return "-" if nanoseconds is None else "0s"
    name, size = next(((name, size) for name, size in UNITS if nanoseconds >= size), UNITS[-1])
    value = max(nanoseconds, 0) / size
    return f"{value:.1f}{name}" if value < 10 and name in ("ms", "s") and value % 1 else f"{int(value)}{name}"


def table(rows: list[tuple[str, ...]], width: int = WIDTH, names: tuple[int, ...] = SHORTENED) -> list[str]:
    """Align the columns within `width`. If they are wider, those of names and addresses are shortened."""
    clean = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*clean, strict=True)]
    while sum(widths) + 2 * (len(widths) - 1) > width:
        widest = max(names, key=lambda column: widths[column])
        if widths[widest] <= LEAST:
            break
        widths[widest] -= 1
    return [
        "  ".join(shortened(cell, width).ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in clean
    ]


def shortened(text: str, width: int) -> str:
    """Leave out the middle of a long name, because names often differ at their ends."""
    if len(text) <= width:
        return text
    end = (width - 2) // 2
    return f"{text[: width - 2 - end]}..{text[-end:]}"


def wrapped(text: str) -> list[str]:
    return textwrap.wrap(printable(text), WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def printable(text: str) -> str:
    """Replace unprintable characters, such as line breaks, by `?`: a peer may have put anything into a name."""
    return "".join(c if c.isprintable() else "?" for c in text)
