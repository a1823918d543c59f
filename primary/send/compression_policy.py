"""Decides whether to compress. A stage is worthwhile if it takes less time than it saves on the wire. Pure.

There are two stages, which are enabled independently:

    delta  a page that the secondary already has is sent as its changes, or not at all if there are none
    codec  the result is compressed with Zstandard

Times are ns, and costs are ns per input byte. The wire's cost is measured on uncompressed parts. A stage's cost and
ratio are measured while it is enabled, and on samples while it is disabled.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

EWMA_WEIGHT = 0.25  # of the newest part in a moving average. The last five parts make up 75%
# The secondary decodes each stage before it acks. These are the decoding times relative to encoding: deltas read and
# write as many pages again, and Zstandard level 1 decompresses in a third of the time.
DELTA_DECODE_COST = 1.0
CODEC_DECODE_COST = 0.4
HYSTERESIS = 0.8  # a stage is enabled only if it costs less than this fraction of what it saves
# While delta encoding is disabled, one page in MIN_STRIDE is sampled. The stride doubles up to MAX_STRIDE.
MIN_STRIDE, MAX_STRIDE = 16, 256
# While the codec is disabled, one frame is compressed every MIN_PROBE_PERIOD parts. The period doubles up to the
# maximum, because probing every 16th part costs 2% of the epoch rate if an epoch is a single frame.
MIN_PROBE_PERIOD, MAX_PROBE_PERIOD = 16, 256
WARM_UP = 8  # parts before delta encoding is evaluated, because a page must be sent once before it has a delta
CALIBRATION_PERIOD = 256  # one part in this many is sent uncompressed, to measure the wire's cost
# bytes; the calibration waits for an epoch of at most this size. A busy guest's could take a second uncompressed.
MAX_CALIBRATION = 8 << 20
TOLERANCE = 0.25  # a measurement that is better than the average by more than this fraction is repeated soon
MIN_WIRE_SAMPLE = 256 << 10  # bytes; the time of a smaller part is dominated by thread wakeups
MIN_STAGE_SAMPLE = 64 << 10  # bytes of pages; the same for a stage
OUTLIER_FACTOR = 2.0  # a wire sample is capped at this multiple of the average: one stall does not make a link slow


class CompressionPolicy(Protocol):
    """Controls the compressor for the current part, and learns from its measurements."""

    every: int  # the stride of delta encoding; 1: every page
    compress: bool  # apply the codec to the next frame
    calibrating: bool  # compute deltas as usual, but send the part uncompressed, to measure the wire's cost

    def begin(self, *, final: bool) -> None:
        """Start a part. `final`: it ends an epoch, so most of its pages have been sent before."""
        ...

    def delta_encoded(self, nbytes: int, left: int, ns: int) -> None:
        """Record that delta encoding has turned `nbytes` into `left` bytes in `ns`."""
        ...

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        """Record that the codec has turned `nbytes` into `left` bytes in `ns`."""
        ...

    def sent(self, staged: int, nbytes: int, ns: int) -> None:
        """Record that the part has arrived: `staged` bytes were sent as `nbytes`, in `ns` excluding encoding."""
        ...


class AlwaysCompress:
    """--compression always: both stages are enabled, whatever they cost."""

    every = 1
    compress = True
    calibrating = False

    def begin(self, *, final: bool) -> None:
        pass

    def delta_encoded(self, nbytes: int, left: int, ns: int) -> None:
        pass

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        pass

    def sent(self, staged: int, nbytes: int, ns: int) -> None:
        pass


@dataclass(slots=True)
class _Mean:
    """An exponentially weighted moving average."""

    value: float | None = None  # None: no sample yet

    def add(self, new: float) -> None:
        self.value = new if self.value is None else self.value + EWMA_WEIGHT * (new - self.value)


class _Stage:
    """Measures the cost and the compression ratio of one stage."""

    def __init__(self, decode_cost: float) -> None:
        """`decode_cost`: the secondary's decoding time, relative to the encoding time."""
        self._decode_cost = decode_cost
        self._cost = _Mean()
        self._left = _Mean()  # output bytes per input byte
        self.surprised = False  # the last sample compressed much better than expected
        self.begin()

    def begin(self) -> None:
        """Start a part, and discard the measurements of an aborted one."""
        self._seen = self._out = self._ns = 0

    def add(self, nbytes: int, left: int, ns: int) -> None:
        self._seen += nbytes
        self._out += left
        self._ns += ns

    def enough(self, every: int = 1) -> bool:
        """Return whether the part is a large enough sample. `every` is the sampling stride."""
        return self._seen * every >= MIN_STAGE_SAMPLE

    def end(self, every: int = 1) -> bool:
        """End the part, and update the averages. Return False if the sample was too small."""
        if not self.enough(every):
            return False
        expected = self._left.value
        self.surprised = expected is not None and self._out < (1 - TOLERANCE) * expected * self._seen
        if every == 1:  # a sampled page costs more than one of a full pass
            self._cost.add(self._ns / self._seen)
        self._left.add(self._out / self._seen)
        return True

    def saves_time(self, wire: float | None, *, on: bool) -> bool:
        """Return whether the stage saves time at a wire cost of `wire` ns per byte. Without enough data, return `on`,
        its current setting.
        """
        if self._cost.value is None or self._left.value is None or wire is None:
            return on
        spent = self._cost.value * (1 + self._decode_cost)
        return spent < (1 - self._left.value) * wire * (1 if on else HYSTERESIS)


