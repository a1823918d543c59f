"""ReplicaWorker: parts, their reservations, and failures."""

from __future__ import annotations

import ctypes
import random
import struct
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY, Mock, patch

import pytest

from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine.events import GuestStarted, StartFailed
from checkpointd.secondary.receive.budget import Budget, ReceiveBuffer, Reservation
from checkpointd.secondary.receive.content import CONTEXT, PAGES, Part
from checkpointd.secondary.replica.precopy import BufferFullError
from checkpointd.secondary.replica.retention import Retentions
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import Hello
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.disk_writes import no_disks, no_record
from tests.support.fakes.page_parts import SPILL_DIR
from tests.support.harness.processes import until

UUID = "11111111-2222-4333-8444-555555555555"
NR_PFNS = 2048
SEED = bytes(range(32))
MIB = 1 << 20
FRAME = 50  # pages
TAIL = record(RecordType.HVM_CONTEXT, b"registers" * 9)


INFO = DomainInfo(UUID, 4, "web", NR_PFNS, NR_PFNS, "embedded", HostIdentity("b", 0, 0))


def page_data_of(count: int, first: int = 0) -> bytes:
    words = struct.pack(f"<{count}Q", *range(first, first + count))
    data = random.Random(first).randbytes(count * 3500) + bytes(count * 596)
    return record(RecordType.PAGE_DATA, struct.pack("<II", count, 0) + words + data)


class Bench:
    def __init__(self, limit: int) -> None:
        self.budget = Budget(limit)
        self.started: list[tuple[DomainInfo, DomainInfo]] = []  # the last arguments of set_guest() and start()
        self.described: Any = None
        self.restorer: Any = SimpleNamespace(
            **dict.fromkeys(("start_context_check", "check_context", "cancel_context_check"), lambda *_: None),
            set_guest=self.describe,
            open_memory=self.open_memory,
            start=self.start,
            purge=lambda _: None,
        )
        failover_log: Any = SimpleNamespace(records=SimpleNamespace(load=Ownership))
        self.retentions = Retentions(Mock(), failover_log.records, lambda: 0)
        self.worker = ReplicaWorker(
            ReceiveBuffer(*3 * [self.budget]),
            self.restorer,
            failover_log,
            UUID,
            no_disks(),
            no_record(),
            retentions=self.retentions,
            spill_dir=SPILL_DIR,
            exporter=None,
        )
        self.hello = Hello(7, 1, INFO, 1, SEED, b"", 1, resume=False)
        self.worker.start_session(self.hello, "192.0.2.1")
        self.parts: list[Part] = []

    def open_memory(self, info: DomainInfo, static_records: bytes) -> LocalMemory:
        self.describe(info, static_records)
        return LocalMemory(UUID, info.nr_pfns)

    def describe(self, info: DomainInfo, static_records: bytes) -> None:
        self.described = info

    def start(self, info: DomainInfo, replica: object) -> DomainInfo:
        self.started.append((self.described, info))
        return info

    def part(self, epoch: int, number: int, first: int, count: int, *, final: bool) -> Part:
        """A part of pages, as the assembler returns it."""
        records = [page_data_of(min(FRAME, first + count - at), at) for at in range(first, first + count, FRAME)]
        part = Part(epoch, number, final, Reservation(self.budget), {CONTEXT: TAIL if final else b""})
        part[PAGES].extend(records)
        assert part.memory.resize(sum(map(len, records)))
        self.parts.append(part)
        return part

    def close(self) -> None:
        self.worker.drop(retain=False)
        for part in self.parts:
            part.memory.release()
        assert self.budget.used == 0


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench(6 * MIB)
    yield bench
    bench.close()


def committed(bench: Bench) -> None:
    first = bench.part(1, 0, 0, 8, final=True)
    bench.worker.admit(first)
    bench.worker.commit(first)
    first.memory.release()


@pytest.mark.parametrize("complete", [False, True])
def test_start_uses_description_of_committed_epoch(bench: Bench, complete: bool) -> None:
    """For example, a disk was detached between sessions, and the older memory still refers to it."""
    committed(bench)
    changed = replace(INFO, config={"disks": "none"})
    bench.worker.start_session(replace(bench.hello, session=8, info=changed), "192.0.2.1")
    if complete:
        part = bench.part(2, 0, 0, 8, final=True)
        bench.worker.admit(part)
        bench.worker.commit(part)
    bench.worker.start(2)
    was = changed if complete else INFO
    assert bench.started == [(was, was.in_term(2))]


def test_admit_after_no_space_can_be_repeated(bench: Bench) -> None:
    committed(bench)
    other = 2_300_000  # too much for both the part and what it is laid into
    others = Reservation(bench.budget)
    assert others.resize(other)
    precopy = bench.part(2, 0, 0, 500, final=False)
    with patch("shutil.disk_usage", lambda _: SimpleNamespace(free=0)), pytest.raises(BufferFullError):
        bench.worker.admit(precopy)
    others.release()
    bench.worker.admit(precopy)
    precopy.memory.release()
    assert bench.budget.used == 500 * 4096


