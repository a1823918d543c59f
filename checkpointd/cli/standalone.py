"""checkpointd standalone: let a guest continue or boot on this host without its peer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.admin import daemons, overrides
from checkpointd.cli import arguments
from checkpointd.daemon.units import SECOND
from checkpointd.util.errors import OwnershipError

if TYPE_CHECKING:
    import argparse

    from checkpointd.admin.daemons import Daemon, Guest

DESCRIPTION = """\
Let a guest continue or boot on this host without its peer. Run it on the guest's own host.

If the guest runs and its output is blocked, the output is released, and the guest continues unprotected. If the start
gate refuses the guest, this host becomes its owner, and you boot it.

MAKE SURE THAT THE OTHER HOST IS OFF, or does not run the guest: otherwise both copies change, which is a split brain.
The command queries the secondary there, and is refused if that runs the guest or has a replica of it. It prints what it
has verified, what it could not verify, and the age of the data."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_override(parser, "confirm that the other host neither runs nor will start the guest")


def run(args: argparse.Namespace) -> int:
    arguments.require_force(args)
    if primary := daemons.serving(args.run_dir, "primary", args.guest):
        print(_continue(*primary))
        return 0
    guest = overrides.find(args.state_dir, args.guest, args.namespace, lambda guest: not guest.is_standby)
    standby = daemons.serving(args.run_dir, "secondary", guest.record.uuid)
    if guest.is_standby and standby and standby[1]["state"] not in daemons.OVER:
        raise OwnershipError(
            f"This host is the standby of {guest.quoted}, so nothing is changed. To start the guest from the replica, "
            f"run `checkpointd failover {guest.quoted} --force`"
        )
    print(overrides.standalone(guest, args.run_dir))
    return 0


def _continue(daemon: Daemon, guest: Guest) -> overrides.OverrideReport:
    """Have the running primary continue without its secondary."""
    if not guest["confirmable"]:
        raise OwnershipError(
            f"The primary of {guest['domain']} does not wait for a lost secondary (state {guest['state']}), so nothing "
            "is changed. To end the protection, stop the primary"
        )
    idle_ns = daemons.order(daemon, "standalone", guest=guest["uuid"])
    period = f"for {idle_ns // SECOND} s" if idle_ns else "since this primary was started"
    return overrides.OverrideReport(
        f"{guest['domain']} continues here, unprotected until a secondary is reachable again",
        "that of the running guest",
        [f"no message has arrived from the secondary at {guest['peer']} {period}"],
        [overrides.peer_is_off(guest["peer"])],
    )