class AdaptiveCompression:
    """--compression auto: each stage is enabled while it saves time."""

    def __init__(self) -> None:
        self.every = 1
        self.compress = False
        self.calibrating = False
        # The codec is `_on` for every frame, or `_trying` on this part's first frame. The next probe is in part
        # `_try_at`, and the one after it `_rest` parts later.
        self._on = self._trying = False
        self._try_at, self._rest = 0, MIN_PROBE_PERIOD
        self._final = False  # the current part ends an epoch
        self._delta = _Stage(DELTA_DECODE_COST)
        self._codec = _Stage(CODEC_DECODE_COST)
        self._wire = _Mean()  # ns per byte
        self._parts = 0  # sent so far
        self._last_staged = 0  # bytes of the last one
        self._warm = WARM_UP  # epochs until delta encoding is evaluated
        self._learn_at = CALIBRATION_PERIOD  # the number of the next calibration part

    def begin(self, *, final: bool) -> None:
        self._final = final
        self._delta.begin()
        self._codec.begin()
        self.calibrating = self._parts >= self._learn_at and self._last_staged <= MAX_CALIBRATION
        if self.calibrating:
            self.every = min(self.every, MIN_STRIDE)  # a wide stride may have missed a small working set
        self._trying = not self._on and not self.calibrating and self._parts >= self._try_at
        self.compress = (self._on or self._trying) and not self.calibrating

    def delta_encoded(self, nbytes: int, left: int, ns: int) -> None:
        self._delta.add(nbytes, left, ns)

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        self._codec.add(nbytes, left, ns)
        if self._trying:
            self.compress = False  # one frame is enough for a probe

    def sent(self, staged: int, nbytes: int, ns: int) -> None:
        if (
            nbytes >= MIN_WIRE_SAMPLE and nbytes >= staged * 15 // 16 and self._parts
        ):  # the first part's time includes connecting
            self._learn(ns / nbytes)
        elif self.calibrating:
            self._learn_at = (
                self._parts + CALIBRATION_PERIOD
            )  # this part is too small, and the next one is likely to be
        self._evaluate_codec()
        self._parts, self._last_staged = self._parts + 1, staged
        # Most pre-copy pages are sent for the first time, so they are no sample for delta encoding.
        if self._final:
            self._evaluate_delta()

    def _learn(self, new: float) -> None:
        before = self._wire.value
        if before is not None:
            new = min(new, OUTLIER_FACTOR * before)
        self._wire.add(new)
        # Jitter only ever adds time, and must not cause frequent uncompressed parts.
        agreed = before is not None and (1 - TOLERANCE) * before <= new < before * OUTLIER_FACTOR
        self._learn_at = self._parts + (CALIBRATION_PERIOD if agreed else MIN_PROBE_PERIOD)

    def _evaluate_codec(self) -> None:
        measured = self._codec.end()
        if measured:
            self._on = self._codec.saves_time(self._wire.value, on=self._on)
            if self._on or self._codec.surprised:
                self._rest = MIN_PROBE_PERIOD
        if not self._on and (measured or self._trying):
            self._try_at = self._parts + self._rest
            self._rest = min(2 * self._rest, MAX_PROBE_PERIOD) if measured else self._rest
        elif not self._on and self._codec.saves_time(self._wire.value, on=False):
            self._try_at = self._parts + 1  # the wire has become slow enough for the codec to save time

    def _evaluate_delta(self) -> None:
        on = self.every == 1
        if self._warm:
            # The page cache is still filling.
            if self._delta.enough(self.every):
                self._warm -= 1
            return
        if not self._delta.end(self.every):
            return
        if self._delta.saves_time(self._wire.value, on=on):
            if not on:
                self.every, self._warm = 1, WARM_UP
        else:
            self.every = MIN_STRIDE if on else min(2 * self.every, MAX_STRIDE)
