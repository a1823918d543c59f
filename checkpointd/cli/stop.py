"""checkpointd stop: shut down a guest of the cluster."""

from __future__ import annotations

import argparse

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare

DESCRIPTION = """\
Shut down a guest of the cluster cleanly. It is protected until it is off, so its standby receives all its disk writes.
It stays stopped until `checkpointd start`, also if its host reboots. Run this on any host.

The cluster keeps two copies of its disks, and `drain` moves them. `xl create` is refused.

If the guest still runs after 10 minutes, the request is cancelled."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", help="the guest's name or UUID")
    parser.add_argument("--force", action="store_true", help="destroy the guest, which loses its unsaved data")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    with cluster_commands.lifecycle(args) as lifecycle:
        lifecycle.stop(args.guest, force=args.force)
    return 0
