"""Conformance: a backend has a dirty log, maps pages, and tracks p2m changes."""

from __future__ import annotations

import errno
import os
import random
import signal
import socket
import struct
import threading
from unittest.mock import patch

import pytest

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.util.errors import HypervisorError
from tests.support.harness.processes import stop_process
from tests.support.rigs.backends import CLEAN, FINAL, NOTAB, PEEK, XTAB, EmbeddedRig, page, sender
from tests.support.rigs.host_processes import free_port, wait_step

NO_TIMEOUT = struct.pack("ll", 0, 0)  # a struct timeval


@pytest.mark.embedded_only("counts the embedded guest's pages; test_harvest_with_invalid_arguments_fails covers Xen")
def test_harvest_modes(backend: EmbeddedRig, client: socket.socket) -> None:
    port = free_port()
    send = sender(client, port)
    domain, table = backend.attach(backend.guest(address=f"127.0.0.1:{port}"))
    assert table.harvest_status(CLEAN) == -errno.EINVAL  # the log is off
    domain.enable_dirty_log()
    with pytest.raises(HypervisorError):
        domain.enable_dirty_log()
    assert table.harvest(CLEAN) == set()
    send("a 1 set k v")
    client.recv(2048)
    dirty = table.harvest(PEEK)
    assert 0 in dirty
    assert len(dirty) == 3  # the header, the client, the value
    assert table.harvest(PEEK) == dirty
    bitmap = table.bitmap()
    bitmap.add(1023)
    assert table.harvest(CLEAN, bitmap) == dirty | {1023}  # ORed into what is there
    assert table.harvest(PEEK) == set()
    assert table.harvest_status(FINAL) == -errno.EINVAL  # the guest runs
    assert table.harvest_status(CLEAN, 1000) == -errno.EINVAL  # not its size
    send("a 2 get k")
    client.recv(2048)
    assert table.suspend() == 0
    assert table.harvest(FINAL | CLEAN) == set(sorted(dirty)[:2])  # the header and the client
    assert table.harvest(FINAL | CLEAN) == set()


@pytest.mark.embedded_only(
    "Xen's limit depends on dom0; test_mapping_limit_is_unlimited_except_in_a_pvh_dom0 covers it"
)
def test_mapping_limit_defaults_to_the_whole_guest(backend: EmbeddedRig) -> None:
    domain, _ = backend.attach(backend.guest())
    assert (domain.mapping_limit(None), domain.mapping_limit(5 << 20)) == (domain.info.nr_pfns * 4096, 5 << 20)


def test_harvest_with_invalid_arguments_fails(backend: EmbeddedRig) -> None:
    domain, table = backend.attach(backend.guest("dirty:100@100"))
    assert table.harvest_status(CLEAN) == -errno.EINVAL  # the log is off
    domain.enable_dirty_log()
    with pytest.raises(HypervisorError):
        domain.enable_dirty_log()
    assert table.harvest_status(FINAL) == -errno.EINVAL  # the guest runs
    assert table.harvest_status(CLEAN, 1000) == -errno.EINVAL  # not its size
    while not table.harvest(CLEAN):
        pass
    assert table.suspend() == 0
    dirty = table.harvest(PEEK)
    assert table.harvest(PEEK) == dirty  # the guest is suspended, and PEEK keeps the log
    assert table.harvest(FINAL) >= dirty
    assert table.harvest(FINAL | CLEAN) >= dirty  # so does FINAL
    # The backend may have marked canary pages itself (xen/csrc/dirty_log.c: CANARIES_MARKED).
    assert len(table.harvest(FINAL | CLEAN)) <= 4
    assert table.resume() == 0


