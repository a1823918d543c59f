"""In dom0: a guest balloons out and in while an engine keeps its memory mapped (csrc/p2m.c, csrc/invalidation.c)."""

from __future__ import annotations

import contextlib
import errno
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import pytest

from checkpointd.hypervisor.xen.core.lib import check, end_reason, ffi, lib, open_libs
from tests.support.lab.guests import TSC
from tests.support.rigs.backends import XTAB
from tests.support.rigs.bare_engine import LIMIT, MIB, PAGE, Engine, Truth

MEMORY, LESS = 160, 120  # MiB; the smaller size is enough for Debian's kernel and the workload
NAME = "invalidation-test"
CONSOLE = Path(f"/var/log/xen/console/guest-{NAME}.log")
# MiB that are continuously allocated, filled and freed. The balloon then takes pages with data, which differ from the
# zeroed frames that replace them.
PRESSURE = 48
SLACK = 256  # pages; more than Xen's overhead per guest
GIVEN_BACK: Final = 1.0  # s from the last ballooned-out frame until all are uncharged
POLL_INTERVAL = 0.05  # s between two polls, as in the epoch loop
IDLE_POLLS = 200  # polls without an ioreq, after which ballooning counts as complete
FEW = 8  # pages that Xen itself writes to, among those shared with the guest
HELD = 10.0  # s; an unblocked guest balloons out in less time

CONFIG = f"""
name="{NAME}"
type="pvh"
kernel="/root/vmlinuz"
ramdisk="/root/initrd.gz"
memory={MEMORY}
vcpus=2
{TSC}
extra="console=hvc0 quiet rdinit=/init pages=256 rate=50 pressure={PRESSURE}"
"""


def xl(*argv: str) -> str:
    return subprocess.run(["xl", *argv], check=True, capture_output=True, text=True, timeout=LIMIT).stdout


def until(condition: Callable[[], bool], what: str) -> None:
    end = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < end, f"not within {LIMIT} s: {what}"
        time.sleep(POLL_INTERVAL)


def tot_pages(domid: int) -> int:
    info = ffi.new("struct xen_dominfo *")
    check(lib.xen_domain_state(open_libs(), domid, info), "no such domain")
    assert not end_reason(info.flags), "the guest has shut down; QEMU may have crashed it"  # fail early
    return int(info.tot_pages)


