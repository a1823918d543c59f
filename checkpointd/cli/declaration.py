"""Lets each command declare its kind and the host on which it runs. main.py uses that declaration to provide --json, to
record the command in the history, and to forward it to another host.
"""

from __future__ import annotations

import argparse
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from checkpointd.cli import arguments


class Kind(Enum):
    QUERY = auto()  # changes no guest, host or cluster; it may write an output file
    CHANGE = auto()  # reports `changed`, and is recorded in the history
    SERVICE = auto()  # a daemon, or an action of Xen's hotplug scripts: it has a log instead of a result


class Role(StrEnum):
    """The host on which a command must run: the owner or the standby of the guest that it names."""

    OWNER = "owner"
    STANDBY = "standby"


@dataclass(frozen=True, slots=True)
class Declaration:
    """A command's kind, host, forwardable arguments and secret arguments, as passed to declare(). It is available as
    `args.declaration`.
    """

    parser: argparse.ArgumentParser
    kind: Kind
    on: Role | None
    forward: Collection[str] | None
    secret: Collection[str]

    @property
    def actions(self) -> list[argparse.Action]:
        return self.parser._actions  # noqa: SLF001 (no public API)

    def may_forward(self, args: argparse.Namespace, ignored: Collection[str] = ()) -> bool:
        """Return whether this command line may be forwarded to another host, which requires that every argument given
        is declared as forwardable. `ignored`: arguments that are removed before the command is sent.
        """
        if self.forward is None:
            return False
        given = {each.dest for each in self.actions if getattr(args, each.dest, each.default) != _default(each)}
        return given <= {"guest", "json", *self.forward, *ignored}


def _default(action: argparse.Action) -> object:
    """Return the value of an argument that is not given. argparse converts a default that is a string."""
    return action.type(action.default) if isinstance(action.default, str) and callable(action.type) else action.default


def declare(
    parser: argparse.ArgumentParser,
    kind: Kind,
    *,
    on: Role | None = None,
    forward: Collection[str] | None = None,
    secret: Collection[str] = (),
    dry_run: bool = False,
) -> None:
    """Store a command's Declaration in its `parser`, and add --json, --run-dir and --state-dir where they are needed.
    Call this after adding the command's own arguments. `kind`: whether it is a query, a change or a service.

    `on`: the host that must run it; None: any. `forward`: the arguments that are allowed if the command is forwarded to
    that host; None: it is never forwarded, and the operator is referred to that host. Never forward a program, a path,
    a peer or an unsafe option (SECURITY.md). `secret`: the arguments that the history redacts. `dry_run`: also add
    --dry-run, for a command that calls Output.plan().
    """
    declaration = Declaration(parser, kind, on, forward, secret)
    parser.set_defaults(declaration=declaration)
    existing = {action.dest for action in declaration.actions}
    if dry_run:
        parser.add_argument("--dry-run", action="store_true", help="only show what would change")
    if kind is not Kind.SERVICE and "json" not in existing:
        parser.add_argument("--json", action="store_true", help="print one JSON object")
    if on and "run_dir" not in existing:
        arguments.add_run_dir(parser)
    if (on or kind is Kind.CHANGE) and "state_dir" not in existing:
        arguments.add_state_dir(parser)