def test_copy_updated_from_dirty_log_equals_guest_memory(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:300@100")
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    extents = {first: min(EXTENT_PAGES, info.ram_pages - first) for first in range(0, info.ram_pages, EXTENT_PAGES)}
    bases = {first: table.map(first, count) for first, count in extents.items()}

    def read(pfn: int) -> bytes:
        return page(bases[pfn - pfn % EXTENT_PAGES], pfn % EXTENT_PAGES)

    copy = {
        pfn: read(pfn)
        for first, count in extents.items()
        for pfn, type_ in enumerate(table.types(*range(first, first + count)), first)
        if type_ == NOTAB
    }
    harvested = 0
    while harvested < 2000:
        pfns = table.harvest(CLEAN)
        harvested += len(pfns)
        copy |= {pfn: read(pfn) for pfn in pfns & copy.keys()}
    assert table.suspend() == 0
    copy |= {pfn: read(pfn) for pfn in table.harvest(FINAL | CLEAN) & copy.keys()}
    others = table.harvest(FINAL | CLEAN)  # pages that the hypervisor may write while the guest is suspended
    assert len(others) <= 4
    assert [pfn for pfn in copy.keys() - others if read(pfn) != copy[pfn]] == []
    for first, count in extents.items():
        assert table.unmap(bases[first], count) == 0
    assert table.resume() == 0


@pytest.mark.embedded_only("the lock is the embedded host's own")
def test_harvest_lock_blocks_guest_stores(backend: EmbeddedRig) -> None:
    """CLEAN takes the lock under which a step stores and marks its pages."""
    info = backend.guest("dirty:100@200")
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    header = table.map(0, 1)
    control = lib.client_control(domain._client)  # type: ignore[attr-defined]  # embedded's own
    harvested = threading.Thread(target=table.harvest, args=(CLEAN,))
    lib.log_lock(control)
    try:
        before = page(header, 0)
        harvested.start()
        for _ in range(100):  # round trips to the host: some ten milliseconds, hundreds of steps
            toolstack.query(info)
        assert page(header, 0) == before
        assert harvested.is_alive()
    finally:
        lib.log_unlock(control)
        harvested.join()
    wait_step(info, toolstack.query(info).step + 100)


@pytest.mark.embedded_only("tests/system/xen/inside/test_invalidation.py is the same for Xen")
def test_stale_mapping_shows_old_frame_and_keeps_it_charged(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:1023@5")
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    wait_step(info, 1023)  # every one of its pages has been written
    base = table.map(512, 512)
    out = list(range(600, 700))
    assert toolstack.balloon_out(info, out) == len(out)
    before = [page(base, pfn - 512) for pfn in out]
    assert all(any(content) for content in before)  # the frames are still there
    wait_step(info, toolstack.query(info).step + 1000)
    assert [page(base, pfn - 512) for pfn in out] == before  # and were not reused
    assert table.p2m_changes() == set(out)
    assert table.p2m_changes() == set()
    assert table.types(599, 600, 699, 700, 5000) == [NOTAB, XTAB, XTAB, NOTAB, XTAB]
    assert toolstack.balloon_in(info, out) == 0  # and still charged to the guest
    assert table.unmap(base, 512) == 0
    table.harvest(CLEAN)
    assert toolstack.balloon_in(info, [out[0]]) == 1
    assert table.p2m_changes() == {out[0]}
    assert out[0] in table.harvest(PEEK)  # adding marks dirty
    new = table.map(512, 512)
    assert table.suspend() == 0
    assert page(new, out[0] - 512) != before[0]  # another frame: zeros, and at most some lines written since
    assert page(new, out[0] - 512).count(0) >= PAGE_SIZE - 16 * 64
    assert table.resume() == 0


@pytest.mark.embedded_only("the toolstack of Xen cannot name the page that a guest gives back")
def test_balloon_out_clears_dirty_bit(backend: EmbeddedRig) -> None:
    info = backend.guest()
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    assert toolstack.balloon_out(info, [1000]) == 1
    assert toolstack.balloon_in(info, [1000]) == 1
    assert 1000 in table.harvest(PEEK)
    assert toolstack.balloon_out(info, [1000]) == 1
    assert 1000 not in table.harvest(PEEK)
    assert toolstack.query(info).info.ram_pages == 1023


@pytest.mark.embedded_only("the toolstack of Xen cannot name the pages that a guest gives back")
def test_mapping_of_scattered_frames_shows_correct_pages(backend: EmbeddedRig) -> None:
    """After ballooning the p2m is not linear. The mapping of pfn p must still show pfn p."""
    info = backend.guest("dirty:1000@5")
    domain, table = backend.attach(info)
    pfns = random.Random(5).sample(range(1, 1024), 500)
    assert toolstack.balloon_out(info, pfns) == 500
    assert toolstack.balloon_in(info, sorted(pfns)) == 500
    wait_step(info, toolstack.query(info).step + 1000)
    domain.enable_dirty_log()
    whole = [table.map(first, EXTENT_PAGES) for first in (0, EXTENT_PAGES)]
    assert table.suspend() == 0
    for first in range(0, 1024, 8):  # the same pages through other mappings
        base = table.map(first, 8)
        for pfn in range(first, first + 8):
            shown = page(whole[pfn // EXTENT_PAGES], pfn % EXTENT_PAGES)
            assert shown == page(base, pfn - first)
        assert table.unmap(base, 8) == 0
    contents = {page(whole[pfn // EXTENT_PAGES], pfn % EXTENT_PAGES) for pfn in range(1024)}
    assert len(contents) > 900  # and they differ from one another


def test_bad_mapping_requests_are_refused(backend: EmbeddedRig) -> None:
    info = backend.guest()
    _, table = backend.attach(info)
    base = ffi.new("void **")
    domain = table.table.domain
    end = info.nr_pfns
    for first, count in ((0, 0), (0, 513), (end, 1), (end - 24, 25), ((1 << 64) - 1, 2)):
        assert table.table.map(domain, first, count, base) == -errno.EINVAL
    assert table.table.types(domain, ffi.new("uint64_t[]", 1025), 1025) == -errno.E2BIG


@pytest.mark.embedded_only("on Xen, munmap() of an unmapped range succeeds")
def test_second_unmap_fails(backend: EmbeddedRig) -> None:
    _, table = backend.attach(backend.guest())
    good = table.map(0, 16)
    assert table.unmap(good, 16) == 0
    assert table.unmap(good, 16) == -errno.EINVAL


@pytest.mark.embedded_only("dom0 has no limit that a test could reach")
def test_mapping_slots_are_limited_and_reusable(backend: EmbeddedRig) -> None:
    domain, table = backend.attach(backend.guest())
    bases = []
    base = ffi.new("void **")
    while (status := table.table.map(table.table.domain, 0, 8, base)) == 0:
        bases.append(base[0])
    assert status == -errno.ENOSPC
    assert len(set(bases)) == len(bases) > 2 * (1024 // EXTENT_PAGES)  # an old and a new one of each
    assert table.unmap(bases[1], 8) == 0
    assert page(table.map(8, 8), 0) == bytes(PAGE_SIZE)
    domain.close()
    assert domain.ended() is None
    with pytest.raises(HypervisorError, match="closed"):
        assert domain.table


def swap_receive_timeout(fd: int, timeval: bytes) -> bytes:
    """Set the receive timeout of a socket, and return the previous one."""
    with socket.socket(fileno=os.dup(fd)) as copy:
        previous = copy.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, len(timeval))
        copy.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
    return previous


@pytest.mark.embedded_only("Xen is the host")
@pytest.mark.slow  # waits twice for the backend's timeout of 1 s
@pytest.mark.expiring("hypervisor.embedded.domain.MAP_TIMEOUT")
def test_map_with_stopped_host_times_out(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:1023@5")
    with patch.object(EmbeddedDomain, "_connect", autospec=True, side_effect=EmbeddedDomain._connect) as connect:
        _, table = backend.attach(info)
    mapper = connect.call_args.args[1][-1]
    timeout = swap_receive_timeout(mapper, NO_TIMEOUT)  # it must not expire while the host runs
    wait_step(info, 1023)
    kept = table.map(512, 8)
    stop_process(info.host.pid)
    swap_receive_timeout(mapper, timeout)
    base = ffi.new("void **")
    assert table.table.map(table.table.domain, 0, 8, base) == -errno.ETIMEDOUT
    assert table.unmap(kept, 8) == 0
    swap_receive_timeout(mapper, NO_TIMEOUT)
    os.kill(info.host.pid, signal.SIGCONT)
    for first in (8, 512, 16):  # a late reply must not be mistaken for one of these
        mapped = table.map(first, 8)
        other = table.map(first, 4)
        assert table.suspend() == 0
        assert page(mapped, 1) == page(other, 1) != bytes(PAGE_SIZE)
        assert table.resume() == 0
        assert table.unmap(mapped, 8) == table.unmap(other, 4) == 0
    assert toolstack.balloon_out(info, range(512, 520)) == toolstack.balloon_in(info, range(512, 520)) == 8
