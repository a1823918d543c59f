"""checkpointd cluster: add and remove hosts, shut the cluster down and start it, and set up or rebuild its etcd."""

from __future__ import annotations

import argparse
import subprocess
from contextlib import suppress
from os import environ, geteuid
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.admin.cluster import hosts, rebuild
from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.admin.cluster.own_bundle import OwnBundle
from checkpointd.cli import arguments, cluster_commands
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.stdio import printable
from checkpointd.cluster import etcd, rpc
from checkpointd.cluster.local import services
from checkpointd.cluster.local.services import AGENT_UNIT
from checkpointd.cluster.membership import CorruptMembershipError, Membership
from checkpointd.cluster.store import COMMAND_PATIENCE
from checkpointd.daemon import host_config, paths, registry
from checkpointd.daemon.config import AGENT_PORT, BULK_PORT, CONTROL_PORT
from checkpointd.daemon.host_config import timeout_factor
from checkpointd.daemon.options import HostNameError, address_hint
from checkpointd.daemon.units import parse_duration
from checkpointd.ha.schema import Desired
from checkpointd.util.errors import DOCS, ClusterError, DaemonError, UsageError
from checkpointd.util.later_effects import continuing

DESCRIPTION = f"""\
Manage the hosts of a cluster, and its etcd. A new cluster takes two steps:

  On one host:
    checkpointd cluster certificates NAME=ADDRESS... --out DIR
  On each machine, with its bundle from DIR:
    checkpointd cluster join BUNDLE

{DOCS}/guide/etcd.md covers the setup, backups and recovery."""

_CERTIFICATES: Final = """\
Create a certificate authority, and one bundle per machine in DIR/NAME, for `checkpointd cluster join`. On
an etcd member without checkpointd, run the bundle's script setup-etcd. Every bundle gives full control of all hosts.

Keep DIR/ca. With it, a later run adds the missing bundles, and changes no existing one. For a new member, list all
members.

--renew extends the authority, and writes new certificates for the listed machines. The old ones stay valid until they
expire, so the machines can be updated one at a time.

--revoke adds all certificates of a machine to DIR/ca/revoked.crl, which then has to be installed on each member."""

_JOIN: Final = """\
Add this host to the cluster: publish its key and address in etcd, store the certificates, and enable and start
checkpointd.service. Repeat the command to change the URLs, the certificates, the addresses, the ports or the zones.

With the bundle of an etcd member, first configure and start Debian's etcd-server, and wait for its quorum. The machines
can join in any order.

A membership belongs to one machine, so a clone or a copied key is refused. After a reinstallation or a change of
hardware, add --replace. The old member must be off. No volume is changed, and no guest is booted."""

_LEAVE: Final = """\
Take this host out of the cluster, and disable checkpointd.service. Refused while it owns a guest or is a standby: run
`checkpointd drain` first. Volumes are kept, and so is a local etcd member.

With --force and without etcd, only this host is changed. Its guests keep running unprotected, and its replicas of
memory are lost. On a clone, the command replaces the copied key, and does not affect the original."""

_REMOVE: Final = f"""\
Take another host out of the cluster, normally one that is lost for good. Refused while it owns a guest, or is a standby
and is up. If it returns, it starts no guest, and its key is never accepted again. Its etcd member and its certificates
are not affected: see "Expel a stolen host" in {DOCS}/guide/etcd.md.

With --force, a guest that it owns fails over if its standby has a replica, and otherwise needs `failover --force`."""

_REBUILD: Final = """\
Rebuild the content of etcd from the hosts' records, and unfreeze the cluster. Run it on one host, after etcd was
restored or rebuilt, or if an override has left a guest with two owners. Running guests are not disturbed.

A guest whose owner or standby does not reply stays frozen, and the exit code is 1. Repeat the command when that host is
back."""

_SHUTDOWN: Final = """\
Shut down all guests of the cluster, as `checkpointd stop` does. The hosts can then be powered off in any order, and no
guest moves or fails over. The guests stay stopped until `checkpointd cluster start`. Run this on any host."""

_START: Final = """\
Boot the guests that `checkpointd cluster shutdown` has stopped, and wait until they are protected or cannot be. Each
keeps its host and its standby, so only changed disk regions are copied. Run this on any host.

After --host-timeout, a guest starts without its standby. A guest whose own host is down stays stopped, and the command
fails: repeat it when that host is back."""

