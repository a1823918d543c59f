"""checkpointd protect: add a guest to the cluster, or change its options."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from functools import partial
from typing import Final

from checkpointd.cli import cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon import host_config, options
from checkpointd.daemon.config import PER_GUEST, PrimaryOptions
from checkpointd.daemon.units import parse_duration
from checkpointd.util.errors import UsageError
from checkpointd.util.shell_probe import require_command

EVERYDAY_OPTIONS: Final = ("mode", "interval", "max_overhead")

DESCRIPTION = """\
Protect a running guest with the cluster. The command chooses a standby, creates the guest's volumes there, and shows
the progress of the first copy. From then on the agents fail the guest over, boot it and protect it again by themselves.
Run this on any host. Interrupting the command does not stop the copy.

  checkpointd protect web
  checkpointd protect web --restart --virtio --probe 'curl -fm 5 192.0.2.10'
  checkpointd protect db --standby gamma
  checkpointd protect cache --mode colo
  checkpointd protect files --mode disks

--restart first makes the changes that `checkpointd check` lists to the guest's xl file, and keeps the former one as
NAME.cfg.orig. That is the file in /etc/xen that equals the running guest. To apply a file that differs from it, name it
as FILE, and run the command on the guest's host.

If the changes need it, the guest is restarted once, after both hosts have accepted them. It is up when it has sent a
packet, or without a network has written to a disk, and any --probe has passed. Otherwise it is booted as it was, and no
file is changed. The host's agent continues if the command is interrupted, but the probe does not. The agent waits up to
30 minutes for the shutdown: if the guest ignores that request, run `poweroff` in it. --dry-run runs the same checks.

--mode, --interval and the tuning options override [primary] in /etc/checkpointd.toml, and stay with the guest after a
failover or a switchover. Repeat the command to change them; an empty value, such as --interval=, removes the override.
The guest stays protected. If an option is not reloadable, it applies from the primary's next start, and the exit
code is 1."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s GUEST [[FILE] --restart [--virtio]] [option ...]"
    parser.add_argument("guest", help="the guest's name or UUID, or its domain ID on this host")
    parser.add_argument("file", nargs="?", metavar="FILE", help="with --restart: an edited xl file to apply")
    parser.add_argument(
        "--standby", metavar="HOST", help="the preferred standby (default: in another zone, with the most free memory)"
    )
    parser.add_argument("--restart", action="store_true", help="make the necessary changes to a new Xen guest")
    parser.add_argument(
        "--virtio",
        action="store_true",
        help="also convert it to virtio, after checkpointd-prepare-virtio has run in it",
    )
    parser.add_argument(
        "--probe",
        metavar="COMMAND",
        help="a shell command that tests the restarted guest from this host; it is repeated until it exits with 0",
    )
    parser.add_argument(
        "--restart-timeout",
        type=parse_duration,
        default="3m",
        metavar="TIME",
        help="the limit for its boot and the probe (default: %(default)s)",
    )
    tuning = parser.add_argument_group("tuning")
    for name in PER_GUEST:
        options.add_argument(parser if name in EVERYDAY_OPTIONS else tuning, name, options.rows(PrimaryOptions)[name])
    parser.add_argument("--no-wait", action="store_true", help="do not wait until the guest is at its chosen level")
    cluster_commands.add_arguments(parser)
    declare(parser, Kind.CHANGE, secret=("probe",), dry_run=True)


def run(args: argparse.Namespace) -> int:
    given = {options.name_of(name): text for name in PER_GUEST if (text := getattr(args, name)) is not None}
    require_command(args.probe)
    for name, value in (("--virtio", args.virtio), ("--probe", args.probe), ("FILE", args.file)):
        if value and not args.restart:
            raise UsageError(f"{name} needs a restart of the guest. Add --restart.")
    with cluster_commands.operations(args) as operations:
        from checkpointd.admin.cluster.guest_commands import Restart  # late, as in operations()

        file = os.path.abspath(args.file) if args.file else ""
        restart = Restart(args.virtio, args.restart_timeout, file, args.probe or "") if args.restart else None
        merged = partial(merged_options, given)
        operations.protect(args.guest, standby=args.standby, options=merged, wait=not args.no_wait, restart=restart)
    return 0


def merged_options(given: Mapping[str, str], old: Mapping[str, str]) -> dict[str, str]:
    """Return a guest's stored options (`old`) updated with those `given` on the command line. An empty value removes an
    option. Raises UsageError if a primary on this host would reject the result.
    """
    allowed = set(map(options.name_of, PER_GUEST))  # `old` is from etcd
    merged = {name: text for name, text in {**old, **given}.items() if text and name in allowed}
    flags = {name.replace("-", "_"): text for name, text in merged.items()}
    host_config.load(PrimaryOptions, argparse.Namespace(guest="any", **flags))
    return merged
