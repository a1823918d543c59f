"""Run in dom0: a guest gives memory back and takes it again while an engine keeps it mapped (csrc/p2m.c and
csrc/invalidation.c).
"""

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

from checkpointd.hypervisor.xen.lib import check, end_reason, ffi, lib, open_libs
from tests.support.lab.guests import TSC
from tests.support.rigs.backends import XTAB
from tests.support.rigs.bare_engine import LIMIT, MIB, PAGE, Engine, Truth

MEMORY, LESS = 160, 120  # MiB; Debian's kernel lives in the latter, with room for the load
NAME = "invalidation-test"
CONSOLE = Path(f"/var/log/xen/console/guest-{NAME}.log")
# MiB that are taken, filled and given back all the time, as far as they are free: so the balloon takes pages that had
# something in them, and not zeros alone, as each frame has that comes in.
PRESSURE = 48
SLACK = 256  # pages that Xen counts beside the guest's memory, and more
GIVEN_BACK: Final = 1.0  # s from the last frame given back to all of them uncharged
TURN = 0.05  # s between two looks of an engine, as the epoch loop takes them
STILL = 200  # looks without a request, after which a guest has given back all that it was to
FEW = 8  # pages: what Xen itself writes into those that it shares with a guest
HELD = 10.0  # s; a guest that nothing stops gives all of it back in less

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


def xl(*words: str) -> str:
    return subprocess.run(["xl", *words], check=True, capture_output=True, text=True, timeout=LIMIT).stdout


def until(condition: Callable[[], bool], what: str) -> None:
    end = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < end, f"not within {LIMIT} s: {what}"
        time.sleep(TURN)


def tot_pages(domid: int) -> int:
    info = ffi.new("struct xen_dominfo *")
    check(lib.xen_domain_state(open_libs(), domid, info), "no such domain")
    assert not end_reason(info.flags), "the guest has ended: QEMU may have broken it"  # nothing is worth waiting for
    return int(info.tot_pages)


