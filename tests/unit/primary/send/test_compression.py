"""Compressed pages decode correctly, and compression is disabled where it saves no time.

The policy is tested on simulated machines, given by the cost per byte of the wire and of each stage, and by each
stage's compression ratio.
"""

from __future__ import annotations

import itertools
import random
import struct
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.native import Bitmap, DigestKey, address_of
from checkpointd.primary.memory.capture import Frame
from checkpointd.primary.send.compression_policy import (
    CALIBRATION_PERIOD,
    MAX_PROBE_PERIOD,
    MAX_STRIDE,
    MIN_PROBE_PERIOD,
    WARM_UP,
    AdaptiveCompression,
    AlwaysCompress,
    CompressionPolicy,
)
from checkpointd.primary.send.compressor import VERIFY_PERIOD_NS, Compressor
from checkpointd.secondary.receive.content import CompressedPages
from checkpointd.secondary.receive.decompressor import Decompressor, DeltaBaseError
from checkpointd.wire.frames import BytesLike, Kind
from tests.support.fakes.arenas import arena_of, pages_of
from tests.support.fakes.hypervisor import PAGE, page_data

NR_PFNS = 64
KEY = DigestKey(bytes(32))
MIB = 1 << 20


class Ticks:
    """A clock that advances by one at each reading."""

    def __init__(self) -> None:
        self.now = 0

    def __call__(self) -> int:
        self.now += 1
        return self.now


def pages_frame(pages: dict[int, bytes]) -> Frame:
    return sealed(Kind.PAGES, page_data(pages))


def sealed(kind: Kind, payload: bytes) -> Frame:
    return Frame(kind, memoryview(payload), KEY.digest(payload))


def words_frame(kind: Kind, *words: int) -> Frame:
    return sealed(kind, struct.pack(f"<{len(words)}Q", *words))


class Pair:
    """A compressor, and the secondary's pages."""

    def __init__(self, policy: CompressionPolicy | None = None) -> None:
        self.clock = Ticks()
        self.compressor = Compressor(policy or AlwaysCompress(), MIB, self.clock)
        self.decompressor = Decompressor()
        self.image = bytearray(NR_PFNS * PAGE)
        self.populated = Bitmap(NR_PFNS)
        self.nbytes = 0  # sent by the last part

    def part(self, *frames: Frame) -> None:
        """Compress a part, and apply it to the secondary's pages. Raises DeltaBaseError."""
        self.compressor.begin(final=True)
        self._send(*frames)

    def epoch(self, pages: dict[int, bytes]) -> set[int]:
        """Like part(), but without the unchanged pages. Return the pfns that were sent."""
        arena = arena_of(pages)
        self.compressor.begin(final=True)
        self.compressor.drop_unchanged(arena)
        self._send(*(sealed(Kind.PAGES, bytes(record)) for record in arena.records))
        return set(pages_of(arena.records))

    def _send(self, *frames: Frame) -> None:
        self.nbytes = 0
        came: list[CompressedPages] = []
        records: list[BytesLike] = []
        for frame in frames:
            compressed = self.compressor.compress(frame)
            self.nbytes += frame.payload.nbytes if compressed is None else len(compressed)
            if compressed is not None:
                came.append(CompressedPages(compressed))
            elif frame.kind is Kind.PAGES:
                records.append(frame.payload)
        self.compressor.sent(10)
        image = (address_of(self.image), self.populated)
        records += [self.decompressor.decompress(pages, KEY, NR_PFNS, image, None) for pages in came]
        sent = [frame.payload for frame in frames if frame.kind is Kind.PAGES]
        assert sorted(map(bytes, records)) == sorted(map(bytes, sent))
        for record in records:
            self._lay(bytes(record))

    def _lay(self, record: bytes) -> None:
        (count,) = struct.unpack_from("<I", record, 8)
        for i, pfn in enumerate(struct.unpack_from(f"<{count}Q", record, 16)):
            at = 16 + 8 * count + i * PAGE
            self.image[pfn * PAGE : (pfn + 1) * PAGE] = record[at : at + PAGE]
            self.populated.add(pfn)


@pytest.fixture
def pair() -> Iterator[Pair]:
    pair = Pair()
    yield pair
    pair.compressor.close()


def noise(seed: int) -> bytes:
    return random.Random(seed).randbytes(PAGE)


def poked(page: bytes, rng: random.Random, words: int) -> bytes:
    changed = bytearray(page)
    for at in rng.sample(range(512), words):
        struct.pack_into("<Q", changed, 8 * at, rng.getrandbits(64))
    return bytes(changed)