_INSTALL_LIST: Final = f"""\
Copy DIR/ca/revoked.crl into the bundle on each etcd member. On one member at a time, run:
  sh BUNDLE/setup-etcd --renew
For a stolen host or an etcd member, follow "Expel a stolen host" in {DOCS}/guide/etcd.md."""

_QUORUM_TIMEOUT: Final = "10m"  # for an operator to enter the command on a second machine
_HOST_TIMEOUT: Final = "5m"  # the firmware of one server may take minutes longer than that of another
_SYSTEMD: Final = Path("/run/systemd/system")  # exists if systemd is running: sd_booted(3)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="cluster_command", metavar="COMMAND", required=True)

    certificates = commands.add_parser(
        "certificates", help="create etcd's certificates and setup", description=_CERTIFICATES
    )
    certificates.add_argument(
        "machines",
        nargs="*",
        metavar="NAME[=ADDRESS]",
        help="an etcd member with its IP address, or a host that runs no member",
    )
    certificates.add_argument("--out", type=Path, required=True, metavar="DIR", help="the directory of the bundles")
    certificates.add_argument("--renew", action="store_true", help="renew the authority's and these certificates")
    certificates.add_argument(
        "--revoke", action="append", default=[], metavar="NAME", help="revoke this machine's certificates"
    )

    join = commands.add_parser("join", help="add this host to a cluster", description=_JOIN)
    source = join.add_mutually_exclusive_group()
    source.add_argument("bundle", nargs="?", type=Path, metavar="BUNDLE", help="this machine's bundle")
    source.add_argument(
        "--certificates", type=Path, metavar="DIR", help="for an existing etcd: ca.crt, client.crt and client.key"
    )
    join.add_argument(
        "--etcd",
        metavar="URLS",
        help="the URLs of all etcd members, separated by commas (default: those of a new bundle, or the present ones)",
    )
    join.add_argument("--etcd-only", action="store_true", help="only set up the etcd member: this is not a Xen host")
    join.add_argument("--in-place-of", metavar="MEMBER", help="replace this lost etcd member by that of the bundle")
    join.add_argument("--name", help="this host's name in the cluster (default: the bundle's, or its hostname)")
    join.add_argument(
        "--address",
        action="append",
        metavar="IP[,...]",
        help="the IP address for replication and for other agents; for redundant links, several in order of "
        "preference (default: the one that reaches etcd)",
    )
    join.add_argument(
        "--zone", help="the room or rack with which this host can be lost; its standbys are chosen in other zones"
    )
    join.add_argument(
        "--etcd-zone",
        action="append",
        dest="etcd_zones",
        metavar="MEMBER=ZONE",
        help="the zone of an etcd member that does not run on a host of the cluster; repeat it for each one",
    )
    join.add_argument("--replace", action="store_true", help="take the place of the member with this name")
    others = arguments.other_options(join)
    for name, default in (("agent", AGENT_PORT), ("control", CONTROL_PORT), ("bulk", BULK_PORT)):
        text = "TCP port of the agent" if name == "agent" else f"{name} port of the secondary"
        others.add_argument(f"--{name}-port", type=_port, metavar="PORT", help=f"{text} (default: {default})")
    others.add_argument(
        "--timeout",
        type=parse_duration,
        default=_QUORUM_TIMEOUT,
        metavar="TIME",
        help=f"with an etcd member: how long to wait for its quorum (default: {_QUORUM_TIMEOUT})",
    )
    others.add_argument("--no-start", action="store_true", help=f"do not enable or start {AGENT_UNIT}")

    leave = commands.add_parser("leave", help="take this host out of its cluster", description=_LEAVE)
    leave.add_argument("--force", action="store_true", help="leave even if etcd is gone")
    arguments.add_yes(leave)
    arguments.add_run_dir(leave)
    remove = commands.add_parser("remove", help="take another host out of the cluster", description=_REMOVE)
    remove.add_argument("host", metavar="HOST", help="the host's name, as in `checkpointd status`, or its ID")
    remove.add_argument("--force", action="store_true", help="remove a host that has a role, such as an intruder")
    arguments.add_yes(remove)
    rebuild = commands.add_parser("rebuild", help="rebuild etcd's content from the hosts", description=_REBUILD)
    for each in (certificates, join, leave, remove, rebuild):
        declare(each, Kind.CHANGE)

    shutdown = commands.add_parser("shutdown", help="stop all guests, to power the hosts off", description=_SHUTDOWN)
    shutdown.add_argument("--force", action="store_true", help="destroy the guests, which lose their unsaved data")
    start = commands.add_parser("start", help="boot the guests after `cluster shutdown`", description=_START)
    start.add_argument(
        "--host-timeout",
        type=parse_duration,
        default=_HOST_TIMEOUT,
        metavar="TIME",
        help=f"how long to wait for etcd and the hosts (default: {_HOST_TIMEOUT})",
    )
    for each in (shutdown, start):
        cluster_commands.add_arguments(each)
        declare(each, Kind.CHANGE, dry_run=True)


