"""checkpointd status: show the guests, their hosts and their health. admin/status.py defines the JSON."""

from __future__ import annotations

import argparse
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.admin.state_directory import require_responsive
from checkpointd.admin.status import LocalFacts, Status, status_of
from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.status_page import page
from checkpointd.cluster.machine.capacity import shortages
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.summary import host_name
from checkpointd.daemon.history import utc
from checkpointd.daemon.states import LEVELS
from checkpointd.daemon.units import SECOND, parse_duration
from checkpointd.util import codec, selector
from checkpointd.util.errors import NoSuchDomainError, ProtectionLostError

MIN_WAIT_POLL: Final = 0.2  # s
WATCH_POLL: Final = 1.0  # s

DESCRIPTION = """\
Show the guests of the cluster, and those in a pair with this host. With GUEST,
show the details. The command also works while etcd or the agent is down.

The exit code is 0 if every guest shown is stopped or at its chosen level, and
nothing prevents a failover. Otherwise it is 1, and the notes give the cause.
The chosen level is mirrored with --mode disks, and otherwise protected.

  protected    the guest serves, and would survive the loss of either host
  mirrored     the loss of its host would cost a reboot, but no confirmed write
  syncing      the guest is being copied to its standby
  unprotected  the guest would not survive the loss of a host
  switching    a failover, a switchover or a boot is in progress
  blocked      the guest does not serve clients
  stopped      the guest was shut down
  unknown      recent evidence from one of its hosts is missing

  MODE       the mode in effect: remus, colo or disks
  LAG        the work that a failover would lose
  PAUSE P99  99th percentile of the time that a checkpoint suspends the guest"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="*", help="show these guests in detail, by name, domain ID or UUID")
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--json", action="store_true", help="print one JSON object")
    output.add_argument("--watch", action="store_true", help="redraw the page every second, until Ctrl-C")
    parser.add_argument(
        "--wait",
        choices=("protected",),
        help="first wait until a guest is protected, or mirrored with --mode disks, and the exit code would be 0",
    )
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        metavar="TIME",
        help="with --wait: exit with code 14 after this time, such as 1m",
    )
    arguments.add_run_dir(parser)
    arguments.add_state_dir(parser)
    declare(parser, Kind.QUERY)


def run(args: argparse.Namespace) -> int:
    with reader(args.run_dir, args.state_dir, args.guest) as read:
        status = _wait(read, args.guest, args.timeout, args.result.progress) if args.wait else read()
        timed_out = args.wait and not _ends_wait(status, args.guest)
        if args.watch and not timed_out and sys.stdout.isatty():
            _watch(read, detailed=bool(args.guest))
    if not (status.guests or status.etcd):
        daemons.check_run_dir(args.run_dir)
    # A secondary that does not respond may have the guest.
    if (missing := _missing(status, args.guest)) and not any(
        each.error for each in status.daemons if each.role == "secondary"
    ):
        raise NoSuchDomainError(f"There is no guest {' or '.join(missing)}. `checkpointd status` lists the guests.")
    args.result.data = codec.encode(status)
    args.result.line("\n".join(page(status, time.time(), detailed=bool(args.guest))))
    if timed_out:
        raise ProtectionLostError("Timed out: not all guests are protected.")
    return int(not status.protected)


@contextmanager
def reader(run_dir: Path, state_dir: Path, selection: Sequence[str] = ()) -> Iterator[Callable[[], Status]]:
    """Yield a function that returns the current status. On a member, each call queries etcd and all agents.

    `selection`: the names, domain IDs or UUIDs of the guests to include; empty: all. Entering the context and calling
    the function raise CheckpointdError if this host's own files are unusable, or reading them hangs.
    """
    require_responsive(state_dir)
    with ExitStack() as stack:
        client = None
        if membership := Membership.load(state_dir):
            from checkpointd.admin.cluster.client import ClusterClient  # late: only a member needs the etcd client

            # No copy of etcd is saved, because that write would block on a frozen file system.
            client = stack.enter_context(ClusterClient(membership, saves_copy=False))

        def read() -> Status:
            require_responsive(state_dir)  # --wait and --watch call this repeatedly
            if client is None:
                return status_of(LocalFacts.read(socket.gethostname(), run_dir, state_dir), None, selection)
            survey = client.survey(members=True)
            require_responsive(state_dir)  # again, because the survey may have taken seconds
            local = LocalFacts.read(host_name(survey.state, client.host), run_dir, state_dir)
            return status_of(local, survey.summary, selection, shortages(survey.state, survey.reports))

        yield read


def _missing(status: Status, selection: Sequence[str]) -> list[str]:
    return [name for name in selection if not any(selector.matches(name, guest) for guest in status.guests)]


def _ends_wait(status: Status, selection: Sequence[str]) -> bool:
    """Return whether `--wait protected` can end: `status` would exit with code 0, every selected guest exists, and at
    least one guest runs. The last condition keeps the command waiting while the first primary starts.
    """
    started = any(guest.state in LEVELS for guest in status.guests) and not _missing(status, selection)
    return started and status.protected


def _wait(
    read: Callable[[], Status], selection: Sequence[str], timeout: int | None, progress: Callable[[str], None]
) -> Status:
    """Poll the status until the guests are protected or `timeout` (ns) expires, and return the last status."""
    deadline = None if timeout is None else time.monotonic() + timeout / SECOND
    while True:
        began = time.monotonic()
        status = read()
        now = time.monotonic()
        if _ends_wait(status, selection) or (deadline is not None and now >= deadline):
            return status
        if failing := next((guest for guest in status.guests if guest.last_failure), None):
            progress(f"{failing.name}: {failing.activity}")
        time.sleep(max(MIN_WAIT_POLL, now - began))  # so that slow hosts are queried less often


def _watch(read: Callable[[], Status], *, detailed: bool) -> None:
    """Redraw the status page periodically with the result of `read`, until interrupted (--watch)."""
    print("\x1b[?1049h\x1b[?25l", end="")  # alternate screen, no cursor
    try:
        while True:
            status, now, height = read(), time.time(), shutil.get_terminal_size().lines
            lines = [f"Time:   {utc(now)}", *page(status, now, detailed=detailed)]
            if len(lines) > height:
                lines[height - 1 :] = [f"{len(lines) - height + 1} more lines: see `checkpointd status`"]
            # Each line is erased just before it is written, so that the screen does not flicker.
            print("\x1b[H\x1b[K" + "\n\x1b[K".join(lines) + "\n\x1b[J" * (len(lines) < height), end="", flush=True)
            time.sleep(WATCH_POLL)
    finally:
        print("\x1b[?25h\x1b[?1049l", end="", flush=True)
