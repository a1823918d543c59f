"""The rollback of a domain (colo/rollback.py, csrc/rollback.c) on the fake Xen, with models of xenstored and blkback.

tests/system/xen/inside/test_rollback.py has the real ones.
"""

from __future__ import annotations

import errno
import random
import struct
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.base import PAGE_SIZE, EndReason
from checkpointd.hypervisor.xen.colo import memory, store_ring
from checkpointd.hypervisor.xen.colo.rollback import DomainRollback
from checkpointd.hypervisor.xen.colo.store_ring import CONNECTION, FEATURES, REQ_CONS, REQ_PROD, RSP_CONS, RSP_PROD
from checkpointd.hypervisor.xen.core.context import CheckpointContext, with_msrs_cleared
from checkpointd.hypervisor.xen.core.lib import Xenstore, ffi, lib
from checkpointd.hypervisor.xen.shell.loader import CONSOLE_PFN, MIB, STORE_PFN, end_loading
from checkpointd.hypervisor.xen.toolstack.stub_kernel import stub_kernel
from checkpointd.native import DigestKey
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import CONTEXT, PAGES, UNPOPULATED
from checkpointd.util.errors import HypervisorError, StateError
from checkpointd.wire.stream.bodies import page_data_head
from checkpointd.wire.stream.records import TYPE_SHIFT, PageType, RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.dom0 import RAM, Dom0
from tests.support.fakes.libxen import DOMID
from tests.support.fakes.page_parts import local_replica
from tests.support.fakes.parts import part
from tests.support.fakes.pvh_checkpoint import (
    CONSOLE,
    END,
    FIRST,
    STATIC,
    STORE,
    entry,
    hvm_context,
    msrs,
    set_context,
    tail,
)

NR_PFNS = 800  # of the image; the shell has memory beyond it
SHARED_INFO = 3
GUEST_PFNS = [pfn for pfn in range(700) if pfn != SHARED_INFO]
FRONTEND, BACKEND = f"/local/domain/{DOMID}/device/vbd/51712", f"/local/domain/0/backend/vbd/{DOMID}/51712"
TARGET = f"/local/domain/{DOMID}/memory/target"
HEADER = struct.Struct("<4I")  # of a xenstore message
WRITE, WATCH_EVENT, RESET_WATCHES = 11, 15, 21
MAPPED = 0x19  # a grant's flags: GTF_permit_access, GTF_reading, GTF_writing


class Xenstored:
    """The daemon's side of the guest's ring. `ocaml`: as oxenstored; otherwise as the C xenstored."""

    def __init__(self, page: memoryview, *, ocaml: bool) -> None:
        self.ocaml = ocaml
        self.watches = 0
        self._page, self.fields = page, page.cast("I")
        self._partial = self._output = b""
        self.fields[FEATURES] = int(ocaml)

    def guest_writes(self, data: bytes) -> None:
        for byte in data:
            self._page[self.fields[REQ_PROD] % 1024] = byte
            self.fields[REQ_PROD] += 1
        self.poll()

    def fire(self, events: int) -> None:
        self._output += (HEADER.pack(WATCH_EVENT, 0, 0, 45) + b"e" * 45) * events

    def introduce(self) -> None:
        if not self.ocaml:
            assert not self._partial, "the C xenstored would access freed memory"
            self.watches = 0
        if not self.ocaml or self.fields[CONNECTION]:
            self._partial = self._output = b""
            for field in (REQ_CONS, REQ_PROD, RSP_CONS, RSP_PROD, CONNECTION):
                self.fields[field] = 0
            self.fire(20 if self.watches else 0)  # more than the ring holds
        self.poll()

    def poll(self) -> None:
        fields = self.fields
        self._partial += bytes(self._page[at % 1024] for at in range(fields[REQ_CONS], fields[REQ_PROD]))
        fields[REQ_CONS] = fields[REQ_PROD]
        while len(self._partial) >= HEADER.size:
            kind, ident, _, length = HEADER.unpack_from(self._partial)
            if len(self._partial) < HEADER.size + length:
                break
            self._partial = self._partial[HEADER.size + length :]
            self.watches *= kind != RESET_WATCHES
            self._output += HEADER.pack(kind, ident, 0, 3) + b"OK\0"
        while self._output and fields[RSP_PROD] - fields[RSP_CONS] < 1024:
            self._page[1024 + fields[RSP_PROD] % 1024], self._output = self._output[0], self._output[1:]
            fields[RSP_PROD] += 1


