"""checkpointd recover: resume a guest that a dead engine left suspended."""

from __future__ import annotations

import argparse

from checkpointd.cli import arguments
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate
from checkpointd.hypervisor.xen.core import versions
from checkpointd.util.errors import UsageError

DESCRIPTION = """\
Resume a guest that a dead engine left suspended.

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
        help="kill a running engine first, and resume the guest even without evidence that an engine suspended it",
    )
    parser.add_argument(
        "--hypervisor", choices=("auto", "embedded", "xen"), default="auto", help="the engine's hypervisor"
    )
    arguments.add_run_dir(parser)


def run(args: argparse.Namespace) -> int:
    if args.hypervisor == "embedded" or (args.hypervisor == "auto" and not versions.is_dom0()):
        print("Nothing to recover: the host process of an embedded guest resumes it automatically.")
        return 0
    from checkpointd.devices.block.nbd_server import detach_unserved
    from checkpointd.hypervisor.xen.recovery import engine_state, unplug
    from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps, recover

    for message in detach_unserved(args.run_dir):
        print(message)
    key = locate(arguments.guest_of(args), lambda: choose_hypervisor("xen", args.run_dir, "").domains())
    which = key._asdict()
    domids = sorted({*engine_state.find(args.run_dir, **which), *unplug.find(args.run_dir, **which)})
    if args.force and not domids:
        if key.domid is None:
            raise UsageError("No engine state names this guest, so --force needs --domid. Find it with `xl list`.")
        domids = [key.domid]
    if not domids:
        print("Nothing to recover: no engine has left any state for this guest.")
        return 0
    for domid in domids:
        ops = XenDomainOps()
        done = recover(args.run_dir, domid, ops, force=args.force)
        with engine_state.DomainLock(args.run_dir, domid):
            output = unplug.describe(unplug.unplug_if_allowed(args.run_dir, domid, ops), arguments.guest_of(args))
        print(f"Domain {domid}: {', '.join(done) or 'nothing to recover'}.", *filter(None, [output]))
    return 0
