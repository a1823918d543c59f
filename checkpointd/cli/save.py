"""checkpointd save: save a running guest to a file, at the cost of one pause."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING
from uuid import UUID

from checkpointd.cli import arguments
from checkpointd.cli.progress import shown
from checkpointd.daemon import units
from checkpointd.daemon.config import NAMESPACE
from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Save a running guest to FILE. Its memory is copied while it runs; one pause at the end copies the rest. Then the guest
goes on running, unless you say otherwise. FILE appears only when it is whole.

  checkpointd save --domid 4 /backup/web.save      the guest goes on, as after `xl save -c`
  xl restore /backup/web.save                      it runs again as it was in the pause

ONLY ONE OF THE TWO MAY RUN: restore a guest only after the saved one was destroyed."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file", metavar="FILE", help="- is standard output; one in .zst is compressed (`xl restore` wants it unpacked)"
    )
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--domid", type=int, metavar="N", help="domain id of the guest")
    which.add_argument("--uuid", type=UUID, help="UUID of the guest")
    after = parser.add_mutually_exclusive_group()
    after.add_argument("--pause", action="store_true", help="leave the guest paused, as it is in FILE")
    after.add_argument("--destroy", action="store_true", help="destroy the guest once FILE is there, as `xl save` does")
    parser.add_argument("--force", action="store_true", help="replace FILE if it exists")
    parser.add_argument(
        "--checkpoint-buffer",
        type=units.parse_size,
        default=64 << 20,
        metavar="SIZE",
        help="most memory that the pause copies; larger for a guest that writes much (default: 64MiB)",
    )
    parser.add_argument(
        "--unsafe-disk",
        action="store_true",
        help="save a guest that goes on writing to a disk: restored from FILE it MAY LOSE ITS FILE SYSTEMS, unless it "
        "gets a copy of the disk that was made in the same moment",
    )
    arguments.add_untested_xen(parser)
    parser.add_argument(
        "--hypervisor",
        choices=("auto", "xen", "embedded"),
        default="auto",
        help="auto: Xen on a Xen host, embedded elsewhere",
    )
    parser.add_argument(
        "--namespace",
        type=NAMESPACE.parse,
        default="primary",
        metavar="NAME",
        help="group of embedded guests to look in (default: primary)",
    )
    arguments.add_run_dir(parser)


ARENA_MIN = 1 << 20  # bytes


def run(args: argparse.Namespace) -> int:
    if args.arena < ARENA_MIN:
        raise UsageError("--checkpoint-buffer: at least 1MiB")
    from checkpointd.snapshot.save import AfterSave, SaveOptions, run_save

    after = AfterSave.PAUSE if args.pause else AfterSave.DESTROY if args.destroy else AfterSave.RUN
    wanted = SaveOptions(
        target=args.file,
        domid=args.domid,
        uuid=str(args.uuid) if args.uuid else None,
        after=after,
        force=args.force,
        arena=args.arena,
        hypervisor=args.hypervisor,
        namespace=args.namespace,
        run_dir=args.run_dir,
        unsafe_disk=args.unsafe_disk,
        unsafe_untested_xen=args.unsafe_untested_xen,
    )
    with shown("save") as update:
        saved = run_save(wanted, update)
    ends = {
        AfterSave.RUN: f"stood still for {units.format_duration(saved.pause_ns // 1000 * 1000)} and runs on",
        AfterSave.PAUSE: "is paused",
        AfterSave.DESTROY: "is destroyed",
    }
    print(f"{args.file}: {saved.nbytes} bytes; the guest {ends[after]}", file=sys.stderr)
    return 0
