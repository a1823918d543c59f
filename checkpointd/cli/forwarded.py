"""Runs a command that another host has forwarded (forwarding.py). The agent starts this module as a process.

The arguments are the command line, and the standard output is a requests.CommandResult. This host checks again that the
command may be forwarded, and never forwards it further. The calling host records it in the history.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout

from checkpointd.cli.main import configure, execute, exit_code_of, parse
from checkpointd.cli.result import Result
from checkpointd.ha.requests import CommandResult
from checkpointd.util import codec
from checkpointd.util.errors import WrongHostError
from checkpointd.util.hardening import harden_process


def run(words: Sequence[str]) -> CommandResult:
    """Run a forwarded command line, and return its exit code and output. A command that its declaration does not allow
    to be forwarded fails with WrongHostError. Raises SystemExit if the line cannot be parsed.
    """
    result = Result(as_json=True)

    def command() -> int:
        args = parse(words, result)
        if args.unknown or not args.declaration.may_forward(args):
            raise WrongHostError("Another host may not request this command. Nothing was changed. Run it on this host.")
        configure(args)
        return execute(args)

    with redirect_stdout(sys.stderr):
        code = exit_code_of(command, result)
    return CommandResult(code, result.changed, result.data, tuple(result.lines), tuple(result.warnings), result.error)


def main(argv: Sequence[str]) -> None:
    sys.stdout.buffer.write(codec.dumps(run(argv)))


if __name__ == "__main__":
    harden_process()
    main(sys.argv[1:])
