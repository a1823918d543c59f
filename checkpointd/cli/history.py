"""checkpointd history: show the state changes of the guests of the cluster, or on this host."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict

from checkpointd.cli import arguments
from checkpointd.cli.stdio import printable
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import history
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.units import SECOND
from checkpointd.util import selector
from checkpointd.util.errors import StateError

SCHEMA = 1
SAME_OUTAGE = 5.0  # s between two agents' records of one event: more than two polls

DESCRIPTION = f"""\
Show state changes with their reasons, oldest first. Times are UTC. Each host keeps its last {history.KEPT} events. With
--mode colo, they include each change of the mode in effect, and each loss of a secondary VM whose output was
acknowledged.

On a member of a cluster, merge the events of all reachable hosts: changes of ownership, failovers and switchovers with
their duration, and outages of hosts and etcd. Otherwise show the guests that this host is or was the primary or
secondary of."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="?", help="show only this guest's events, by name or UUID")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--all", action="store_true", help="in a cluster: show every state change of every daemon")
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
    if membership := Membership.load(args.state_dir):
        _show_cluster(args, membership, events)
    elif args.json:
        print(json.dumps({"schema": SCHEMA, "events": [_encode(event) for event in events]}))
    else:
        for event in events:
            print(printable(f"{history.utc(event.time)}  {_describe(event)}"))
    return 0


def _show_cluster(args: argparse.Namespace, membership: Membership, local: Sequence[StateChange]) -> None:
    from checkpointd.admin.cluster.client import (
        ClusterClient,  # imported late, because only a member needs the etcd client
    )

    with ClusterClient(membership) as client:
        remote = client.history([host for host in client.hosts() if host.id != membership.host], args.guest)
    events = sorted([*remote.events, *((membership.name, each) for each in local)], key=lambda event: event[1].time)
    if args.json:
        shown = [{"host": host, **_encode(event)} for host, event in events]
        print(json.dumps({"schema": SCHEMA, "events": shown, "missing_hosts": remote.missing}))
        return
    width = max((len(host) for host, _ in events), default=0)
    for host, event in events if args.all else essential(events):
        text = _describe(event) if args.all and event.role != "agent" else _summarize(event)
        print(printable(f"{history.utc(event.time)}  {host:{width}}  {text}"))
    if args.guest and not events:
        print(
            printable(f"No events were found for {args.guest}. `checkpointd status` lists the guests."), file=sys.stderr
        )
    if remote.missing:
        print(f"The events of {', '.join(remote.missing)} are missing: no agent responds there.", file=sys.stderr)


def essential(events: Sequence[tuple[str, StateChange]]) -> list[tuple[str, StateChange]]:
    """Return the agents' events and the daemons' outcomes. An outage that several agents record is returned once."""
    shown, last_seen = [], dict[tuple[str, str], float]()
    for host, event in events:
        if event.role != "agent":
            wanted = bool(event.duration_ns) or event.state in ("protected", "failed", *history.COLO_STATES)
        elif event.uuid:
            wanted = True
        else:
            wanted = event.time - last_seen.get((event.state, event.reason), 0) > SAME_OUTAGE
            last_seen[event.state, event.reason] = event.time
        if wanted:
            shown.append((host, event))
    return shown


def _summarize(event: StateChange) -> str:
    """Describe an event in the cluster, without the names of the daemons' states."""
    if event.duration_ns:
        text = f"Running again after {event.duration_ns / SECOND:.2f} s."
        if event.code == "yielded":  # no other event names the cause
            text += f" {event.reason}"
    else:
        text = "Protected." if event.state == "protected" else event.reason
    return f"{event.guest or event.uuid}: {text}" if event.uuid else text


def _encode(event: StateChange) -> dict[str, object]:
    return {name: value for name, value in asdict(event).items() if name != "recorded"}


def _describe(event: StateChange) -> str:
    took = f" after {event.duration_ns / SECOND:.2f} s" if event.duration_ns else ""
    change = f"{event.before} -> {event.state}{took}"
    return f"{event.guest or event.uuid}, {event.role}: {change}{': ' * bool(event.reason)}{event.reason}"
