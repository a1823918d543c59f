"""The state that a checkpoint needs besides memory, from the engine to each way of loading it, on a fake Xen."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.hypervisor.xen.core.context import CheckpointContext
from checkpointd.hypervisor.xen.core.corrections import ACPI_PORTS, corrected, with_timers_armed
from checkpointd.hypervisor.xen.core.lib import ffi, hvm_context, lib
from checkpointd.hypervisor.xen.shell.loader import ContextLoader
from checkpointd.primary.memory.audit import WAIT_NS
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.util.clock import Clock
from checkpointd.wire.frames import AUDIT_ENTRY, Kind
from tests.support.fakes.dom0 import NR_PFNS, RAM, Attached, Dom0
from tests.support.fakes.hypervisor import EXTENT, KEY, PAGE, SECOND
from tests.support.fakes.libxen import DOMID
from tests.support.fakes.pvh_checkpoint import (
    END,
    FIRST,
    acpi_events,
    enabled,
    entry,
    set_context,
    timers,
    viridian,
    with_context,
)

GENERATION_ID, FIP_WIDTH, VM86_TSS = 34, 36, 37  # HVM parameters
GUEST_PARAMS = {ACPI_PORTS: 1, GENERATION_ID: 0xFC001000, FIP_WIDTH: 8, VM86_TSS: 265 << 32 | 0xFC002000}
ONE_SHOT, PERIODIC, DEADLINE, MASKED = 0xEC, 0x200EC, 0x400EC, 0x10000  # of the LVT timer register
POWER_BUTTON, TIMER_OVERFLOW = 0x100, 1  # ACPI events
CONTEXT_MAX = 1 << 16  # bytes


@pytest.fixture
def engine(dom0: Dom0, tmp_path: Path) -> Iterator[Attached]:
    set_context(dom0.guest, timers((ONE_SHOT, 0), (ONE_SHOT, 0)))
    with closing(Attached(dom0, tmp_path)) as attached:
        yield attached


def checkpoint(engine: Attached) -> CheckpointContext:
    buffer = ffi.new("uint8_t[]", CONTEXT_MAX)
    assert engine.suspend() == 0
    size = engine.table.context(engine.table.domain, buffer, CONTEXT_MAX)
    assert engine.resume() == 0
    return CheckpointContext.parse(bytes(ffi.buffer(buffer, size)))


@pytest.mark.parametrize(("param", "value"), GUEST_PARAMS.items())
def test_checkpoint_has_parameter_that_the_guest_has_changed(engine: Attached, param: int, value: int) -> None:
    before = checkpoint(engine).params
    engine.dom0.guest.params[param] = value
    assert checkpoint(engine).params == before | {param: value}
    engine.dom0.guest.params[param] = 0
    assert checkpoint(engine).params == before


def test_checkpoint_reads_only_parameters_that_can_change(engine: Attached) -> None:
    engine.dom0.guest.params_read = 0
    checkpoint(engine)
    assert engine.dom0.guest.params_read == len(GUEST_PARAMS)


@pytest.mark.parametrize("param", [GENERATION_ID, FIP_WIDTH, VM86_TSS])
def test_repeated_load_leaves_the_last_parameters(dom0: Dom0, param: int) -> None:
    set_context(dom0.guest, FIRST + END)
    loader = ContextLoader(dom0.libs, DOMID)
    for params in ({param: GUEST_PARAMS[param]}, {}, {param: GUEST_PARAMS[param]}):
        loader.load(CheckpointContext.parse(with_context(FIRST + END, params)))
        assert dom0.guest.params[param] == params.get(param, 0)


@pytest.mark.parametrize(
    ("context", "ports"),
    [
        (acpi_events(0, POWER_BUTTON), 1),
        (acpi_events(TIMER_OVERFLOW, POWER_BUTTON), 1),
        (acpi_events(POWER_BUTTON, POWER_BUTTON), None),
        (acpi_events(0, 0), None),
        (FIRST + END, None),
        (FIRST + entry(13, 0, b"\xff" * 7) + END, None),
        (FIRST[:-1], None),
    ],
    ids=["enabled", "other-event", "old-press", "no-acpi", "pvh", "short", "truncated"],
)
def test_checkpoint_without_acpi_ports_gets_them_if_the_guest_uses_them(context: bytes, ports: int | None) -> None:
    assert corrected(with_context(context)) == with_context(context, {ACPI_PORTS: ports} if ports else {})
    assert corrected(complete := with_context(context, GUEST_PARAMS)) == complete


@pytest.mark.parametrize(
    ("lvt", "deadline", "armed"),
    [(DEADLINE, 0, 1), (DEADLINE, 1 << 40, 1 << 40), (DEADLINE | MASKED, 0, 0), (ONE_SHOT, 0, 0), (PERIODIC, 0, 0)],
)
def test_only_an_enabled_timer_without_deadline_is_armed(lvt: int, deadline: int, armed: int) -> None:
    others = [(ONE_SHOT, 0), (DEADLINE, 5)] * 63
    assert with_timers_armed(timers(*others, (lvt, deadline))) == timers(*others, (lvt, armed))


@given(st.lists(st.tuples(st.sampled_from([5, 6]), st.integers(0, 0xFFFF), st.binary(max_size=23))), st.integers(0, 9))
def test_arming_leaves_malformed_context_unchanged(parts: list[tuple[int, int, bytes]], cut: int) -> None:
    context = b"".join(entry(*part) for part in parts) + timers((DEADLINE, 0))[: -len(END) - 1 - cut]
    assert with_timers_armed(context) == context


def test_checkpoint_has_the_interrupt_of_an_expired_deadline(engine: Attached) -> None:
    """So have saved images and a secondary of the previous release, which use the context unchanged."""
    set_context(engine.dom0.guest, timers((DEADLINE, 9), (DEADLINE, 0)))
    assert checkpoint(engine).hvm == timers((DEADLINE, 9), (DEADLINE, 1))


def test_load_into_a_shell_arms_an_expired_deadline(dom0: Dom0) -> None:
    set_context(dom0.guest, FIRST + END)
    ContextLoader(dom0.libs, DOMID).load(CheckpointContext.parse(with_context(timers((DEADLINE, 0)))))
    assert hvm_context(dom0.libs, DOMID) == timers((DEADLINE, 1))


class ProtectedGuest:
    """A protected guest after its first sync, with a replica of its memory."""

    def __init__(self, engine: Attached) -> None:
        self.engine, self._now = engine, 0
        engine.domain.enable_dirty_log()
        self.memory = MemoryCapture(
            engine.domain.table,
            NR_PFNS,
            KEY,
            arenas=1,
            arena_pages=NR_PFNS,
            mapping_budget=2 * EXTENT * PAGE,
            audit_pages=NR_PFNS,
            suspend_timeout_ns=10 * SECOND,
            clock=Clock(lambda: self._now),
        )
        self.replica: dict[int, bytes] = {}
        self.audited: set[int] = set()
        self.epoch()

    def page(self, pfn: int) -> bytes:
        return bytes(ffi.buffer(self.engine.dom0.lib.fake_page(pfn), PAGE))

    def xen_writes(self, pfn: int) -> None:
        """Change the page without logging that."""
        self.engine.dom0.lib.fake_page(pfn)[0] ^= 1 + self._now // WAIT_NS % 255

    def epoch(self, *, keep_log: bool = False) -> None:
        """Take a checkpoint, apply it to the replica, and check the audit's digests against that."""
        self._now += WAIT_NS
        assert self.memory.take(0, keep_log=keep_log).status == 0
        self.replica |= {pfn: self.page(pfn) for pfn in self.memory.dirty.carried[0] if pfn < RAM}
        for frame in self.memory.part(0):
            for pfn, digest in AUDIT_ENTRY.iter_unpack(frame.payload) if frame.kind is Kind.AUDIT else ():
                assert digest == KEY.digest(self.replica[pfn]), pfn
                self.audited.add(pfn)
        self.memory.dirty.complete_epoch(0)

    def differing(self) -> list[int]:
        return [pfn for pfn in range(RAM) if self.replica[pfn] != self.page(pfn)]


