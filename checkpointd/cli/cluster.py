"""checkpointd cluster: add and remove hosts, create etcd's certificates, and rebuild a restored etcd."""

from __future__ import annotations

import argparse
import subprocess
from os import environ, geteuid
from pathlib import Path
from typing import Final

from checkpointd.admin.cluster import hosts, rebuild
from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.cli import arguments
from checkpointd.cli.stdio import printable
from checkpointd.cluster import etcd, rpc
from checkpointd.cluster.local import services
from checkpointd.cluster.local.services import AGENT_UNIT
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import COMMAND_PATIENCE
from checkpointd.daemon import paths
from checkpointd.daemon.config import AGENT_PORT, BULK_PORT, CONTROL_PORT, timeout_factor
from checkpointd.ha.schema import Desired
from checkpointd.util.errors import DaemonError

DESCRIPTION = """\
Manage the hosts of a cluster, and its etcd. A new cluster takes three steps:

  On one host:
    checkpointd cluster certificates NAME=ADDRESS... --out DIR
  On each member of etcd:
    sh BUNDLE/setup-etcd
  On each Xen host:
    checkpointd cluster join --etcd URLS --certificates BUNDLE

docs/guide/etcd.md covers the setup, backups and recovery."""

_CERTIFICATES: Final = """\
Create a certificate authority, and one bundle per machine in DIR/NAME. A member's bundle contains the script
setup-etcd, which configures and starts Debian's etcd-server there. Every bundle gives full control of all hosts.

Keep DIR/ca. With it, a later run adds the missing bundles, and changes no existing one. For a new member, list all
members."""

_JOIN: Final = """\
Add this host to the cluster: publish its key and address in etcd, store the certificates, and enable and start
checkpointd.service. Repeat the command to change the URLs, the certificates, the address or the ports."""

_LEAVE: Final = """\
Take this host out of the cluster, and disable checkpointd.service. Refused while it owns a guest or is a standby: run
`checkpointd drain` first. Volumes are kept, and so is a local etcd member."""

_REMOVE: Final = """\
Take another host out of the cluster, normally one that is lost for good. Refused while it owns a guest, or is a standby
and is up. If it returns, it starts no guest. Its etcd member and its client certificate are not affected."""

_REBUILD: Final = """\
Rebuild the content of etcd from the hosts' records, and unfreeze the cluster. Run it on one host, after etcd was
restored or rebuilt, or after `failover --force` or `standalone --force` without etcd. Running guests are not disturbed.

A guest whose owner or standby does not reply stays frozen, and the exit code is 1. Repeat the command when that host is
back."""

_SYSTEMD: Final = Path("/run/systemd/system")  # exists if systemd is running: sd_booted(3)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="cluster_command", metavar="COMMAND", required=True)

    certificates = commands.add_parser(
        "certificates", help="create etcd's certificates and setup", description=_CERTIFICATES
    )
    certificates.add_argument(
        "machines",
        nargs="+",
        metavar="NAME[=ADDRESS]",
        help="an etcd member with its IP address, or a host that runs no member",
    )
    certificates.add_argument("--out", type=Path, required=True, metavar="DIR", help="the directory of the bundles")

    join = commands.add_parser("join", help="add this host to a cluster", description=_JOIN)
    join.add_argument("--etcd", required=True, metavar="URLS", help="the URLs of all etcd members, separated by commas")
    join.add_argument(
        "--certificates", type=Path, metavar="DIR", help="a directory with ca.crt, client.crt and client.key, for https"
    )
    join.add_argument("--name", help="this host's name in the cluster (default: its hostname)")
    join.add_argument(
        "--address", help="the address for replication and for other agents (default: the one that reaches etcd)"
    )
    others = arguments.other_options(join)
    for name, default in (("agent", AGENT_PORT), ("control", CONTROL_PORT), ("bulk", BULK_PORT)):
        text = "TCP port of the agent" if name == "agent" else f"{name} port of the secondary"
        others.add_argument(f"--{name}-port", type=_port, metavar="PORT", help=f"{text} (default: {default})")
    others.add_argument("--no-start", action="store_true", help=f"do not enable or start {AGENT_UNIT}")

    leave = commands.add_parser("leave", help="take this host out of its cluster", description=_LEAVE)
    arguments.add_run_dir(leave)
    remove = commands.add_parser("remove", help="take another host out of the cluster", description=_REMOVE)
    remove.add_argument("host", metavar="HOST", help="the host's name, as in `checkpointd status`")
    rebuild = commands.add_parser("rebuild", help="rebuild etcd's content from the hosts", description=_REBUILD)
    for each in (join, leave, remove, rebuild):
        arguments.add_state_dir(each)


