"""The options and the connection to the cluster that all commands which change a cluster share."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, TypeVar

from checkpointd.cli import arguments
from checkpointd.daemon.units import parse_duration
from checkpointd.daemon.waiting import Deadline

if TYPE_CHECKING:
    from checkpointd.admin.cluster.guest_commands import Operations
    from checkpointd.admin.cluster.lifecycle_commands import Lifecycle
    from checkpointd.admin.cluster.maintenance import Maintenance
    from checkpointd.admin.cluster.procedure import Procedure

_Procedure = TypeVar("_Procedure", bound="Procedure")


def add_arguments(parser: argparse.ArgumentParser, default_timeout: str = "no limit") -> None:
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        metavar="TIME",
        help=f"stop waiting after this time, and exit with code 14; the daemons continue (default: {default_timeout})",
    )
    arguments.add_state_dir(parser)


def operations(args: argparse.Namespace) -> AbstractContextManager[Operations]:
    """Return a context manager that connects to the cluster, for `protect` and `unprotect`."""
    from checkpointd.admin.cluster.guest_commands import Operations

    return _connected(args, Operations)


def maintenance(args: argparse.Namespace) -> AbstractContextManager[Maintenance]:
    """Return a context manager that connects to the cluster, for `drain` and `undrain`."""
    from checkpointd.admin.cluster.maintenance import Maintenance

    return _connected(args, Maintenance)


def lifecycle(args: argparse.Namespace) -> AbstractContextManager[Lifecycle]:
    """Return a context manager that connects to the cluster, for the commands that start, stop or configure guests."""
    from checkpointd.admin.cluster.lifecycle_commands import Lifecycle

    return _connected(args, Lifecycle)


@contextmanager
def _connected(args: argparse.Namespace, kind: type[_Procedure]) -> Iterator[_Procedure]:
    """Yield an instance of `kind` that is connected to the cluster. Raises UsageError if this host is not a member."""
    from checkpointd.cluster.membership import Membership

    membership = Membership.require(args.state_dir)
    from checkpointd.admin.cluster.client import ClusterClient
    from checkpointd.cluster.store import COMMAND_PATIENCE

    with (
        ClusterClient(membership, patience=COMMAND_PATIENCE) as client,
        kind(client, args.result, Deadline(args.timeout)) as procedure,
    ):
        yield procedure
