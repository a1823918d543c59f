"""One `xl migrate-receive -r`, held and fed."""

from __future__ import annotations

import os
import signal
import struct
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.restore.receiver import BANNER, LINES_KEPT, InterruptedFeedError, XlReceiver
from checkpointd.stream.records import RecordType
from checkpointd.stream.remus import RemusStream, seal
from checkpointd.stream.writer import record
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.scripts import script
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import CONFIG, HASTY, PATIENCE, PATIENT, STATIC, UUID, devices, tail
from tests.support.processes import until


def start(receive: XlReceiver) -> None:
    """Start xl with all that it needs to make the domain."""
    parts: list[object] = []
    receive.start()
    RemusStream(parts.append).begin(CONFIG, STATIC)
    receive.feed(parts.pop())  # type: ignore[arg-type]  # octets


def begin(receive: XlReceiver) -> None:
    start(receive)
    receive.hold()


def one_page(pfn: int) -> bytes:
    return record(RecordType.PAGE_DATA, struct.pack("<IIQ", 1, 0, pfn) + bytes(4096))


def apply(receive: XlReceiver, epoch: int) -> None:
    """A whole epoch of one page."""
    receive.feed(one_page(epoch))
    receive.feed(tail(epoch))
    receive.seal(seal(devices(epoch)), tail(epoch))
    receive.wait_applied(PATIENCE)


def test_what_is_left_in_the_pipe_tells_that_an_epoch_is_not_applied(xen: FakeDomains) -> None:
    receive = XlReceiver(xen, UUID, limits=PATIENT)
    os.mkfifo(xen.folder / "orders" / "gate-open")
    xen.order("gate")
    try:
        begin(receive)
        for epoch in (1, 2):
            receive.feed(one_page(epoch))
            receive.feed(tail(epoch))
            receive.seal(seal(devices(epoch)), tail(epoch))
            if epoch == 2:
                until(lambda: receive.unread == 8, "CHECKPOINT_END has not been read")
                with pytest.raises(HypervisorError, match="has not applied an epoch"):
                    receive.wait_applied(0.05)
                (xen.folder / "orders" / "gate-open").write_bytes(b"1")
            receive.wait_applied(PATIENCE)
            domain = xen.the(UUID)
            assert domain["epochs"] == epoch
        assert receive.finish() == receive.domid
        assert set(xen.pages(UUID)) == {1, 2}
    finally:
        receive.abort()


def test_a_stop_of_this_process_is_not_held_against_xl(xen: FakeDomains) -> None:
    """The secondary is stopped for an hour as it waits, and xl applies the epoch meanwhile."""
    readings: list[Callable[[], float]] = []

    def after_the_stop() -> float:
        (xen.folder / "orders" / "gate-open").write_bytes(b"1")
        until(lambda: not receive.unread, "xl has not applied the epoch")
        return 3600.0

    receive = XlReceiver(xen, UUID, limits=PATIENT, clock=lambda: readings.pop(0)() if readings else 0.0)
    os.mkfifo(xen.folder / "orders" / "gate-open")
    xen.order("gate")
    try:
        begin(receive)
        apply(receive, 1)
        receive.feed(tail(2))
        receive.seal(seal(devices(2)), tail(2))
        readings += [lambda: 0.0, after_the_stop]
        receive.wait_applied(PATIENCE)
        assert xen.the(UUID)["epochs"] == 2
    finally:
        receive.abort()


def test_what_xl_says_of_every_epoch_hides_nothing(xen: FakeDomains) -> None:
    receive = XlReceiver(xen, UUID, limits=PATIENT)
    xen.order("die-at-epoch", str(LINES_KEPT))
    try:
        begin(receive)
        for epoch in range(1, LINES_KEPT):
            apply(receive, epoch)
        with pytest.raises(HypervisorError, match=r"it said: .*Ready to receive domain.*something broke"):
            apply(receive, LINES_KEPT)
    finally:
        receive.abort()


@pytest.mark.parametrize("by", ["us", "somebody else"])
def test_a_domain_that_somebody_has_let_go_is_let_go(xen: FakeDomains, by: str) -> None:
    """Xen refuses to unpause one that runs. That is no failed activation: it would be destroyed, and built anew."""
    receive = XlReceiver(xen, UUID, limits=PATIENT)
    try:
        begin(receive)
        receive.feed(one_page(1))
        receive.feed(tail(1))
        receive.seal(seal(devices(1)), tail(1))
        domid = receive.finish()
        if by == "somebody else":
            xen.unpause(domid)
        receive.release()
        found = xen.find(UUID)
        assert found is not None
        assert not found.paused
        xen.pause(domid)
        xen.pause(domid)
        receive.release()
        found = xen.find(UUID)
        assert found is not None
        assert found.paused, "somebody holds it, too"
    finally:
        receive.abort()


