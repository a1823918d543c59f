"""checkpointd switchover: move a guest to its standby host."""

from __future__ import annotations

import argparse

from checkpointd.admin import switchover
from checkpointd.cli import arguments, cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon.units import format_duration

DESCRIPTION = """\
Move a protected guest to the host that has its replica, with its memory, its disks and its open connections.

The guest is paused for one checkpoint and for its start on the other host. No fence is needed. If the other host cannot
start the guest, it keeps running where it is. Interrupting this command does not interrupt the switchover.

A mirrored guest moves live too: its memory is synced first. If its type excludes that, the move costs a reboot, and the
command reports that before it changes anything.

In a cluster, run it on any host. If --to is not the standby, it first receives the disks, while the guest stays
protected. The command returns when the guest is protected again, or cannot be. Repeat it to wait for a move that is in
progress. To cancel that move, give the guest's present host as --to.

In a pair, run it on the guest's host. The primary then exits, and the command prints how to protect the guest in the
reverse direction.

A stopped guest moves too, and stays stopped. In a pair, the command itself then sends the regions that differ, so it
also works on a host that cannot start the guest. There --to is an address, as for `primary --secondary`."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", metavar="GUEST", help="the guest's name or UUID")
    parser.add_argument("--to", metavar="HOST", help="the host to move it to (default: its standby)")
    arguments.add_run_dir(parser)
    cluster_commands.add_arguments(
        parser, f"{format_duration(switchover.PAIR_TIMEOUT)}; in a cluster or for a stopped guest, no limit"
    )
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    switchover.switchover(args.run_dir, args.state_dir, args.guest, args.to, args.result, args.timeout)
    return 0
