"""checkpointd unprotect: take a guest out of the cluster."""

from __future__ import annotations

import argparse

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare

DESCRIPTION = """\
Take a guest out of the cluster. It keeps running on its host, without checkpoints. The cluster no longer boots, moves
or protects it. Run this on any host.

The replicas of its disks are kept, so a later `checkpointd protect` sends only the changes."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", help="the guest's name or UUID")
    parser.add_argument("--purge", action="store_true", help="DELETE the guest's replica volumes on all other hosts")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    with cluster_commands.operations(args) as operations:
        operations.unprotect(args.guest, purge=args.purge)
    return 0
