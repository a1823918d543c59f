"""Decides whether frames are made smaller: that pays if it takes less time than it saves on the wire. (Pure.)

There are two stages. Each can be on while the other is off:

    changes  a page that the standby holds travels as its changes
    codec    what is left is compressed

Times are ns, costs are ns for each byte that goes in. The wire's cost is learnt from parts that are sent unreduced.
The cost and the gain of a stage are learnt while it is on, and from samples while it is off.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

NEWEST = 0.25  # weight of the newest part in a mean: the last five make up three quarters of it
# The standby undoes each stage before it acks. This is the time that it takes, as a share of the time that the stage
# took here: changes read and write as many pages again, and Zstandard undoes its level 1 in a third of the time.
UNDOING_CHANGES = 1.0
UNDOING_CODEC = 0.4
SURE = 0.8  # a stage is switched on only if it takes less than this share of what it saves, so that it does not flap
# While changes are off, one page in SAMPLE is still looked at; half as many after each look, down to one in SPARSEST.
SAMPLE, SPARSEST = 16, 256
# While the codec is off, one frame is still compressed every TRY_EVERY parts; half as often after each time, down to
# every SELDOM parts. Where a frame is the whole epoch, one in 16 alone takes 2 % of the epochs' rate.
TRY_EVERY, SELDOM = 16, 256
WARM = 8  # parts before changes are judged, because a page has to be sent once before its changes can be
LEARN_EVERY = 256  # parts; one in so many goes as it is, to learn what the wire costs by now
AGREED = 0.25  # if what was learnt differs by more than this share from what was expected, it is learnt again soon
LEAST_LEARNT = 256 << 10  # bytes; a smaller part says nothing of the wire, because threads that wake up take longer
LEAST_SEEN = 64 << 10  # bytes of pages; fewer say nothing of a stage, for the same reason
LATE = 2.0  # no part counts as slower than so many times the mean: a link that stood still once is not a slow one
PAUSE, LONGEST_PAUSE = 16, 1024  # parts that go as they are after a refusal; twice as many each time, up to the second


class CompressionPolicy(Protocol):
    """Tells the reducer what to do with the part under way, and learns from how long that took and what it saved."""

    every: int  # one page in so many is looked at for changes; 1: all of them
    compress: bool  # compress the next frame
    calibrating: bool  # look for changes as usual, but send the part unreduced, to learn what the wire costs
    skip: bool  # do not even look for changes, and send the part unreduced

    def begin(self, *, final: bool) -> None:
        """Begin a part. `final`: the part ends an epoch, so most of its pages have been sent before."""
        ...

    def changed(self, nbytes: int, left: int, ns: int) -> None:
        """Note that looking for changes took `ns`. The pages that were looked at took `nbytes`, and now take `left`."""
        ...

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        """Note that compressing a frame took `ns`. The frame had `nbytes` bytes, and now has `left`."""
        ...

    def sent(self, staged: int, nbytes: int, ns: int) -> None:
        """Note that the part has arrived: `nbytes` bytes were sent for the `staged` bytes that it had before. `ns` is
        the time since its first frame, without the times that changed() and compressed() were told.
        """
        ...

    def refused(self) -> None:
        """Note that the standby asks for a whole part again: it could not undo what came reduced."""
        ...


class _Refusals:
    """Switches reducing off for some parts after the standby has refused a reduced one: after each refusal for more."""

    def __init__(self) -> None:
        self._pause = PAUSE
        self._left = 0

    def begin(self) -> bool:
        """Begin a part. Returns True if it must not be reduced, because a refusal was not long ago."""
        self._left = max(0, self._left - 1)
        return self._left > 0

    def refused(self) -> None:
        self._left = self._pause
        self._pause = min(2 * self._pause, LONGEST_PAUSE)


class AlwaysCompress:
    """The policy of --compression always: both stages are on, however long they take."""

    every = 1
    compress = True
    calibrating = False

    def __init__(self) -> None:
        self.skip = False
        self._refusals = _Refusals()

    def begin(self, *, final: bool) -> None:
        self.skip = self._refusals.begin()

    def changed(self, nbytes: int, left: int, ns: int) -> None:
        pass

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        pass

    def sent(self, staged: int, nbytes: int, ns: int) -> None:
        pass

    def refused(self) -> None:
        self._refusals.refused()


@dataclass(slots=True)
class _Mean:
    """The mean of a ratio over the last parts, the newest weighted most."""

    value: float | None = None  # None: there was no part yet

    def add(self, new: float) -> None:
        self.value = new if self.value is None else self.value + NEWEST * (new - self.value)


class _Stage:
    """Measures how much time one of the two stages takes and how many bytes it saves, and so tells whether it pays."""

    def __init__(self, undoing: float) -> None:
        """`undoing`: how long the standby takes to undo the stage, as a share of the time that the stage takes here."""
        self._undoing = undoing
        self._cost = _Mean()
        self._left = _Mean()  # bytes that are left of each byte
        self.surprised = False  # the last part that taught anything left much less than was expected
        self.begin()

    def begin(self) -> None:
        """Begin a part. If the part before was cut short, forget what was seen of it."""
        self._seen = self._out = self._ns = 0

    def add(self, nbytes: int, left: int, ns: int) -> None:
        """Note that the stage took `ns` to turn `nbytes` bytes into `left` bytes."""
        self._seen += nbytes
        self._out += left
        self._ns += ns

    def enough(self, every: int = 1) -> bool:
        """Return whether enough of the part was seen to learn from it. One page in `every` was looked at."""
        return self._seen * every >= LEAST_SEEN

    def end(self, every: int = 1) -> bool:
        """End the part, and learn what the stage costs and saves. Returns False if too little was seen for that."""
        if not self.enough(every):
            return False
        expected = self._left.value
        self.surprised = expected is not None and self._out < (1 - AGREED) * expected * self._seen
        if every == 1:  # a page costs more in a sample than where all pages are looked at
            self._cost.add(self._ns / self._seen)
        self._left.add(self._out / self._seen)
        return True

    def pays(self, wire: float | None, *, on: bool) -> bool:
        """Return whether the stage takes less time than it saves on a wire that takes `wire` ns for each byte. While
        too little is known, return `on`: whether the stage is on now.
        """
        if self._cost.value is None or self._left.value is None or wire is None:
            return on
        spent = self._cost.value * (1 + self._undoing)
        return spent < (1 - self._left.value) * wire * (1 if on else SURE)


class AdaptiveCompression:
    """The policy of --compression auto: each stage is on while it pays."""

    def __init__(self) -> None:
        self.every = 1
        self.compress = False
        self.calibrating = False
        self.skip = False
        self._refusals = _Refusals()
        # The codec. `_on`: it is used for every frame. `_trying`: it is off, and tried on the first frame of this part.
        # `_try_at`: the part in which it is tried next. `_rest`: how many parts pass after that.
        self._on = self._trying = False
        self._try_at, self._rest = 0, TRY_EVERY
        self._final = False  # the part under way ends an epoch
        self._changes = _Stage(UNDOING_CHANGES)
        self._codec = _Stage(UNDOING_CODEC)
        self._wire = _Mean()  # ns for each byte
        self._parts = 0  # sent so far
        self._warm = WARM  # so many more parts that end an epoch pass before changes are judged
        self._learn_at = LEARN_EVERY  # the number of the part that will teach what the wire costs by now

    def begin(self, *, final: bool) -> None:
        self._final = final
        self._changes.begin()
        self._codec.begin()
        self.skip = self._refusals.begin()
        self.calibrating = self._parts >= self._learn_at
        if self.calibrating:
            self.every = min(self.every, SAMPLE)  # a small set of pages may have had none in the sample
        self._trying = not self._on and not self.calibrating and self._parts >= self._try_at
        self.compress = (self._on or self._trying) and not self.calibrating

    def changed(self, nbytes: int, left: int, ns: int) -> None:
        self._changes.add(nbytes, left, ns)

    def compressed(self, nbytes: int, left: int, ns: int) -> None:
        self._codec.add(nbytes, left, ns)
        if self._trying:
            self.compress = False  # one frame says enough

    def sent(self, staged: int, nbytes: int, ns: int) -> None:
        if nbytes >= LEAST_LEARNT and nbytes >= staged * 15 // 16 and self._parts:  # the first part has to connect, too
            self._learn(ns / nbytes)
        elif self.calibrating:
            self._learn_at = self._parts + LEARN_EVERY  # this part is too small, and the next one will be, too
        self._judge_codec()
        self._parts += 1
        # Pages of a live round are sent for the first time, most of them: they say nothing about changes.
        if self._final:
            self._judge_changes()

    def refused(self) -> None:
        self._refusals.refused()

    def _learn(self, new: float) -> None:
        before = self._wire.value
        if before is not None:
            new = min(new, LATE * before)
        self._wire.add(new)
        agreed = before is not None and abs(new - before) <= AGREED * before
        self._learn_at = self._parts + (LEARN_EVERY if agreed else TRY_EVERY)

    def _judge_codec(self) -> None:
        taught = self._codec.end()
        if taught:
            self._on = self._codec.pays(self._wire.value, on=self._on)
            if self._on or self._codec.surprised:
                self._rest = TRY_EVERY
        if not self._on and (taught or self._trying):
            self._try_at = self._parts + self._rest
            self._rest = min(2 * self._rest, SELDOM) if taught else self._rest
        elif not self._on and self._codec.pays(self._wire.value, on=False):
            self._try_at = self._parts + 1  # it would pay now, because the wire has become slower

    def _judge_changes(self) -> None:
        on = self.every == 1
        if self._warm:
            # Most of what is sent now has not been sent before, since changes are on.
            if self._changes.enough(self.every):
                self._warm -= 1
            return
        if not self._changes.end(self.every):
            return
        if self._changes.pays(self._wire.value, on=on):
            if not on:
                self.every, self._warm = 1, WARM
        else:
            self.every = SAMPLE if on else min(2 * self.every, SPARSEST)
