"""checkpointd history: show what happened to the guests of this machine."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING

from checkpointd.cli import arguments
from checkpointd.cli.status import printable
from checkpointd.daemon import history
from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    import argparse

SCHEMA = 1

DESCRIPTION = f"""\
Show each change of state of this machine's guests, with its reason, the oldest first. This covers guests that were
protected from here and those that this machine stood by for. Times are UTC. The last {history.KEPT} events are kept."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="?", help="show only this guest's events, by name or UUID")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments.add_state_dir(parser)


def run(args: argparse.Namespace) -> int:
    try:
        events = history.read(args.state_dir)
    except OSError as error:
        raise StateError(
            f"the history in {args.state_dir} cannot be read ({error.strerror}): ask as the user that the daemons run "
            "as, or as root"
        ) from error
    events = [event for event in events if args.guest in (None, event.guest, event.uuid)]
    if args.json:
        shown = [{name: value for name, value in asdict(event).items() if name != "news"} for event in events]
        print(json.dumps({"schema": SCHEMA, "events": shown}))
    for event in events if not args.json else ():
        text = f"{event.guest or event.uuid}, {event.role}: {event.before} -> {event.state}"
        print(printable(f"{history.utc(event.time)}  {text}{': ' * bool(event.reason)}{event.reason}"))
    return 0
