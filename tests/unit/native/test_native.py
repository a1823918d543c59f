"""The parts of the hot path that need no hypervisor: bitmaps, digests, SIMD, images, arenas and loading."""

from __future__ import annotations

import hashlib
import mmap
import os
import random
import shutil
import struct
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd import native
from checkpointd.native import Arena, Bitmap, DigestKey, library, selftest
from checkpointd.util.errors import NativeError
from tests.support import ROOT

PAGE = 4096
CSRC = ROOT / "checkpointd" / "native" / "csrc"
PRIME = 2**61 - 1
NR_PFNS = 70  # of the images here: more than one word of a bitmap, and not a multiple of 64


# Digests, against a plain implementation of the definition in csrc/digest.h.


def digest_by_definition(seed: bytes, data: bytes) -> bytes:
    stream = hashlib.shake_256(seed).digest(4 * 1028 + 16)
    k = struct.unpack("<1028I", stream[: 4 * 1028])
    points = [value % PRIME for value in struct.unpack("<QQ", stream[4 * 1028 :])]
    result = []
    for j, point in enumerate(points):
        h = 1
        for at in range(0, len(data), PAGE):
            m = struct.unpack("<1024I", data[at : at + PAGE].ljust(PAGE, b"\0"))
            nh = 0
            for i in range(512):
                even = (m[2 * i] + k[2 * i + 4 * j]) % 2**32
                odd = (m[2 * i + 1] + k[2 * i + 1 + 4 * j]) % 2**32
                nh = (nh + even * odd) % 2**64
            h = (h * point + (nh >> 32)) % PRIME
            h = (h * point + (nh & 0xFFFFFFFF)) % PRIME
        result.append((h * point + len(data)) % PRIME)
    return struct.pack("<QQ", *result)


@given(seed=st.binary(min_size=32, max_size=32), data=st.binary(max_size=9000))
def test_digest_matches_definition(seed: bytes, data: bytes) -> None:
    assert DigestKey(seed).digest(data) == digest_by_definition(seed, data)


@pytest.mark.parametrize("length", selftest.LENGTHS)
def test_digest_at_boundary_lengths_matches_definition(length: int) -> None:
    seed, data = bytes(range(32)), random.Random(length).randbytes(length)
    assert DigestKey(seed).digest(data) == digest_by_definition(seed, data)


@pytest.mark.parametrize("fill", [0x00, 0xFF])
def test_digest_of_extreme_words_matches_definition(fill: int) -> None:
    seed, data = b"\xff" * 32, bytes([fill]) * 3 * PAGE
    assert DigestKey(seed).digest(data) == digest_by_definition(seed, data)


# Golden: both sides of a session must agree across versions of checkpointd.
GOLDEN = {
    b"": "1a61dd1489c3341ef757058c3e176b10",
    b"a": "681d81da8337d0193c391314d0f87a0d",
    bytes(PAGE): "ab46f38ed44e1c104fa87ee120c16e14",
    bytes(range(256)) * 17: "e8994c6fafa17b047bdda2bfe2ca3705",
}


@pytest.mark.parametrize("data", GOLDEN, ids=len)
def test_digest_matches_golden_values(data: bytes) -> None:
    assert DigestKey(b"golden".ljust(32, b"!")).digest(data).hex() == GOLDEN[data]


def test_self_test_golden_value_matches_definition() -> None:
    data = hashlib.shake_128(b"self-test").digest(max(selftest.LENGTHS) + max(selftest.OFFSETS))
    total = hashlib.sha256()
    for offset in selftest.OFFSETS:
        for length in selftest.LENGTHS:
            total.update(digest_by_definition(bytes(range(32)), data[offset : offset + length]))
    assert total.hexdigest() == selftest.GOLDEN


