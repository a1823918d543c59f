"""checkpointd failover: start a guest from its replica on this host, where no fence can prove that its host is off."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from checkpointd.admin import daemons, overrides
from checkpointd.cli import arguments
from checkpointd.daemon.units import SECOND
from checkpointd.util.errors import OwnershipError

if TYPE_CHECKING:
    import argparse

    from checkpointd.admin.daemons import Daemon, Guest

DESCRIPTION = """\
Start a guest from its replica on this host, without a fence. Run it on the standby's host.

If the secondary has a replica of the guest's memory, the guest resumes from the last acknowledged epoch. This is needed
when the fence has failed or is not configured. If only the replica of its disks is left, this host becomes their owner,
and you boot the guest. That also moves a guest that was shut down while it was protected.

MAKE SURE THAT THE GUEST DOES NOT RUN ON ITS OLD HOST: this command cannot verify it. It is refused while heartbeats
arrive from there. It prints what it has verified, what it could not verify, and the age of the data."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_override(parser, "confirm that the guest does not run on its old host")


def run(args: argparse.Namespace) -> int:
    arguments.require_force(args)
    standby = daemons.serving(args.run_dir, "secondary", args.guest)
    if standby and standby[1]["confirmable"]:
        print(_resume(*standby))
        return 0
    guest = overrides.find(args.state_dir, args.guest, args.namespace, lambda guest: guest.is_standby)
    if standby and not guest.is_standby and guest.record.promoted and standby[1]["state"] not in daemons.OVER:
        raise OwnershipError(
            f"This host has already taken {guest.quoted} over (state {standby[1]['state']}), so nothing is changed. If "
            "the guest does not run, `checkpointd status` shows why"
        )
    if not guest.is_standby:
        raise OwnershipError(
            f"This host has no replica of {guest.quoted}, so nothing is changed. To start the guest from its own disks "
            f"here, run `checkpointd standalone {guest.quoted} --force`"
        )
    if standby:
        reason = "an operator starts the guest from its disks"
        daemons.order(standby[0], "release", guest=guest.record.uuid, reason=reason, replica=False)
    print(overrides.promote_disks(guest))
    return 0


def _resume(daemon: Daemon, guest: Guest) -> overrides.OverrideReport:
    """Have the secondary resume the guest from the replica of its memory."""
    now = time.time()
    daemons.order(daemon, "failover", guest=guest["uuid"])
    acked = None if guest["epoch_age_ns"] is None else now - guest["epoch_age_ns"] / SECOND
    report = overrides.OverrideReport(
        f"{guest['domain']} is being started here. `checkpointd status` shows when it runs",
        f"memory and disks of epoch {guest['committed_epoch']}, {overrides.age(acked)}",
        [f"no heartbeat has arrived from {guest['peer']} for {(guest['silent_ns'] or 0) // SECOND} s"],
        [overrides.peer_is_off(guest["peer"])],
    )
    if guest["suspect"]:
        report.unverified.append(f"that the replica is correct: {guest['suspect']}")
    return report
