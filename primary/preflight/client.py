"""Asks a secondary whether it could fail over a guest (the CHECK request of the wire protocol)."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from checkpointd.primary.preflight.facts import PeerFacts
from checkpointd.util.errors import WireError
from checkpointd.util.problem import Problem
from checkpointd.wire.bulk_client import BulkLink
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.messages import CheckReply, CheckRequest
from checkpointd.wire.one_shot_client import connect
from checkpointd.wire.sockets import Context, Endpoint

TIMEOUT: Final = 2.0  # s to open a connection
# The reply may take this multiple of TIMEOUT, because the secondary first checks its fence (up to 30 s) and runs xl
# (up to 20 s).
REPLY_TIMEOUTS: Final = 26


def query_secondary(
    context: Context, endpoint: Endpoint, keys: KeyPair, check: CheckRequest, timeout: float = TIMEOUT
) -> PeerFacts:
    """Send `check` over each link, and test its bulk port. Raises WireError if the secondary replies on none.

    `timeout`: seconds to connect to each port, in addition to the time that the handshakes take on a slow link.
    """
    replies: dict[str, PeerFacts] = {}
    errors: dict[str, WireError] = {}
    for link in endpoint.links:
        try:
            replies[link.host] = _query_link(context, link, keys, check, timeout)
        except WireError as error:
            errors[link.host] = error
    if not replies:
        raise errors[endpoint.host]
    best = min(replies.values(), key=lambda facts: facts.bulk_problem is not None)
    problems = [Problem("link-down", str(error)) for error in errors.values()]
    for address, facts in replies.items():
        if facts is not best and facts.bulk_problem:
            problems.append(facts.bulk_problem)
        if facts.reply.fence != best.reply.fence:  # the secondary selects the fence by the source address
            message = f"For a session that starts over {address}, the fence of this host is {facts.reply.fence}."
            problems.append(Problem("no-fence", message, "List all addresses of this host in its [[fence]] table."))
    return replace(best, link_problems=tuple(problems))


def _query_link(context: Context, endpoint: Endpoint, keys: KeyPair, check: CheckRequest, timeout: float) -> PeerFacts:
    with ExitStack() as stack:
        connection = stack.enter_context(connect(context, endpoint, keys, timeout))
        sent_ns = time.time_ns()
        reply = connection.request(check, CheckReply, REPLY_TIMEOUTS * timeout)
        ahead_ns = clock_ahead(reply.clock_ns, sent_ns, time.time_ns())
        link = BulkLink(context, endpoint, keys)
        stack.callback(link.close)
        if link.connect(timeout + connection.handshake):
            return PeerFacts(reply, ahead_ns)
        problem = Problem(
            "bulk-port-unreachable",
            f"The secondary's bulk port is unreachable: {link.problem}",
            "Open both the control port and the bulk port for this host.",
        )
        return PeerFacts(reply, ahead_ns, problem)


def clock_ahead(clock_ns: int, sent_ns: int, received_ns: int) -> int:
    """Return a lower bound, in ns, for how far the secondary's clock is ahead of ours (negative: behind).

    The secondary read `clock_ns` at some time between `sent_ns` and `received_ns`, which may be seconds apart.
    """
    return max(0, clock_ns - received_ns) + min(0, clock_ns - sent_ns)
