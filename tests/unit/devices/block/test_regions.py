"""The operations on whole bitmaps and era maps agree with their definitions, region by region."""

from __future__ import annotations

import struct
from array import array
from pathlib import Path
from random import Random

import pytest

from checkpointd.devices.block.regions import PACKED_MAX, WINDOW, RegionBitmap, RegionSet, pack_bits, split, unpack_bits
from checkpointd.devices.block.tracking import era_map
from checkpointd.devices.block.tracking.baseline import compress, decompress
from tests.support.fakes.disks import listed
from tests.support.measurement.python_cost import cost_of


@pytest.mark.parametrize("length", [0, 1, 7, 8, 9, WINDOW - 1, WINDOW, WINDOW + 9])
def test_bitmap_survives_storage_and_frames(length: int) -> None:
    for bitmap in (bytes(length), unpack_bits(Random(length).randbytes(length // 8 + 1))[:length]):
        assert decompress(compress(bitmap)) == bitmap
        received = RegionBitmap(3)
        for regions in split(3, bitmap):
            assert len(regions.pack()) <= PACKED_MAX
            received.add(RegionSet.unpack(regions.pack()))
        assert received.window(0, length) == bitmap


def test_region_bitmap_behaves_as_a_set() -> None:
    random, regions, model = Random(0), RegionBitmap(0), set[int]()
    for step in range(500):
        some = RegionSet(0, random.randrange(1 + step // 10), bytes(random.choices((0, 1), k=random.randrange(9))))
        if random.random() < 0.4:
            regions.add(some)
            model.update(listed(some.bitmap, some.first))
        elif random.random() < 0.5 or not model:
            regions.remove(some)
            model.difference_update(listed(some.bitmap, some.first))
        else:
            assert regions.pop() == min(model)
            model.remove(min(model))
        assert regions.count == len(model)
        assert [region for each in regions.sets() for region in listed(each.bitmap, each.first)] == sorted(model)


def test_era_queries_match_a_comparison_of_each_region() -> None:
    random, values = Random(0), [0, 1, 2, 255, 256, 1 << 16, (1 << 31) - 1, 1 << 31, (1 << 32) - 1]
    eras = array("I", [*random.choices(values, k=20), *[0] * 20_000, *random.choices(values, k=20)])
    for era in values[1:-1]:
        assert era_map.written_since(eras, era) == bytes(each >= era for each in eras)
    ordered = sorted((region for region, era in enumerate(eras) if era), key=lambda region: -eras[region])
    for count in (1, 8, 100):
        assert era_map.latest(eras, count) == ordered[:count]


def test_crc32c_matches_rfc_3720_and_the_bitwise_definition() -> None:
    assert era_map._crc32c(bytes(range(32))) ^ 0xFFFFFFFF == 0x46DD794E
    block, crc = Random(0).randbytes(4092), 0xFFFFFFFF
    for bit in unpack_bits(block):
        crc = crc >> 1 ^ (0x82F63B78 if (crc ^ bit) & 1 else 0)
    assert era_map._crc32c(block) == crc


def dm_era_metadata(eras: array[int], era: int, written: bytes) -> bytes:
    """Return metadata with this era array, and with a write set for the current `era`."""
    blocks = [b""]

    def add(content: bytes, xor: int) -> bytes:
        body = content.ljust(4096, b"\0")[4:]
        blocks.append(struct.pack("<I", era_map._crc32c(body) ^ xor) + body)
        return struct.pack("<Q", len(blocks) - 1)

    def tree(values: list[bytes], flags: int = 2) -> bytes:
        if (count := len(values)) > 250:
            return tree([tree(values[at : at + 250]) for at in range(0, count, 250)], 1)
        return add(era_map._NODE.pack(flags, count, count, 8) + bytes(8 * count) + b"".join(values), era_map._NODE_XOR)

    def root(data: bytes) -> int:
        pieces = (data[at : at + 4072] for at in range(0, len(data), 4072))
        leaves = [add(era_map._ARRAY_BLOCK.pack(0, len(each), 1) + each, era_map._ARRAY_XOR) for each in pieces]
        return int.from_bytes(tree(leaves), "little")

    roots = root(pack_bits(written)), root(b""), root(eras.tobytes())
    add(era_map._SUPERBLOCK.pack(0, 0, era_map._MAGIC, 1, len(eras), era, len(eras), *roots), era_map._SUPERBLOCK_XOR)
    blocks[0] = blocks.pop()
    return b"".join(blocks)


def test_dm_era_map_is_merged_with_its_write_set_without_a_step_for_each_region(tmp_path: Path) -> None:
    repeats, path, found = 10_001, tmp_path / "eras", []
    path.write_bytes(dm_era_metadata(array("I", [0, 0, 3, 3, 9]) * repeats, 4, b"\0\1\0\1\1" * repeats))
    cost = cost_of(lambda: found.append(era_map.read(path, era_map.EraMapFormat.DM_ERA)))
    assert found == [array("I", [0, 4, 3, 4, 9]) * repeats]
    assert cost.steps < 5 * repeats
