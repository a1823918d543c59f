"""The file through which a host's primaries share --max-overhead."""

from __future__ import annotations

import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.primary import overhead_table
from checkpointd.primary.machine.budget import fair_share
from checkpointd.primary.overhead_table import EXPIRY_NS, NAME, SLOT, OverheadTable


@pytest.mark.parametrize(("neighbours", "share"), [((), 0.9), ((0.1,), 0.8), ((5, 0.1), 0.4), ((0.3, 0.5), 0.3)])
def test_fair_share_is_an_equal_part_plus_what_others_leave(neighbours: tuple[float, ...], share: float) -> None:
    assert fair_share(0.9, neighbours) == pytest.approx(share)


def test_entry_of_a_hung_neighbour_or_an_earlier_boot_expires(tmp_path: Path) -> None:
    with OverheadTable(tmp_path) as own, OverheadTable(tmp_path) as hung:
        assert hung.exchange(0.5, EXPIRY_NS) == ()
        assert own.exchange(0.1, 2 * EXPIRY_NS - 1) == (0.5,)
        assert own.exchange(0.1, 2 * EXPIRY_NS) == own.exchange(0.1, 0) == ()


def test_slot_of_an_exited_primary_is_reused(tmp_path: Path) -> None:
    for _ in range(3):
        with OverheadTable(tmp_path) as table:
            assert table.exchange(0.5, 0) == ()
    assert (tmp_path / NAME).stat().st_size == SLOT.size


@pytest.mark.parametrize("size", [None, 0, 7, 999])
def test_deleted_or_overwritten_file_is_repaired(tmp_path: Path, size: int | None) -> None:
    with OverheadTable(tmp_path) as first, OverheadTable(tmp_path) as second:
        first.exchange(0.1, 0)
        if size is None:
            (tmp_path / NAME).unlink()
        else:
            (tmp_path / NAME).write_bytes(random.Random(1).randbytes(size))
        assert second.exchange(0.2, 0) == ()
        assert first.exchange(0.1, 0) == (0.2,)


def test_unusable_file_is_logged_once_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(overhead_table, "time", Mock(monotonic_ns=Mock(side_effect=[100, 200, 300, 400])))
    (tmp_path / NAME).mkdir()
    with OverheadTable(tmp_path) as table, OverheadTable(tmp_path) as other:
        for _ in range(3):
            table.poll(1000)
        (tmp_path / NAME).rmdir()
        other.exchange(0.5, 400)
        table.poll(1025)
        assert (table.neighbours, other.exchange(0.5, 400)) == ((0.5,), (0.25,))
    assert caplog.text.count("does not share --max-overhead") == 1
