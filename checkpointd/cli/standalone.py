"""checkpointd standalone: let a guest continue or boot on this host without its peer."""

from __future__ import annotations

import argparse

from checkpointd.admin.ownership_commands import force
from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare

DESCRIPTION = """\
Let a guest continue or boot on this host without its peer. Run it on the guest's host.

If the guest is running with its output blocked, the output is released, and the guest continues unprotected. If the
start gate refuses the guest, this host becomes its owner, and you boot it.

MAKE SURE THAT THE OTHER HOST IS OFF, or is not running the guest: otherwise both copies change (split brain). The
command queries the secondary on that host, and is refused if it runs the guest or has a replica of it. It prints what
it has verified, what it could not verify, and the age of the data.

In a cluster, use it only if etcd is down or frozen, and the standby is lost. The guest then stays unprotected until
etcd accepts writes. Until then, start the other host only while this one is up and reachable."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_override(
        parser, "choose this host's copy, even if it is older; the other host must not run the guest"
    )
    declare(parser, Kind.CHANGE)


def run(args: argparse.Namespace) -> int:
    arguments.require_force(args)
    force(args.run_dir, args.state_dir, args.guest, args.namespace, use_replica=False).show(args.result)
    return 0
