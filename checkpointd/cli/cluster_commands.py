"""What the commands that change a cluster share: their options and their connection."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from checkpointd.cli import arguments
from checkpointd.daemon.units import parse_duration
from checkpointd.daemon.waiting import Deadline

if TYPE_CHECKING:
    from checkpointd.admin.cluster.guest_commands import Operations


def add_arguments(parser: argparse.ArgumentParser, default_timeout: str = "no limit") -> None:
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        metavar="TIME",
        help=f"stop waiting after this time, and exit with code 14; the daemons continue (default: {default_timeout})",
    )
    arguments.add_state_dir(parser)


@contextmanager
def operations(args: argparse.Namespace) -> Iterator[Operations]:
    """Connect to the cluster for one command. Raises UsageError if this host is not a member."""
    from checkpointd.cluster.membership import Membership

    membership = Membership.require(args.state_dir)
    # Imported late, because only a member needs the etcd client.
    from checkpointd.admin.cluster.client import ClusterClient
    from checkpointd.admin.cluster.guest_commands import Operations
    from checkpointd.cluster.store import COMMAND_PATIENCE

    with ClusterClient(membership, patience=COMMAND_PATIENCE) as client:
        yield Operations(client, args.result, Deadline(args.timeout))
