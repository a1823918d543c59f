"""The entry point of `checkpointd`: imports a command's module, runs it, and maps errors to exit codes.

A command NAME is the module checkpointd.cli.NAME with ``DESCRIPTION``, ``add_arguments(parser)`` and ``run(args) ->
int``. It calls declaration.declare(), and reports to ``args.result``. Only the module named on the command line is
imported.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import signal
import sys
import threading
from collections.abc import Callable, Container, Sequence
from contextlib import nullcontext
from itertools import takewhile

from checkpointd import __version__
from checkpointd.cli import stdio
from checkpointd.cli.arguments import apply_configuration
from checkpointd.cli.declaration import Kind
from checkpointd.cli.parser import InvalidArguments, Parser
from checkpointd.cli.result import DryRunComplete, Result
from checkpointd.util import errors
from checkpointd.util.hardening import harden_process
from checkpointd.util.later_effects import later_effects

GROUPS = {
    "guests": {
        "status": "show the guests, their protection and their hosts",
        "check": "check whether a guest can be protected and would fail over",
        "protect": "protect a guest with the cluster, or change its options",
        "reload": "apply changed options to a running primary",
        "unprotect": "take a guest out of the cluster",
        "configure": "change the memory, disks or networks of a guest of the cluster",
        "stop": "shut down a guest of the cluster",
        "start": "boot a stopped guest of the cluster",
        "switchover": "move a guest to its standby host",
        "drill": "test a failover with an isolated copy of a guest's replica",
        "disk": "list, assign and manage the volumes of guests",
        "history": "show the state changes of the guests, and who ran which command",
    },
    "hosts": {
        "cluster": "add or remove hosts, shut down or start the cluster, manage etcd",
        "drain": "move all guests and replicas off a host of the cluster",
        "undrain": "let a drained host be a standby again",
        "keys": "manage the keys with which hosts authenticate each other",
    },
    "recovery": {
        "runbook": "show what to do about a state, problem code, alert or exit code",
        "failover": "start a guest from its replica on this host, without fencing",
        "standalone": "let a guest continue or boot on this host without its peer",
        "discard": "resolve a split brain: discard this host's copy of a guest",
        "recover": "resume a guest that a crashed primary left suspended",
    },
    "daemons": {
        "primary": "protect a guest: send its checkpoints to a secondary",
        "secondary": "keep replicas of guests, and fail over when their host is lost",
        "agent": "run this host's part of the cluster, and serve its metrics",
    },
    "tools": {
        "diagnose": "collect the data for a bug report, with secrets redacted",
        "save": "save a running guest to a file",
        "stream": "show, verify and copy files in Xen's migration stream format",
        "guest": "run an embedded guest, which does not need Xen",
    },
}
COMMANDS = {name: text for group in GROUPS.values() for name, text in group.items()}

INTERRUPTED = 128 + signal.SIGINT
PIPE_CLOSED = 128 + signal.SIGPIPE

# A failed write has no file name. These errors are clear without one. Any other OSError without a file name is a bug,
# and is shown with its traceback.
STORAGE_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO)


def exit_codes() -> dict[int, str]:
    """Return the meaning of each exit code: the docstring of the error class that defines it."""
    codes = {kind.exit_code: str(kind.__doc__) for kind in errors.BY_CODE.values() if "exit_code" in vars(kind)}
    return {0: "Success.", **dict(sorted(codes.items()))}


def build_parser(loaded: Container[str | None]) -> Parser:
    """Build the parser with the names of all commands. Imports those in `loaded`, and adds their arguments."""
    groups = (
        "\n".join([f"{title}:", *(f"  {name:10}  {text}" for name, text in group.items())])
        for title, group in GROUPS.items()
    )
    parser = Parser(
        prog="checkpointd",
        description="Continuous checkpointing (Remus): a guest survives the loss of its host.",
        epilog="\n\n".join(
            [*groups, f"The exit codes are in checkpointd(8) and in {errors.DOCS}/reference/commands.md."]
        ),
    )
    parser.add_argument("--version", action="version", version=f"checkpointd {__version__}")
    subparsers = parser.add_subparsers(
        dest="command", metavar="COMMAND", required=True, help="see below, and `checkpointd COMMAND --help`"
    )
    for name, text in COMMANDS.items():
        if name in loaded:
            module = importlib.import_module(f"checkpointd.cli.{name}")
            module.add_arguments(subparsers.add_parser(name, help=text, description=module.DESCRIPTION))
        else:
            subparsers.add_parser(name)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit code. Raises SystemExit after --help and for invalid arguments."""
    if argv is None:  # otherwise the process belongs to the caller
        harden_process()
    words = list(sys.argv[1:] if argv is None else argv)
    # --json is detected before parsing, because the parser's errors must be JSON too.
    result = Result(as_json="--json" in takewhile(lambda word: word != "--", words))
    try:
        code = exit_code_of(lambda: _run(words, result), result)
    except InvalidArguments as error:
        result.error = errors.problem_of(errors.UsageError(error.message))
        exit_code_of(lambda: result.finish(errors.UsageError.exit_code))
        raise
    return exit_code_of(lambda: result.finish(code))


