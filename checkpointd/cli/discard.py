"""checkpointd discard: resolve a split brain, by allowing this host's copy of a guest to be overwritten."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from checkpointd.admin import daemons, overrides
from checkpointd.cli import arguments
from checkpointd.ha.ownership import Side
from checkpointd.util.errors import OwnershipError, UsageError

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Discard this host's copy of a guest: its disks here, and any replica of its memory. Run it on the host that loses a
split brain, after you have stopped the guest there and saved what you need from its volumes.

The command lists what will be lost, and on a terminal asks you to type the guest's name. Afterwards the guest does not
start here, and the next `checkpointd primary` on the other host overwrites the volumes. Until then their content is
unchanged, and `checkpointd standalone GUEST --force` makes them bootable again."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_override(parser)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation on a terminal")


def run(args: argparse.Namespace) -> int:
    # No copy is preferred: on a machine that is both hosts, the operator has to name the loser.
    guest = overrides.find(args.state_dir, args.guest, args.namespace, lambda guest: False)
    record = guest.record
    if running := guest.running(args.run_dir):
        raise OwnershipError(
            f"{guest.quoted} is domain {running[1].domid} on this host, so nothing is discarded. Shut it down or "
            "destroy it first"
        )
    # The secondary of this machine may stand by in another namespace than that of this record.
    standby = daemons.serving(args.run_dir, "secondary", record.uuid)
    if standby and standby[1]["host_dir"] != str(guest.records.host_dir.absolute()):
        standby = None
    losses = overrides.losses(guest)
    if standby and record.secondary is Side.LOCAL and standby[1]["committed_epoch"] is not None:
        losses.append(f"the replica of its memory, epoch {standby[1]['committed_epoch']}")
    print(f"Discarding {guest.quoted} on this host loses:", *(losses or ["no data"]), sep="\n  ", flush=True)
    if record.owner is Side.LOCAL and not record.conflict:
        print("This host owns the guest, and no split brain is known: THIS MAY BE ITS ONLY CURRENT COPY.", flush=True)
    if (
        sys.stdin.isatty()
        and not args.yes
        and _answer(f"Type {record.display_name} to confirm: ") != record.display_name
    ):
        raise UsageError("Not confirmed, so nothing is discarded")
    if standby:
        daemons.order(standby[0], "release", guest=record.uuid, reason="an operator has discarded it", replica=True)
    overrides.discard(guest)
    print(f"{guest.quoted} is discarded here. Protect it from its other host: `checkpointd primary`")
    return 0


def _answer(prompt: str) -> str:
    try:
        return input(prompt).strip()
    except EOFError:
        return ""