def test_digest_depends_on_length_key_and_every_byte() -> None:
    key, page = DigestKey(bytes(32)), bytes(PAGE)
    digests = {key.digest(page), key.digest(page[:-1]), key.digest(page + b"\0"), key.digest(b"")}
    digests.add(DigestKey(b"\1" + bytes(31)).digest(page))
    for at in range(0, PAGE, 97):
        digests.add(key.digest(page[:at] + b"\1" + page[at + 1 :]))
    assert len(digests) == 5 + len(range(0, PAGE, 97))


def test_seed_of_wrong_length_is_refused() -> None:
    with pytest.raises(ValueError, match="31 bytes"):
        DigestKey(bytes(31))


# SIMD implementations.


@pytest.fixture(params=library.simd_implementations())
def simd(request: pytest.FixtureRequest) -> Iterator[str]:
    """Run the test with each SIMD implementation."""
    name = str(request.param)
    if not library.lib.ck_simd_supported(library.simd_implementations()[name]):
        pytest.skip(f"this CPU does not support {name}")
    library.select_simd(name)
    yield name
    library.select_simd(native.simd_name())


@given(
    offset=st.integers(0, 64),
    length=st.one_of(st.integers(0, 300), st.integers(3900, 4300), st.integers(8000, 9000)),
    seed=st.integers(0, 2**32),
)
def test_simd_implementations_agree_at_every_length_and_alignment(offset: int, length: int, seed: int) -> None:
    key = DigestKey(bytes(32))
    data = memoryview(random.Random(seed).randbytes(offset + length))[offset:]
    answers = set()
    try:
        for name, index in library.simd_implementations().items():
            if library.lib.ck_simd_supported(index):
                library.select_simd(name)
                answers.add(key.digest(data))
    finally:
        library.select_simd(native.simd_name())
    assert len(answers) == 1


def test_each_simd_digest_matches_definition(simd: str) -> None:
    data = random.Random(simd).randbytes(2 * PAGE + 77)
    assert DigestKey(bytes(32)).digest(data) == digest_by_definition(bytes(32), data)


def test_each_simd_bit_count_is_correct(simd: str) -> None:
    bits = Bitmap(100_003)
    dice = random.Random(simd)
    expected = {dice.randrange(100_003) for _ in range(5000)}
    for bit in expected:
        bits.add(bit)
    assert bits.count() == len(expected)


def test_self_test_passes_and_detects_wrong_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    native.self_test()
    monkeypatch.setattr(selftest, "GOLDEN", "0" * 64)
    with pytest.raises(NativeError, match="SIMD implementation scalar computes the digest"):
        native.self_test()


def import_with_simd(requested: str) -> subprocess.CompletedProcess[str]:
    program = "from checkpointd import native; print(native.simd_name())"
    environment = {**os.environ, library.SIMD_ENVIRONMENT: requested}
    return subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)


def test_environment_selects_simd_implementation() -> None:
    assert import_with_simd("scalar").stdout == "scalar\n"


def test_unknown_simd_implementation_is_refused() -> None:
    result = import_with_simd("avx1024")
    assert result.returncode != 0
    assert "NativeError: Cannot use CHECKPOINTD_SIMD=avx1024: no such SIMD implementation" in result.stderr


def test_default_simd_implementation_is_fastest_supported() -> None:
    running = [n for n, i in library.simd_implementations().items() if library.lib.ck_simd_supported(i)]
    assert library.select_simd(None) == running[-1]
    library.select_simd(native.simd_name())


# The build.


def test_module_with_changed_sources_is_refused(tmp_path: Path) -> None:
    compiled = library.ffi.string(library.lib.CK_SOURCE_HASH).decode()
    copy = tmp_path / "csrc"
    shutil.copytree(CSRC, copy)
    native.check_up_to_date("checkpointd._native", compiled, copy)
    with (copy / "bitmap.c").open("a") as source:
        source.write("/* changed */\n")
    with pytest.raises(NativeError, match=r"checkpointd\._native .*Reinstall checkpointd"):
        native.check_up_to_date("checkpointd._native", compiled, copy)
    native.check_up_to_date("checkpointd._native", compiled, tmp_path)  # no sources: nothing to compare


