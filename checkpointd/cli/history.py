"""checkpointd history: show the state changes of the guests on this host."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING

from checkpointd.cli import arguments
from checkpointd.cli.stdio import printable
from checkpointd.daemon import history
from checkpointd.util import selector
from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    import argparse

SCHEMA = 1

DESCRIPTION = f"""\
Show the state changes of the guests that this host is or was the primary or secondary of, with their reasons, oldest
first. Times are UTC. The last {history.KEPT} events are kept."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="?", help="show only this guest's events, by name or UUID")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments.add_state_dir(parser)


def run(args: argparse.Namespace) -> int:
    try:
        events = history.read(args.state_dir)
    except OSError as error:
        raise StateError(
            f"Cannot read the history in {args.state_dir}: {error.strerror}. Run this command as the daemons' user or "
            "as root."
        ) from error
    events = [event for event in events if args.guest is None or selector.matches(args.guest, event)]
    if args.json:
        shown = [{name: value for name, value in asdict(event).items() if name != "recorded"} for event in events]
        print(json.dumps({"schema": SCHEMA, "events": shown}))
    for event in events if not args.json else ():
        text = f"{event.guest or event.uuid}, {event.role}: {event.before} -> {event.state}"
        print(printable(f"{history.utc(event.time)}  {text}{': ' * bool(event.reason)}{event.reason}"))
    return 0
