"""Extent lists (csrc/extents.h), against a model that stores each byte, and against a Python decoder of records."""

from __future__ import annotations

import struct
from random import Random

import pytest

from checkpointd.devices.block.write_set import ENTRY
from checkpointd.native.extents import ExtentList, Runs
from checkpointd.native.library import PAGE_SIZE, address_of
from tests.support.fakes.disk_writes import written, zeroed

SIZE = 96  # bytes of a disk; so few that most writes overlap
U64 = 1 << 64
HEADER = 32  # bytes of a record
ZERO = -1  # in a model: written as zeros, without data

Model = dict[int, int]  # the value of each written byte, by offset


def model_of(extents: ExtentList) -> Model:
    """Return the content of a list, and check that its extents are sorted, disjoint and counted correctly."""
    found = [extents.get(index) for index in range(len(extents))]
    pairs = [(at, ZERO if data is None else data[at - start]) for start, end, data in found for at in range(start, end)]
    assert all(start < end for start, end, _ in found)
    assert [at for at, _ in pairs] == sorted({at for at, _ in pairs})
    assert extents.size == sum(value != ZERO for _, value in pairs)
    assert [*ENTRY.iter_unpack(extents.table(7))] == [(7, data is not None, start, end) for start, end, data in found]
    return dict(pairs)


def random_write(chance: Random) -> tuple[int, int, bytes | None]:
    start = chance.randrange(SIZE)
    end = min(SIZE, start + chance.randint(1, chance.choice((3, 12, SIZE))))
    return start, end, chance.randbytes(end - start) if chance.random() < 0.8 else None


def apply(model: Model, start: int, end: int, data: bytes | None) -> None:
    model.update(zip(range(start, end), data or [ZERO] * (end - start), strict=True))


def random_list(chance: Random) -> tuple[ExtentList, Model]:
    extents, model = ExtentList(), Model()
    for _ in range(chance.randrange(16)):
        write = random_write(chance)
        extents.add(*write)
        apply(model, *write)
    return extents, model


def test_update_random_lists_last_write_wins_and_shared_data_is_independent() -> None:
    chance = Random(1)
    for _ in range(300):
        (first, before), (second, later) = random_list(chance), random_list(chance)
        first.update(second)
        assert (model_of(first), model_of(second)) == (before | later, later)
        second.add(0, SIZE, bytes(SIZE))  # frees its references
        assert model_of(first) == before | later


def test_queries_random_list_match_the_model() -> None:
    chance = Random(2)
    for _ in range(300):
        extents, model = random_list(chance)
        start, end, _ = random_write(chance)
        part = Model()
        for index in extents.overlapping(start, end):
            apply(part, *extents.get(index, start, end))
        assert part == {at: value for at, value in model.items() if start <= at < end}
        bounds = [bound for index in range(len(extents)) for bound in extents.get(index)[:2]]
        assert extents.is_aligned(2) == (not any(bound % 2 for bound in bounds))


@pytest.mark.parametrize("zeros", [True, False])
def test_gather_any_limits_yields_each_byte_once_in_order(zeros: bool) -> None:
    chance = Random(3)
    for _ in range(300):
        extents, model = random_list(chance)
        size, count = chance.randint(1, SIZE), chance.randint(1, 4)
        found: list[tuple[int, int]] = []
        for runs in [*extents.gather(size, count, zeros=zeros)]:
            assert 0 < len(runs.data) == sum(runs.lengths) <= size
            assert len(runs.offsets) <= count
            assert address_of(runs.data) % PAGE_SIZE == 0
            assert not {at + len(data) for at, data in runs.each()}.intersection(runs.offsets), "adjacent runs"
            found += [pair for at, data in runs.each() for pair in enumerate(data, at)]
        assert found == [(at, max(value, 0)) for at, value in sorted(model.items()) if zeros or value != ZERO]


