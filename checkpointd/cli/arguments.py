"""Options that several commands have, and their values from the configuration file."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.cli.stdio import complain
from checkpointd.daemon import paths
from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    import argparse

# These commands run with the default directories if the configuration file is invalid. They only report, or resume a
# guest that a dead engine has left suspended. Any other command could decide from the records of the wrong directory.
_TOLERANT = ("status", "history", "diagnose", "recover")


def add_run_dir(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        help=f"the run directory of the daemons (default: as in /etc/checkpointd.toml, or {paths.default_run_dir()})",
    )


def add_state_dir(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--state-dir",
        type=Path,
        metavar="DIR",
        help="the state directory of the daemons (default: as in /etc/checkpointd.toml, or "
        f"{paths.default_state_dir()})",
    )


def add_override(parser: argparse.ArgumentParser, force: str = "") -> None:
    """Add the arguments of a command that changes a guest's ownership. `force`: the help of --force, if it has that."""
    parser.add_argument("guest", help="the guest's name or UUID")
    if force:
        parser.add_argument("--force", action="store_true", help=f"{force} (required)")
    parser.add_argument("--namespace", metavar="NAME", help="of an embedded guest, if it has a record in several")
    add_run_dir(parser)
    add_state_dir(parser)


def require_force(args: argparse.Namespace) -> None:
    """Raise UsageError unless --force was given."""
    if not args.force:
        raise UsageError(
            f"This command cannot verify that the other host of {args.guest} is off, so nothing is changed. Make sure "
            f"of it (`checkpointd {args.command} --help`), and add --force"
        )


def add_untested_xen(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--unsafe-untested-xen",
        action="store_true",
        help="run on a version of Xen on which this release was not tested",
    )


def apply_configuration(args: argparse.Namespace) -> None:
    """Set those of the options above that `args` has, and that no flag has set, from the configuration file and the
    defaults. Raises UsageError if the file is invalid, except for the commands in _TOLERANT, which print a warning.
    """
    file = getattr(args, "config", None)
    unset = [name for name, value in vars(args).items() if value is None]
    try:
        if "run_dir" in unset:
            args.run_dir = paths.run_dir(file)
        if "state_dir" in unset:
            args.state_dir = paths.state_dir(file)
        if getattr(args, "unsafe_untested_xen", None) is False:
            args.unsafe_untested_xen = True in paths.configured("unsafe-untested-xen", file).values()
    except UsageError as error:
        if args.command not in _TOLERANT:
            raise
        complain(f"{error}. Continuing with the defaults")
        for name, default in (("run_dir", paths.default_run_dir), ("state_dir", paths.default_state_dir)):
            if name in unset and getattr(args, name) is None:
                setattr(args, name, default())
