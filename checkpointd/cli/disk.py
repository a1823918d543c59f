"""checkpointd disk: list and assign the volumes of guests. Xen's hotplug scripts call it too (deploy/xen)."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from pathlib import Path
from uuid import UUID

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, Role, declare
from checkpointd.cli.result import Result
from checkpointd.daemon.units import parse_duration
from checkpointd.ha import start_rules
from checkpointd.ha.ownership import AcceptedVolume
from checkpointd.ha.store import OwnershipStore
from checkpointd.util import codec
from checkpointd.util.errors import StateError, UsageError

DESCRIPTION = """\
Manage the volumes that hold the disks of guests on this host.

  checkpointd disk assign GUEST VOLUME...
      On the secondary's host: allow the secondary to keep the guest's replica on these volumes, named as in the guest's
      configuration. It writes to no other volume, and overwrites an assigned one only if it is blank, or after
      `checkpointd discard`. The command reads all of a new volume to verify that, which can take minutes. A thick block
      device above 32 GiB is not read, and needs `discard`. Embedded guests need no assignment.
  checkpointd disk accept GUEST
      On the guest's host, while it is off: let it boot from its volumes as they are, after you have restored, mounted
      or checked one. The other host's copy is kept, and the guest stays unprotected, until `checkpointd discard` there.
  checkpointd disk accept GUEST --disk NAME
      On the guest's host: let it use another volume in place of a removed disk, without that disk's last writes.
  checkpointd disk resize GUEST
      On the guest's host, or any host of a cluster: grow the running guest's disks to the size of their volumes, and
      protect it again.
  checkpointd disk quiesce GUEST [--timeout 30s] -- COMMAND...
      On the secondary's host: keep the volumes at one epoch while COMMAND takes a snapshot of them. The exit code is
      not 0 if COMMAND fails or the snapshot may be inconsistent."""
GUEST = "name, domain ID or UUID of the guest"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)

    def action(name: str, text: str) -> argparse.ArgumentParser:
        added = actions.add_parser(name, help=text, description=text)
        arguments.add_state_dir(added)
        arguments.add_run_dir(added)
        return added

    declare(action("list", "show each volume, its content, and whether its guest is allowed to start here"), Kind.QUERY)
    for added in (
        action("assign", "let the secondary keep a guest's replica on volumes"),
        action("unassign", "remove a guest's volumes without changing their content"),
    ):
        added.add_argument("guest", help="the guest's UUID, or its name if this host already has a record of it")
        added.add_argument("volume", nargs="+", type=Path, help="a block device or raw file")
        arguments.other_options(added).add_argument(
            "--namespace", metavar="NAME", help="namespace of an embedded guest"
        )
        declare(added, Kind.CHANGE)
    text = "let a stopped guest boot from volumes that were restored or modified"
    accept = actions.add_parser("accept", help=text, description=text)
    arguments.add_override(accept)
    accept.add_argument("--disk", metavar="NAME", help="only accept a volume in place of this removed disk")
    accept.add_argument(
        "--volume",
        action="append",
        type=_disk_and_path,
        default=[],
        metavar="NAME=PATH",
        help="a disk whose volume has another path than in `disk list`; can be repeated",
    )
    arguments.add_yes(accept)
    declare(accept, Kind.CHANGE, on=Role.OWNER)
    resize = action("resize", "grow a running guest's disks to the size of their volumes")
    resize.add_argument("guest", help=GUEST)
    declare(resize, Kind.CHANGE, on=Role.OWNER, forward=())
    quiesce = action("quiesce", "keep a replica's volumes at one epoch while a command takes a snapshot")
    quiesce.add_argument("guest", help=GUEST)
    quiesce.add_argument("program", nargs="+", metavar="COMMAND", help="the command and its arguments, after --")
    quiesce.add_argument(
        "--timeout", type=parse_duration, default="30s", metavar="TIME", help="time until writes resume (default: 30s)"
    )
    declare(quiesce, Kind.CHANGE, on=Role.STANDBY, secret=("program",))
    for name, text in (("add", "attach a disk"), ("remove", "detach a disk"), ("vif", "admit a network interface")):
        added = action(name, f"for Xen's hotplug scripts: {text}")
        added.add_argument("backend", help="the device's node in xenstore, such as backend/vbd/4/51712")
        declare(added, Kind.SERVICE)


def _disk_and_path(text: str) -> tuple[str, Path]:
    disk, _, path = text.partition("=")
    if not (disk.isalnum() and path):
        raise argparse.ArgumentTypeError("expected NAME=PATH, such as xvda=/dev/vg/web")
    return disk, Path(path).absolute()


def run(args: argparse.Namespace) -> int:
    if args.action in ("resize", "quiesce"):
        from checkpointd.cli import disk_online  # imported late, because libxl waits for `add`

        if args.action == "resize":
            return disk_online.resize(args.run_dir, args.guest, args.result)
        return disk_online.quiesce(args.run_dir, args.guest, args.program, args.timeout, args.result)
    if args.action == "list":
        _list(args.state_dir, args.result)
    elif args.action == "accept":
        (_accept if args.disk is None else _accept_disk)(args)
    elif args.action in ("assign", "unassign"):
        _assign(args)
    else:
        from checkpointd.hypervisor.xen.devices import hotplug  # late, because the other actions work without Xen

        if args.action == "vif":
            hotplug.admit_vif(args.backend, args.state_dir, args.run_dir)
        else:
            (hotplug.add if args.action == "add" else hotplug.remove)(args.backend, args.state_dir, args.run_dir)
    return 0


def _list(state_dir: Path, result: Result) -> None:
    result.data["guests"] = []
    unreadable: dict[str, StateError] = {}
    for records in OwnershipStore.all_in(state_dir):
        for record in filter(lambda record: record.volumes, records.records(unreadable)):
            generation = record.generations[-1] if record.generations else "unknown"
            result.line(f"{record.display_name}: term {record.term}, copy {record.copy}, generation {generation}")
            for volume in record.volumes:
                result.line(f"  {volume.disk or '-'} {volume.path}: {volume.content}")
            for disk in sorted(record.removed_disks):
                where = "has" if record.newest_volume(disk) else "may not have"
                result.line(f"  The disk '{disk}' was removed. This host {where} its last writes.")
            if refusal := start_rules.may_start(record, start_rules.StartAttempt(""), None):
                result.line(f"  {refusal}")
            fields = {name: getattr(record, name) for name in ("name", "uuid", "term", "copy", "volumes")}
            result.data["guests"].append(codec.encode({**fields, "start_refusal": refusal}))
    if unreadable:
        raise StateError(" ".join(map(str, unreadable.values())))


def _accept(args: argparse.Namespace) -> None:
    from checkpointd.admin import ownership_overrides  # imported late, because the hotplug scripts must start quickly
    from checkpointd.daemon.agent_wake import wake_agent

    guest = ownership_overrides.find(args.state_dir, args.guest, args.namespace, lambda guest: not guest.is_replica)
    ownership_overrides.require_acceptable(guest, args.run_dir)
    volumes = ownership_overrides.volumes_to_accept(guest, dict(args.volume))
    loss = f"{guest.quoted} will boot from its volumes as they are. It loses every write that is not on them"
    _confirm(args, guest.record.display_name, loss, volumes)
    ownership_overrides.require_acceptable(guest, args.run_dir)  # the peer may have taken over during the prompt
    args.result.changed = ownership_overrides.accept(guest, volumes)
    wake_agent(args.run_dir)
    peer = guest.record.peer.host if guest.record.peer else "any other host"
    args.result.line(
        f"Accepted. The copy on {peer} is unchanged. Start the guest and check its data. To protect it again, run "
        f"`checkpointd discard {guest.quoted}` there, which destroys that copy."
    )


def _accept_disk(args: argparse.Namespace) -> None:
    from checkpointd.admin import ownership_overrides  # imported late, because the hotplug scripts must start quickly

    guest = ownership_overrides.find(args.state_dir, args.guest, args.namespace, lambda guest: guest.record.is_owner)
    if args.disk not in guest.record.removed_disks:
        raise UsageError(
            f"{guest.quoted} has no removed disk '{args.disk}'. Nothing was changed. See `checkpointd disk list`."
        )
    volumes = ownership_overrides.volumes_to_accept(guest, dict(args.volume), args.disk)
    loss = f"This volume will count as a new disk. {guest.quoted} loses every write to '{args.disk}' that is not on it"
    _confirm(args, guest.record.display_name, loss, volumes)
    args.result.changed = ownership_overrides.accept_disk(guest, volumes)
    args.result.line(
        "Accepted. Add the disk now. A copy of the removed disk on another host is overwritten only after "
        f"`checkpointd discard {guest.quoted}` there."
    )


def _confirm(args: argparse.Namespace, name: str, loss: str, volumes: Mapping[str, AcceptedVolume]) -> None:
    if not volumes:
        raise UsageError(f"No such volume of {name} is recorded on this host. Nothing was changed. Add --volume.")
    args.result.line(f"{loss}, also acknowledged ones:")
    for volume in volumes.values():
        args.result.line(f"  {volume.path}{'' if volume.identity else ' (absent)'}")
    arguments.confirm(args, name, "Nothing was changed")


def _assign(args: argparse.Namespace) -> None:
    from checkpointd.admin import ownership_overrides  # imported late, because the hotplug scripts must start quickly

    records = OwnershipStore(args.state_dir, args.namespace)
    try:
        guest = ownership_overrides.StoredGuest(records, records.load(str(UUID(args.guest))))
    except ValueError:
        guest = ownership_overrides.find(
            args.state_dir, args.guest, args.namespace, lambda guest: guest.records.namespace is None
        )
    for path in (volume.absolute() for volume in args.volume):
        if args.action == "assign":
            args.result.line(ownership_overrides.assign(guest.records, guest.record.uuid, path))
        elif ownership_overrides.unassign(guest, path):
            args.result.line(f"{path} is no longer assigned to {guest.quoted}.")
        else:
            args.result.line(f"{path} is not assigned to {guest.quoted}. See `checkpointd disk list`.")
        args.result.changed |= guest.records.load(guest.record.uuid).volumes != guest.record.volumes