@pytest.mark.parametrize(("words", "times"), [(1, 100), (8, 30)])
def test_small_changes_give_small_deltas(pair: Pair, words: int, times: int) -> None:
    rng = random.Random(words)
    pages = {pfn: noise(pfn) for pfn in range(32)}
    pair.part(pages_frame(pages))
    pages = {pfn: poked(page, rng, words) for pfn, page in pages.items()}
    pair.part(pages_frame(pages))
    assert pair.nbytes * times < 32 * PAGE


def test_incompressible_frame_is_sent_unchanged(pair: Pair) -> None:
    for start in range(3):
        frame = pages_frame({pfn: noise(1000 * start + pfn) for pfn in range(32)})
        pair.part(frame)
        assert pair.nbytes == frame.payload.nbytes


def test_pages_of_text_are_compressed(pair: Pair) -> None:
    text = b"".join(b"line %d of a log\n" % n for n in range(20_000))
    pages = {pfn: text[pfn * PAGE : (pfn + 1) * PAGE] for pfn in range(32)}
    pair.part(pages_frame(pages))
    assert pair.nbytes * 4 < 32 * PAGE


def test_zero_and_unpopulated_pages_leave_cache(pair: Pair) -> None:
    page = noise(1)
    pair.part(pages_frame({3: page, 4: page}))
    pair.part(words_frame(Kind.ZERO, 3), words_frame(Kind.UNPOPULATED, 0xF << 60 | 4))
    pair.image[3 * PAGE : 5 * PAGE] = bytes(2 * PAGE)
    pair.part(pages_frame({3: poked(page, random.Random(1), 1), 4: page}))


def test_wrong_cache_is_detected_and_nothing_is_applied(pair: Pair) -> None:
    page = noise(1)
    pair.part(pages_frame({3: page}))
    pair.image[3 * PAGE + 100] ^= 1  # the secondary's page differs
    before = bytes(pair.image)
    with pytest.raises(DeltaBaseError, match="differ from the primary's"):
        pair.part(pages_frame({3: poked(page, random.Random(1), 1)}))
    assert pair.image == before
    # The cache of the next session starts empty.
    pair.compressor.invalidate_cache()
    pair.part(pages_frame({3: noise(2)}))
    pair.part(pages_frame({3: poked(noise(2), random.Random(1), 1)}))
    assert pair.nbytes < 200


def test_unchanged_page_is_sent_once_per_period(pair: Pair) -> None:
    for _ in range(3):
        assert [pair.epoch({3: noise(1)}) for _ in range(3)] == [{3}, set(), set()]
        assert pair.nbytes == 0
        pair.clock.now += VERIFY_PERIOD_NS


@pytest.mark.parametrize("corrupt", ["replica", "cache"])
def test_difference_in_page_that_stays_dirty_and_unchanged_is_detected(pair: Pair, corrupt: str) -> None:
    """The audit never covers such a page."""
    page = noise(1)
    pair.epoch({3: page})
    if corrupt == "replica":
        pair.image[3 * PAGE + 100] ^= 1
    else:
        page = noise(2)
        pair.compressor.compress(pages_frame({3: page}))  # never sent
    assert not pair.epoch({3: page})
    pair.clock.now += VERIFY_PERIOD_NS
    with pytest.raises(DeltaBaseError):
        pair.epoch({3: page})


@pytest.mark.parametrize("between", [words_frame(Kind.ZERO, 3), words_frame(Kind.UNPOPULATED, 0xF << 60 | 3)])
def test_page_that_reverts_to_cached_content_is_sent(pair: Pair, between: Frame) -> None:
    pair.epoch({3: noise(1)})
    pair.part(between)
    assert pair.epoch({3: noise(1)}) == {3}


def test_delta_for_missing_page_is_rejected(pair: Pair) -> None:
    pair.part(pages_frame({3: noise(1)}))
    pair.populated = Bitmap(NR_PFNS)
    with pytest.raises(DeltaBaseError, match="that the replica does not have"):
        pair.part(pages_frame({3: noise(1)}))


