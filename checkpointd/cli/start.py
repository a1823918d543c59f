"""checkpointd start: boot a stopped guest of the cluster."""

from __future__ import annotations

import argparse

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare

DESCRIPTION = """\
Boot a guest of the cluster that was shut down or destroyed, and wait until it is protected. It boots from its disks on
its host. If that is down, it boots on its standby, which has the same disks. If the boot fails, it stays stopped. Run
this on any host.

The guest boots from its stored definition. To apply an edited xl file, use `checkpointd configure`."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", help="the guest's name or UUID")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    with cluster_commands.lifecycle(args) as lifecycle:
        lifecycle.start(args.guest)
    return 0
