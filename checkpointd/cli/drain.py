"""checkpointd drain: move all guests and replicas off a host of the cluster."""

from __future__ import annotations

import argparse
from typing import Final

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon.units import format_duration, parse_duration

SHUTDOWN_TIMEOUT: Final = parse_duration("5m")  # ns; a guest may first need a copy to a new standby

DESCRIPTION = """\
Empty a host for maintenance. Each of its guests switches over to its standby, with its connections intact. Guests of
which it is the standby get another one, or run unprotected if there is none. Stopped guests stay. Run this on any host.

The host stays drained, also after a reboot, until `checkpointd undrain`. The exit code is 0 once it is empty."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("host", nargs="?", help="the host's name")
    which.add_argument(
        "--shutdown",
        action="store_true",
        help="for checkpointd.service: if this host is shutting down, drain it until its next boot",
    )
    cluster_commands.add_arguments(parser, f"no limit; {format_duration(SHUTDOWN_TIMEOUT)} with --shutdown")
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    from checkpointd.cluster.local import services
    from checkpointd.cluster.membership import Membership

    if args.shutdown:  # systemd also runs ExecStop when only the agent is restarted
        if Membership.load(args.state_dir) is None or not services.is_shutting_down():
            return 0
        args.timeout = args.timeout or SHUTDOWN_TIMEOUT
    with cluster_commands.operations(args) as operations:
        if args.shutdown:
            operations.drain_for_shutdown()
        else:
            operations.drain(args.host)
    return 0
