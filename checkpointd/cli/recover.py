"""checkpointd recover: resume a guest that a dead engine left suspended."""

from __future__ import annotations

import argparse

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.hypervisor.factory import choose_backend

DESCRIPTION = """\
Resume a guest that a dead engine left suspended. Run it on the guest's host.

The command undoes the engine's changes to a Xen domain: the ioreq server, the suspend request, the suspend and the
dirty log. It then unblocks the guest's network output, unless a secondary may have a replica. In that case it prints
how to unblock the output. If an NBD server is dead or stopped, the command detaches the replication mirror from the
guest's disks, so that disk writes continue.

It is safe to run at any time. It refuses while an engine is running, and does not touch a guest that `xl save` or
`xl migrate` has suspended.

The guest's supervisor does the same within a second of an engine crash, and the systemd unit repeats it. You need this
command only if both were killed too."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_guest(parser)
    parser.add_argument(
        "--force",
        action="store_true",
        help="kill a running engine first; if none runs, resume the guest without evidence that an engine suspended it",
    )
    arguments.add_run_dir(parser)
    declare(parser, Kind.CHANGE)


def run(args: argparse.Namespace) -> int:
    choose_backend("auto").recover(args.run_dir, arguments.guest_of(args), args.result, force=args.force)
    return 0