class Shell:
    """A shell with one disk, and the replica that it follows."""

    def __init__(self, dom0: Dom0, monkeypatch: pytest.MonkeyPatch, *, ocaml: bool) -> None:
        self.dom0, self.guest = dom0, dom0.guest
        self.guest.shell, self.guest.flags, self.guest.max_pages = True, lib.XEN_STATE_PAUSED, RAM
        self.guest.params[STORE_PFN], self.guest.params[CONSOLE_PFN] = STORE, CONSOLE
        set_context(self.guest, hvm_context(0))
        dom0.put(f"/libxl/{DOMID}/device/vbd/51712/backend", BACKEND)
        dom0.put(f"{BACKEND}/state", "2")
        self.xenstored = Xenstored(memoryview(ffi.buffer(dom0.lib.fake_page(STORE), PAGE_SIZE)), ocaml=ocaml)
        self.in_flight = 0  # the disk completes its request at this many more closes
        self.quiet_calls = 0
        self._intercept(monkeypatch)
        self.replica = local_replica("guest", NR_PFNS, Budget(1 << 20))
        self.expected: dict[int, int] = {}
        self.domain = DomainRollback(dom0.libs, DOMID, STATIC)

    def _intercept(self, monkeypatch: pytest.MonkeyPatch) -> None:
        write, read = Xenstore.write, Xenstore.read

        def written(store: Xenstore, path: str, value: str) -> None:
            write(store, path, value)
            if path == f"{FRONTEND}/state":
                if value == "6" and self.in_flight:
                    self.in_flight -= 1
                    if not self.in_flight:
                        self.dom0.lib.fake_write(10, -10)
                        self.guest.grants[600] = 1
                self.dom0.put(f"{BACKEND}/state", "2" if value == "1" else value)

        def polled(store: Xenstore, path: str) -> str | None:
            if not self.xenstored.ocaml:
                self.xenstored.poll()
            return read(store, path)

        monkeypatch.setattr(Xenstore, "write", written)
        monkeypatch.setattr(Xenstore, "read", polled)
        monkeypatch.setattr(Xenstore, "introduce", lambda *_: self.xenstored.introduce())

    def commit(self, written: Iterable[int], gone: Iterable[int] = (), context: bytes | None = None) -> None:
        epoch, pfns = (self.replica.epoch or 0) + 1, sorted(written)
        values = {pfn: epoch * 10000 + pfn for pfn in pfns}
        body = page_data_head(pfns) + b"".join(struct.pack("<q", value) * 512 for value in values.values())
        content: dict[Any, Any] = {PAGES: [record(RecordType.PAGE_DATA, body)], CONTEXT: context or tail(epoch)}
        content[UNPOPULATED] = [struct.pack("<Q", PageType.XTAB << TYPE_SHIFT | pfn) for pfn in gone]
        made = part(epoch, content=content)
        self.replica.admit(made, DigestKey(bytes(32)))
        self.replica.commit(made, DigestKey(bytes(32)))
        self.expected = {pfn: value for pfn, value in self.expected.items() if pfn not in gone} | values

    def roll_back(self) -> None:
        """Roll back, check the domain against the replica, and let the guest resume."""
        assert self.domain.rollback(self.replica, self._disks_quiet) == self.replica.epoch == self.guest.tsc_nsec
        values = {pfn: self.dom0.lib.fake_value(pfn) for pfn in range(self.guest.nr_pfns)}
        actual = {pfn: value for pfn, value in values.items() if value != -1}
        assert actual == self.expected | {STORE: values[STORE], CONSOLE: 0}
        assert (self.guest.flags, self.guest.mapped, self.guest.max_pages) == (0, 0, 0)
        assert bytes(self.guest.context)[: self.guest.context_size].endswith(hvm_context(self.guest.tsc_nsec)[32:])
        self.guest.shared_info = SHARED_INFO

    def _disks_quiet(self) -> None:
        assert self.guest.flags == lib.XEN_STATE_PAUSED
        assert not self.in_flight
        assert not self.replica.lock._is_owned()  # type: ignore[attr-defined]
        self.quiet_calls += 1

    def close(self) -> None:
        self.domain.close()
        self.replica.close()


@pytest.fixture
def shell(dom0: Dom0, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Shell]:
    """A shell that runs from its first checkpoint."""
    with closing(Shell(dom0, monkeypatch, ocaml=getattr(request, "param", "ocaml") == "ocaml")) as made:
        made.commit([*GUEST_PFNS, STORE, CONSOLE])
        made.roll_back()
        yield made


