"""checkpointd reload: apply changed options to the running primaries of this host."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import Final

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, Role, declare
from checkpointd.daemon import host_config, options
from checkpointd.daemon.config import PER_GUEST, RELOADABLE, PrimaryOptions
from checkpointd.daemon.units import format_size
from checkpointd.util.errors import CheckpointdError, UsageError
from checkpointd.util.problem import Problem

EVERYDAY_OPTIONS: Final = ("mode", "interval", "max_overhead")
# The primary's options that have another meaning here, or select the guest.
_SELECTORS: Final = ("guest", "domid", "uuid", "run_dir", "state_dir")

DESCRIPTION = """\
Apply changed options to a running primary, which first reads its configuration file again. The guest stays protected,
and is not resynced. If any value is invalid, nothing changes. Run this on the guest's host, or on any host of a
cluster.

  checkpointd reload                   all primaries of this host, and its secondary
  checkpointd reload web --mode colo
  checkpointd reload web --interval=   remove the flag

Each reloadable option of `checkpointd primary` can be given. It replaces that flag until the primary exits. In a
cluster, change a guest's options with `checkpointd protect`. The exit code is 1 if a changed option needs a restart."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [GUEST [option ...]]"
    parser.add_argument("guest", nargs="?", metavar="GUEST", help="name, domain ID or UUID (default: all guests)")
    for name, row in options.rows(PrimaryOptions).items():
        if name in EVERYDAY_OPTIONS:
            options.add_argument(parser, name, row)
        elif name not in _SELECTORS:  # also those that are not reloadable, so that run() can explain the refusal
            value = "?" if row.kind.toml is bool else None
            parser.add_argument(options.argument_of(name), nargs=value, const=value and "yes", help=argparse.SUPPRESS)
    arguments.add_run_dir(parser)
    secret = [name for name, row in options.rows(PrimaryOptions).items() if row.kind.is_secret]
    declare(parser, Kind.CHANGE, on=Role.OWNER, forward=PER_GUEST, secret=secret)


def run(args: argparse.Namespace) -> int:
    from checkpointd.admin import reload  # imported late, so that --help is fast

    changes = _changes(args)
    if changes and args.guest is None:
        raise UsageError("Name the guest whose options are to change. Nothing was changed.")
    host_config.read_valid()
    exit_code = 0
    primaries = reload.primaries(args.run_dir, args.guest)
    secondaries = [] if args.guest else reload.secondaries(args.run_dir)
    for secondary in secondaries:
        try:
            changed, rate = reload.reload_secondary(secondary)
        except CheckpointdError as error:
            args.result.fail(Problem(error.problem_code, f"Secondary: {error}"), error)
            exit_code = max(exit_code, error.exit_code)
            continue
        args.result.changed |= changed
        args.result.line(f"Secondary: Reloaded. --sync-rate is {format_size(rate) if rate else 'unlimited'}.")
    if not (primaries or secondaries):
        args.result.line("No primary runs on this host. Nothing was changed.")
    for primary in primaries:
        name = primary.domains[0].name if primary.domains else primary.id
        try:
            status = reload.reload(args.run_dir, primary, changes)
        except CheckpointdError as error:
            args.result.fail(Problem(error.problem_code, f"{name}: {error}"), error)
            exit_code = max(exit_code, error.exit_code)
            continue
        args.result.changed |= status.changed
        args.result.line(f"{name}: Options in effect: {status.flags}.")
        if problem := status.restart_problem:
            earlier = args.result.error
            args.result.fail(replace(problem, message=f"{name}: {problem.message}"))
            args.result.error = earlier or args.result.error  # the exit code alone would not show an earlier failure
            exit_code = max(exit_code, 1)
    return exit_code


def _changes(args: argparse.Namespace) -> dict[str, str]:
    """Return the primary options on the command line, by name. Raises UsageError if one is secret or not reloadable."""
    changes = {}
    for name, row in options.rows(PrimaryOptions).items():
        if name in _SELECTORS or not isinstance(text := getattr(args, name), str):
            continue
        flag = options.argument_of(name)
        if name not in RELOADABLE:
            raise UsageError(
                f"{flag} is not reloadable. Nothing was changed. Restart the primary with it. The guest is then "
                "unprotected until it has been resynced."
            )
        if row.kind.is_secret and text:
            raise UsageError(
                f"{flag} may contain a password, which the status would show. Nothing was changed. Set it in the "
                "configuration file, and reload."
            )
        changes[options.name_of(name)] = text
    return changes
