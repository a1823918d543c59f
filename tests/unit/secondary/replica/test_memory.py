"""The replica observes the rules of ReplicaMemory: it reserves before the ack, holds the lock, and frees extents."""

from __future__ import annotations

import ctypes
import mmap
from typing import Any

import pytest

from checkpointd import native
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, NoSpaceError
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.replica import Replica, image
from checkpointd.secondary.replica.image import EXTENT_BYTES
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.page_parts import KEY, Pages, commit, entries, load, page, space_of

EXTENTS = 3
A, B, C = (extent * EXTENT_PAGES + 1 for extent in range(EXTENTS))  # a pfn of each
POISON = b"\xee" * EXTENT_BYTES
ZEROS = bytes(PAGE_SIZE)


class StrictMemory:
    """A ReplicaMemory in which an extent is present only while it is reserved and the lock is held."""

    def __init__(self) -> None:
        self.extents: dict[int, bytes] = {}
        self.limit = EXTENTS
        self.release_fails = False
        self.lock: Any = self
        self._locked = False
        self._map = mmap.mmap(-1, EXTENTS * EXTENT_BYTES)
        self._map[:] = POISON * EXTENTS
        self.address = native.address_of(self._map)

    def _swap(self, extent: int, content: bytes) -> bytes:
        old = self._map[extent * EXTENT_BYTES : (extent + 1) * EXTENT_BYTES]
        ctypes.memmove(self.address + extent * EXTENT_BYTES, content, EXTENT_BYTES)
        return old

    def __enter__(self) -> None:
        assert not self._locked, "deadlock"
        self._locked = True
        written = [each for each in range(EXTENTS) if self._swap(each, self.extents.get(each, POISON)) != POISON]
        assert not written, "without the lock, or without a reservation"

    def __exit__(self, *_: object) -> None:
        self._locked = False
        self.extents = {each: self._swap(each, POISON) for each in self.extents}

    def reserve(self, extent: int) -> None:
        assert (self._locked, extent in self.extents) == (True, False)
        if len(self.extents) >= self.limit:
            raise HypervisorError("Xen has no memory.")
        self.extents[extent] = self._swap(extent, bytes(EXTENT_BYTES))

    def release(self, extent: int) -> None:
        assert self._locked
        del self.extents[extent]
        self._swap(extent, POISON)
        if self.release_fails:
            raise HypervisorError("The domain is gone.")

    def is_destroyed(self) -> bool:
        return False

    def leave(self) -> None:
        pass

    def close(self) -> None:
        self._map.close()


@pytest.fixture
def memory() -> StrictMemory:
    return StrictMemory()


@pytest.fixture
def replica(memory: StrictMemory) -> Replica:
    replica = Replica("guest", EXTENTS * EXTENT_PAGES, space_of(Budget(1 << 20)), memory)
    replica.admit(load(1, data={A: page(1)}, final=False), KEY)
    commit(replica, load(1, 1))
    return replica


def contents(replica: Replica) -> Pages:
    return {pfn: data for (pfn,), data in replica.pages()}


def test_commit_of_admitted_epoch_needs_no_memory(replica: Replica, memory: StrictMemory) -> None:
    replica.admit(load(2, zero=[B], final=False), KEY)
    final = load(2, 1, data={C: page(2)}, audit=entries({A: page(1), B: ZEROS}))
    replica.admit(final, KEY)
    memory.limit = 0
    assert replica.commit(final, KEY) == (2, ())
    assert contents(replica) == {A: page(1), B: ZEROS, C: page(2)}
    assert replica.digests(KEY, 0, 64)[-16:] == KEY.digest(page(1))


def test_part_without_memory_leaves_the_epoch_and_can_be_retried(replica: Replica, memory: StrictMemory) -> None:
    memory.limit, pages = 2, {A: page(2), B: page(3), C: page(4)}
    with pytest.raises(NoSpaceError, match="beyond 4 MiB: Xen has no memory"):
        replica.admit(load(2, data=pages), KEY)
    assert (replica.epoch, contents(replica)) == (1, {A: page(1)})
    memory.limit = 3
    commit(replica, load(2, data=pages))
    assert contents(replica) == pages


@pytest.mark.parametrize("release_fails", [False, True])
def test_ballooned_out_extent_is_freed_only_by_the_commit(
    replica: Replica, memory: StrictMemory, release_fails: bool
) -> None:
    memory.release_fails = release_fails
    commit(replica, load(2, zero=[B, 2 * EXTENT_PAGES - 1]))
    replica.admit(load(3, gone=[A, B], final=False), KEY)
    assert contents(replica)[A] == page(1)
    commit(replica, load(3, 1))
    assert (set(memory.extents), replica.size) == ({1}, EXTENT_BYTES)
    commit(replica, load(4, zero=[A]))
    assert contents(replica)[A] == ZEROS


def test_extents_of_aborted_epoch_are_freed_in_batches(
    replica: Replica, memory: StrictMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image, "RELEASE_EXTENTS", 1)
    replica.admit(load(2, data={B: page(2), C: page(3)}), KEY)
    for epoch, left in ((3, {0, 2}), (4, {0})):
        commit(replica, load(epoch))
        assert set(memory.extents) == left


def test_full_sync_continues_in_the_same_memory(replica: Replica) -> None:
    replica.admit(load(2, data={B: page(2)}, zero=[A], final=False), KEY)
    replica.invalidate_epoch()
    commit(replica, load(2, 1))
    assert contents(replica) == {A: ZEROS, B: page(2)}
