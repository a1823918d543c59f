"""checkpointd check: find out whether a guest can be protected, and whether a failover would work.

The JSON (--json) is an interface. `schema` grows when a field changes its meaning or is removed. New fields may be
added without that.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING

from checkpointd.daemon import options as settings
from checkpointd.daemon.config import PrimaryOptions

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from checkpointd.preflight.result import Item

SCHEMA = 1

DESCRIPTION = """\
Find out whether a guest can be protected, and whether a failover would work. The command looks at this host and the
guest, and asks the other host. It changes nothing. Give it the options that `checkpointd primary` would get; it reads
the same file and environment.

  checkpointd check --domid 4 --secondary standby.lan

Each line has a verdict: ok, warning (it works, with this to keep in mind), refused (it does not work; do this) or
unknown (it could not be seen). The exit code is 0 if nothing is refused: as far as was seen, protection would begin
or is running, and the secondary would run the guest if this host were lost. Otherwise it is that of the first
refusal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s --domid DOMID [--secondary HOST] [--json] [option ...]"
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    settings.add_arguments(parser, PrimaryOptions)


def run(args: argparse.Namespace) -> int:
    options = settings.load(PrimaryOptions, args)
    from checkpointd.preflight.gather import gather  # only now: wrong options are reported at once
    from checkpointd.preflight.local_checks import exit_code, judge

    items = judge(gather(options))
    code = exit_code(items)
    if args.json:
        found = [asdict(item) for item in items]
        print(json.dumps({"schema": SCHEMA, "exit_code": code, "items": found}))
    else:
        print("\n".join(lines(items)))
    return code


def lines(items: Sequence[Item]) -> list[str]:
    """Format each item as a line of verdict, name and finding, with its hint on the next."""
    width = max(len(item.name) for item in items)
    found = []
    for item in items:
        found.append(f"{item.verdict:8} {item.name:{width}}  {printable(item.text)}")
        if item.hint:
            found.append(f"{'':8} {'':{width}}    -> {printable(item.hint)}")
    return found


def printable(text: str) -> str:
    """Replace unprintable characters, such as line breaks, by `?`: names come from guests and peers, who may put
    anything into them.
    """
    return "".join(c if c.isprintable() else "?" for c in text)
