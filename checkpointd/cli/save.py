"""checkpointd save: save a running guest to a file, at the cost of one pause."""

from __future__ import annotations

import argparse

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, Role, declare
from checkpointd.cli.progress import progress_bar
from checkpointd.daemon import units
from checkpointd.daemon.config import NAMESPACE
from checkpointd.util.errors import UsageError

DESCRIPTION = """\
Save a running guest to FILE. Its memory is copied while it runs, and one final pause copies the rest. By default the
guest then continues to run. FILE appears only when it is complete.

  checkpointd save web /backup/web.save      the guest continues, as after `xl save -c`
  xl restore /backup/web.save                restores the guest to the moment of the pause

ONLY ONE COPY OF A GUEST MAY RUN. Destroy the original before you restore FILE."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    arguments.add_guest(parser)
    parser.add_argument(
        "file", metavar="FILE", help="- is standard output; *.zst is compressed, and must be unpacked for `xl restore`"
    )
    after = parser.add_mutually_exclusive_group()
    after.add_argument("--pause", action="store_true", help="leave the guest paused, in the state saved in FILE")
    after.add_argument("--destroy", action="store_true", help="destroy the guest after saving, as `xl save` does")
    parser.add_argument("--force", action="store_true", help="replace FILE if it exists")
    arguments.other_options(parser).add_argument(
        "--checkpoint-buffer",
        type=units.parse_size,
        default=64 << 20,
        metavar="SIZE",
        help="maximum memory copied in the pause; increase it for write-heavy guests (default: 64MiB)",
    )
    arguments.other_options(parser).add_argument(
        "--unsafe-disk",
        action="store_true",
        help="allow a guest that continues to write to a disk. Restoring FILE MAY DESTROY ITS FILE SYSTEMS, unless the "
        "disk is restored to the same moment",
    )
    arguments.add_untested_xen(parser)
    arguments.other_options(parser).add_argument(
        "--namespace",
        type=NAMESPACE.parse,
        default="primary",
        metavar="NAME",
        help="namespace of an embedded guest (default: primary)",
    )
    arguments.add_run_dir(parser)
    declare(parser, Kind.CHANGE, on=Role.OWNER)


MIN_BUFFER = 1 << 20  # bytes


def run(args: argparse.Namespace) -> int:
    arguments.require_file(args, args.file)
    if args.checkpoint_buffer < MIN_BUFFER:
        raise UsageError("--checkpoint-buffer must be at least 1MiB.")
    from checkpointd.admin.snapshot.save import AfterSave, SaveOptions, run_save

    after = AfterSave.PAUSE if args.pause else AfterSave.DESTROY if args.destroy else AfterSave.RUN
    wanted = SaveOptions(
        target=args.file,
        guest=arguments.guest_of(args),
        after=after,
        force=args.force,
        arena=args.checkpoint_buffer,
        namespace=args.namespace,
        run_dir=args.run_dir,
        unsafe_disk=args.unsafe_disk,
        unsafe_untested_xen=args.unsafe_untested_xen,
    )
    with progress_bar("save") as update:
        saved = run_save(wanted, update)
    ends = {
        AfterSave.RUN: f"was suspended for {units.format_duration(saved.pause_ns // 1000 * 1000)} and is running",
        AfterSave.PAUSE: "is paused",
        AfterSave.DESTROY: "was destroyed",
    }
    args.result.changed, args.result.data = True, {"bytes": saved.nbytes, "pause_ns": saved.pause_ns}
    args.result.warn(f"{args.file}: {saved.nbytes} bytes; the guest {ends[after]}")
    return 0
