"""checkpointd top: show the guests of this machine on one screen, anew each second."""

from __future__ import annotations

import shutil
import socket
import sys
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from checkpointd.cli import arguments
from checkpointd.cli.status import called, printable, short, table
from checkpointd.daemon import client as fleet
from checkpointd.daemon.units import SECOND

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator

    from checkpointd.daemon.client import Daemon, Guest

WIDTH: Final = 80  # columns
SHOW_EVERY: Final = 1.0  # s

DESCRIPTION = """\
Show the guests of this machine on one screen, anew each second, until Ctrl-C. Guests in trouble come first.

  LAG      the age of the last epoch that the secondary has: what a failover would lose of the guest's work
  EVERY    the interval between two epochs
  PAUSE    how long the guest stands still for an epoch: the median, and 99 of 100 epochs (P99)
  HELD     how much of the guest's output waits for its epoch, and how long the oldest has waited (WAITS)
  DISKS    how much of the guest's disks is copied, or the state of their replica
  JOURNAL  how full the journal is, through which epochs reach the replica of the disks"""

NAMES: Final = ("GUEST", "STANDBY FOR", "FROM")  # columns that are shortened where there is no room
Columns = dict[str, "Callable[[Guest, float], str]"]  # the head of each column, and what stands in it


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="*", help="show only these guests, by name or UUID")
    arguments.add_run_dir(parser)


def run(args: argparse.Namespace) -> int:
    def look() -> str:
        daemons = fleet.only(args.guest, fleet.gather(args.run_dir))
        held = fleet.held_alone(args.run_dir, daemons)
        height = shutil.get_terminal_size((WIDTH, 24)).lines
        return "\n".join(screen(daemons, held, socket.gethostname(), time.time(), height))

    if not sys.stdout.isatty():
        print(look())
        return 0
    with _whole_terminal():
        while True:
            # Each line is written over the one before, and its rest is erased, so that nothing flickers.
            print("\x1b[H" + look().replace("\n", "\x1b[K\n") + "\x1b[J", end="", flush=True)
            time.sleep(SHOW_EVERY)


@contextmanager
def _whole_terminal() -> Iterator[None]:
    """Use the terminal's second screen, without a cursor, and bring the first one back at the end."""
    print("\x1b[?1049h\x1b[?25l", end="")
    try:
        yield
    finally:
        print("\x1b[?25h\x1b[?1049l", end="", flush=True)


# -------------------------------------------------------------------- what is shown


def screen(daemons: list[Daemon], held: list[Guest], host: str, now: float, height: int) -> list[str]:
    """Format one screen of at most `height` lines: guests that are protected here, those that this host stands by for,
    and what is wrong. `held`: guests that held_alone() has found. `now`: s since 1970. Pure.
    """
    protected = fleet.with_engine(daemons)
    here = [{**guest, "state": "no engine", "trouble": "its users get no answers"} for guest in held]
    there: list[Guest] = []
    for daemon in daemons:
        for guest in daemon["domains"]:
            if guest.get("state") in fleet.OVER:
                continue
            alone = guest.get("state") == "active" and guest.get("uuid") not in protected
            trouble = guest.get("not_ready") or ("it runs here, and is not protected" if alone else "")
            (here if daemon["role"] == "primary" else there).append({**guest, "trouble": trouble})
    guests = here + there
    notes = [str(daemon["trouble"]) for daemon in daemons if daemon["trouble"]]
    notes += [f"{called(guest)}: {guest['trouble']}" for guest in guests if guest["trouble"]]
    well = sum(not guest["trouble"] for guest in guests)
    clock = time.strftime("%H:%M:%S UTC", time.gmtime(now))

    lines = [*_part(HERE, here, now), *_part(THERE, there, now)]
    if notes:
        lines += ["", *(_cut(printable(note)) for note in notes)]
    if not lines:
        lines = ["", "no daemon protects a guest here, or stands by for one"]
    room = height - 1
    if len(lines) > room:
        lines[room - 1 :] = [f"{len(lines) - room + 1} more lines: see `checkpointd status`"]
    summary = f"{well} of {len(guests)} guests are well" if guests else "no guests"
    return [_cut(f"{clock}  {summary}  {printable(host)}"), *lines]


def _part(columns: Columns, guests: list[Guest], now: float) -> list[str]:
    """Format the table of some guests, those in trouble first."""
    if not guests:
        return []
    guests = sorted(guests, key=lambda guest: (not guest["trouble"], called(guest)))
    rows = [tuple(columns), *(tuple(cell(guest, now) for cell in columns.values()) for guest in guests)]
    names = tuple(number for number, head in enumerate(columns) if head in NAMES)
    return ["", *table(rows, WIDTH, names)]


def _cut(text: str) -> str:
    return text if len(text) <= WIDTH else f"{text[: WIDTH - 2]}.."


def _age(guest: Guest, now: float) -> str:
    since = guest.get("since")
    return "-" if since is None else short(max(int(now - since), 0) * SECOND)


def _time(field: str) -> Callable[[Guest, float], str]:
    return lambda guest, now: short(guest.get(field))


def _size(nbytes: int | None) -> str:
    """Format a size in five columns at most."""
    if nbytes is None:
        return "-"
    for unit in ("B", "K", "M", "G"):
        if nbytes < 1000:
            return f"{nbytes}{unit}"
        nbytes = -(-nbytes >> 10)
    return f"{nbytes}T"


def _copied(guest: Guest, now: float) -> str:
    """Tell how far a copy of the guest's disks is. Otherwise, what they are."""
    disks: dict[str, Any] = guest.get("disks") or {}
    whole = disks.get("bytes") or 0
    copied = whole - disks["to_copy_bytes"] if "to_copy_bytes" in disks else disks.get("copied_bytes")
    if whole and copied is not None and copied < whole:
        left = f" {short(disks['to_copy_ns'])}" if disks.get("to_copy_ns") else ""
        return f"{100 * copied // whole}%{left}"
    return str(disks.get("state") or "consistent") if disks else "-"


def _journal(guest: Guest, now: float) -> str:
    used = (guest.get("disks") or {}).get("journal_used")
    return "-" if used is None else f"{100 * used:.0f}%"


_COMMON: Final[Columns] = {
    "STATE": lambda guest, now: str(guest.get("state") or "-"),
    "FOR": _age,
    "LAG": _time("epoch_age_ns"),
    "EVERY": _time("interval_ns"),
}
HERE: Final[Columns] = {
    "GUEST": lambda guest, now: called(guest),
    **_COMMON,
    "PAUSE": _time("pause_p50_ns"),
    "P99": _time("pause_p99_ns"),
    "HELD": lambda guest, now: _size(guest.get("output_held_bytes")),
    "WAITS": _time("output_waiting_ns"),
    "DISKS": _copied,
}
THERE: Final[Columns] = {
    "STANDBY FOR": lambda guest, now: called(guest),
    **_COMMON,
    "FROM": lambda guest, now: str(guest.get("peer") or "-"),
    "DISKS": _copied,
    "JOURNAL": _journal,
}