def _port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 16):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port from 1 to 65535")
    return int(text)


def run(args: argparse.Namespace) -> int:
    if args.cluster_command == "certificates":
        return _certificates(args)
    if args.cluster_command == "join":
        return _join(args)
    if args.cluster_command in ("shutdown", "start"):
        with cluster_commands.lifecycle(args) as lifecycle:
            if args.cluster_command == "shutdown":
                lifecycle.shut_down_cluster(force=args.force)
            else:
                lifecycle.start_cluster(args.host_timeout)
        return 0
    if args.cluster_command == "leave":
        return _leave(args)
    with ClusterClient(Membership.require(args.state_dir), patience=COMMAND_PATIENCE) as client:
        if args.cluster_command == "rebuild":
            return _report_rebuild(args, rebuild.rebuild(client.store, client.rpc))
        return _remove(args, client)


def _remove(args: argparse.Namespace, client: ClusterClient) -> int:
    if args.force and (target := hosts.find(state := client.store.read(), args.host)):
        lost = sorted(
            each.spec.name for each in state.guests.values() if target.id in (each.record.owner, each.record.standby)
        )
        args.result.line(printable(f"Guests that lose their copy on {args.host}: {', '.join(lost) or 'none'}."))
        arguments.confirm(args, args.host, "Nothing was changed")
    args.result.changed = hosts.remove(
        client.store, args.host, lambda host: bool(rpc.fetch_reports(client.rpc, [host])), force=args.force
    )
    if args.result.changed:
        with suppress(etcd.EtcdError):  # the agents also poll
            client.wake(client.store.read().hosts.values())
        args.result.line(f"{args.host} was removed from the cluster. Its certificate can add a host until you run:")
        args.result.line(f"  checkpointd cluster certificates --revoke {args.host} --out DIR\n{_INSTALL_LIST}")
    else:
        names = ", ".join(sorted(host.name for host in client.hosts()))
        args.result.line(f"The cluster has no host {args.host}. Nothing was changed. Its hosts are {names}.")
    return 0


def _leave(args: argparse.Namespace) -> int:
    if (membership := Membership.load(args.state_dir)) is None:
        args.result.line("This host is not a member of a cluster. Nothing was changed.")
        return 0
    is_clone = membership.clone_problem() is not None
    was_member = not is_clone and _withdraw(args, membership)
    args.result.changed = True
    if _has_unit(args.state_dir):
        _systemctl("disable", "--now")
    services.stop_daemons(args.run_dir, [record.uuid for _, record in hosts.managed_records(args.state_dir)])
    hosts.leave(membership, args.run_dir, was_member=was_member)
    args.result.line(f"{'This copy of ' * is_clone}{membership.name} has left the cluster. Its volumes were kept.")
    for guest in daemons.blocked_guests(args.run_dir):
        args.result.line(printable(f"{guest.domain}: {guest.problem}"))
    return 0