def test_zero_blocks_random_runs_match_the_model() -> None:
    chance = Random(4)
    for _ in range(300):
        block, lengths = chance.randint(1, 6), [chance.randrange(SIZE // 2) for _ in range(chance.randrange(4))]
        offsets = [at * SIZE + chance.randrange(SIZE // 2) for at in chance.sample(range(4), len(lengths))]
        runs = Runs(memoryview(bytes(chance.choices((0, 0, 0, 0, 7), k=sum(lengths)))), offsets, lengths)
        model = {at: value for offset, data in runs.each() for at, value in enumerate(data, offset)}
        found = runs.zero_blocks(block)
        assert [at for offset, length in found for at in range(offset, offset + length)] == [
            at for at in model if all(model.get(at - at % block + n) == 0 for n in range(block))
        ]
        assert not {offset + length for offset, length in found} & {offset for offset, _ in found}, "adjacent"
        holes = [each for each in found if chance.random() < 0.5]
        for offset, length in holes:
            for at in range(offset, offset + length):
                del model[at]
        rest = runs.without(holes)
        assert all(rest.lengths)
        assert {at: value for offset, data in rest.each() for at, value in enumerate(data, offset)} == model


@pytest.mark.parametrize(("offsets", "lengths", "block"), [([0], [9], 4), ([0, 4], [4], 4), ([0], [8], 0)])
def test_zero_blocks_beyond_its_buffers_raises_value_error(offsets: list[int], lengths: list[int], block: int) -> None:
    with pytest.raises(ValueError, match="offsets"):
        Runs(memoryview(bytes(8)), offsets, lengths).zero_blocks(block)


def decoded(payload: bytes) -> list[tuple[int, int, int, int, int, bytes | None]] | None:
    """Return disk, flags, offset, length, epoch and data of each record; None: one is malformed."""
    found = []
    while payload:
        if len(payload) < HEADER:
            return None
        disk, flags, offset, length, epoch = struct.unpack_from("<IIQQQ", payload)
        data = None if flags & 1 else payload[HEADER : HEADER + length]
        found.append((disk, flags, offset, length, epoch, data))
        payload = payload[HEADER + len(data or b"") :]
    valid = all(0 < length < U64 - at and (data is None or len(data) == length) for _, _, at, length, _, data in found)
    return found if valid else None


def mutated(chance: Random, payload: bytes, starts: list[int]) -> bytes:
    """Truncate a payload, or replace a field of one record with a boundary value, or neither."""
    how = chance.randrange(4)
    if how == 0:
        return payload[: chance.randrange(len(payload))]
    if how == 1:
        return payload
    at = chance.choice(starts) + chance.randrange(0, HEADER, 8)
    rest = len(payload) - at // HEADER * HEADER
    value = chance.choice((0, 1, 1 << 32, 3 << 32, rest, chance.randrange(SIZE), 1 << 63, U64 - HEADER, U64 - 1))
    return payload[:at] + value.to_bytes(8, "little") + payload[at + 8 :]


def test_add_records_mutated_payload_matches_python_decoder() -> None:
    chance, rejected = Random(4), 0
    for _ in range(2000):
        payload, starts = b"", []
        for _ in range(chance.randint(1, 6)):
            (start, end, data), disk, epoch = random_write(chance), chance.randrange(2), chance.randrange(9)
            starts.append(len(payload))
            payload += zeroed(disk, start, end - start, epoch) if data is None else written(disk, start, data, epoch)
        payload = mutated(chance, payload, starts)
        extents, expected = ExtentList(), ExtentList()
        for each in (extents, expected):
            each.add(0, SIZE // 2, b"?" * (SIZE // 2))
        if (found := decoded(payload)) is None:
            rejected += 1
            with pytest.raises(ValueError, match="malformed"):
                extents.add_records(0, payload)
        else:
            ours = [record for record in found if record[0] == 0]
            for _, _, offset, length, _, content in ours:
                expected.add(offset, offset + length, content)
            epochs = [record[4] for record in ours]
            assert extents.add_records(0, payload) == ((min(epochs), max(epochs)) if ours else None)
        assert [*map(extents.get, range(len(extents)))] == [*map(expected.get, range(len(expected)))]
    assert 500 < rejected < 1500


@pytest.mark.parametrize(
    ("start", "end", "data"), [(1, 1, None), (2, 1, None), (-1, 1, None), (0, U64, None), (0, 2, b"x"), (0, 1, b"")]
)
def test_add_invalid_write_raises_value_error(start: int, end: int, data: bytes | None) -> None:
    with pytest.raises(ValueError, match="invalid write"):
        ExtentList().add(start, end, data)


@pytest.mark.parametrize(("index", "start", "end"), [(-1, 0, 9), (1, 0, 9), (0, 5, 9), (0, 0, 1)])
def test_get_outside_the_list_or_the_extent_raises_index_error(index: int, start: int, end: int) -> None:
    extents = ExtentList()
    extents.add(2, 4, b"ab")
    with pytest.raises(IndexError):
        extents.get(index, start, end)
