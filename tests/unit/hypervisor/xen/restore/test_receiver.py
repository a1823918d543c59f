"""XlReceiver against a fake `xl migrate-receive -r`."""

from __future__ import annotations

import os
import struct
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.restore.receiver import BANNER, LINES_KEPT, InterruptedFeedError, XlReceiver
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.remus import RemusStream, seal
from checkpointd.wire.stream.writer import record
from tests.support.fakes.scripts import script
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import CONFIG, PATIENCE, PATIENT, SHORT_DOMAIN, STATIC, UUID, devices, tail
from tests.support.processes import stop_process, until


def start(receiver: XlReceiver) -> None:
    """Start xl, and send the headers from which it creates the domain."""
    parts: list[object] = []
    receiver.start()
    RemusStream(parts.append).begin(CONFIG, STATIC)
    receiver.feed(parts.pop())  # type: ignore[arg-type]  # bytes-like


def start_and_hold(receiver: XlReceiver) -> None:
    start(receiver)
    receiver.hold()


def one_page(pfn: int) -> bytes:
    return record(RecordType.PAGE_DATA, struct.pack("<IIQ", 1, 0, pfn) + bytes(4096))


def apply(receiver: XlReceiver, epoch: int) -> None:
    """Send and apply an epoch of one page."""
    receiver.feed(one_page(epoch))
    receiver.feed(tail(epoch))
    receiver.seal(seal(devices(epoch)), tail(epoch))
    receiver.wait_applied(PATIENCE)


def test_unread_probe_means_epoch_is_not_applied(xen: FakeDomains) -> None:
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    os.mkfifo(xen.folder / "faults" / "gate-open")
    xen.inject("gate")
    try:
        start_and_hold(receiver)
        for epoch in (1, 2):
            receiver.feed(one_page(epoch))
            receiver.feed(tail(epoch))
            receiver.seal(seal(devices(epoch)), tail(epoch))
            if epoch == 2:
                until(lambda: receiver.unread == 8, "CHECKPOINT_END has not been read")
                with pytest.raises(HypervisorError, match="has not applied an epoch"):
                    receiver.wait_applied(0.05)
                (xen.folder / "faults" / "gate-open").write_bytes(b"1")
            receiver.wait_applied(PATIENCE)
            domain = xen.the(UUID)
            assert domain["epochs"] == epoch
        assert receiver.finish() == receiver.domid
        assert set(xen.pages(UUID)) == {1, 2}
    finally:
        receiver.abort()


def test_wait_applied_after_sigstop_of_secondary_does_not_time_out(xen: FakeDomains) -> None:
    """The secondary is stopped for an hour as it waits, and xl applies the epoch meanwhile."""
    readings: list[Callable[[], float]] = []

    def after_the_stop() -> float:
        (xen.folder / "faults" / "gate-open").write_bytes(b"1")
        until(lambda: not receiver.unread, "xl has not applied the epoch")
        return 3600.0

    receiver = XlReceiver(xen, UUID, limits=PATIENT, clock=lambda: readings.pop(0)() if readings else 0.0)
    os.mkfifo(xen.folder / "faults" / "gate-open")
    xen.inject("gate")
    try:
        start_and_hold(receiver)
        apply(receiver, 1)
        receiver.feed(tail(2))
        receiver.seal(seal(devices(2)), tail(2))
        readings += [lambda: 0.0, after_the_stop]
        receiver.wait_applied(PATIENCE)
        assert xen.the(UUID)["epochs"] == 2
    finally:
        receiver.abort()


def test_per_epoch_messages_do_not_displace_error_output(xen: FakeDomains) -> None:
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    xen.inject("die-at-epoch", str(LINES_KEPT))
    try:
        start_and_hold(receiver)
        for epoch in range(1, LINES_KEPT):
            apply(receiver, epoch)
        with pytest.raises(HypervisorError, match=r"Last output: .*Ready to receive domain.*something broke"):
            apply(receiver, LINES_KEPT)
    finally:
        receiver.abort()