def _withdraw(args: argparse.Namespace, membership: Membership) -> bool:
    """Delete this host's entry from etcd, and return whether it was still a member. If etcd fails, raise ClusterError.
    With --force, instead list what is lost by leaving without etcd, have the operator confirm, and return True.
    """
    confirmed = None
    while True:  # twice, because etcd may return during the prompt
        try:
            with ClusterClient(membership, patience=COMMAND_PATIENCE if confirmed is None else 0) as client:
                return hosts.withdraw(client.store)
        except etcd.EtcdError as error:
            if not args.force:
                raise ClusterError(f"{error} If its etcd is gone, run `checkpointd cluster leave --force`.") from error
        losses = _losses_of_leaving(args.state_dir)
        if losses == confirmed:
            return True
        if confirmed is not None:
            raise ClusterError("The roles of this host have just changed, so it stays a member. Repeat this command.")
        args.result.line("\n  ".join(["Leaving without etcd loses:", *(losses or ["nothing"])]))
        args.result.line(f"If etcd returns, run `checkpointd cluster remove {membership.name}` on a member.")
        arguments.confirm(args, membership.name, "Nothing was changed")
        confirmed = losses


def _losses_of_leaving(state_dir: Path) -> list[str]:
    return [
        f"the protection of {record.display_name}"
        if record.is_owner and not record.never_ran
        else f"any replica of the memory of {record.display_name}"
        for _, record in hosts.managed_records(state_dir)
        if record.is_owner or record.is_standby
    ]


def _certificates(args: argparse.Namespace) -> int:
    from checkpointd.admin.cluster import bundles  # imported late, because only this command needs cryptography

    machines = [bundles.Machine.parse(text) for text in args.machines]
    if not machines and (args.renew or not args.revoke):
        raise UsageError("No machine is given. Nothing was written. List them as NAME or NAME=ADDRESS.")
    if both := {machine.name for machine in machines}.intersection(args.revoke):
        raise UsageError(f"{min(both)} is both listed and revoked. Nothing was written. Use a separate command.")
    for name in args.revoke:
        args.result.changed |= bundles.revoke(args.out, name)
        args.result.line(f"The certificates of {name} are on the revocation list. Back up DIR/ca.\n{_INSTALL_LIST}")
    if not machines:
        return 0
    if args.renew:
        bundles.renew(args.out, machines)
        args.result.changed = True
        args.result.line(f"Renewed. Back up {args.out / bundles.AUTHORITY}, and copy each bundle to its machine.")
        args.result.line("On one etcd member at a time, run:\n  sh BUNDLE/setup-etcd --renew")
        args.result.line("Then run on each Xen host:\n  checkpointd cluster join BUNDLE")
        return 0
    written = bundles.write(args.out, machines)
    args.result.changed |= bool(written)
    for machine in machines:
        bundle = args.out / machine.name
        if machine not in written:
            outcome = "exists, and was not changed"
        elif machine.address and not (bundle / bundles.BOOTSTRAP_FILE).exists():
            outcome = f"if {machine.name} is the new member, copy it there, and add `--in-place-of OLD` below"
        else:
            outcome = "for this host" if machine.name == hosts.default_name() else f"copy it to {machine.name}"
        args.result.line(f"{bundle}: {outcome}.")
    if any(not (args.out / machine.name / bundles.BOOTSTRAP_FILE).exists() for machine in written):
        args.result.line(f"etcd accepts only its first members' addresses. {etcd.ALLOW_HINT}")
    args.result.line(
        f"Back up {args.out / bundles.AUTHORITY} for later hosts, and keep it secret. Then run on each new Xen host:\n"
        "  checkpointd cluster join BUNDLE\n"
        "On a machine that runs only etcd, add --etcd-only, or run `sh BUNDLE/setup-etcd`."
    )
    return 0


def _join_request(args: argparse.Namespace, bundle: OwnBundle | None) -> hosts.JoinRequest:
    try:
        earlier = Membership.load(args.state_dir)
    except CorruptMembershipError:  # join() repairs it
        earlier = None
    # The URLs in a bundle that is already installed may include a member that was expelled since.
    if bundle and not (earlier and bundle.is_installed(earlier)):
        urls = args.etcd or bundle.urls
    elif not (urls := args.etcd or ",".join(earlier.endpoints if earlier else ())):
        raise UsageError("etcd's URLs are unknown. Nothing was changed. Pass this host's bundle, or --etcd URLS.")
    try:
        endpoints = etcd.parse_endpoints(urls)
    except HostNameError as error:
        raise UsageError(f"{error}. {address_hint('--etcd', urls)}") from error
    options = ("agent_port", "control_port", "bulk_port", "zone", "etcd_zones", "replace")
    return hosts.JoinRequest(
        endpoints=endpoints,
        certificates=args.bundle or args.certificates,
        name=args.name or (bundle.name if bundle and not earlier else None),
        address=",".join(args.address) if args.address else None,
        **{name: getattr(args, name) for name in options},
    )


