"""What the commands that change a cluster share: their options, their connection and their output."""

from __future__ import annotations

import argparse
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from checkpointd.cli import arguments
from checkpointd.cli.stdio import printable
from checkpointd.daemon.units import parse_duration
from checkpointd.daemon.waiting import Deadline

if TYPE_CHECKING:
    from checkpointd.admin.cluster.guest_commands import Operations

LOG_PROGRESS_EVERY: Final = 5.0  # s between two lines of progress if the output is no terminal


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

    console = Console()
    with ClusterClient(membership, patience=COMMAND_PATIENCE) as client:
        try:
            yield Operations(client, console, Deadline(args.timeout))
        finally:
            console.erase()


class Console:
    """Prints results, and progress: on a terminal in one line that is overwritten, otherwise every few seconds."""

    def __init__(self) -> None:
        self._terminal = sys.stdout.isatty()
        self._shown = ""
        self._logged_at = time.monotonic()

    def line(self, text: str) -> None:
        self.erase()
        print(printable(text), flush=True)

    def progress(self, text: str) -> None:
        if text == self._shown:
            return
        if self._terminal:
            print(f"\r{printable(text)[: shutil.get_terminal_size().columns - 1]}\x1b[K", end="", flush=True)
            self._shown = text
        elif time.monotonic() - self._logged_at >= LOG_PROGRESS_EVERY:
            print(printable(text), flush=True)
            self._shown, self._logged_at = text, time.monotonic()

    def erase(self) -> None:
        """Remove the line of progress from the terminal."""
        if self._terminal and self._shown:
            print("\r\x1b[K", end="", flush=True)
        self._shown = ""