def expire_waits(shell: Shell) -> None:
    shell.domain._waiter._timeout = 0


def test_rollback_after_random_writes_and_ballooning_restores_the_checkpoint(shell: Shell) -> None:
    rng, fake = random.Random(1), shell.dom0.lib
    for _ in range(40):
        for pfn in rng.sample(sorted(shell.expected.keys() - {STORE, CONSOLE}), 60):
            fake.fake_write(pfn, -5)
        for pfn in rng.sample(GUEST_PFNS, rng.choice([0, 0, 1, 9])):
            fake.fake_take(pfn)
        if rng.random() < 0.3:  # paused before it has put its shared info page in place
            shell.guest.shared_info = 0
        for _ in range(rng.randrange(3)):
            pfns = rng.sample(GUEST_PFNS, 80)
            shell.commit(pfns[:40], pfns[40 : rng.choice([40, 41, 80])])
        shell.roll_back()
    assert shell.quiet_calls == 41


def test_rollback_without_ballooning_queries_only_holes(shell: Shell) -> None:
    shell.guest.pfns_asked = 0
    shell.commit([5])
    shell.roll_back()
    assert shell.guest.pfns_asked == shell.guest.nr_pfns - len(shell.expected)


def test_commit_during_the_copy_is_included(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    audit, commits = memory.DomainMemory.audit, [([1, 2], [130]), ([130, 131], [2])]

    def commit_and_audit(self: memory.DomainMemory, image: int) -> list[int]:
        if commits:
            shell.commit(*commits.pop(0))
        return audit(self, image)

    monkeypatch.setattr(memory.DomainMemory, "audit", commit_and_audit)
    shell.roll_back()
    assert shell.replica.epoch == 3


def test_audit_finds_a_write_that_the_dirty_log_has_lost(shell: Shell) -> None:
    shell.dom0.lib.fake_write(20, -5)
    shell.dom0.lib.fake_clean()

    def cover_all_memory() -> None:
        for _ in range(len(GUEST_PFNS) // memory.AUDIT_PAGES + 1):
            shell.domain.rollback(shell.replica, lambda: None)

    with pytest.raises(HypervisorError, match="page 0x14 of domain 4 differs"):
        cover_all_memory()
    assert shell.guest.flags == lib.XEN_STATE_PAUSED


def test_rollback_waits_for_disk_io_and_revokes_only_the_guests_grants(shell: Shell) -> None:
    shell.in_flight = 3
    shell.guest.grants[1] = shell.guest.grants[600] = MAPPED
    shell.roll_back()
    assert (shell.guest.grants[1], shell.guest.grants[600]) == (MAPPED, 0)


def test_rollback_of_idle_or_crashed_domain_lets_it_run(shell: Shell) -> None:
    shell.guest.blocked = [True, True]
    shell.dom0.stop(lib.XEN_SHUTDOWN_CRASH)
    assert shell.domain.ended() is EndReason.CRASH
    shell.roll_back()
    assert not any(shell.guest.blocked)
    assert shell.guest.store_resumes == 1
    shell.guest.gone = True
    assert shell.domain.ended() is EndReason.DESTROYED


@pytest.mark.parametrize("shell", ["ocaml", "c"], indirect=True)
def test_rollback_leaves_no_watch_and_an_empty_ring(shell: Shell) -> None:
    xenstored = shell.xenstored
    xenstored.watches = 3
    xenstored.fire(30)
    xenstored.guest_writes(HEADER.pack(WRITE, 1, 0, 4) + b"a\0bc")
    shell.roll_back()
    fields = xenstored.fields
    assert (xenstored.watches, fields[REQ_CONS], fields[RSP_CONS]) == (0, fields[REQ_PROD], fields[RSP_PROD])
    assert shell.dom0.lib.fake_get(f"/local/domain/{DOMID}/console/port".encode())[0] == b"2"


@pytest.mark.parametrize("shell", ["c"], indirect=True)
def test_guest_paused_within_a_request_may_complete_it(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def guest_runs(_: float) -> None:
        assert not shell.guest.flags
        shell.xenstored.guest_writes(b"a\0bc")

    shell.xenstored.guest_writes(HEADER.pack(WRITE, 1, 0, 4))
    monkeypatch.setattr("time.sleep", guest_runs)
    shell.roll_back()


@pytest.mark.parametrize("shell", ["c"], indirect=True)
def test_disguised_partial_request_fails_without_an_introduce(shell: Shell) -> None:
    shell.xenstored.guest_writes(HEADER.pack(WRITE, 1, 0, 900) + HEADER.pack(WRITE, 2, 0, 0))
    expire_waits(shell)
    with pytest.raises(HypervisorError, match="xenstored did not reply"):
        shell.roll_back()
    assert not shell.guest.mapped


def test_store_page_with_wrapping_or_invalid_indices_stays_within_its_rings() -> None:
    page = store_ring.StorePage(memoryview(bytearray(PAGE_SIZE)))
    page.fields[REQ_CONS] = page.fields[REQ_PROD] = (1 << 32) - 5
    assert page.send(HEADER.pack(WRITE, 1, 0, 2) + b"a\0")
    assert page.fields[REQ_PROD] == 13
    assert page.ends_with_request()
    page.fields[REQ_CONS] = page.fields[RSP_PROD] = 5000
    assert not page.send(b"x")
    assert len(page.unread()) == store_ring.RING_SIZE


def stuck_io(shell: Shell) -> None:
    shell.guest.grants[600] = MAPPED
    expire_waits(shell)


def interrupted_wait(shell: Shell) -> None:
    vars(shell.domain._backends)["_revoke_grants"] = shell.domain.interrupt  # and the condition is false


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        (stuck_io, "the backends did not complete their I/O"),
        (interrupted_wait, "was interrupted"),
        (lambda shell: setattr(shell.guest, "grants_v2", True), "max_grant_version=1"),
        (lambda shell: setattr(shell.guest, "fail_log", errno.EINVAL), "Cannot read the dirty log"),
        (lambda shell: setattr(shell.guest, "short_log", 64), "Cannot read the dirty log"),
        (lambda shell: shell.commit([1], context=tail(2, store=5)), "at another address"),
        (lambda shell: shell.commit([1], context=tail(2)[32:]), "no X86_TSC_INFO"),
        (lambda shell: shell.replica.invalidate_epoch(), "no complete checkpoint"),
    ],
)
def test_failed_rollback_leaves_the_domain_paused(shell: Shell, fault: Callable[[Shell], None], message: str) -> None:
    fault(shell)
    with pytest.raises((HypervisorError, StateError), match=message):
        shell.roll_back()
    assert (shell.guest.flags, shell.guest.mapped) == (lib.XEN_STATE_PAUSED, 0)


def test_balloon_target_follows_the_checkpoint_and_release_restores_the_limit(shell: Shell) -> None:
    with closing(Xenstore(shell.dom0.libs)) as store:
        assert store.read(TARGET) == "3072"
        shell.commit([0], GUEST_PFNS[260:])
        shell.roll_back()
        assert store.read(TARGET) == "1024"
    assert shell.guest.policy_entries == 2
    shell.domain.close()
    assert shell.replica.changed is None
    end_loading(shell.dom0.libs, DOMID)
    assert not shell.guest.log_on
    assert shell.guest.max_pages == len(shell.expected) + MIB // 4


def test_msrs_of_the_old_state_are_cleared_before_those_of_the_checkpoint() -> None:
    current = FIRST + entry(2, 0, bytes(8)) + msrs(0, {0x48: 1, 0xDA0: 2}) + msrs(1, {0x48: 4}) + END
    rest = entry(2, 0, bytes(16)) + msrs(0, {0xDA0: 8}) + END
    assert with_msrs_cleared(FIRST + rest, current) == FIRST + msrs(0, {0x48: 0, 0xDA0: 0}) + msrs(1, {0x48: 0}) + rest


@pytest.mark.parametrize("context", [b"", END, FIRST[:-1]])
def test_malformed_context_raises_hypervisor_error(context: bytes) -> None:
    with pytest.raises(HypervisorError, match="cannot be loaded"):
        with_msrs_cleared(context, FIRST + END)
    with pytest.raises(HypervisorError, match="cannot be loaded"):
        CheckpointContext.parse(context)


def test_stub_kernel_is_an_elf_file_with_the_pvh_note(tmp_path: Path) -> None:
    (tmp_path / "kernel").write_bytes(stub_kernel())
    done = subprocess.run(["readelf", "-lnW", tmp_path / "kernel"], capture_output=True, text=True, check=True)
    assert not done.stderr
    assert "Entry point 0x100000" in done.stdout
    assert "(0x00000012)" in done.stdout
    assert "description data: 00 00 10 00" in done.stdout