@pytest.fixture(scope="module")
def guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The domid of a fully booted guest. Earlier it ignores the balloon target, and drops a suspend request because it
    cannot freeze its tasks ("freeze processes failed").
    """
    config = tmp_path_factory.mktemp("guest") / "guest.cfg"
    config.write_text(CONFIG)
    before = CONSOLE.stat().st_size if CONSOLE.exists() else 0
    xl("create", "-q", str(config))
    try:
        domid = int(xl("domid", NAME))
        until(lambda: b"\ntick 2 " in CONSOLE.read_bytes()[before:], "the guest's second tick")
        yield domid
    finally:
        xl("destroy", NAME)


def balloon_to(domid: int, target: int) -> None:
    xl("mem-set", NAME, str(target))
    goal = target * MIB // PAGE
    end = time.monotonic() + LIMIT
    while abs((now := tot_pages(domid)) - goal) > SLACK:
        assert time.monotonic() < end, f"not within {LIMIT} s: the guest has {now} pages, not {goal}"
        time.sleep(POLL_INTERVAL)


@pytest.fixture
def domid(guest: int) -> int:
    """The guest, with all its memory."""
    xl("mem-max", NAME, str(MEMORY + 1))
    balloon_to(guest, MEMORY)
    return guest


@pytest.fixture
def attach(domid: int) -> Iterator[Callable[..., Engine]]:
    with ExitStack() as made:
        yield lambda **options: made.enter_context(closing(Engine(domid, **options)))


@pytest.fixture
def truth(domid: int) -> Iterator[Truth]:
    with contextlib.closing(Truth(domid)) as truth:
        yield truth


def resize(engine: Engine, target: int) -> None:
    """Run `xl mem-set`, and take epochs until Xen accounts the guest at that size."""
    xl("mem-set", NAME, str(target))
    goal = target * MIB // PAGE
    end = time.monotonic() + LIMIT
    while abs(tot_pages(engine.domid) - goal) > SLACK:
        assert time.monotonic() < end, f"the guest has {tot_pages(engine.domid)} pages, not {goal}"
        engine.epoch()


def test_ballooning_out_and_in_leaves_an_exact_replica(attach: Callable[..., Engine], truth: Truth) -> None:
    engine = attach(keep_log=True)
    engine.epoch()
    for _ in range(2):
        resize(engine, LESS)
        resize(engine, MEMORY)
    engine.epoch(stay=True)
    assert lib.xen_p2m_requests(engine.domain) > 0
    assert truth.wrong(engine) == []


def test_resume_causes_no_p2m_invalidation(attach: Callable[..., Engine]) -> None:
    """A resumed kernel maps its grant table again. If that counted as a change, every epoch would be a full sync."""
    engine = attach()
    engine.epoch()  # the holes are known after the first epoch
    before = lib.xen_p2m_requests(engine.domain)
    for _ in range(5):
        engine.epoch()
    assert lib.xen_p2m_requests(engine.domain) == before


def out_and_in(engine: Engine, *, polls: bool) -> None:
    """Within one epoch, balloon frames out and populate the same pfns with other frames, without a harvest. `polls`:
    the engine refreshes its mappings meanwhile, as the epoch loop does between epochs.
    """
    xl("mem-set", NAME, str(LESS))
    requests: list[int] = []

    def given() -> bool:
        if polls:
            engine.mappings.refresh()
            return tot_pages(engine.domid) <= LESS * MIB // PAGE + SLACK
        # The frames stay charged, so only the end of the ioreqs shows completion.
        requests.append(lib.xen_p2m_requests(engine.domain))
        return len(requests) > IDLE_POLLS and requests[-1] == requests[-IDLE_POLLS] > 0

    until(given, "the guest balloons out")
    xl("mem-set", NAME, str(MEMORY))
    # Mapped frames stay charged, so the guest needs a higher maximum to balloon in. This must follow mem-set, which
    # also sets the maximum. The balloon driver retries by itself.
    xl("mem-max", NAME, str(MEMORY + (MEMORY - LESS) + 8))
    goal = (MEMORY - 1 if polls else MEMORY + 16) * MIB // PAGE

    def back() -> bool:
        if polls:
            engine.mappings.refresh()
        return tot_pages(engine.domid) > goal

    until(back, "the guest balloons in")


@pytest.mark.parametrize(
    ("ignore_changes", "polls"),
    [(False, True), (False, False), (True, False)],
    ids=["polled", "polled-in-the-pause", "ignored"],
)
def test_frames_replaced_within_an_epoch_are_replicated(
    attach: Callable[..., Engine], truth: Truth, ignore_changes: bool, polls: bool
) -> None:
    """An engine that receives invalidations stages no stale contents, even if its mappings last until the pause. One
    that ignores them does, which proves that the test can detect it.
    """
    engine = attach(ignore_changes=ignore_changes, keep_log=not ignore_changes)
    engine.epoch()
    out_and_in(engine, polls=polls)
    engine.epoch()
    engine.epoch(stay=True)
    assert bool(truth.wrong(engine)) == ignore_changes


def test_ballooned_out_frames_are_uncharged_within_a_second(attach: Callable[..., Engine]) -> None:
    engine = attach()
    engine.epoch()
    assert engine.mappings.stats().mapped_bytes > LESS * MIB, "the engine must have the guest mapped"
    xl("mem-set", NAME, str(LESS))
    goal, end = LESS * MIB // PAGE + SLACK, time.monotonic() + LIMIT
    last, requests = time.monotonic(), -1
    while tot_pages(engine.domid) > goal:
        engine.mappings.refresh()
        now, answered = time.monotonic(), lib.xen_p2m_requests(engine.domain)
        if answered != requests:
            last, requests = now, answered
        assert now < end, f"{tot_pages(engine.domid)} pages, not {goal}"
        time.sleep(POLL_INTERVAL)
    assert time.monotonic() - last < GIVEN_BACK


HOLES = range(0x20000, 0xA0000)  # 512 MiB to 2.5 GiB: a small guest has nothing there
BATCH = 1024  # maximum pfns per call


def test_holes_are_queried_only_once(
    attach: Callable[..., Engine], record_property: Callable[[str, object], None]
) -> None:
    """Absolute times are meaningless under emulation, so the test compares their ratio."""
    engine = attach()
    while engine.mappings.refresh():  # the first calls report a change, which clears the cache
        pass
    table = ffi.cast("struct ck_hypervisor *", engine.table)

    def listing() -> float:
        took = 0.0
        for first in HOLES[::BATCH]:
            words = ffi.new("uint64_t[]", list(range(first, first + BATCH)))
            begin = time.monotonic()
            assert table.types(table.domain, words, BATCH) == 0
            took += time.monotonic() - begin
            assert words[0] >> 60 == words[BATCH - 1] >> 60 == XTAB
        return took

    xl("pause", NAME)  # its activity would distort the times
    try:
        first, second = listing(), listing()
    finally:
        xl("unpause", NAME)
    record_property("second_listing_of_first", second / first)
    assert second < first / 10


def test_precopy_without_dirty_pages_is_cheap(attach: Callable[..., Engine]) -> None:
    """With a million pfns, neither the bitmaps nor the p2m may be scanned entry by entry."""
    engine = attach()
    xl("pause", NAME)  # a paused guest dirties nothing
    try:
        begin = time.monotonic()
        while engine.precopy().remaining:
            pass
        first = time.monotonic() - begin
        begin = time.monotonic()
        for _ in range(10):
            assert engine.precopy().pages <= FEW
        idle = (time.monotonic() - begin) / 10
    finally:
        xl("unpause", NAME)
    assert idle < first / 10


HOLDER = """
import sys, time
from checkpointd.hypervisor.xen.core.lib import check, ffi, lib, open_libs
out, server = ffi.new("struct xen_domain **"), ffi.new("uint16_t *")
check(lib.xen_domain_new(open_libs(), int(sys.argv[1]), 1 << 36, b"", out), "attach")
check(lib.xen_p2m_init(out[0], False, server), "ioreq server")
check(lib.xen_p2m_watch(out[0]), "enable")
print(server[0], flush=True)
time.sleep(3600)
"""


def test_orphaned_ioreq_server_blocks_ballooning_until_it_is_destroyed(domid: int) -> None:
    holder = subprocess.Popen([sys.executable, "-c", HOLDER, str(domid)], stdout=subprocess.PIPE, text=True)
    assert holder.stdout is not None
    with holder.stdout:
        server = int(holder.stdout.readline())
        holder.send_signal(signal.SIGKILL)
        holder.wait()
    before = tot_pages(domid)
    xl("mem-set", NAME, str(LESS))
    goal = LESS * MIB // PAGE + SLACK
    until(lambda: tot_pages(domid) < before, "the guest starts to balloon out")
    end = time.monotonic() + HELD
    while time.monotonic() < end:
        assert tot_pages(domid) > goal, "the orphaned server did not block the guest"
        time.sleep(POLL_INTERVAL)
    libs = open_libs()
    assert lib.xen_ioreq_destroy(libs, domid, server) == 0
    until(lambda: tot_pages(domid) <= goal, "the guest continues to balloon out")
    assert lib.xen_ioreq_destroy(libs, domid, server) == -errno.ENOENT
