"""checkpointd failover: start a guest from its replica on this host, when its primary cannot be fenced."""

from __future__ import annotations

import argparse

from checkpointd.admin.ownership_commands import force
from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare

DESCRIPTION = """\
Start a guest from its replica on this host, without fencing. Run it on the secondary's host.

This is needed when fencing has failed or is not configured. A protected guest resumes from the last acknowledged epoch.
A mirrored guest reboots from its disks. If the secondary no longer has an epoch, this host becomes the owner of the
disks, and you boot the guest. That also moves a guest that was shut down while it was protected.

MAKE SURE THAT THE GUEST IS NOT RUNNING ON ITS OLD HOST: this command cannot verify it. It is refused while heartbeats
arrive from that host. It prints what it has verified, what it could not verify, and the age of the data.

In a cluster, use it only if the guest's owner is lost for good, and no failover has happened. It also accepts a former
owner's own copy. The agent boots the guest. Without etcd, the guest stays unprotected until etcd accepts writes. Until
then, start the old host only while this one is up and reachable."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_override(parser, "confirm that the guest is not running on its old host")
    declare(parser, Kind.CHANGE)


def run(args: argparse.Namespace) -> int:
    arguments.require_force(args)
    force(args.run_dir, args.state_dir, args.guest, args.namespace, use_replica=True).show(args.result)
    return 0
