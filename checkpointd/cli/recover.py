"""checkpointd recover: let a guest go on that a dead engine has left suspended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.cli import arguments
from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate
from checkpointd.hypervisor.xen import versions
from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Let a guest go on that a dead engine has left suspended.

The command undoes what an engine does to a Xen domain: its ioreq server, its request to suspend, the suspend, the
dirty log. Then it opens the guest's output, if no standby can have a replica of the guest. Otherwise the output stays
shut, and the command says what lets it go on.

If the process that records writes to the guest's disks is dead as well, the guest goes on without it.

It is safe to run at any time. It refuses while an engine lives, does nothing where nothing is left, and does not touch
a guest that `xl save` or `xl migrate` has suspended.

The watcher beside each engine does the same within a second of the engine's death, and the systemd unit does it once
more. You need the command only if both were killed as well."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_guest(parser)
    parser.add_argument(
        "--force",
        action="store_true",
        help="kill a living engine first, and resume the guest even if nothing shows that an engine suspended it",
    )
    parser.add_argument("--hypervisor", choices=("auto", "embedded", "xen"), default="auto", help="that of the engine")
    arguments.add_untested_xen(parser)
    arguments.add_run_dir(parser)


def run(args: argparse.Namespace) -> int:
    if args.hypervisor == "embedded" or (args.hypervisor == "auto" and not versions.is_dom0()):
        print("nothing to release: the host of an embedded guest lets it go on by itself")
        return 0
    from checkpointd.block import mirror_detach
    from checkpointd.hypervisor.xen.recovery import engine_state as states
    from checkpointd.hypervisor.xen.recovery import unplug
    from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps, recover

    for freed in mirror_detach.free_all(args.run_dir):
        print(freed)
    allow = UnsafeOptions(disk=False, output=False, untested=True)
    key = locate(arguments.guest_of(args), lambda: choose_hypervisor("xen", args.run_dir, "", allow).domains())
    which = key._asdict()
    domids = sorted({*states.find(args.run_dir, **which), *unplug.find(args.run_dir, **which)})
    if args.force and not domids:
        if key.domid is None:
            raise UsageError("--force needs --domid: no engine has left word where that guest is")
        domids = [key.domid]
    if not domids:
        print("nothing to release: no engine has left anything behind")
        return 0
    for domid in domids:
        # The engine that worked here was allowed to use this Xen, so undoing its work needs no permission of its own.
        ops = XenDomainOps(untested=args.unsafe_untested_xen or not args.force)
        done = recover(args.run_dir, domid, ops, force=args.force)
        with states.DomainLock(args.run_dir, domid):
            done += filter(None, [unplug.unplug_if_allowed(args.run_dir, domid, ops)])
        print(f"domain {domid}: {', '.join(done) or 'nothing to release'}")
    return 0