class RandomPolicy(AlwaysCompress):
    """Chooses random settings for each part."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng

    def begin(self, *, final: bool) -> None:
        super().begin(final=final)
        self.every = self._rng.choice([1, 1, 2, 16])
        self.compress = self._rng.random() < 0.5
        self.calibrating = self._rng.random() < 0.2


@given(seed=st.integers(0, 1 << 30), randomized=st.booleans())
@settings(deadline=None)
def test_random_parts_decode_correctly(seed: int, randomized: bool) -> None:
    """With all kinds of pages, a cache that is too small, and parts that are lost."""
    rng = random.Random(seed)
    pair = Pair(RandomPolicy(rng) if randomized else AlwaysCompress())
    for _ in range(rng.randrange(2, 12)):
        pages = {}
        for pfn in rng.sample(range(NR_PFNS), rng.randrange(1, 20)):
            old = bytes(pair.image[pfn * PAGE : (pfn + 1) * PAGE])
            new = poked(old, rng, rng.choice([0, 1, 3, 100, 300]))
            pages[pfn] = rng.choice([new, noise(rng.randrange(3)), b"text" * 1024])
        pair.epoch(pages)
        assert all(pair.image[pfn * PAGE : (pfn + 1) * PAGE] == page for pfn, page in pages.items())
        if rng.random() < 0.2:  # sent but never acked, so the secondary does not have it
            pair.compressor.begin(final=True)
            pair.compressor.compress(pages_frame({rng.randrange(NR_PFNS): noise(7)}))
            pair.compressor.invalidate_cache()
    pair.compressor.close()


# ---------------------------------------------------------------- the adaptive policy


@dataclass
class Machine:
    """The costs of a link and its two hosts, for a part of `nbytes`."""

    wire: float  # ns per byte
    changes_cost: float = 0.4
    changes_left: float = 1.0
    codec_cost: float = 2.5
    codec_left: float = 1.0
    nbytes: int = 8 * MIB
    frame: int = MIB

    def part(self, policy: AdaptiveCompression, *, final: bool = True) -> float:
        """Simulate one part, and return the fraction of it that is sent."""
        policy.begin(final=final)
        left = self.nbytes / policy.every
        policy.delta_encoded(round(left), round(left * self.changes_left), round(left * self.changes_cost))
        body = self.nbytes * (self.changes_left if policy.every == 1 else 1.0)
        out = 0.0
        for _ in range(self.nbytes // self.frame):
            share = body * self.frame / self.nbytes
            if policy.compress:
                policy.compressed(round(share), round(share * self.codec_left), round(share * self.codec_cost))
                share *= self.codec_left
            out += share
        if policy.calibrating:
            out = self.nbytes
        policy.sent(self.nbytes, round(out), max(1, round(out * self.wire)))
        return out / self.nbytes


def settled(machine: Machine, policy: AdaptiveCompression | None = None, parts: int = 100) -> AdaptiveCompression:
    policy = policy or AdaptiveCompression()
    for _ in range(20):  # the full sync
        first = Machine(machine.wire, codec_cost=machine.codec_cost, codec_left=machine.codec_left)
        first.part(policy, final=False)
    for _ in range(parts):
        machine.part(policy)
    return policy


ENCRYPTED = 4.0  # ns per byte: CURVE on one core
GIGABIT = 8.0
FAST = 0.3  # faster than any real link


def test_delta_stays_enabled_while_it_saves_time() -> None:
    policy = settled(Machine(ENCRYPTED, changes_left=0.03))
    assert policy.every == 1
    assert Machine(ENCRYPTED, changes_left=0.03).part(policy) < 0.05


@pytest.mark.parametrize(
    "machine",
    [
        Machine(ENCRYPTED, changes_left=1.0),  # pages of noise
        Machine(ENCRYPTED, changes_left=0.9),  # what is gained is spent
        Machine(FAST, changes_left=0.03),  # there is nothing to gain
    ],
    ids=["noise", "little", "fast"],
)
def test_useless_delta_is_sampled_at_max_stride(machine: Machine) -> None:
    policy = settled(machine)
    assert policy.every == MAX_STRIDE
    assert machine.part(policy) == 1


def test_small_parts_are_enough_to_evaluate_delta() -> None:
    """Such a guest also has a small full sync."""
    machine, policy = Machine(ENCRYPTED, nbytes=MIB // 2, frame=MIB // 2), AdaptiveCompression()
    for _ in range(100):
        machine.part(policy)
    assert policy.every == MAX_STRIDE


def test_delta_is_reenabled_and_warms_up() -> None:
    policy = settled(Machine(ENCRYPTED, changes_left=1.0))
    good = Machine(ENCRYPTED, changes_left=0.03)
    parts = 0
    while policy.every != 1:
        good.part(policy)
        parts += 1
    assert parts < 20
    # At first the cache has only the sampled pages.
    for _ in range(WARM_UP):
        Machine(ENCRYPTED, changes_left=0.95).part(policy)
    for _ in range(50):
        good.part(policy)
    assert policy.every == 1


def test_codec_is_enabled_only_on_slow_wire() -> None:
    slow = settled(Machine(GIGABIT, codec_left=0.4))
    assert Machine(GIGABIT, codec_left=0.4).part(slow) < 0.5
    fast = settled(Machine(ENCRYPTED, codec_left=0.4))
    outs = [Machine(ENCRYPTED, codec_left=0.4).part(fast) for _ in range(32)]
    assert min(outs) > 0.9  # an occasional probe of one frame in eight
    assert outs.count(1) >= 29


def test_incompressible_data_is_probed_with_backoff() -> None:
    policy = AdaptiveCompression()
    begun = [part for part in range(2000) if probes_codec(policy)]
    apart = [later - one for one, later in itertools.pairwise(begun)]
    assert apart == [16, 32, 64, 128, *[MAX_PROBE_PERIOD] * 6]


def test_codec_is_reenabled_after_long_idle_period() -> None:
    policy = settled(Machine(GIGABIT), parts=2000)
    good = Machine(GIGABIT, codec_left=0.4)
    outs = [good.part(policy) for _ in range(2 * MAX_PROBE_PERIOD)]
    assert outs[-1] < 0.5


def test_slower_wire_enables_codec_soon() -> None:
    policy = settled(Machine(ENCRYPTED, codec_left=0.4), parts=2000)
    assert not policy.compress
    slow = Machine(100.0, codec_left=0.4)
    outs = [slow.part(policy) for _ in range(MIN_PROBE_PERIOD)]
    assert outs[-1] < 0.5


def probes_codec(policy: AdaptiveCompression) -> bool:
    policy.begin(final=True)
    on = policy.compress
    if on:
        policy.compressed(MIB, MIB, 3 * MIB)
    policy.sent(MIB, MIB, 8 * MIB)
    return on


def test_faster_wire_is_detected_by_calibration() -> None:
    """Some parts are sent uncompressed, because compressed ones do not reveal the wire's speed."""
    policy = settled(Machine(ENCRYPTED, changes_left=0.03))
    fast = Machine(FAST, changes_left=0.03)
    calibrating = 0
    for _ in range(20 * CALIBRATION_PERIOD):
        calibrating += fast.part(policy) == 1 and policy.calibrating
        if policy.every > 1:
            break
    assert policy.every > 1
    assert calibrating <= 10


