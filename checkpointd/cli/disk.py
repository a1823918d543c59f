"""checkpointd disk: give guests their disks, and show who may have them. Called by deploy/xen/block-checkpointd."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.authority.volumes import Volumes, refusal
from checkpointd.cli import arguments

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Show the disks that guests of this host have by `script=block-checkpointd`, and whether a guest may open them here.

  checkpointd disk resize GUEST
      On the guest's host: grow the running guest's disks to the size of their volumes, and protect it again.
  checkpointd disk freeze GUEST [--timeout 30] -- COMMAND...
      On the secondary's host: keep the volumes at one epoch while COMMAND takes a snapshot of them. The exit code is
      not 0 if COMMAND fails or the snapshot may be inconsistent.

Xen's toolstack calls `add` and `remove` by that script, as it attaches a disk and detaches it. There is no need to call
them by hand. docs/disks.md says how a guest with disks is protected."""
GUEST = "name or UUID of the guest"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)

    def action(name: str, text: str) -> argparse.ArgumentParser:
        added = actions.add_parser(name, help=text, description=text)
        arguments.add_state_dir(added)
        arguments.add_run_dir(added)
        return added

    action("list", "show all volumes, and whether a guest may open them")
    action("resize", "grow a running guest's disks to the size of their volumes").add_argument("guest", help=GUEST)
    freeze = action("freeze", "keep a replica's volumes at one epoch while a command takes a snapshot")
    freeze.add_argument("guest", help=GUEST)
    freeze.add_argument("program", nargs="+", metavar="COMMAND", help="the command and its arguments, after --")
    freeze.add_argument("--timeout", type=float, default=30, help="seconds until the freeze ends (default: 30)")
    for name, text in (("add", "give a guest a disk"), ("remove", "take it back")):
        action(name, text).add_argument("backend", help="the disk's node in xenstore: backend/vbd/DOMID/NUMBER")


def run(args: argparse.Namespace) -> int:
    if args.action in ("resize", "freeze"):
        from checkpointd.cli import storage  # only now: libxl waits for `add`

        if args.action == "resize":
            return storage.resize(args.run_dir, args.guest)
        return storage.freeze(args.run_dir, args.guest, args.program, round(args.timeout * 1e9))
    if args.action == "list":
        volumes = Volumes(args.state_dir)
        for note in volumes.notes():
            why = refusal(volumes.claims(note.uuid))
            for disk, path in note.volumes.items():
                print(f"{note.name} {disk} {path}: {why or 'may be opened here'}")
        return 0
    from checkpointd.hypervisor.xen.disks import script  # only now: `list` works without Xen

    act = script.add if args.action == "add" else script.remove
    act(args.backend, args.state_dir, args.run_dir)
    return 0