@pytest.mark.parametrize("by", ["secondary", "operator"])
def test_unpause_of_already_unpaused_domain_succeeds(xen: FakeDomains, by: str) -> None:
    """Xen refuses to unpause a running domain. Treating that as a failure would destroy and rebuild the guest."""
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    try:
        start_and_hold(receiver)
        receiver.feed(one_page(1))
        receiver.feed(tail(1))
        receiver.seal(seal(devices(1)), tail(1))
        domid = receiver.finish()
        if by == "operator":
            xen.unpause(domid)
        receiver.unpause()
        found = xen.find(UUID)
        assert found is not None
        assert not found.paused
        xen.pause(domid)
        xen.pause(domid)
        receiver.unpause()
        found = xen.find(UUID)
        assert found is not None
        assert found.paused, "another pause remains"
    finally:
        receiver.abort()


def test_stalled_xl_times_out_without_partial_seal(xen: FakeDomains) -> None:
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    try:
        start_and_hold(receiver)
        domain = xen.the(UUID)
        stop_process(domain["xl"])
        receiver._limits = replace(PATIENT, stall=0.05)
        with pytest.raises(HypervisorError, match="read nothing for"):
            receiver.feed(one_page(1) * 2000)  # more than any pipe takes
        full = receiver.unread
        with pytest.raises(HypervisorError, match="read nothing for"):
            receiver.seal(seal(devices(1)), tail(1))
        assert receiver.unread == full, "all of the seal or nothing"
    finally:
        receiver.abort()
    assert xen.get(UUID) is None


def test_interrupt_ends_wait_immediately(xen: FakeDomains) -> None:
    interrupt = os.eventfd(0)
    receiver = XlReceiver(xen, UUID, interrupt=interrupt, limits=PATIENT)
    try:
        start_and_hold(receiver)
        os.eventfd_write(interrupt, 1)
        with pytest.raises(InterruptedFeedError):
            receiver.wait(receiver._exited)
    finally:
        receiver.abort()
        os.close(interrupt)


def test_hold_ignores_nameless_domain(xen: FakeDomains) -> None:
    """libxl may replace a nameless domain. The replacement would have no extra pause, and run if the secondary died."""
    receiver = XlReceiver(xen, UUID, limits=SHORT_DOMAIN)
    xen.inject("no-domain")
    try:
        start(receiver)
        xen.put(UUID, domid=3, name="", pauses=1)
        with pytest.raises(HypervisorError, match="created no domain"):
            receiver.hold()
        found = xen.the(UUID)
        assert found["pauses"] == 1
    finally:
        receiver.abort()
    assert xen.get(UUID) is None, "nor is it left behind"


def test_abort_keeps_foreign_domain_with_same_uuid(xen: FakeDomains) -> None:
    """The other domain may be arriving by `xl migrate`, after an operator has destroyed the warm domain."""
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    start_and_hold(receiver)
    xen.put(UUID, domid=77)
    receiver.abort()
    assert xen.get(UUID) is not None


def test_xl_does_not_inherit_oom_protection(xen: FakeDomains) -> None:
    ours = Path("/proc/self/oom_score_adj")
    before = ours.read_text()
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    ours.write_text("7")
    try:
        receiver.start()
        assert receiver.identity is not None
        assert Path(f"/proc/{receiver.identity.pid}/oom_score_adj").read_text() == "0\n"
    finally:
        ours.write_text(before)
        receiver.abort()


def test_error_has_output_that_xl_prints_after_it_closes_its_pipes(xen: FakeDomains, tmp_path: Path) -> None:
    script(tmp_path / "bin" / "xl", "exec <&- >&-\nhead -c 50000000 /dev/zero | cksum >&2\necho out of memory >&2")
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    try:
        with pytest.raises(HypervisorError, match=r"Last output: .*out of memory"):
            receiver.start()
    finally:
        receiver.abort()


@pytest.mark.expiring("hypervisor.xen.restore.receiver.STDERR_TIMEOUT", after=0.05)
def test_stderr_kept_open_by_helper_is_not_closed_early(
    xen: FakeDomains, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A hotplug script may outlive xl and keep its stderr. The descriptor number must not be reused meanwhile."""
    caplog.set_level("INFO", "checkpointd")
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    late = f"setsid sh -c 'read line < {gate}; echo a late word >&2' &"
    script(tmp_path / "bin" / "xl", f"{late}\nprintf %s '{BANNER.decode()}'\nexec sleep 600")
    receiver = XlReceiver(xen, UUID, limits=PATIENT)
    receiver.start()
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
