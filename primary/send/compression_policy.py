"""Decides whether to compress memory, which is worthwhile if it takes less time than it saves on the wire. Pure.

Times are ns, and costs are ns per byte. The time of a part includes work of both hosts, so it only bounds the wire's
cost: narrowly for a large uncompressed part, and widely for others. The estimate changes when it is out of bounds.
"""

from __future__ import annotations

from collections import deque

from checkpointd.wire.credit import PROCESSING_NS

CODEC_DECODE_COST = 0.4  # the secondary's time for Zstandard level 1, relative to the primary's
HYSTERESIS = 0.8  # compression starts only if it costs less than this fraction of what it saves
DECAY = 0.75  # of the codec's measurements with each frame. The last five frames make up 75%
MIN_TRANSFER_NS = 1_000_000  # a part that takes less on the wire is not compressed: 125 kB at 1 Gb/s
MIN_SAMPLE_BYTES = 8 << 10  # a smaller part takes little more than PROCESSING_NS even at 10 Mb/s
SLOW_PARTS = 4  # in a row, before the wire's estimated cost rises: one stall does not make a link slow
PROBE_PERIOD_NS = 500_000_000  # on the wire; while compression is off, one frame in this time measures the codec
CALIBRATION_PERIOD = 256  # parts; while it is on, one is sent uncompressed, to detect a link that has become faster
MAX_CALIBRATION_NS = 500_000_000  # for that part on the wire, because clients wait for it


class CompressionPolicy:
    """Decides whether the next frame of memory is compressed, from the measured speeds of the codec and the link.

    Call begin() for each part, compressed() for its frames while `compress` is set, and sent() at its arrival.
    """

    def __init__(self) -> None:
        self.compress = False  # whether to compress the next frame
        self._is_on = False
        self._wire_cost = 0.0  # so the first part is sent uncompressed, and measures it
        self._lower_bounds: deque[float] = deque(maxlen=SLOW_PARTS)
        self._codec_ns = self._saved_bytes = 0.0  # decaying sums
        self._part_codec_ns = 0.0  # of both hosts
        self._since_probe_ns: float = PROBE_PERIOD_NS
        self._since_calibration = 0  # parts

    def begin(self, nbytes: int) -> None:
        """Start a part of `nbytes` before compression, and set `compress` for its first frame."""
        self.compress, self._part_codec_ns = False, 0.0
        wire_ns = nbytes * self._wire_cost
        if wire_ns < MIN_TRANSFER_NS:
            return
        self._since_probe_ns += wire_ns
        self._since_calibration += 1
        self._decide()
        if not self._is_on:
            self.compress, self._since_calibration = self._since_probe_ns >= PROBE_PERIOD_NS, 0
        elif self._since_calibration >= CALIBRATION_PERIOD and wire_ns <= MAX_CALIBRATION_NS:
            self.compress, self._since_calibration = False, 0

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        """Record that the codec has turned a frame of `nbytes` into `left` bytes in `ns`."""
        both_ns = ns * (1 + CODEC_DECODE_COST)
        self._part_codec_ns += both_ns
        self._codec_ns = DECAY * self._codec_ns + both_ns
        self._saved_bytes = DECAY * self._saved_bytes + max(nbytes - left, 0)
        self._since_probe_ns = 0
        if not self._is_on:
            self._decide()

    def sent(self, nbytes: int, ns: int, blocked_ns: int) -> None:
        """Update the estimated speed of the link from a part that has arrived as `nbytes`, after compression.

        `ns`: its transfer time, less one round trip. `blocked_ns`: how much of that the sender could not run.
        """
        if nbytes >= MIN_SAMPLE_BYTES and ns > 0:
            self._lower_bounds.append((ns - blocked_ns - self._part_codec_ns - PROCESSING_NS) / nbytes)
            self._wire_cost = min(max(self._wire_cost, min(self._lower_bounds)), ns / nbytes)

    def _decide(self) -> None:
        saved_ns = self._saved_bytes * self._wire_cost
        self.compress = self._is_on = self._codec_ns < saved_ns * (1 if self._is_on else HYSTERESIS)