@pytest.mark.slow
def test_c_sources_compile_without_warnings(tmp_path: Path) -> None:
    compiler = sysconfig.get_config_var("CC").split()[0]
    for source in sorted(CSRC.glob("*.c")):
        subprocess.run(
            [compiler, "-O3", "-std=gnu11", "-Wall", "-Wextra", "-Werror", "-c", source, "-o", tmp_path / "object.o"],
            check=True,
        )


def test_c_sources_are_short_and_independent_of_python() -> None:
    for source in [*CSRC.glob("*.c"), *CSRC.glob("*.h")]:
        text = source.read_text()
        assert "Python.h" not in text
        assert len(text.splitlines()) <= 800


# Bitmaps against sets.

BITS = st.integers(1, 300).flatmap(lambda size: st.tuples(st.just(size), st.sets(st.integers(0, size - 1))))


def bitmap_of(size: int, bits: set[int]) -> Bitmap:
    bitmap = Bitmap(size)
    for bit in bits:
        bitmap.add(bit)
    return bitmap


# Around word and block boundaries (csrc/bitmap.h). A block is 4096 bits, and empty blocks are skipped.
SIZES = st.sampled_from([1, 63, 64, 65, 4095, 4096, 4097, 3 * 4096, 70 * 4096 + 5])


