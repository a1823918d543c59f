"""checkpointd configure: change the memory, disks or networks of a guest of the cluster."""

from __future__ import annotations

import argparse
from pathlib import Path

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon.units import parse_size
from checkpointd.util.definition import Edit
from checkpointd.util.errors import UsageError

DESCRIPTION = """\
Change the definition from which the cluster boots a guest: its memory, disks, networks or any other setting. For a Xen
guest, edit its xl configuration, and pass that file. Run this on any host that has the file.

The owner and the standby check the definition before the guest is touched. The volume of an added disk must exist on
the owner, and is created on the standby. The volumes of a removed disk are kept. If the new domain cannot be created,
the guest boots with its previous definition. --dry-run lists the changes, and omits the standby's check."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", help="the guest's name or UUID")
    parser.add_argument("file", nargs="?", type=Path, help="a Xen guest's xl configuration")
    parser.add_argument("--restart", action="store_true", help="if the guest runs, shut it down and boot it again")
    embedded = parser.add_argument_group("embedded guests")
    embedded.add_argument("--memory", type=parse_size, metavar="SIZE", help="memory size")
    embedded.add_argument("--disk", type=_disk_size, metavar="SIZE", help="add or grow the disk; `none` removes it")
    embedded.add_argument("--listen", metavar="HOST:PORT", help="UDP address")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, dry_run=True)


def _disk_size(text: str) -> int:
    return 0 if text == "none" else parse_size(text)


def run(args: argparse.Namespace) -> int:
    edit = Edit(memory=args.memory, disk=args.disk, listen=args.listen)
    if (edit == Edit()) == (args.file is None):
        raise UsageError("Pass either an xl configuration file, or --memory, --disk or --listen for an embedded guest.")
    if args.file:
        try:
            edit = Edit(xl_config=args.file.read_text(encoding="utf-8", errors="replace"))
        except OSError as error:
            raise UsageError(f"Cannot read {args.file}: {error.strerror}. Pass a file on this host.") from error
    with cluster_commands.lifecycle(args) as lifecycle:
        lifecycle.configure(args.guest, edit, restart=args.restart)
    return 0