@pytest.fixture
def windows(dom0: Dom0, tmp_path: Path) -> Iterator[ProtectedGuest]:
    dom0.guest.params[lib.XEN_VIRIDIAN] = 1
    set_context(dom0.guest, viridian((0, 0), (0, 0), (0, 0)))
    with closing(Attached(dom0, tmp_path)) as attached, closing((guest := ProtectedGuest(attached)).memory):
        yield guest


@pytest.mark.parametrize("keep_log", [False, True])
def test_viridian_pages_are_in_each_epoch_and_fail_no_audit(windows: ProtectedGuest, *, keep_log: bool) -> None:
    pfns = [1, 2, 3, 4, 5, 6]
    msrs = [enabled(pfn) for pfn in pfns]
    set_context(windows.engine.dom0.guest, viridian(*zip(msrs[::2], msrs[1::2], strict=True)))
    for _ in range(20):
        for pfn in pfns:
            windows.xen_writes(pfn)
        windows.epoch(keep_log=keep_log)
        assert windows.differing() == []
    assert 7 in windows.audited


def test_viridian_page_is_copied_once_more_after_it_is_disabled(windows: ProtectedGuest) -> None:
    guest = windows.engine.dom0.guest
    set_context(guest, viridian((0, 0), (enabled(3), 0), (0, 0)))
    windows.epoch()
    windows.xen_writes(3)
    set_context(guest, viridian((0, 0), (enabled(3) - 1, 0), (0, 0)))
    windows.epoch()
    assert windows.differing() == []
    windows.xen_writes(3)
    windows.epoch()
    assert windows.differing() == [3], "it no longer enlarges the epochs"


@pytest.mark.parametrize("pfn", [RAM, NR_PFNS, (1 << 52) - 1])
def test_viridian_page_without_memory_fails_no_checkpoint(windows: ProtectedGuest, pfn: int) -> None:
    set_context(windows.engine.dom0.guest, viridian((enabled(pfn), 0), (enabled(pfn), 0), (0, 0)))
    windows.epoch()
    assert windows.differing() == []


def test_guest_without_viridian_has_its_context_read_once(engine: Attached) -> None:
    with closing((guest := ProtectedGuest(engine)).memory):
        engine.dom0.guest.contexts_read = 0
        guest.epoch()
        assert engine.dom0.guest.contexts_read == 1


def test_viridian_pages_are_at_most_those_of_the_largest_guest() -> None:
    context = bytearray(viridian((1, 1), *[(1, 1)] * 128)[: -len(END)] * 2)
    pfns = ffi.new("uint64_t[]", lib.XEN_VIRIDIAN_PAGES + 1)
    kinds = lib.XEN_VCPU_PAGES | lib.XEN_DOMAIN_PAGES
    assert lib.xen_viridian_pages(ffi.from_buffer("uint8_t[]", context), len(context), kinds, pfns) == 2 + 2 * 128
