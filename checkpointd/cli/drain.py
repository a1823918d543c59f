"""checkpointd drain: move all guests and replicas off a host of the cluster."""

from __future__ import annotations

import argparse

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon import host_config, systemd

DESCRIPTION = """\
Empty a host for maintenance. Each of its guests switches over to its standby, with its connections intact. A third host
then receives the disks while the guests stay protected, and replaces the drained one for one guest at a time. Stopped
guests move too. Run this on any host.

The exit code is 0 once the guests are protected without the host. With two hosts they cannot be: the command names them
first, also with --dry-run.

The host stays drained, also after a reboot. Interrupting this command does not end the drain; `checkpointd undrain`
does. A reboot alone needs no drain, and copies no disks."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("host", nargs="?", help="the host's name")
    which.add_argument(
        "--shutdown",
        action="store_true",
        help="for checkpointd.service: if this host is shutting down, drain it until its next boot. A poweroff drains "
        "it only if another host stays up",
    )
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def run(args: argparse.Namespace) -> int:
    from checkpointd.cluster.local import services
    from checkpointd.cluster.membership import Membership

    if args.shutdown and (Membership.load(args.state_dir) is None or not services.is_shutting_down()):
        return 0  # systemd also runs ExecStop when only the agent is restarted
    with cluster_commands.maintenance(args) as maintenance:
        if args.shutdown and systemd.is_powering_off():
            maintenance.drain_for_poweroff(host_config.run_dir())
        elif args.shutdown:
            maintenance.drain_for_shutdown()
        else:
            maintenance.drain(args.host)
    return 0