def _join(args: argparse.Namespace) -> int:
    bundle = OwnBundle.read(args.bundle) if args.bundle else None
    request = _join_request(args, bundle)
    if not (bundle and bundle.has_member):
        if args.etcd_only or args.in_place_of:
            raise UsageError("--etcd-only and --in-place-of need the bundle of an etcd member. Nothing was changed.")
        return _join_host(args, request)
    args.result.changed, message = bundle.set_up_member(args.in_place_of)
    args.result.line(message)
    if args.etcd_only:
        return 0
    waiting = "etcd has no quorum yet. Waiting for its other members: set them up now, in any order."

    def report(error: etcd.EtcdError) -> None:
        if waiting not in args.result.lines:
            args.result.line(waiting)
        args.result.progress(error.problem.message)

    with continuing("The etcd member stays set up. Repeat this command to join."):
        hosts.wait_for_quorum(request, args.timeout / 1e9, timeout_factor(), report)
        return _join_host(args, request)


def _join_host(args: argparse.Namespace, request: hosts.JoinRequest) -> int:
    changed, message = hosts.join(args.state_dir, request, timeout_factor())
    args.result.changed |= changed
    args.result.line(message)
    if args.no_start:
        return 0
    if _has_unit(args.state_dir):
        args.result.changed |= not _agent_is_current(args.state_dir)
        _systemctl("enable")
        _systemctl("restart" if args.result.changed else "start")
        args.result.line(f"{AGENT_UNIT} is running.")
    elif args.result.changed:
        args.result.line("Start or restart `checkpointd agent` on this host.")
    return 0


def _agent_is_current(state_dir: Path) -> bool:
    """Return whether this host's agent is running and has loaded the current membership file, which it reads once."""
    agent, membership = registry.agent(host_config.run_dir()), Membership.require(state_dir)
    return agent is not None and membership.is_loaded(host_config.run_dir())


def _report_rebuild(args: argparse.Namespace, plan: rebuild.Plan | None) -> int:
    if plan is None:
        args.result.line("etcd is consistent with the hosts that have replied. Nothing was changed.")
        return 0
    args.result.changed = True
    names = {key: host.name for key, host in plan.hosts.items()}
    for uuid, guest in plan.guests.items():
        name = guest.spec.name if guest.spec else uuid
        if guest.frozen:
            args.result.line(printable(f"{name}: FROZEN. {guest.frozen}"))
        elif guest.spec and guest.spec.desired is Desired.UNMANAGED:
            args.result.line(printable(f"{name} ({uuid}): was taken out of the cluster with `unprotect`"))
        elif record := guest.record:
            standby = names.get(record.standby or "", "none")
            args.result.line(
                printable(
                    f"{name}: owner {names.get(record.owner, record.owner)}, standby {standby}, term {record.term}"
                )
            )
    for name in plan.omitted:
        args.result.line(printable(f"{name} is no longer a member. To keep it, run `checkpointd cluster join` there."))
    frozen = sum(guest.frozen is not None for guest in plan.guests.values())
    args.result.line(f"etcd was rebuilt. Hosts: {len(plan.hosts)}. Guests that stay frozen: {frozen}.")
    return 1 if frozen else 0


def _has_unit(state_dir: Path) -> bool:
    """Return whether systemd runs the agent of this state directory."""
    own_directory = paths.STATE_VARIABLE in environ or state_dir.absolute() != host_config.state_dir()
    return _SYSTEMD.is_dir() and geteuid() == 0 and not own_directory


def _systemctl(*words: str) -> None:
    done = subprocess.run(["systemctl", *words, AGENT_UNIT], capture_output=True, text=True, check=False)
    if done.returncode:
        raise DaemonError(
            f"`systemctl {' '.join(words)} {AGENT_UNIT}` failed: {done.stderr.strip().removesuffix('.')}. See "
            f"`journalctl -u {AGENT_UNIT}`, then repeat this command."
        )
