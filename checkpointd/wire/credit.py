"""How many bytes a bulk connection may have in flight: sent, but not confirmed. Pure; times are nanoseconds.

Bytes beyond the bandwidth-delay product only wait in a queue, of a switch or of the secondary, and other guests' epochs
wait behind them. As in TCP Vegas, that queue is estimated from the increase of the round trip.
"""

from __future__ import annotations

from typing import Final

# Bytes. This fills a link of 1 Gb/s with a round trip of 130 ms, and bounds the data that an aborted part wastes.
MAX_CREDIT: Final = 16 << 20
# Bytes that may wait in queues: two frames of pages, so that one is encrypted while the other is transmitted.
MAX_QUEUED: Final = (2 << 20) + (64 << 10)
# Added to the shortest round trip, because that is measured with a small frame, and a large frame also needs time for
# its encryption and decryption.
PROCESSING_NS: Final = 5_000_000


def next_credit(credit: int, in_flight: int, elapsed_ns: int, round_trip_ns: int) -> int:
    """Return the new credit, the bytes that may be in flight, when a frame is confirmed `elapsed_ns` after it was sent.

    `in_flight`: the bytes that were unconfirmed when the frame was sent, including its own. `round_trip_ns`: the
    connection's shortest round trip.
    """
    unloaded_ns = round_trip_ns + PROCESSING_NS
    needed = in_flight * unloaded_ns // max(elapsed_ns, unloaded_ns) + MAX_QUEUED
    # A frame that has not waited is no evidence against a higher credit: the sender may have had little to send.
    return min(needed if needed < in_flight else max(credit, needed), MAX_CREDIT)
