"""The campaigns' comparison of two volumes finds each lasting difference, and no write that is on its way."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.oracles import volumes
from tests.support.oracles.volumes import Blocks, blocks_in, compare, write_blocks

MIB = 1 << 20
OLD, NEW = b"o" * 4096, b"n" * 4096
CONTENT = {0: NEW, 3 * MIB: NEW}


@pytest.fixture(autouse=True)
def _one_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volumes, "COMPARE_LIMIT", -1)
    monkeypatch.setattr(volumes, "COMPARE_POLL", 0)


def pair(directory: Path, standby: Blocks) -> tuple[Path, Path]:
    write_blocks(directory / "owner", CONTENT, 8 * MIB)
    write_blocks(directory / "standby", standby, 8 * MIB)
    return directory / "owner", directory / "standby"


def test_restore_in_place_removes_later_writes(tmp_path: Path) -> None:
    owner, _ = pair(tmp_path, {})
    write_blocks(owner, {MIB: OLD}, 8 * MIB)
    assert owner.read_bytes() == (bytes(MIB) + OLD).ljust(8 * MIB, b"\0")
    assert blocks_in(owner) == {MIB: OLD}


@pytest.mark.parametrize(
    ("standby", "regions"),
    [(CONTENT, set()), ({0: NEW, 3 * MIB: OLD}, {3}), ({0: NEW}, {3}), (CONTENT | {8 * MIB - 4096: OLD}, {7})],
    ids=["equal", "older", "missing", "further"],
)
def test_compare_returns_the_regions_that_differ(tmp_path: Path, standby: Blocks, regions: set[int]) -> None:
    assert compare(*pair(tmp_path, standby), lambda: True, lambda: None) == regions


def test_compare_accepts_writes_that_arrive_with_a_checkpoint(tmp_path: Path) -> None:
    owner, standby = pair(tmp_path, {})
    assert compare(owner, standby, lambda: True, lambda: write_blocks(standby, CONTENT, 8 * MIB)) == set()


def test_compare_under_load_finds_the_cold_region(tmp_path: Path) -> None:
    owner, standby = pair(tmp_path, {})
    assert compare(owner, standby, lambda: True, lambda: write_blocks(owner, CONTENT | {0: OLD}, 8 * MIB)) == {3}


def test_compare_without_protection_has_no_result(tmp_path: Path) -> None:
    assert compare(*pair(tmp_path, {}), lambda: False, lambda: None) is None