def _port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 16):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port from 1 to 65535")
    return int(text)


def run(args: argparse.Namespace) -> int:
    if args.cluster_command == "certificates":
        return _certificates(args)
    if args.cluster_command == "join":
        return _join(args)
    membership = Membership.require(args.state_dir)
    with ClusterClient(membership, patience=COMMAND_PATIENCE) as client:
        cluster = client.store
        if args.cluster_command == "rebuild":
            return _print_rebuild(rebuild.rebuild(cluster, client.rpc))
        if args.cluster_command == "remove":
            hosts.remove(cluster, args.host, lambda host: bool(rpc.fetch_reports(client.rpc, [host])))
            print(f"{args.host} was removed from the cluster.")
            return 0
        hosts.leave(
            cluster, args.run_dir, lambda: _systemctl("disable", "--now") if _has_unit(args.state_dir) else None
        )
        services.stop_secondary(args.run_dir)
        print(f"{membership.name} has left the cluster. Its volumes were kept.")
        return 0


def _certificates(args: argparse.Namespace) -> int:
    from checkpointd.admin.cluster import bundles  # imported late, because only this command needs cryptography

    machines = [bundles.Machine.parse(text) for text in args.machines]
    written = bundles.write(args.out, machines)
    for machine in machines:
        bundle, script = args.out / machine.name, f"{machine.name}/{bundles.SCRIPT}"
        if machine not in written:
            outcome = "exists, and was not changed"
        elif not machine.address:
            outcome = f"copy it to {machine.name}"
        elif not (bundle / bundles.BOOTSTRAP_FILE).exists():
            outcome = f"if {machine.name} is the new member, copy it there, and run `sh {script} --in-place-of OLD`"
        elif machine.name == hosts.default_name():
            outcome = f"run `sh {bundle / bundles.SCRIPT}` here"
        else:
            outcome = f"copy it to {machine.name}, and run `sh {script}` there"
        print(f"{bundle}: {outcome}.")
    print(f"Back up {args.out / bundles.AUTHORITY} for later hosts, and keep it secret. Then run on each new Xen host:")
    print(f"  checkpointd cluster join --etcd {bundles.endpoints(machines) or 'URLS'} --certificates BUNDLE")
    return 0


def _join(args: argparse.Namespace) -> int:
    options = ("certificates", "name", "address", "agent_port", "control_port", "bulk_port")
    request = hosts.JoinRequest(endpoints=etcd.parse_endpoints(args.etcd), **{n: getattr(args, n) for n in options})
    print(hosts.join(args.state_dir, request, timeout_factor()), flush=True)
    if args.no_start:
        return 0
    if _has_unit(args.state_dir):
        _systemctl("enable")
        _systemctl("restart")  # a running agent has to read the membership again
        print(f"{AGENT_UNIT} is running.")
    else:
        print("Start or restart `checkpointd agent` on this host.")
    return 0


def _print_rebuild(plan: rebuild.Plan | None) -> int:
    if plan is None:
        print("etcd is consistent with the hosts that have replied. Nothing was changed.")
        return 0
    names = {key: host.name for key, host in plan.hosts.items()}
    for uuid, guest in plan.guests.items():
        name = guest.spec.name if guest.spec else uuid
        if guest.frozen:
            print(printable(f"{name}: FROZEN. {guest.frozen}"))
        elif guest.spec and guest.spec.desired is Desired.UNMANAGED:
            print(printable(f"{name} ({uuid}): was taken out of the cluster with `unprotect`"))
        elif record := guest.record:
            standby = names.get(record.standby or "", "none")
            print(
                printable(
                    f"{name}: owner {names.get(record.owner, record.owner)}, standby {standby}, term {record.term}"
                )
            )
    frozen = sum(guest.frozen is not None for guest in plan.guests.values())
    print(f"etcd was rebuilt. Hosts: {len(plan.hosts)}. Guests that stay frozen: {frozen}.")
    return 1 if frozen else 0


def _has_unit(state_dir: Path) -> bool:
    """Return whether systemd runs the agent of this state directory."""
    own_directory = paths.STATE_VARIABLE in environ or state_dir.absolute() != paths.state_dir()
    return _SYSTEMD.is_dir() and geteuid() == 0 and not own_directory


def _systemctl(*words: str) -> None:
    done = subprocess.run(["systemctl", *words, AGENT_UNIT], capture_output=True, text=True, check=False)
    if done.returncode:
        raise DaemonError(
            f"`systemctl {' '.join(words)} {AGENT_UNIT}` failed: {done.stderr.strip().removesuffix('.')}. See "
            f"`journalctl -u {AGENT_UNIT}`, then repeat this command."
        )
