"""Options that several commands share, and their defaults from the configuration file."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import TypeVar
from uuid import UUID

from checkpointd.cli.stdio import print_error, printable
from checkpointd.cluster.membership import directory_of
from checkpointd.daemon import host_config, options, paths
from checkpointd.daemon.config import AgentOptions, PrimaryOptions, SecondaryOptions
from checkpointd.util.errors import StateError, UsageError

# These commands fall back to the default directories if the configuration file is invalid and has no valid copy,
# because they only report, or resume a suspended guest. Any other could act on the records of the wrong directory.
_TOLERANT = ("status", "history", "diagnose", "recover")
_Role = TypeVar("_Role", PrimaryOptions, SecondaryOptions, AgentOptions)


def other_options(parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
    """Return the group for rarely needed options, which --help shows after the everyday ones."""
    title = "other options"
    existing = (group for group in parser._action_groups if group.title == title)  # noqa: SLF001 (no public API)
    return next(existing, None) or parser.add_argument_group(title)


def add_guest(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that select a running guest. guest_of() returns the selection."""
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("guest", nargs="?", metavar="GUEST", help="name, domain ID or UUID of the guest")
    which.add_argument("--domid", type=int, metavar="N", help="select the guest by domain ID")
    which.add_argument("--uuid", type=UUID, help="select the guest by UUID")


def guest_of(args: argparse.Namespace) -> str:
    """Return the name, domain ID or UUID with which the command line selects a guest (see add_guest())."""
    return str(next(value for value in (args.guest, args.domid, args.uuid) if value is not None))


def add_run_dir(parser: argparse.ArgumentParser) -> None:
    other_options(parser).add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        help=f"the run directory of the daemons (default: as in /etc/checkpointd.toml, or {paths.default_run_dir()})",
    )


def add_state_dir(parser: argparse.ArgumentParser) -> None:
    other_options(parser).add_argument(
        "--state-dir",
        type=Path,
        metavar="DIR",
        help="the state directory of the daemons (default: as in /etc/checkpointd.toml, or "
        f"{paths.default_state_dir()})",
    )


def add_override(parser: argparse.ArgumentParser, force: str = "") -> None:
    """Add the arguments of a command that changes a guest's ownership. `force`: the help text of --force; "": the
    command has no such option.
    """
    parser.add_argument("guest", help="the guest's name or UUID")
    if force:
        parser.add_argument("--force", action="store_true", help=f"{force} (required)")
    other_options(parser).add_argument(
        "--namespace", metavar="NAME", help="namespace of an embedded guest that has records in several"
    )
    add_run_dir(parser)
    add_state_dir(parser)


def add_yes(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation on a terminal")


def confirm(args: argparse.Namespace, name: str, otherwise: str) -> None:
    """Have the operator confirm by typing `name`, unless --yes was given or standard input is not a terminal. Any other
    reply raises UsageError, whose message includes `otherwise`, such as "Nothing was changed".
    """
    if args.yes or not sys.stdin.isatty():
        return
    if args.json:  # the operator has not seen what will be lost
        print(*map(printable, args.result.lines), sep="\n", file=sys.stderr)
    with suppress(EOFError), redirect_stdout(sys.stderr if args.json else sys.stdout):
        if input(f"Type {name} to confirm: ").strip() == name:
            return
    raise UsageError(f"Not confirmed. {otherwise}. Repeat the command, and type the name exactly.")


def require_file(args: argparse.Namespace, target: str) -> None:
    """Raise UsageError if `target` is "-" and --json was given, because both would write to standard output."""
    if args.json and target == "-":
        raise UsageError("--json needs standard output. Nothing was written. Name a file instead of -.")


def require_force(args: argparse.Namespace) -> None:
    """Raise UsageError unless --force was given."""
    if not args.force:
        raise UsageError(
            f"This command cannot verify that the other host of {args.guest} is off. Nothing was changed. Verify it "
            f"yourself (see `checkpointd {args.command} --help`), then add --force."
        )


def add_untested_xen(parser: argparse.ArgumentParser) -> None:
    other_options(parser).add_argument(
        "--unsafe-untested-xen", action="store_true", help="skip the self-test of a Xen release not tested in the lab"
    )


def apply_configuration(args: argparse.Namespace) -> None:
    """Fill in --run-dir, --state-dir and --unsafe-untested-xen, if unset, from the configuration file or the defaults.
    Raises UsageError if the file is unusable. Commands for troubleshooting (_TOLERANT) only warn, and use the defaults.
    """
    file = getattr(args, "config", None)
    unset = [name for name, value in vars(args).items() if value is None]
    try:
        if "run_dir" in unset:
            args.run_dir = host_config.run_dir(file)
        if "state_dir" in unset:
            args.state_dir = host_config.state_dir(file)
        if getattr(args, "unsafe_untested_xen", None) is False:
            args.unsafe_untested_xen = True in host_config.configured("unsafe-untested-xen", file).values()
    except UsageError as error:
        if args.command not in _TOLERANT:
            raise
        print_error(f"{error} Continuing with the defaults.")
        for name, default in (("run_dir", paths.default_run_dir), ("state_dir", paths.default_state_dir)):
            if name in unset and getattr(args, name) is None:
                setattr(args, name, default())


def current_options(role: type[_Role], args: argparse.Namespace, overrides: Mapping[str, str] | None = None) -> _Role:
    """Return the options of the class `role` from `overrides`, the command line, the environment and the configuration
    file, which is read again. Outside a cluster, also store that file as its last valid copy. Raises UsageError.
    """
    file = options.file_of(args)
    text = host_config.read_valid(file) if file else ""
    parsed = options.load(role, args, os.environ, overrides, text)
    try:
        if not os.path.exists(directory_of(parsed.state_dir)):
            host_config.store(file, text, parsed.state_dir)
    except StateError as error:
        print_error(str(error))
    return parsed


def initial_options(role: type[_Role], args: argparse.Namespace, overrides: Mapping[str, str] | None = None) -> _Role:
    """Return the options with which a daemon starts. If the configuration file is invalid, print a warning and use its
    last valid copy. If standard input is a terminal, raise UsageError instead, because an operator can correct the
    file.
    """
    try:
        return current_options(role, args, overrides)
    except UsageError as error:
        if os.isatty(0):
            raise
        parsed = host_config.load(role, args, os.environ, overrides)
        print_error(str(host_config.problem_of(error, options.file_of(args))))
        return parsed
