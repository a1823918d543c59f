"""checkpointd discard: resolve a split brain, by allowing this host's copy of a guest to be overwritten."""

from __future__ import annotations

import argparse

from checkpointd.admin import ownership_commands
from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.util.domain_info import ArbiterKind

DESCRIPTION = """\
Discard this host's copy of a guest: its disks here, and any replica of its memory. Run it on the host that loses a
split brain, after you have stopped the guest there and saved what you need from its volumes.

The command lists what will be lost, and on a terminal asks you to type the guest's name. Afterwards the guest does not
start here, and the next `checkpointd primary` on the other host overwrites the volumes. Until then their content is
unchanged, and `checkpointd standalone GUEST --force` makes them bootable again. The consent is used once, and is
void for a volume that is replaced or written to before then."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_override(parser)
    arguments.add_yes(parser)
    declare(parser, Kind.CHANGE)


def run(args: argparse.Namespace) -> int:
    plan = ownership_commands.plan_discard(args.run_dir, args.state_dir, args.guest, args.namespace)
    quoted, name = plan.guest.quoted, plan.guest.record.display_name
    args.result.line("\n  ".join([f"Discarding {quoted} on this host loses:", *(plan.losses or ["no data"])]))
    if plan.may_be_only_copy:
        args.result.line("This host owns the guest, and no split brain is known: THIS MAY BE ITS ONLY CURRENT COPY.")
    arguments.confirm(args, name, "Nothing was discarded")
    args.result.changed = plan.execute()
    wake_agent(args.run_dir)  # `cluster rebuild` uses its report
    if plan.guest.record.arbiter is ArbiterKind.CLUSTER:
        then = "The agents may now overwrite its volumes."
        if plan.guest.record.is_owner:
            then = (
                f"If another host owns it too, run `checkpointd cluster rebuild`. Otherwise run `checkpointd failover "
                f"{quoted} --force` on the host that has its disks."
            )
    else:
        then = (
            f"To protect it, run `checkpointd primary {quoted}` on the other host, or in a cluster `checkpointd "
            f"protect {quoted}`."
        )
    if plan.guest.record.volumes:
        args.result.line("The next sync or purge destroys the data, unless a volume changes before then.")
    args.result.line(f"Discarded {quoted} on this host. {then}")
    return 0
