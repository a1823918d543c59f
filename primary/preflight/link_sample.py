"""Measures the connection to a secondary's bulk port with probes, which need no session and are not stored.

Protected guests use the same link. So the probes come in short bursts, and the link is left idle after each.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from statistics import median_low
from typing import Final

import zmq

from checkpointd.daemon.units import SECOND
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.errors import WireError
from checkpointd.wire.credit import MAX_CREDIT
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.sockets import BULK, PROBE, Endpoint, Socket, close_context, dealer, new_context

TIMEOUT: Final = 5.0  # s for the connection, and for each reply; the secondary allows as much for its handshake
MIN_BURST_BYTES: Final = 32 << 10  # takes 26 ms at 10 Mb/s
PROBE_BYTES: Final = 256 << 10  # a larger burst is divided, so that encryption and transmission overlap
BURST_NS: Final = 25_000_000  # bursts stop doubling at this duration, so one takes at most half of BASE_INTERVAL
REPEATS: Final = 7  # of each measurement, whose median counts
# In one burst. The secondary drops replies if its queue is full, and libzmq frees half of a queue at a time.
MAX_PROBES: Final = BULK.waiting // 2
MAX_BURST_BYTES: Final = MAX_PROBES << 20  # a probe is no larger than a frame of pages


@dataclass(frozen=True, slots=True)
class LinkSample:
    """The measured round trip and throughput of the encrypted connection to the secondary's bulk port."""

    round_trip_ns: int
    bytes_per_s: int


def sample_link(endpoint: Endpoint, keys: KeyPair) -> LinkSample:
    """Measure the link to the first of the secondary's addresses that replies. Raises WireError.

    This takes about a second on a LAN.
    """
    context = new_context()
    try:
        for link in endpoint.links:
            with dealer(context, link, keys, BULK) as socket:
                socket.setsockopt(zmq.SNDTIMEO, round(TIMEOUT * 1000))
                socket.setsockopt(zmq.RCVTIMEO, round(TIMEOUT * 1000))
                try:
                    return measure(partial(_send_burst, socket))
                except zmq.Again:
                    continue
    finally:
        close_context(context)
    raise WireError(
        f"The bulk port of {endpoint} did not reply within {TIMEOUT:g} s. Check that the secondary is running, and "
        "that the port is open for this host."
    )


def measure(send_burst: Callable[[int], int]) -> LinkSample:
    """Measure a link's round trip and throughput. `send_burst(n)` sends n bytes, and returns the ns until the reply."""
    send_burst(0)  # waits for the handshake
    round_trip_ns = median_low(send_burst(0) for _ in range(REPEATS))
    nbytes = MIN_BURST_BYTES
    # A slow burst is repeated, because it may have waited behind another guest's checkpoint.
    while nbytes < MAX_BURST_BYTES and any(send_burst(nbytes) - round_trip_ns < BURST_NS for _ in range(2)):
        nbytes *= 2
    burst_ns = median_low(send_burst(nbytes) for _ in range(REPEATS))
    # A primary sends no more than MAX_CREDIT in one round trip.
    ns_per_byte = max((burst_ns - round_trip_ns) / nbytes, round_trip_ns / MAX_CREDIT)
    return LinkSample(round_trip_ns, round(SECOND / ns_per_byte))


def _send_burst(socket: Socket, nbytes: int) -> int:
    """Send `nbytes` of probes, a power of two or 0, and return the ns until all were answered. Raises zmq.Again.

    It then sleeps for as long as the burst took, because protected guests use the same link.
    """
    count = min(max(nbytes // PROBE_BYTES, 1), MAX_PROBES)
    padding, started = bytes(nbytes // count), MONOTONIC()
    for _ in range(count):
        socket.send_multipart([PROBE, padding])
    for _ in range(count):
        socket.recv_multipart()
    elapsed_ns = MONOTONIC() - started
    time.sleep(elapsed_ns / SECOND)
    return elapsed_ns
