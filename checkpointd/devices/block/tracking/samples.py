"""Shows how recent a volume is after a host crash, from *dated samples* of its guest's writes.

A dated sample is the checksum of a block, and an era that had begun before the guest wrote that content. A snapshot or
a backup that has the content was taken later, so it also has every write of all earlier eras. Nothing is known about
the regions of that era and of later ones, or about any region if no sample matches.

So the choice of the blocks affects the size of a resync, and not its result. That rests on one assumption: a sampled
write has changed its block.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from itertools import islice
from pathlib import Path
from typing import Final, TypeAlias

from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.write_evidence import SAMPLE_BYTES, ExtentSample
from checkpointd.util.parallel import DEPTH_MAX

SAMPLES_MAX: Final = 48  # of one disk; all are read in each era, which takes a hard disk half a second
NEW_MAX: Final = SAMPLES_MAX // 2  # in one era, so that a busy working set does not displace the older ones
CANDIDATES_MAX: Final = 4096  # blocks among which they are chosen; under 1 MiB of memory
MATCHES: Final = 4  # samples that a proof rests on, if as many match, because a guest may write the same data again

DatedSamples: TypeAlias = Mapping[ExtentSample, int]  # the era of each, newest first; 0: an earlier run has written it

_ZEROS: Final = zlib.crc32(bytes(SAMPLE_BYTES))


class RecentWrites:
    """The blocks of one disk that its guest has written since they were last sampled. Not thread-safe."""

    def __init__(self) -> None:
        self.era = 1  # has begun before each write that is added from now on
        self._blocks: dict[int, tuple[int, int]] = {}  # number of writes and era by offset, oldest first

    def add(self, offset: int) -> None:
        """Count a write to the block that contains the byte `offset`, which makes it a candidate for sampling."""
        block = offset - offset % SAMPLE_BYTES
        self._blocks[block] = self._blocks.pop(block, (0, 0))[0] + 1, self.era
        if len(self._blocks) > CANDIDATES_MAX:
            self._blocks = dict(islice(self._blocks.items(), CANDIDATES_MAX // 2, None))

    def take(self) -> dict[int, int]:
        """Return up to NEW_MAX written blocks to sample, as a map from offset to era, and clear the recorded writes.

        The blocks with the fewest writes are chosen, because they are the likeliest to keep their content.
        """
        blocks, self._blocks = self._blocks, {}
        newest_first = [*blocks.items()][::-1]
        return {offset: era for offset, (_, era) in sorted(newest_first, key=lambda each: each[1][0])[:NEW_MAX]}


def renewed(volume: Path, old: DatedSamples, written: Mapping[int, int]) -> DatedSamples:
    """Sample the `written` blocks (era by offset), and add the `old` samples that still match. The guest is running, so
    the blocks are read one at a time. Raises OSError.
    """
    new = write_evidence.sample(volume, ((offset, SAMPLE_BYTES) for offset in written), depth=1)
    dated = {each: written[each.offset] for each in new if each.crc != _ZEROS}  # an older volume has zeros too
    unchanged = matching(volume, old, depth=1)
    return dict(islice({**dated, **unchanged}.items(), SAMPLES_MAX))  # unchanged content keeps its era


def matching(volume: Path, samples: DatedSamples, depth: int = DEPTH_MAX) -> DatedSamples:
    """Read the sampled blocks of a volume, `depth` at a time, and return the samples that match. Raises OSError."""
    found = write_evidence.sample(volume, (each[:2] for each in samples), depth)
    return {each: samples[each] for each in found if each in samples}


def first_unverified_era(eras: Collection[int]) -> int:
    """Return the first era whose writes may be missing from a volume; 0: those of any era may be.

    `eras`: the eras of the dated samples that match the volume. One match is weak evidence, so the result is the oldest
    of the newest MATCHES eras.
    """
    return min(sorted(filter(None, eras))[-MATCHES:], default=0)
