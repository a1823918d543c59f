"""checkpointd undrain: let a drained host be a standby again."""

from __future__ import annotations

import argparse

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare

DESCRIPTION = """\
Let a drained host be a standby again. Unprotected guests are copied to it. No guest moves back by itself: use
`checkpointd switchover`. Run this on any host."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("host", help="the host's name")
    parser.add_argument("--wait", action="store_true", help="wait until all guests are protected")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    with cluster_commands.operations(args) as operations:
        operations.undrain(args.host, wait=args.wait)
    return 0