@pytest.fixture(scope="module")
def guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The domid of a guest that has booted. Before that it obeys no balloon, and takes a request to suspend and forgets
    it, because it cannot bring its tasks to rest ("freeze processes failed").
    """
    config = tmp_path_factory.mktemp("guest") / "guest.cfg"
    config.write_text(CONFIG)
    before = CONSOLE.stat().st_size if CONSOLE.exists() else 0
    xl("create", "-q", str(config))
    try:
        domid = int(xl("domid", NAME))
        until(lambda: b"\ntick 2 " in CONSOLE.read_bytes()[before:], "a guest that works")
        yield domid
    finally:
        xl("destroy", NAME)


def give_and_take(domid: int, target: int) -> None:
    xl("mem-set", NAME, str(target))
    goal = target * MIB // PAGE
    end = time.monotonic() + LIMIT
    while abs((now := tot_pages(domid)) - goal) > SLACK:
        assert time.monotonic() < end, f"not within {LIMIT} s: the guest has {now} pages, not {goal}"
        time.sleep(TURN)


@pytest.fixture
def domid(guest: int) -> int:
    """The guest, with all its memory."""
    xl("mem-max", NAME, str(MEMORY + 1))
    give_and_take(guest, MEMORY)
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
    """`xl mem-set`, with epochs meanwhile, until the guest has followed and its frames are counted so."""
    xl("mem-set", NAME, str(target))
    goal = target * MIB // PAGE
    end = time.monotonic() + LIMIT
    while abs(tot_pages(engine.domid) - goal) > SLACK:
        assert time.monotonic() < end, f"the guest has {tot_pages(engine.domid)} pages, not {goal}"
        engine.epoch()


def test_memory_taken_and_given_back_leaves_an_exact_replica(attach: Callable[..., Engine], truth: Truth) -> None:
    engine = attach()
    engine.epoch()
    for _ in range(2):
        resize(engine, LESS)
        resize(engine, MEMORY)
    engine.epoch(stay=True)
    assert lib.xen_p2m_requests(engine.domain) > 0
    assert truth.wrong(engine) == []


def test_a_guest_that_resumes_has_changed_nothing(attach: Callable[..., Engine]) -> None:
    """A resumed guest's kernel puts the grant table into the p2m anew. If that counted as a change, each epoch would be
    a full copy.
    """
    engine = attach()
    engine.epoch()  # what is a hole is known once it is over
    before = lib.xen_p2m_requests(engine.domain)
    for _ in range(5):
        engine.epoch()
    assert lib.xen_p2m_requests(engine.domain) == before


def out_and_in(engine: Engine, *, looks: bool) -> None:
    """Within one epoch the guest gives frames back, and takes others for the same pfns. Nothing is harvested meanwhile;
    the engine at most looks after its mappings, as the epoch loop does between two epochs.
    """
    xl("mem-set", NAME, str(LESS))
    requests: list[int] = []

    def given() -> bool:
        if looks:
            engine.mappings.refresh()
            return tot_pages(engine.domid) <= LESS * MIB // PAGE + SLACK
        # What it gives back stays charged: nothing but the end of its requests tells.
        requests.append(lib.xen_p2m_requests(engine.domain))
        return len(requests) > STILL and requests[-1] == requests[-STILL] > 0

    until(given, "the guest gives memory back")
    xl("mem-set", NAME, str(MEMORY))
    # What is still mapped stays charged: unless it may have more than it had, the guest gets none back. After mem-set,
    # which sets the most that it may have, too; the guest's balloon asks again without being told.
    xl("mem-max", NAME, str(MEMORY + (MEMORY - LESS) + 8))
    goal = (MEMORY - 1 if looks else MEMORY + 16) * MIB // PAGE

    def back() -> bool:
        if looks:
            engine.mappings.refresh()
        return tot_pages(engine.domid) > goal

    until(back, "the guest takes memory again")


@pytest.mark.parametrize(
    ("deaf", "looks"), [(False, True), (False, False), (True, False)], ids=["told", "told-in-the-pause", "deaf"]
)
def test_frames_that_change_within_an_epoch(
    attach: Callable[..., Engine], truth: Truth, deaf: bool, looks: bool
) -> None:
    """An engine that hears of invalidations stages no old contents, though all its mappings live on until the pause. A
    deaf engine does, which proves that the test can tell.
    """
    engine = attach(deaf=deaf)
    engine.epoch()
    out_and_in(engine, looks=looks)
    engine.epoch()
    engine.epoch(stay=True)
    assert bool(truth.wrong(engine)) == deaf


def test_frames_given_back_are_uncharged_within_a_second(attach: Callable[..., Engine]) -> None:
    engine = attach()
    engine.epoch()
    assert engine.mappings.stats().mapped_bytes > LESS * MIB, "nothing is mapped: nothing is kept charged"
    xl("mem-set", NAME, str(LESS))
    goal, end = LESS * MIB // PAGE + SLACK, time.monotonic() + LIMIT
    last, requests = time.monotonic(), -1
    while tot_pages(engine.domid) > goal:
        engine.mappings.refresh()
        now, answered = time.monotonic(), lib.xen_p2m_requests(engine.domain)
        if answered != requests:
            last, requests = now, answered
        assert now < end, f"{tot_pages(engine.domid)} pages, not {goal}"
        time.sleep(TURN)
    assert time.monotonic() - last < GIVEN_BACK


HOLES = range(0x20000, 0xA0000)  # 512 MiB to 2.5 GiB: a small guest has nothing there
AT_ONCE = 1024  # pfns that one call may ask for


def test_holes_cost_one_listing(attach: Callable[..., Engine], record_property: Callable[[str, object], None]) -> None:
    """Absolute times mean little in emulation; their ratio does."""
    engine = attach()
    while engine.mappings.refresh():  # the first calls tell a change, and nothing is known after one
        pass
    table = ffi.cast("struct ck_hypervisor *", engine.table)

    def listing() -> float:
        took = 0.0
        for first in HOLES[::AT_ONCE]:
            words = ffi.new("uint64_t[]", list(range(first, first + AT_ONCE)))
            begin = time.monotonic()
            assert table.types(table.domain, words, AT_ONCE) == 0
            took += time.monotonic() - begin
            assert words[0] >> 60 == words[AT_ONCE - 1] >> 60 == XTAB
        return took

    xl("pause", NAME)  # what it does would be counted, too
    try:
        first, second = listing(), listing()
    finally:
        xl("unpause", NAME)
    record_property("second_listing_of_first", second / first)
    assert second < first / 10


def test_a_round_without_dirt_costs_next_to_nothing(attach: Callable[..., Engine]) -> None:
    """Over a million pfns: neither its bitmaps nor its p2m are gone through one by one."""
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
from checkpointd.hypervisor.xen.lib import check, ffi, lib, open_libs
out, server = ffi.new("struct xen_domain **"), ffi.new("uint16_t *")
check(lib.xen_domain_new(open_libs(), int(sys.argv[1]), 1 << 36, b"", out), "attach")
check(lib.xen_p2m_begin(out[0], False, server), "ioreq server")
check(lib.xen_p2m_watch(out[0]), "enable")
print(server[0], flush=True)
time.sleep(3600)
"""


def test_a_holder_that_dies_stops_the_guest_and_destroying_its_server_frees_it(domid: int) -> None:
    holder = subprocess.Popen([sys.executable, "-c", HOLDER, str(domid)], stdout=subprocess.PIPE, text=True)
    assert holder.stdout is not None
    with holder.stdout:
        server = int(holder.stdout.readline())
        holder.send_signal(signal.SIGKILL)
        holder.wait()
    before = tot_pages(domid)
    xl("mem-set", NAME, str(LESS))
    goal = LESS * MIB // PAGE + SLACK
    until(lambda: tot_pages(domid) < before, "the guest begins to give memory back")
    end = time.monotonic() + HELD
    while time.monotonic() < end:
        assert tot_pages(domid) > goal, "the guest was not stopped: nothing to free"
        time.sleep(TURN)
    libs = open_libs()
    assert lib.xen_ioreq_destroy(libs, domid, server) == 0
    until(lambda: tot_pages(domid) <= goal, "the guest goes on giving memory back")
    assert lib.xen_ioreq_destroy(libs, domid, server) == -errno.ENOENT
