"""checkpointd history: show the state changes of the guests of the cluster, or on this host."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.result import Result
from checkpointd.cli.stdio import printable
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import history
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import LEVELS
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
their duration, losses of protection, copies to a learner, and outages of hosts and etcd. Otherwise show the guests that
this host is or was the primary or secondary of.

Each command that can change something is shown with its user and its outcome."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", nargs="?", help="show only this guest's events, by name or UUID")
    parser.add_argument("--all", action="store_true", help="in a cluster: show every state change of every daemon")
    arguments.add_state_dir(parser)
    declare(parser, Kind.QUERY)


def run(args: argparse.Namespace) -> int:
    result: Result = args.result
    membership = Membership.load(args.state_dir)
    try:
        events = [(membership.name if membership else "", each) for each in history.read_with_commands(args.state_dir)]
    except OSError as error:
        raise StateError(
            f"Cannot read the history in {args.state_dir}: {error.strerror}. Run this command as the daemons' user or "
            "as root."
        ) from error
    if membership:
        _show_cluster(args, membership, events)
    else:
        events = of_guest(args.guest, events)
        result.data = {"schema": SCHEMA, "events": [history.encode(event) for _, event in events]}
        for _, event in events:
            result.line(printable(f"{history.utc(event.time)}  {history.describe(event)}"))
    return 0


def _show_cluster(args: argparse.Namespace, membership: Membership, local: Sequence[tuple[str, StateChange]]) -> None:
    from checkpointd.admin.cluster.client import ClusterClient  # late, because only a member needs the etcd client

    result: Result = args.result
    with ClusterClient(membership) as client:
        remote = client.history([host for host in client.hosts() if host.id != membership.host])
    events = of_guest(args.guest, sorted([*remote.events, *local], key=lambda event: event[1].time))
    shown = [{"host": host, **history.encode(event)} for host, event in events]
    result.data = {"schema": SCHEMA, "events": shown, "missing_hosts": remote.missing}
    width = max((len(host) for host, _ in events), default=0)
    for host, event in events if args.all else essential(events):
        text = history.describe(event) if event.command or (args.all and event.role != "agent") else _summarize(event)
        result.line(printable(f"{history.utc(event.time)}  {host:{width}}  {text}"))
    if args.guest and not events:
        result.warn(f"No events were found for {args.guest}. `checkpointd status` lists the guests.")
    if remote.missing:
        result.warn(f"The events of {', '.join(remote.missing)} are missing: no agent responds there.")


def of_guest(guest: str | None, events: Sequence[tuple[str, StateChange]]) -> list[tuple[str, StateChange]]:
    """Return the (host, event) pairs that concern a guest, or all of them if `guest` is None.

    An operator's command is included if it names the guest, by name or UUID. A command that names no guest, such as
    `drain`, may have caused the guest's events, so it is included too, unless it changed nothing or precedes them all.
    """
    if guest is None:
        return list(events)
    own = [event for _, event in events if selector.matches(guest, event)]
    names = {name for event in own for name in (event.guest, event.uuid)}

    def concerns(event: StateChange) -> bool:
        if event.command is None:
            return selector.matches(guest, event)
        if (name := event.guest or event.uuid) and selector.as_domid(name) is None:
            return name in names
        return bool(own) and event.time >= own[0].time and event.command.changed is not False

    return [(host, event) for host, event in events if concerns(event)]


def essential(events: Sequence[tuple[str, StateChange]]) -> list[tuple[str, StateChange]]:
    """Return the events that a cluster's history shows without --all: commands, the agents' events, the daemons'
    outcomes (such as a failover or a drill), and each loss of protection that a new term does not already show. An
    outage that several agents have recorded is returned only once.
    """
    shown, last_seen = [], dict[tuple[str, str], float]()
    protected: dict[str, bool] = {}  # or mirrored; by UUID, according to the events that are shown
    for host, event in events:
        if event.command:
            wanted = True
        elif _is_unprotected(event):
            has_moved = event.before == "handed-over" and event.state in ("stopping", "stopped")
            wanted = protected.get(event.uuid, event.before in LEVELS) and not has_moved
            protected[event.uuid] = False
        elif event.role != "agent":
            wanted = bool(event.duration_ns) or event.state in (*LEVELS, "failed", *history.COLO_STATES)
            wanted |= event.role == history.DRILL_ROLE
        elif event.uuid:
            wanted = True
        else:
            wanted = event.time - last_seen.get((event.state, event.reason), 0) > SAME_OUTAGE
            last_seen[event.state, event.reason] = event.time
        if wanted:
            shown.append((host, event))
        if event.state in LEVELS or event.state.startswith("term "):
            protected[event.uuid] = event.state in LEVELS
    return shown


def _is_unprotected(event: StateChange) -> bool:
    """Return whether a primary has entered a state in which it does not protect its guest, other than by a handover."""
    others = (*LEVELS, "handed-over", "failed", *history.COLO_STATES)
    return event.role == "primary" and event.state not in others and not event.duration_ns


def _summarize(event: StateChange) -> str:
    """Return a one-line description of an event for the cluster's history, without the daemons' state names."""
    if event.duration_ns:
        text = f"Running again after {event.duration_ns / SECOND:.2f} s."
        if event.code == "yielded":  # no other event names the cause
            text += f" {event.reason}"
    elif _is_unprotected(event):
        text = f"No longer {'mirrored' if event.before == 'mirrored' else 'protected'}. {event.reason}".strip()
    elif event.state == "mirrored":
        text = f"Mirrored. {event.reason}".strip()
    else:
        text = "Protected." if event.state == "protected" else event.reason
    return f"{event.guest or event.uuid}: {text}" if event.uuid else text
