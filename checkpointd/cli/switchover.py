"""checkpointd switchover: move a running guest to its standby host."""

from __future__ import annotations

import argparse
from pathlib import Path

from checkpointd.admin import switchover
from checkpointd.cli import arguments, cluster_commands
from checkpointd.cluster.membership import Membership
from checkpointd.ha.store import OwnershipStore, has_primary
from checkpointd.util import selector
from checkpointd.util.domain_info import ArbiterKind

DESCRIPTION = """\
Move a protected guest to the host that has its replica, with its memory, its disks and its open connections.

The guest is paused for one checkpoint and for its start on the other host. No fence is needed. If the other host cannot
start the guest, it keeps running where it is. Interrupting this command does not interrupt the switchover.

In a cluster, run it on any host. If --to is not the standby, the guest is first copied there. The command returns when
the guest is protected again, or cannot be.

In a pair, run it on the guest's host. The primary then exits, and the command prints how to protect the guest in the
reverse direction."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", metavar="GUEST", help="the guest's name or UUID")
    parser.add_argument("--to", metavar="HOST", help="the host to move it to (default: its standby)")
    arguments.add_run_dir(parser)
    cluster_commands.add_arguments(parser, "in a cluster, no limit")


def run(args: argparse.Namespace) -> int:
    if not Membership.load(args.state_dir):  # the daemons may have been started with another --state-dir
        args.state_dir = switchover.state_dir_of(args.run_dir, args.guest) or args.state_dir
    if Membership.load(args.state_dir) and not _is_in_pair(args.state_dir, args.guest):
        with cluster_commands.operations(args) as operations:
            operations.switchover(args.guest, args.to)
    else:
        print(switchover.switchover(args.run_dir, args.guest, args.to))
    return 0


def _is_in_pair(state_dir: Path, guest: str) -> bool:
    """Return whether a primary on this host protects the guest outside the cluster."""
    records = (record for store in OwnershipStore.all_in(state_dir) for record in store.records())
    return any(
        selector.matches(guest, each) and each.arbiter is ArbiterKind.PAIR and has_primary(state_dir, each.uuid)
        for each in records
    )
