"""checkpointd undrain: let a drained host be a standby again."""

from __future__ import annotations

import argparse

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon.waiting import Deadline

DESCRIPTION = """\
Let a drained host be a standby again. Unprotected guests are copied to it, and the rest of an incomplete drain is
cancelled. Run this on any host.

With --return-guests, the guests that its drain or its reboot has moved away switch over to it, one at a time."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("host", help="the host's name")
    parser.add_argument("--return-guests", action="store_true", help="move its former guests back to it")
    parser.add_argument("--wait", action="store_true", help="wait until all guests are protected")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    from checkpointd.admin.switchover import return_guests

    deadline = Deadline(args.timeout)
    with cluster_commands.maintenance(args) as maintenance:
        if args.return_guests:
            return_guests(maintenance, args.host, args.result, deadline)
        else:
            maintenance.undrain(args.host)
        if args.wait:
            maintenance.await_all_protected()
    return 0
