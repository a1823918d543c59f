"""XlReceiver against a fake `xl migrate-receive -p`."""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.core.corrections import ACPI_PORTS
from checkpointd.hypervisor.xen.restore.memory import MappedMemory
from checkpointd.hypervisor.xen.restore.receiver import PIPE_SIZE, XlReceiver
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.pvh_checkpoint import acpi_events, enabled, timers, viridian, with_context
from tests.support.fakes.scripts import script
from tests.support.fakes.xl import PAGE, REFERENCE_TSC, FakeDomains
from tests.support.fakes.xl_guest import CONFIG, PATIENT, STATIC, UUID, devices, tail
from tests.support.harness.processes import stop_process, until


@pytest.fixture
def receiver(xen: FakeDomains) -> Iterator[XlReceiver]:
    made = XlReceiver(xen, UUID, limits=PATIENT)
    yield made
    made.abort()


def create(receiver: XlReceiver) -> None:
    receiver.create(CONFIG, STATIC, lambda _: None)


def test_finish_with_state_larger_than_the_pipe_leaves_domain_paused(xen: FakeDomains, receiver: XlReceiver) -> None:
    create(receiver)
    state = record(LibxlType.EMULATOR_CONTEXT, bytes(2 * PIPE_SIZE))
    receiver.finish(tail(1), state)
    assert (xen.the(UUID)["name"], xen.the(UUID)["pauses"], xen.devices(UUID)) == ("guest", 1, state)


@pytest.mark.parametrize(
    ("received", "loaded"),
    [
        (with_context(timers((0x400EC, 0))), with_context(timers((0x400EC, 1)))),
        (with_context(acpi_events(0, 0x100)), with_context(acpi_events(0, 0x100), {ACPI_PORTS: 1})),
    ],
    ids=["deadline", "acpi-ports"],
)
def test_finish_corrects_checkpoint_of_previous_release(
    xen: FakeDomains, receiver: XlReceiver, received: bytes, loaded: bytes
) -> None:
    create(receiver)
    receiver.finish(received, b"")
    assert xen.the(UUID)["context"] == loaded.hex()


@pytest.mark.parametrize("fault", [None, "bad-device"])
def test_finish_preserves_viridian_pages_of_vcpus(xen: FakeDomains, receiver: XlReceiver, fault: str | None) -> None:
    """After a failure, the next attempt uses the same frames. The reference TSC page must describe the new host."""
    create(receiver)
    assert receiver.domid is not None
    with closing(MappedMemory(xen, 16)) as memory:
        memory.attach(receiver.domid)
        pages = [bytes([0x10 + pfn]) * PAGE for pfn in range(16)]
        memory.write(range(16), b"".join(pages))
        context = viridian((enabled(1), enabled(2)), (enabled(3), enabled(4)), (enabled(5), enabled(3)))
        if fault:
            xen.inject(fault)
        with pytest.raises(HypervisorError) if fault else nullcontext():
            receiver.finish(with_context(context), b"")
        pages[2] = REFERENCE_TSC
        assert ctypes.string_at(memory.address, 16 * PAGE) == b"".join(pages)


def test_finish_with_unmappable_viridian_page_succeeds(xen: FakeDomains, receiver: XlReceiver) -> None:
    create(receiver)
    xen.put(UUID, pfns=[3])
    xen.inject("no-map")
    receiver.finish(with_context(viridian((0, 0), (enabled(3), 0))), b"")
    assert xen.the(UUID)["name"] == "guest"


def test_finish_after_sigstop_of_secondary_does_not_time_out(xen: FakeDomains, receiver: XlReceiver) -> None:
    """The secondary is stopped for a year as it waits, and xl finishes meanwhile."""

    def readings() -> Iterator[float]:
        yield 0.0
        os.waitid(os.P_PID, xen.the(UUID)["xl"], os.WEXITED | os.WNOWAIT)
        yield 3e7

    create(receiver)
    receiver._clock = readings().__next__
    receiver.finish(tail(1), b"")


def test_stopped_xl_times_out(xen: FakeDomains, receiver: XlReceiver) -> None:
    create(receiver)
    stop_process(xen.the(UUID)["xl"])
    receiver._limits = replace(PATIENT, exit=0.05)
    with pytest.raises(HypervisorError, match=r"did not finish the domain within 0\.05 s"):
        receiver.finish(tail(1), devices(1) * 6)
    receiver.abort()
    assert xen.get(UUID) is None


def test_interrupted_create_leaves_no_nameless_domain(xen: FakeDomains, receiver: XlReceiver) -> None:
    xen.inject("no-domain")
    receiver.interrupt()
    with pytest.raises(HypervisorError, match="interrupted"):
        receiver.create(CONFIG, STATIC, lambda _: xen.put(UUID, domid=3, name="", pauses=1))
    receiver.abort()
    assert xen.get(UUID) is None


def test_abort_keeps_foreign_domain_with_same_uuid(xen: FakeDomains, receiver: XlReceiver) -> None:
    """The other domain may be arriving by `xl migrate`, after an operator has destroyed the replica's domain."""
    create(receiver)
    xen.put(UUID, domid=77)
    receiver.abort()
    assert xen.get(UUID) is not None


def test_xl_does_not_inherit_oom_protection(xen: FakeDomains, receiver: XlReceiver) -> None:
    ours = Path("/proc/self/oom_score_adj")
    before = ours.read_text()
    ours.write_text("7")
    try:
        create(receiver)
        assert Path(f"/proc/{xen.the(UUID)['xl']}/oom_score_adj").read_text() == "0\n"
    finally:
        ours.write_text(before)


def test_error_has_output_that_xl_prints_after_it_closes_its_pipes(receiver: XlReceiver, tmp_path: Path) -> None:
    script(tmp_path / "bin" / "xl", "exec <&- >&-\nhead -c 50000000 /dev/zero | cksum >&2\necho out of memory >&2")
    with pytest.raises(HypervisorError, match=r"Last output: .*out of memory"):
        create(receiver)


@pytest.mark.expiring("hypervisor.xen.restore.receiver.STDERR_TIMEOUT", after=0.05)
def test_stderr_kept_open_by_helper_is_not_closed_early(
    receiver: XlReceiver, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A hotplug script may outlive xl and keep its stderr. The descriptor number must not be reused meanwhile."""
    caplog.set_level("INFO", "checkpointd")
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    late = f"setsid sh -c 'read line < {gate}; echo a late word >&2' &"
    script(tmp_path / "bin" / "xl", f"{late}\nexec sleep 600")
    receiver._start()
    opened: list[int] = []

    def waits() -> bool:
        with suppress(OSError):  # no reader yet
            opened.append(os.open(gate, os.O_WRONLY | os.O_NONBLOCK))
        return bool(opened)

    until(waits, "the process that outlives xl")
    receiver.abort()
    (tmp_path / "other").write_text("not for xl's reader\n" * 100)
    with os.fdopen(opened[0], "w") as go, ExitStack() as files:
        for _ in range(20):  # one of them would have its number
            files.enter_context((tmp_path / "other").open())
        go.write("go\n")
        go.flush()
        until(lambda: "a late word" in caplog.text, "the late word")
        until(lambda: "xl-stderr" not in str(threading.enumerate()), "end of its reader")
    assert "not for xl" not in caplog.text
