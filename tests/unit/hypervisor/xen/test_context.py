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
from checkpointd.hypervisor.xen.core.lib import ffi, hvm_context
from checkpointd.hypervisor.xen.shell.loader import ContextLoader
from tests.support.fakes.dom0 import Attached, Dom0
from tests.support.fakes.libxen import DOMID
from tests.support.fakes.pvh_checkpoint import END, FIRST, acpi_events, entry, set_context, timers, with_context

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