@given(size=SIZES, data=st.data())
def test_bitmap_summary_stays_correct_after_any_operations(size: int, data: st.DataObject) -> None:
    """The model is a number, which is a hundred times as fast as a set of its bits."""
    ours = [Bitmap(size), Bitmap(size)]
    models = [0, 0]
    for _ in range(data.draw(st.integers(1, 12))):
        i = data.draw(st.integers(0, 1))
        match data.draw(st.sampled_from(["add", "update", "clear", "fill", "count", "any", "copy"])):
            case "add":
                first = data.draw(st.integers(0, size - 1))
                count = data.draw(st.integers(0, min(size - first, 5000)))
                ours[i].add(first, count)
                models[i] |= (1 << count) - 1 << first
            case "update":
                ours[i].update(ours[1 - i])
                models[i] |= models[1 - i]
            case "clear":
                ours[i].clear()
                models[i] = 0
            case "fill":
                ours[i].fill()
                models[i] = (1 << size) - 1
            case "count":
                assert ours[i].count() == models[i].bit_count()
            case "any":
                assert bool(ours[i]) is bool(models[i])
            case "copy":
                ours[i] = Bitmap.from_bytes(size, bytes(ours[1 - i]))
                models[i] = models[1 - i]
    for bitmap, model in zip(ours, models, strict=True):
        assert list(bitmap) == [bit for bit, digit in enumerate(reversed(f"{model:b}")) if digit == "1"]
        assert bitmap.count() == model.bit_count()
        assert int.from_bytes(bytes(bitmap), "little") == model
        assert all((bit in bitmap) is bool(model >> bit & 1) for bit in (0, size // 2, size - 1, size))


@given(BITS)
def test_bitmap_behaves_like_set(given_bits: tuple[int, set[int]]) -> None:
    size, bits = given_bits
    bitmap = bitmap_of(size, bits)
    assert list(bitmap) == sorted(bits)
    assert bitmap.count() == len(bits)
    assert bool(bitmap) == bool(bits)
    assert {bit for bit in range(-2, size + 70) if bit in bitmap} == bits
    assert bytes(bitmap) == sum(1 << b for b in bits).to_bytes(-(-size // 64) * 8, "little")
    assert Bitmap.from_bytes(size, bytes(bitmap)) == bitmap


@given(BITS, st.data())
def test_bitmap_ranges_and_unions_match_set(given_bits: tuple[int, set[int]], data: st.DataObject) -> None:
    size, bits = given_bits
    bitmap = bitmap_of(size, bits)
    first = data.draw(st.integers(0, size))
    count = data.draw(st.integers(0, size - first))
    bitmap.add(first, count)
    bits |= set(range(first, first + count))
    assert set(bitmap) == bits
    other = data.draw(st.sets(st.integers(0, size - 1)))
    assert set(bitmap & bitmap_of(size, other)) == bits & other
    assert set(bitmap - bitmap_of(size, other)) == bits - other
    assert [bit for batch in bitmap.batches(7, first) for bit in batch] == sorted(b for b in bits if b >= first)
    bitmap.update(bitmap_of(size, other))
    assert set(bitmap) == bits | other
    bitmap.fill()
    assert set(bitmap) == set(range(size))
    bitmap.clear()
    assert not bitmap


def test_large_bitmap_iterates_completely() -> None:
    bitmap = Bitmap(10_000)
    bitmap.fill()
    assert list(bitmap) == list(range(10_000))


def test_bitmap_rejects_out_of_range_arguments() -> None:
    bitmap = Bitmap(100)
    for first, count in ((-1, 1), (0, 101), (100, 1), (3, -1)):
        with pytest.raises(ValueError, match="of a bitmap of 100"):
            bitmap.add(first, count)
    with pytest.raises(ValueError, match="99"):
        bitmap.update(Bitmap(99))
    with pytest.raises(ValueError, match="8 bytes"):
        Bitmap.from_bytes(100, bytes(8))
    assert set(Bitmap.from_bytes(100, b"\xff" * 16)) == set(range(100))  # stray bits are dropped
    with pytest.raises(ValueError, match="0 bits"):
        Bitmap(0)
    assert bitmap != Bitmap(101)
    assert bitmap != object()
    assert repr(bitmap) == "<Bitmap: 0 of 100>"
    with pytest.raises(TypeError):
        hash(bitmap)


# Images.


def page_data(words: list[int], pages: bytes) -> bytes:
    body = struct.pack(f"<II{len(words)}Q", len(words), 0, *words) + pages
    return struct.pack("<II", 1, len(body)) + body


class Image:
    """An image that the code under test changes, and a dict as its oracle."""

    def __init__(self) -> None:
        self.memory = mmap.mmap(-1, NR_PFNS * PAGE)
        self.address = native.address_of(self.memory)
        self.populated = Bitmap(NR_PFNS)
        self.oracle: dict[int, bytes] = {}

    def check(self) -> None:
        assert set(self.populated) == set(self.oracle)
        expected = b"".join(self.oracle.get(pfn, bytes(PAGE)) for pfn in range(NR_PFNS))
        assert self.memory[:] == expected


DATA_TYPES = (0, 1, 2, 3, 4, 9, 10, 11, 12)
GONE_TYPES = (0xD, 0xF)
PFNS = st.integers(0, NR_PFNS - 1)
ENTRIES = st.lists(st.tuples(st.sampled_from(DATA_TYPES + GONE_TYPES), PFNS), min_size=1, max_size=12)


def words_of(pfns: list[int], kind: int = 0) -> bytes:
    return struct.pack(f"<{len(pfns)}Q", *(kind << 60 | pfn for pfn in pfns))


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("scatter"), ENTRIES),
            st.tuples(st.just("zero"), st.lists(PFNS, max_size=9)),
            st.tuples(st.just("drop"), st.lists(PFNS, max_size=9)),
            st.tuples(st.just("merge"), st.lists(PFNS, max_size=9)),
        ),
        max_size=6,
    )
)
def test_image_matches_oracle_after_any_operations(steps: list[tuple[str, list]]) -> None:  # type: ignore[type-arg]  # of two kinds
    image = Image()
    for number, (what, items) in enumerate(steps):
        fill = bytes([number + 1]) * PAGE
        if what == "scatter":
            with_data = [pfn for kind, pfn in items if kind in DATA_TYPES]
            pages = b"".join(bytes([number + 1, i]) * (PAGE // 2) for i in range(len(with_data)))
            record = page_data([kind << 60 | pfn for kind, pfn in items], pages)
            assert native.check_record(record, NR_PFNS) is None
            native.scatter(image.address, NR_PFNS, image.populated, record)
            nth = iter(range(len(with_data)))
            for kind, pfn in items:  # later entries for a pfn override earlier ones
                if kind in DATA_TYPES:
                    image.oracle[pfn] = bytes([number + 1, next(nth)]) * (PAGE // 2)
                else:
                    image.oracle.pop(pfn, None)
        elif what == "zero":
            native.zero_pages(image.address, NR_PFNS, image.populated, words_of(items))
            image.oracle |= dict.fromkeys(items, bytes(PAGE))
        elif what == "drop":
            native.drop_pages(image.address, NR_PFNS, image.populated, words_of(items, 0xF))
            for pfn in items:
                image.oracle.pop(pfn, None)
        else:
            precopy, precopied = fill * NR_PFNS, bitmap_of(NR_PFNS, set(items))
            address = native.address_of(precopy)
            native.merge(image.address, address, NR_PFNS, precopied, image.populated)
            image.oracle |= dict.fromkeys(items, fill)
        image.check()


def test_zeroing_unpopulated_page_touches_no_memory() -> None:
    """A sparse image stays sparse."""
    populated = Bitmap(NR_PFNS)
    native.zero_pages(0, NR_PFNS, populated, words_of([3, 4]))  # any access at address 0 would fault
    native.drop_pages(0, NR_PFNS, Bitmap(NR_PFNS), words_of([3, 4], 0xF))
    assert set(populated) == {3, 4}


GOOD = page_data([5, 0xF << 60 | 6, 0x9 << 60 | 7], bytes(2 * PAGE))


def patched(offset: int, layout: str, value: int) -> bytes:
    record = bytearray(GOOD)
    struct.pack_into(layout, record, offset, value)
    return bytes(record)


@pytest.mark.parametrize(
    ("record", "fault"),
    [
        (b"", "too short"),
        (GOOD[:15], "too short"),
        (patched(0, "<I", 2), "not of type PAGE_DATA"),
        (GOOD[:-1], "length field"),
        (GOOD + bytes(8), "length field"),
        (patched(4, "<I", len(GOOD)), "length field"),
        (patched(12, "<I", 1), "reserved field"),
        (patched(8, "<I", 0), "count is zero"),
        (patched(8, "<I", 0xFFFFFFFF), "more than it can hold"),
        (patched(8, "<I", 2), "as many pages"),
        (patched(16, "<Q", 1 << 52 | 5), "pfn word 0 has reserved bits"),
        (patched(24, "<Q", 1 << 59 | 5), "pfn word 1 has reserved bits"),
        (patched(32, "<Q", 0x5 << 60 | 7), "pfn word 2 has a page type"),
        (patched(32, "<Q", 0x8 << 60 | 7), "pfn word 2 has a page type"),
        (patched(32, "<Q", 0xE << 60 | 7), "pfn word 2 has a page type"),
        (patched(16, "<Q", NR_PFNS), "pfn word 0 names a pfn beyond"),
        (patched(24, "<Q", 0xF << 60 | (1 << 52) - 1), "pfn word 1 names a pfn beyond"),
        (patched(24, "<Q", 6), "as many pages"),
        (patched(16, "<Q", 0xF << 60 | 5), "as many pages"),
        (page_data([1], b""), "as many pages"),
        (page_data([1], bytes(PAGE + 8)), "as many pages"),
    ],
)
def test_malformed_record_is_rejected_without_changes(record: bytes, fault: str) -> None:
    found = native.check_record(record, NR_PFNS)
    assert found is not None
    assert fault in found
    image = Image()
    with pytest.raises(ValueError, match="PAGE_DATA record: "):
        native.scatter(image.address, NR_PFNS, image.populated, record)
    image.check()


def test_valid_record_is_rejected_for_mismatched_image() -> None:
    assert native.check_record(GOOD, NR_PFNS) is None
    assert native.check_record(GOOD, 8) is None
    assert "pfn word 2" in (native.check_record(GOOD, 7) or "")
    with pytest.raises(ValueError, match="bitmap of 64"):
        native.scatter(0, NR_PFNS, Bitmap(64), GOOD)
    with pytest.raises(ValueError, match="not a multiple of 4096"):
        native.scatter(native.address_of(bytes(PAGE)) | 8, NR_PFNS, Bitmap(NR_PFNS), GOOD)


@given(st.binary(max_size=200), st.integers(0, 199))
def test_fuzzed_record_that_passes_check_scatters_safely(noise: bytes, at: int) -> None:
    """A record that passes the check is within all bounds."""
    image, record = Image(), bytearray(GOOD[:200])
    record[at : at + len(noise)] = noise
    for candidate in (bytes(record) + GOOD[len(record) :], noise):
        if native.check_record(candidate, NR_PFNS) is None:
            native.scatter(image.address, NR_PFNS, image.populated, candidate)


@pytest.mark.parametrize(
    ("words", "with_data", "fault"),
    [
        (words_of([1, 2]) + b"\0", True, "17 bytes"),
        (words_of([1, NR_PFNS]), True, "pfn word 1 names"),
        (words_of([1], 0xF), True, "pfn word 0 has a page type"),
        (words_of([1]), False, "pfn word 0 has a page type"),
        (words_of([1], 0x6), False, "pfn word 0 has a page type"),
        (words_of([1 << 55]), True, "pfn word 0 has reserved"),
    ],
)
def test_malformed_word_list_is_rejected_without_changes(words: bytes, with_data: bool, fault: str) -> None:
    assert fault in (native.check_words(words, NR_PFNS, with_data=with_data) or "")
    image = Image()
    act = native.zero_pages if with_data else native.drop_pages
    with pytest.raises(ValueError, match="pages: "):
        act(image.address, NR_PFNS, image.populated, words)
    image.check()
    assert native.check_words(b"", NR_PFNS, with_data=with_data) is None


# Arenas.


def test_arena_close_with_view_in_use_fails() -> None:
    arena = Arena(3, 100, context_bytes=100, audit_pages=2)
    view = arena.context
    with pytest.raises(NativeError, match="views of it are in use"):
        arena.close()
    assert arena.records == []  # still open
    view.release()
    arena.close()
    arena.close()
    with pytest.raises(ValueError, match="closed"):
        _ = arena.records


@pytest.mark.parametrize(
    ("pages", "context_bytes", "audit_pages"),
    [(0, 1, 0), (101, 1, 0), (1, 0, 0), (1, 1 << 30, 0), (1, 1, -1), (1, 1, 1025)],
)
def test_arena_with_invalid_limits_is_refused(pages: int, context_bytes: int, audit_pages: int) -> None:
    with pytest.raises(ValueError, match="must be"):
        Arena(pages, 100, context_bytes, audit_pages)


def test_address_of_points_to_buffer_content() -> None:
    memory = bytearray(b"abc")
    address = native.address_of(memory)
    assert native.address_of(memoryview(memory)[1:]) == address + 1
    assert library.ffi.string(library.ffi.cast("char *", address + 1)) == b"bc"


@given(ENTRIES)
def test_mark_sets_pfn_of_each_word(entries: list[tuple[int, int]]) -> None:
    words = struct.pack(f"<{len(entries)}Q", *(kind << 60 | pfn for kind, pfn in entries))
    pfns = Bitmap(NR_PFNS)
    native.mark(pfns, words)
    assert set(pfns) == {pfn for _, pfn in entries}


@given(st.lists(st.tuples(st.sampled_from(DATA_TYPES + GONE_TYPES), st.integers(0, 9 * 512 + 3))))
def test_mark_extents_selects_unreserved_extents_with_data(entries: list[tuple[int, int]]) -> None:
    words = struct.pack(f"<{len(entries)}Q", *(kind << 60 | pfn for kind, pfn in entries))
    missing, reserved = Bitmap(10), bitmap_of(10, {0, 3, 9})
    native.mark_extents(missing, reserved, words)
    named = {pfn // 512 for kind, pfn in entries if kind in DATA_TYPES}
    assert set(missing) == named - {0, 3, 9}
