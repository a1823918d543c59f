"""Runs the command line `checkpointd`: finds the module of a command, runs it, and turns errors into exit codes.

A command NAME is the module checkpointd.cli.NAME with ``DESCRIPTION``, ``add_arguments(parser)`` and ``run(args) ->
int``. Only the module named on the command line is imported.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import inspect
import signal
import sys
from typing import TYPE_CHECKING, Any

from checkpointd import __version__
from checkpointd.cli import stdio
from checkpointd.cli.arguments import apply_configuration
from checkpointd.util import errors

if TYPE_CHECKING:
    from collections.abc import Sequence

COMMANDS = {
    "primary": "protect a guest: send its checkpoints to a secondary",
    "secondary": "stand by: keep replicas of guests, and go on with them when their host is lost",
    "save": "save a running guest to a file",
    "recover": "resume a guest that a dead engine left suspended",
    "failover": "start a guest from its replica here, without a fence",
    "standalone": "let a guest continue or boot here without its peer",
    "discard": "resolve a split brain: let this host's copy of a guest be overwritten",
    "disk": "list, assign and manage the volumes of guests",
    "guest": "run an embedded guest, where there is no Xen",
    "check": "look whether a guest can be protected, and what is in the way",
    "status": "show the daemons of this machine and the guests they protect",
    "exporter": "serve the metrics of all daemons of this host at one address",
    "runbook": "say what to do about a state, an alert or an exit code",
    "history": "show what happened to the guests of this machine",
    "diagnose": "pack what a bug report needs into one archive, without secrets",
    "keys": "show, trust and forget the keys by which the two sides know each other",
    "stream": "show, verify and copy files in Xen's migration stream format",
    "demo": "protect a guest, kill its host, and prove that nothing was lost",
    "bench": "measure what protection costs, as ratios",
}

INTERRUPTED = 128 + signal.SIGINT
PIPE_CLOSED = 128 + signal.SIGPIPE

# The error of a failed write does not name the file. These errors say enough without a name. Any other error without a
# name is a bug of checkpointd, and is shown with its traceback.
DISK_TROUBLE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO)


class Parser(argparse.ArgumentParser):
    """An argument parser that takes no abbreviated options and keeps the line breaks of help texts. An abbreviation
    that is clear today may be ambiguous once there are more options.
    """

    def __init__(self, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(**{**options, "allow_abbrev": False})


def exit_codes() -> dict[int, str]:
    """Return the meaning of each exit code: the first paragraph of its error class's docstring."""
    codes = {0: "All well.", 1: "Ended degraded, as the message says."}
    for error in vars(errors).values():
        if inspect.isclass(error) and issubclass(error, errors.CheckpointdError):
            text = inspect.getdoc(error) or ""
            codes.setdefault(error.exit_code, " ".join(text.split("\n\n")[0].split()))
    return dict(sorted(codes.items()))


def build_parser(command: str | None) -> Parser:
    """Make the parser for the command line. It has only `command`, with its options; if that is None or unknown, all
    commands without options.
    """
    parser = Parser(
        prog="checkpointd", description="Continuous checkpointing (Remus): a guest survives the loss of its host."
    )
    if command is None:
        table = "\n".join(f"  {code:3}  {text}" for code, text in exit_codes().items())
        parser.epilog = f"`checkpointd COMMAND --help` tells more.\n\nexit codes:\n{table}\n  128+n  Ended by signal n."
    parser.add_argument("--version", action="version", version=f"checkpointd {__version__}")
    subparsers = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    if command in COMMANDS:
        module = importlib.import_module(f"checkpointd.cli.{command}")
        module.add_arguments(subparsers.add_parser(command, help=COMMANDS[command], description=module.DESCRIPTION))
    else:
        for name, text in COMMANDS.items():
            subparsers.add_parser(name, help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit code (`checkpointd --help` lists them)."""
    stdio.prepare()
    try:
        try:
            return _run(list(sys.argv[1:] if argv is None else argv))
        finally:
            sys.stdout.flush()  # here, where a failure can still be told
    except errors.CheckpointdError as error:
        stdio.complain(str(error))
        return error.exit_code
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:  # whoever read our output has gone
        stdio.silence()
        return PIPE_CLOSED
    except OSError as error:
        if error.filename is None and error.errno not in DISK_TROUBLE:
            raise
        stdio.silence()
        what = error.filename or "a file (in the state or run directory, or one that was named)"
        remedy = ": run this as the user to whom it belongs" if isinstance(error, PermissionError) else ""
        stdio.complain(f"{what} cannot be used: {error.strerror}{remedy}")
        return errors.StateError.exit_code


def _run(arguments: list[str]) -> int:
    command = next((text for text in arguments if not text.startswith("-")), None)
    parser = build_parser(command)
    args, unknown = parser.parse_known_args(arguments)
    if not hasattr(args, "reports_unknown"):  # otherwise the command reads all its options with settings.load()
        if unknown:
            parser.error(f"unknown arguments: {' '.join(unknown)}")
        apply_configuration(args)
    args.unknown = unknown
    code: int = importlib.import_module(f"checkpointd.cli.{command}").run(args)
    return code


if __name__ == "__main__":
    sys.exit(main())
