"""checkpointd restore: start a guest from the last whole epoch of a recording."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.cli import arguments
from checkpointd.cli.progress import shown
from checkpointd.daemon.config import NAMESPACE

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Start a guest from FILE, which `checkpointd primary --to FILE` has recorded. The guest goes on from the last epoch that
is whole in FILE; a crash may have cut FILE off anywhere. The whole file is checked first, and is not changed.

For a Xen guest, `xl` builds the domain, with the configuration in FILE. A file of `checkpointd save` is restored by
`xl restore` if it is of a Xen guest, and by this command if it is of an embedded one.

RESTORE A GUEST ONLY IF IT RUNS NOWHERE ELSE."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", type=Path)
    parser.add_argument("--paused", action="store_true", help="leave the guest paused")
    arguments.add_untested_xen(parser)
    parser.add_argument(
        "--namespace",
        type=NAMESPACE.parse,
        default="primary",
        metavar="NAME",
        help="group that an embedded guest is to belong to (default: primary)",
    )
    arguments.add_run_dir(parser)


def run(args: argparse.Namespace) -> int:
    from checkpointd.snapshot.restore import Restore, run_restore

    wanted = Restore(
        source=args.file,
        paused=args.paused,
        namespace=args.namespace,
        run_dir=args.run_dir,
        unsafe_untested_xen=args.unsafe_untested_xen,
    )
    with shown("restore") as update:
        restored = run_restore(wanted, update)
    what = f"epoch {restored.epochs}" if restored.epochs else "the image"
    left = restored.left_over
    rest = f" ({left} bytes behind it are of no whole epoch)" if left else ""
    does = "waits, paused," if args.paused else "runs"
    print(f"{restored.name} {does} as domain {restored.domid}, from {what} of {args.file}{rest}")
    return 0
