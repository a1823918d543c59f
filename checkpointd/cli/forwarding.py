"""Forwards a command to the guest's owner or standby, or refers the operator to that host.

The agent there passes the command line to forwarded.py. A command that can run on this host needs neither etcd nor an
agent.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.admin import daemons
from checkpointd.cli.declaration import Role
from checkpointd.cli.result import Result
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import host_config, options
from checkpointd.daemon.states import SecondaryState
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.ha import requests
from checkpointd.ha.schema import Host
from checkpointd.util import selector
from checkpointd.util.errors import ClusterError, DaemonError, ProtectionLostError, WrongHostError
from checkpointd.util.later_effects import continuing

if TYPE_CHECKING:
    from checkpointd.admin.cluster.client import ClusterClient, Survey

_HOST_OPTIONS: Final = ("run_dir", "state_dir", "config")  # they locate this host's files; the other host has its own


def forward(args: argparse.Namespace, words: Sequence[str]) -> int | None:
    """Forward a command to the guest's owner or standby, whichever the command must run on, and return its exit code.
    Returns None if the caller is to run it on this host.

    Raises WrongHostError if the operator must run it there, and ClusterError if that host is unreachable.
    """
    role, guest = args.declaration.on, str(args.guest or getattr(args, "uuid", None) or "")
    if not guest or selector.as_domid(guest) is not None or args.unknown:  # a domain ID always refers to this host
        return None
    config = Path(args.config) if getattr(args, "config", None) else None
    peers = _peers(Path(args.run_dir or host_config.run_dir(config)), guest)
    if role in peers:
        return None
    words = tuple(_without_host_options(words))
    if membership := Membership.load(Path(args.state_dir or host_config.state_dir(config))):
        from checkpointd.admin.cluster.client import ClusterClient  # late, because only a member needs the etcd client

        with ClusterClient(membership, saves_copy=False) as client:
            survey = client.survey()
            if host := _host_of(survey, guest, role):
                if host.id == client.host:
                    return None
                if not args.declaration.may_forward(args, _HOST_OPTIONS):
                    raise WrongHostError.of(guest, role, host.name, words)
                if host.id not in survey.reports:
                    raise ClusterError(
                        f"{host.name}, the {role} of {guest}, is unreachable. Nothing was changed. Start it or its "
                        f"agent, or run there: `checkpointd {shlex.join(words)}`"
                    )
                return _run_on(client, host, words, args.result)
    if peer := next(iter(peers.values()), None):
        raise WrongHostError.of(guest, role, peer, words)
    return None


def _peers(run_dir: Path, guest: str) -> dict[Role, str | None]:
    """Return the roles (owner, standby) that this host's daemons have for a guest. Each maps to the peer's address, or
    to None if the peer is not connected.
    """
    try:
        statuses = daemons.guests_of(daemons.query_all(run_dir))
    except DaemonError:  # the command reports that, if it needs the daemons
        return {}
    return {
        Role.OWNER if isinstance(each, PrimaryStatus) else Role.STANDBY: each.peer if each.peer_connected else None
        for each in statuses
        if selector.matches(guest, each) and not each.inactive and each.state is not SecondaryState.ACTIVE
    }


def _host_of(survey: Survey, guest: str, role: Role) -> Host | None:
    """Return the member that is the guest's owner or standby, according to `role`; None if it is not known. Raises
    ProtectionLostError if the standby is wanted and the guest has none.
    """
    if found := survey.find(guest):
        if role is Role.STANDBY and found.standby is None:
            raise ProtectionLostError(
                f"{found.name} is {found.state}, and has no standby. Nothing was changed. {found.detail or ''}".strip()
            )
        names = [found.host if role is Role.OWNER else found.standby]
    else:
        names = [host.name for host in survey.summary.hosts if role is Role.OWNER and guest in host.other_guests]
    return next((host for host in survey.state.hosts.values() if [host.name] == names), None)


def _without_host_options(words: Sequence[str]) -> Iterator[str]:
    flags, rest = set(map(options.argument_of, _HOST_OPTIONS)), iter(words)
    for word in rest:
        if word == "--":
            yield from (word, *rest)
        elif word in flags:
            next(rest, None)
        elif word.partition("=")[0] not in flags:
            yield word


def _run_on(client: ClusterClient, host: Host, words: tuple[str, ...], result: Result) -> int:
    result.forwarded_to = host.name
    result.progress(f"Waiting for {host.name}.")
    result.changed = result.reports_change  # if the reply is lost, the command may have run
    try:
        with continuing(f"If {host.name} has received the command, it continues there."):
            reply = client.rpc.call(host, requests.RunCommand(words))
    except ClusterError as error:
        raise ClusterError(f"The result of the command on {host.name} is not known. {error}") from error
    result.changed, result.data = reply.changed, reply.data
    for text in reply.lines:
        result.line(text)
    for text in reply.warnings:
        result.warn(text)
    if reply.error:
        result.fail(replace(reply.error, message=f"{host.name}: {reply.error.message}"))
    return reply.exit_code