def exit_code_of(command: Callable[[], int], result: Result | None = None) -> int:
    """Return the value of `command`. If it raises an expected error, report that and return its exit code."""
    stdio.prepare()
    result = result or Result()
    try:
        try:
            return command()
        finally:
            sys.stdout.flush()  # here, where a failure can still be reported
    except errors.CheckpointdError as error:
        result.fail(errors.problem_of(error), error)
        return error.exit_code
    except DryRunComplete:
        return 0
    except (KeyboardInterrupt, errors.Terminated) as error:
        result.error = errors.problem_of(errors.CheckpointdError("The command was interrupted."))
        if later_effects(error):
            result.fail(result.error, error)
        return error.code if isinstance(error, errors.Terminated) else INTERRUPTED
    except BrokenPipeError as error:  # the reader of our output has exited
        stdio.discard()
        if later_effects(error):
            result.fail(errors.problem_of(errors.CheckpointdError("Standard output was closed.")), error)
        return PIPE_CLOSED
    except OSError as error:
        if error.filename is None and error.errno not in STORAGE_ERRORS:
            raise
        if error.filename == stdio.STDOUT:
            stdio.discard()
        what = error.filename or "a file in the state directory, in the run directory, or on the command line"
        hint = " Run this command as its owner or as root." if isinstance(error, PermissionError) else ""
        result.fail(errors.problem_of(errors.StateError(f"Cannot access {what}: {error.strerror}.{hint}")), error)
        return errors.StateError.exit_code


def parse(words: Sequence[str], result: Result) -> argparse.Namespace:
    """Parse a command line, and return its arguments with `result` attached as `args.result`. Raises SystemExit."""
    command = next((text for text in words if not text.startswith("-")), None)
    parsed, unknown = build_parser([command]).parse_known_args(words)
    args = argparse.Namespace(**vars(parsed), unknown=unknown, result=result)
    result.reports_change = args.declaration.kind is Kind.CHANGE
    result.dry_run = getattr(args, "dry_run", False)
    return args


def configure(args: argparse.Namespace) -> None:
    """Fill in unset options in `args`, such as --run-dir, from the configuration file. Raises UsageError."""
    if not hasattr(args, "reports_unknown"):  # otherwise the command parses all its options with options.load()
        apply_configuration(args)


def execute(args: argparse.Namespace) -> int:
    """Run a command on this host, and return its exit code."""
    code: int = importlib.import_module(f"checkpointd.cli.{args.command}").run(args)
    return code


def _run(words: Sequence[str], result: Result) -> int:
    args = parse(words, result)
    configure(args)
    if result.dry_run or not result.reports_change:
        return _route(args, words)
    from checkpointd.cli.command_record import CommandRecord  # late, because the hotplug scripts must start quickly
    from checkpointd.daemon.signals import exit_on_signal

    record = CommandRecord(args, words)
    record.start()
    with exit_on_signal() if threading.current_thread() is threading.main_thread() else nullcontext():
        code = exit_code_of(lambda: _route(args, words), result)
    record.finish(code)
    return code


def _route(args: argparse.Namespace, words: Sequence[str]) -> int:
    if args.declaration.on:
        from checkpointd.cli.forwarding import forward  # late, as above

        if (code := forward(args, words)) is not None:
            return code
    return execute(args)


if __name__ == "__main__":
    sys.exit(main())