def test_an_xl_that_reads_nothing_is_given_up_and_no_seal_is_torn(xen: FakeDomains) -> None:
    receive = XlReceiver(xen, UUID, limits=HASTY)
    try:
        begin(receive)
        domain = xen.the(UUID)
        os.kill(domain["xl"], signal.SIGSTOP)
        with pytest.raises(HypervisorError, match="read nothing for"):
            receive.feed(one_page(1) * 2000)  # more than any pipe takes
        full = receive.unread
        with pytest.raises(HypervisorError, match="read nothing for"):
            receive.seal(seal(devices(1)), tail(1))
        assert receive.unread == full, "all of the seal or nothing"
    finally:
        receive.abort()
    assert xen.get(UUID) is None


def test_an_interrupted_feed_ends_at_once(xen: FakeDomains) -> None:
    interrupt = os.eventfd(0)
    receive = XlReceiver(xen, UUID, interrupt=interrupt, limits=PATIENT)
    try:
        begin(receive)
        os.eventfd_write(interrupt, 1)
        with pytest.raises(InterruptedFeedError):
            receive.wait(receive._exited)
    finally:
        receive.abort()
        os.close(interrupt)


def test_only_a_domain_that_libxl_keeps_is_held(xen: FakeDomains) -> None:
    """libxl may give up a domain without a name for another one, which would not be held, and would run once we die."""
    receive = XlReceiver(xen, UUID, limits=HASTY)
    xen.order("no-domain")
    try:
        start(receive)
        xen.put(UUID, domid=3, name="", pauses=1)
        with pytest.raises(HypervisorError, match="made no domain"):
            receive.hold()
        found = xen.the(UUID)
        assert found["pauses"] == 1
    finally:
        receive.abort()
    assert xen.get(UUID) is None, "nor is it left behind"


def test_a_domain_of_the_guest_that_is_not_ours_outlives_ours(xen: FakeDomains) -> None:
    """The other domain may be on its way here by `xl migrate`, after somebody destroyed the one that was kept warm."""
    receive = XlReceiver(xen, UUID, limits=PATIENT)
    begin(receive)
    xen.put(UUID, domid=77)
    receive.abort()
    assert xen.get(UUID) is not None


def test_xl_is_not_spared_when_memory_runs_out(xen: FakeDomains) -> None:
    """We are, and it inherits that."""
    ours = Path("/proc/self/oom_score_adj")
    before = ours.read_text()
    receive = XlReceiver(xen, UUID, limits=PATIENT)
    ours.write_text("7")
    try:
        receive.start()
        assert receive.identity is not None
        assert Path(f"/proc/{receive.identity.pid}/oom_score_adj").read_text() == "0\n"
    finally:
        ours.write_text(before)
        receive.abort()


def test_who_keeps_our_pipe_open_after_xl_is_not_mixed_up_with_others(
    xen: FakeDomains, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A script of a device may outlive xl with its standard error. Its number is nobody else's meanwhile."""
    caplog.set_level("INFO", "checkpointd")
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    late = f"setsid sh -c 'read line < {gate}; echo a late word >&2' &"
    script(tmp_path / "bin" / "xl", f"{late}\nprintf %s '{BANNER.decode()}'\nexec sleep 600")
    receive = XlReceiver(xen, UUID, limits=PATIENT)
    receive.start()
    opened: list[int] = []

    def waits() -> bool:
        with suppress(OSError):  # nobody reads yet
            opened.append(os.open(gate, os.O_WRONLY | os.O_NONBLOCK))
        return bool(opened)

    until(waits, "who outlives xl")
    receive.abort()
    (tmp_path / "other").write_text("not for xl's reader\n" * 100)
    with os.fdopen(opened[0], "w") as go, ExitStack() as files:
        for _ in range(20):  # one of them would have its number
            files.enter_context((tmp_path / "other").open())
        go.write("go\n")
        go.flush()
        until(lambda: "a late word" in caplog.text, "the late word")
        until(lambda: "xl-stderr" not in str(threading.enumerate()), "end of its reader")
    assert "not for xl" not in caplog.text