def test_policy_does_not_flap_at_break_even() -> None:
    """Costs 0.8, saves 0.8 on average, each time a little more or less."""
    rng = random.Random(1)
    policy = settled(Machine(ENCRYPTED, changes_left=0.8))
    changes, before = 0, policy.every == 1
    for _ in range(1000):
        Machine(ENCRYPTED, changes_left=rng.uniform(0.76, 0.84)).part(policy)
        changes += (policy.every == 1) != before
        before = policy.every == 1
    assert changes <= 1


@pytest.mark.parametrize("stalls", [1, 3])
def test_single_stall_does_not_enable_codec(stalls: int) -> None:
    machine = Machine(ENCRYPTED, codec_left=0.4)
    policy = settled(machine)
    assert not policy.compress
    for _ in range(stalls):
        Machine(ENCRYPTED * 90, codec_left=0.4).part(policy)
    outs = [machine.part(policy) for _ in range(400)]
    assert min(outs[300:]) > 0.9


def test_empty_epochs_do_not_affect_policy() -> None:
    """One epoch in ten has nothing except a context."""
    policy = settled(Machine(ENCRYPTED, changes_left=0.03))
    fast = Machine(FAST, changes_left=0.03)
    for part in range(20 * CALIBRATION_PERIOD):
        if part % 10 == 0:
            policy.begin(final=True)
            policy.sent(500, 500, 100_000)
        else:
            fast.part(policy)
    assert policy.every > 1


def test_small_epochs_do_not_disable_delta_for_bursts() -> None:
    """Encoding two pages takes as long as encoding fifty, because of the thread's wakeup."""
    small = Machine(ENCRYPTED, changes_cost=10.0, changes_left=0.03, nbytes=8 << 10, frame=8 << 10)
    burst = Machine(ENCRYPTED, changes_left=0.03)
    policy = settled(burst)
    for _ in range(100):
        for _ in range(9):
            small.part(policy)
        assert burst.part(policy) < 0.05 or policy.calibrating


def test_jitter_of_the_wire_causes_no_further_calibration() -> None:
    policy, rng = settled(Machine(ENCRYPTED, changes_left=0.03)), random.Random(1)
    wires = [ENCRYPTED * rng.choice([1, 1.3]) for _ in range(8 * CALIBRATION_PERIOD)]
    assert sum(Machine(wire, changes_left=0.03).part(policy) == 1 for wire in wires) <= 8


def test_small_epochs_are_rarely_used_for_calibration() -> None:
    small = Machine(ENCRYPTED, changes_left=0.03, nbytes=64 << 10, frame=64 << 10)
    policy = settled(small)
    outs = [small.part(policy) for _ in range(4 * CALIBRATION_PERIOD)]
    assert sum(out == 1 for out in outs) <= 4
