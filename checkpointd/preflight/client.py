"""Asks a secondary whether it could take a guest over: CHECK and CHECK_REPLY of docs/reference/wire-protocol.md,
section 4.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from checkpointd.preflight.facts import Peer
from checkpointd.wire.bulk_client import BulkLink
from checkpointd.wire.messages import CheckReply, CheckRequest
from checkpointd.wire.request import connect

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair
    from checkpointd.wire.sockets import Context, Endpoint

TIMEOUT: Final = 2.0  # s, to open a connection, which takes a round trip
# The answer may take so many times TIMEOUT, because the secondary first tries what a failover needs: its --fence-check
# for up to 30 s, and xl for up to 20 s.
TRIALS: Final = 26


def ask(
    context: Context,
    endpoint: Endpoint,
    keys: KeyPair,
    check: CheckRequest,
    timeout: float = TIMEOUT,
    *,
    bulk: bool = True,
) -> Peer:
    """Ask the secondary whether it could take the guest over, and try its bulk port, if `bulk`. Raises WireError if it
    does not answer.

    `timeout` in seconds, for a connection to each port. On a slow link the handshakes get the time that they need. The
    answer may take TRIALS times as long.
    """
    with ExitStack() as stack:
        connection = stack.enter_context(connect(context, endpoint, keys, timeout))
        sent_ns = time.time_ns()
        checked = connection.request(check, CheckReply, TRIALS * timeout)
        ahead_ns = clock_ahead(checked.clock_ns, sent_ns, time.time_ns())
        bulk_trouble = ""
        if bulk:
            link = BulkLink(context, endpoint, keys)
            stack.callback(link.close)
            bulk_trouble = "" if link.connect(timeout + connection.handshake) else f"its bulk port: {link.problem}"
    return Peer(checked, ahead_ns, bulk_trouble)


def clock_ahead(clock_ns: int, sent_ns: int, received_ns: int) -> int:
    """Return how many ns the secondary's clock is ahead of ours at least; negative: behind. 0: both may show the same
    time.

    The secondary read its clock (`clock_ns`) some time between `sent_ns` and `received_ns`. These may be seconds apart,
    because it first tries what a failover needs.
    """
    return max(0, clock_ns - received_ns) + min(0, clock_ns - sent_ns)
