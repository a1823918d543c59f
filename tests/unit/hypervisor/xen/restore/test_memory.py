"""MappedMemory on fake domains, whose new frames are not zero."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import cast

import pytest

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, ReplicaMemory
from checkpointd.hypervisor.xen.restore import memory as module
from checkpointd.hypervisor.xen.restore.memory import APIC_PFN, MappedMemory, RetainedFrames
from checkpointd.native import Bitmap
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.xl import FakeDomains

NR_PFNS = (1 << 20) + 100  # the last extent is partial, and above 4 GiB
LAST = NR_PFNS - 1
ZERO = bytes(PAGE_SIZE)


@pytest.fixture
def memory(xen: FakeDomains) -> Iterator[MappedMemory]:
    """Attached to the empty domain 1, with the UUID "one". There is also domain 2, "two"."""
    xen.put("one", domid=1)
    xen.put("two", domid=2)
    with closing(MappedMemory(xen, NR_PFNS)) as made:
        made.attach(1)
        yield made


def content(pfn: int) -> bytes:
    return b"%8d" % pfn * 512


def fill(memory: MappedMemory, *pfns: int) -> Bitmap:
    """Reserve and write these pages, and return them."""
    for extent in {pfn // EXTENT_PAGES for pfn in pfns}:
        memory.reserve(extent)
    written = Bitmap(NR_PFNS)
    for pfn in pfns:
        ctypes.memmove(memory.address + pfn * PAGE_SIZE, content(pfn), PAGE_SIZE)
        written.add(pfn)
    return written


def read(memory: MappedMemory, pfn: int) -> bytes:
    return ctypes.string_at(memory.address + pfn * PAGE_SIZE, PAGE_SIZE)


def move_all(memory: MappedMemory) -> None:
    while memory.move():
        pass


def test_trimmed_domain_has_exactly_the_populated_pages(xen: FakeDomains, memory: MappedMemory) -> None:
    populated = fill(memory, 0, LAST)
    populated.add(7)
    assert max(xen.pages("one")) == LAST
    memory.trim(populated)
    memory.close()
    assert xen.pages("one") == {0: content(0), 7: ZERO, LAST: content(LAST)}


def test_released_extent_is_freed_and_returns_as_zeros(xen: FakeDomains, memory: MappedMemory) -> None:
    fill(memory, 5)
    memory.release(0)
    assert (xen.pages("one"), read(memory, 5)) == ({}, ZERO)
    memory.reserve(0)
    assert xen.pages("one")[5] == ZERO


def test_rings_and_apic_page_are_neither_written_nor_freed(xen: FakeDomains, memory: MappedMemory) -> None:
    ring = APIC_PFN + 508
    for pfn in (3, APIC_PFN, ring):
        xen.populate(2, range(pfn, pfn + 1))
    theirs = xen.pages("two")[ring]
    memory.attach(2, [ring])
    populated = fill(memory, ring, ring + 1)
    memory.trim(populated)
    assert xen.pages("two") == {APIC_PFN: theirs, ring: theirs, ring + 1: content(ring + 1)}
    assert read(memory, ring) == content(ring), "deltas are based on it"


@pytest.mark.parametrize("fault", ["memory", "no-map"])
def test_failed_reserve_leaves_nothing_and_can_be_retried(xen: FakeDomains, memory: MappedMemory, fault: str) -> None:
    xen.inject(fault, "100")
    with pytest.raises(HypervisorError):
        memory.reserve(0)
    assert (xen.pages("one"), memory.nr_extents, read(memory, 5)) == ({}, 0, ZERO)
    xen.repair(fault)
    fill(memory, 5)
    assert xen.pages("one")[5] == content(5)


@pytest.mark.parametrize("fault", ["memory", "no-map"])
def test_failed_move_loses_no_page(xen: FakeDomains, memory: MappedMemory, fault: str) -> None:
    populated = fill(memory, 5, 600, LAST)
    xen.destroy(1, 0)
    memory.attach(2)
    assert memory.move()
    xen.inject(fault, "700")
    with pytest.raises(HypervisorError):
        memory.move()
    assert all(read(memory, pfn) == content(pfn) for pfn in populated)
    xen.repair(fault)
    move_all(memory)
    memory.trim(populated)
    assert xen.pages("two") == {pfn: content(pfn) for pfn in populated}


def test_extents_are_reserved_and_released_during_a_move(xen: FakeDomains, memory: MappedMemory) -> None:
    fill(memory, 5, 600)
    memory.attach(2)
    memory.release(1)
    fill(memory, LAST)
    move_all(memory)
    assert {pfn for pfn, page in xen.pages("two").items() if page != ZERO} == {5, LAST}
    assert 600 not in xen.pages("two")


def test_growth_without_a_domain_is_bounded(
    xen: FakeDomains, memory: MappedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "INTERIM_EXTENTS", 1)
    memory.attach(module.DOM0)
    fill(memory, LAST)  # COLO's checkpoint is not growth
    memory.detach()
    fill(memory, 5)
    with pytest.raises(HypervisorError, match="while it has no domain"):
        memory.reserve(1)
    memory.attach(2)
    move_all(memory)
    assert (xen.pages("one"), xen.pages("two")[5]) == ({}, content(5))


def test_replicas_together_leave_mappings_for_the_process(
    xen: FakeDomains, memory: MappedMemory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (limit := tmp_path / "max_map_count").write_text(f"{module.SPARE_MAPPINGS + 1}\n")
    monkeypatch.setattr(module, "MAX_MAP_COUNT", limit)
    with closing(MappedMemory(xen, NR_PFNS)) as other:
        other.attach(2)
        other.reserve(0)
        with pytest.raises(HypervisorError, match=r"sysctl vm\.max_map_count=1048576"):
            memory.reserve(0)
    memory.reserve(0)


def mappings_of(xen: FakeDomains, domid: int) -> int:
    return Path("/proc/self/maps").read_text().count(f"{xen.folder}/{domid}.memory")


def test_retained_frames_outlive_their_domain_and_move_one_extent_at_a_time(
    xen: FakeDomains, memory: MappedMemory
) -> None:
    pfns, nr_pfns = (5, 6, 9, 1100, 2050), 2051  # the next domain has a smaller address space
    memory.trim(fill(memory, *pfns, nr_pfns, 3100))
    memory.close()
    with closing(RetainedFrames(xen, 1, 3101, lambda: False)) as retained, closing(MappedMemory(xen, nr_pfns)) as new:
        assert (retained.size, mappings_of(xen, 1)) == (7 * PAGE_SIZE, 4)
        xen.destroy(1, 0)
        new.attach(2)
        moved: list[int] = []
        for step in retained.move_to(cast("ReplicaMemory", new), nr_pfns):
            assert mappings_of(xen, 1) + new.nr_extents <= 4
            moved += (pfn for run in step for pfn in run)
    assert tuple(moved) == pfns
    assert {pfn: page for pfn, page in xen.pages("two").items() if page != ZERO} == {pfn: content(pfn) for pfn in pfns}


def test_retained_frames_that_fail_or_are_cancelled_leave_no_mapping(
    xen: FakeDomains, memory: MappedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    xen.populate(2, range(500, 520))
    xen.inject("memory", "0")
    with closing(RetainedFrames(xen, 2, 520, iter((False, True)).__next__)) as retained:
        assert retained.size == 12 * PAGE_SIZE
        with pytest.raises(HypervisorError, match="no free memory"):
            list(retained.move_to(cast("ReplicaMemory", memory), NR_PFNS))
    monkeypatch.setattr(module, "SPARE_MAPPINGS", 1 << 40)
    with pytest.raises(HypervisorError, match="max_map_count"):
        RetainedFrames(xen, 2, 520, lambda: False)
    assert mappings_of(xen, 2) == 0