def test_start_returns_before_the_memory_is_unmapped(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    committed(bench)
    replica = bench.worker._replica
    assert replica is not None
    monkeypatch.setattr(replica, "close", close := Mock(wraps=replica.close))
    assert bench.worker.start(2) == GuestStarted(INFO.domid)
    assert (close.call_count, bench.worker.intact_epoch) == (0, None)
    bench.worker.unmap_promoted()
    assert close.call_count == 1


def test_failed_start_keeps_the_replica(bench: Bench) -> None:
    committed(bench)
    before = bench.worker.digests(0, 64)
    bench.restorer.start = Mock(side_effect=[HypervisorError("xl has failed."), INFO])
    assert isinstance(bench.worker.start(2), StartFailed)
    bench.worker.unmap_promoted()
    bench.worker.destroy_unfinished_domain()  # for a cancellation that then cannot be stored
    assert (bench.worker.intact_epoch, bench.worker.digests(0, 64)) == (1, before)
    assert (bench.worker.start(2), bench.worker.nbytes) == (GuestStarted(INFO.domid), 0)


def test_retained_pages_get_the_new_description_at_once(bench: Bench) -> None:
    committed(bench)
    before, changed = bench.worker.digests(0, 64), replace(INFO, config={"vcpus": 2})
    bench.worker.drop(retain=True)
    assert bench.worker.start(2) == StartFailed("the replica is gone", ANY)
    bench.worker.start_session(replace(bench.hello, session=8, info=changed), "192.0.2.1", has_image=True)
    assert (bench.described, bench.worker.digests(0, 64), bench.worker.intact_epoch) == (changed, before, None)


@pytest.mark.parametrize("cause", ["damaged", "not announced", "another size"])
def test_retained_pages_that_a_session_cannot_use_are_freed(bench: Bench, cause: str) -> None:
    committed(bench)
    if cause == "damaged":
        bench.restorer.prepare = lambda _: Problem("audit-failed", "The domain has run.")
        bench.worker.prepare()
    bench.worker.drop(retain=True)
    hello = replace(bench.hello, session=8, info=replace(INFO, nr_pfns=NR_PFNS + (cause == "another size")))
    bench.worker.start_session(hello, "192.0.2.1", has_image=cause != "not announced")
    assert (bench.worker.nbytes, bench.worker.digests(0, 64), bench.retentions.sizes()) == (0, b"", {})


def test_replica_that_cannot_grow_takes_the_retained_memory_of_other_guests(bench: Bench) -> None:
    other = Mock(size=MIB, is_destroyed=lambda: False)
    bench.retentions.add("other", lambda _: other)
    until(bench.retentions.sizes, "the retention")

    def reserve(memory: LocalMemory, extent: int) -> None:
        if not other.close.called:
            raise HypervisorError("Xen has no free memory.")

    with patch.object(LocalMemory, "reserve", reserve):
        committed(bench)
    assert bench.worker.intact_epoch == 1


def test_damage_lasts_and_a_quarantine_does_not_keep_the_replica(bench: Bench) -> None:
    committed(bench)
    damage = Problem("audit-failed", "The domain has run.")
    bench.restorer.prepare = Mock(side_effect=[damage, None])
    assert bench.worker.prepare() == bench.worker.prepare() == bench.worker.problem() == damage
    assert bench.worker.intact_epoch is None


@pytest.mark.parametrize(("outcome", "pfns"), [("moved", [3, 600]), ("cancelled", [3]), ("failed", [])])
def test_retained_pages_start_a_replica_without_an_epoch(bench: Bench, outcome: str, pfns: list[int]) -> None:
    page = b"x" * 4096

    def move_to(memory: LocalMemory, nr_pfns: int) -> Iterator[list[range]]:
        for pfn in (3, 600):
            ctypes.memmove(memory.address + pfn * 4096, page, 4096)
            if outcome == "failed":
                raise HypervisorError("Xen has no free memory.")
            yield [range(pfn, pfn + 1)]

    bench.worker.drop(retain=False)
    bench.retentions.add(UUID, lambda _: Mock(move_to=move_to, size=MIB, is_destroyed=lambda: False))
    if outcome == "cancelled":
        bench.retentions.stop()
    assert bench.worker.start_session(bench.hello, "192.0.2.1", has_image=True) is None
    replica = bench.worker._replica
    assert replica is not None
    assert (list(replica.populated), replica.is_complete, bench.worker.nbytes) == (pfns, False, len(pfns) * 2 * MIB)
    assert ctypes.string_at(replica.address, NR_PFNS * 4096).count(page) == len(pfns)
    bench.worker.digests(0, NR_PFNS)
    assert replica.checksums.mismatches(pfns, page * len(pfns)) == []


def test_digests_of_an_epoch_do_not_hide_damage_from_its_checksums(bench: Bench) -> None:
    committed(bench)
    replica = bench.worker._replica
    assert replica is not None
    ctypes.memset(replica.address, 0, 4096)
    bench.worker.digests(0, NR_PFNS)
    assert replica.checksums.mismatches([0], bytes(4096)) == [0]
