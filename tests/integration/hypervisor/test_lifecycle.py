"""Conformance: a backend attaches, suspends, detects termination, and detaches."""

from __future__ import annotations

import errno
import os
import select
import signal
import socket
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.host import bind
from checkpointd.hypervisor.embedded.incoming import BIND_TIMEOUT
from checkpointd.hypervisor.embedded.lib import ffi
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.util.errors import DomainBusyError, HypervisorError, NoSuchDomainError
from tests.support.rigs.backends import (
    CLEAN,
    CONTEXT_MAX,
    FINAL,
    PEEK,
    EmbeddedRig,
    dying_engine,
    nothing_received,
    page,
    sender,
)
from tests.support.rigs.host_processes import PATIENCE, SECOND, free_port, wait_step


def test_find_by_domid_and_uuid_returns_guest(backend: EmbeddedRig) -> None:
    info = backend.guest(name="web")
    hypervisor = backend.hypervisor
    assert [found.domid for found in hypervisor.domains() if found.uuid == info.uuid] == [info.domid]
    found = hypervisor.find(domid=info.domid)
    assert found == hypervisor.find(uuid=info.uuid)
    assert (found.uuid, found.name, found.nr_pfns) == (info.uuid, "web", info.nr_pfns)
    assert found.hypervisor == hypervisor.name
    assert 0 < found.ram_pages <= found.nr_pfns
    with pytest.raises(NoSuchDomainError, match=rf"{info.domid} \(web"):
        hypervisor.find(domid=0x7FEE)


def test_second_attach_is_refused_until_close(backend: EmbeddedRig) -> None:
    info = backend.guest()
    domain, _ = backend.attach(info)
    with pytest.raises(DomainBusyError):
        backend.hypervisor.attach(info.domid)
    domain.close()
    domain.close()  # idempotent
    backend.attach(info)  # close() has detached when it returns


@pytest.mark.embedded_only("reads the embedded guest's own step counter")
def test_suspend_stops_guest_and_resume_continues_it(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:100@100")
    _, table = backend.attach(info)
    base = table.map(0, 1)
    for _ in range(20):
        assert table.suspend() == 0
        header = page(base, 0)
        context = GuestContext.parse(table.context())
        assert context.step == int.from_bytes(header[8:16], "little")
        assert (context.uuid, context.nr_pfns, context.program) == (info.uuid, 1024, "dirty:100@100")
        assert toolstack.query(info).step == context.step
        assert page(base, 0) == header
        assert table.resume() == 0
        assert table.resume() == 0  # idempotent
        wait_step(info, context.step + 1)


def test_context_requires_suspended_guest(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:100@100")
    _, table = backend.attach(info)
    buffer = ffi.new("uint8_t[]", CONTEXT_MAX)
    assert table.table.context(table.table.domain, buffer, CONTEXT_MAX) == -errno.EINVAL
    assert table.suspend() == 0
    assert table.table.context(table.table.domain, buffer, 10) == -errno.ENOSPC
    assert backend.timeless(table.context()) == backend.timeless(table.context())
    assert table.resume() == 0
    backend.wait_running(info)


def test_suspended_guest_can_be_harvested_and_suspended_again_and_needs_one_resume(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:100@100")
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    assert table.suspend() == 0
    context = backend.timeless(table.context())
    for mode in (PEEK, CLEAN, FINAL, FINAL | CLEAN, CLEAN):
        table.p2m_changes()
        table.harvest(mode)
        assert domain.is_alive()
        assert backend.hypervisor.find(uuid=info.uuid).domid == info.domid
        assert table.suspend() == 0
    assert backend.timeless(table.context()) == context
    assert table.resume() == 0
    backend.wait_running(info)


def test_timed_out_suspend_is_withdrawn(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:100@100")
    _, table = backend.attach(info)
    backend.stop(info)
    assert table.suspend(SECOND // 20) == -errno.ETIMEDOUT
    assert table.resume() == 0
    backend.cont(info)
    backend.wait_running(info)
    assert table.suspend() == 0
    assert table.resume() == 0


@pytest.mark.embedded_only("a paused Xen guest cannot quiesce its drivers, so it cannot be suspended")
def test_pause_persists_across_engines(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:100@100")
    domain, table = backend.attach(info)
    domain.pause()
    assert table.suspend() == 0  # it is already stopped
    assert table.resume() == 0
    domain.close()
    view = toolstack.query(info)
    assert view.paused
    _, table = backend.attach(info)
    assert table.suspend() == 0
    assert GuestContext.parse(table.context()).step == view.step
    assert table.resume() == 0
    toolstack.unpause(info)
    wait_step(info, view.step + 1)


@pytest.mark.embedded_only("a Xen guest has no socket on its host")
def test_isolated_guest_frees_its_address_and_cannot_be_unpaused_while_that_is_taken(backend: EmbeddedRig) -> None:
    info = backend.guest("dirty:100@100")
    domain, _ = backend.attach(info)
    domain.isolate()
    domain.close()
    # With the timeout of a promotion: the address is free once the guest's thread has left its poll of the old socket.
    with bind(str(info.config["address"]), BIND_TIMEOUT), pytest.raises(HypervisorError, match="Cannot bind"):
        toolstack.unpause(info)
    view = toolstack.query(info)
    assert view.paused
    toolstack.unpause(info)
    wait_step(info, view.step + 1)


@pytest.mark.parametrize("how", ["poweroff", "crash"])
def test_ended_reports_shutdown_reason(backend: EmbeddedRig, how: str) -> None:
    info = backend.guest()
    domain, table = backend.attach(info)
    assert domain.ended() is None
    backend.end(info, how)
    assert select.select([domain], [], [], PATIENCE)[0]
    assert domain.ended() is EndReason(how)
    assert table.suspend() == -errno.ESHUTDOWN


def test_ended_reports_destroyed_domain(backend: EmbeddedRig) -> None:
    info = backend.guest()
    domain, table = backend.attach(info)
    backend.destroy(info)
    assert select.select([domain], [], [], PATIENCE)[0]
    assert domain.ended() is EndReason.DESTROYED
    assert table.suspend() == -errno.ESHUTDOWN


@pytest.mark.embedded_only("on Xen, the engine dies with the host")
@pytest.mark.parametrize("suspended", [False, True])
def test_killed_host_fails_calls_without_blocking(backend: EmbeddedRig, suspended: bool) -> None:
    info = backend.guest()
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    base = table.map(0, 16)
    if suspended:
        assert table.suspend() == 0
    header = page(base, 0)
    os.kill(info.host.pid, signal.SIGKILL)
    assert select.select([domain], [], [], PATIENCE)[0]
    assert domain.ended() is EndReason.HOST_LOST
    assert table.resume() == -errno.EHOSTDOWN
    assert table.suspend() == -errno.EHOSTDOWN
    assert table.table.map(table.table.domain, 0, 1, ffi.new("void **")) == -errno.EHOSTDOWN
    assert page(base, 0) == header  # existing mappings stay readable
    assert table.unmap(base, 16) == 0
    with pytest.raises(HypervisorError):
        domain.pause()


ENGINE = """
import sys
from pathlib import Path
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.lib import ffi
domain = EmbeddedHypervisor("primary", Path(sys.argv[1])).attach(int(sys.argv[2]))
domain.enable_dirty_log()
table = ffi.cast("struct ck_hypervisor *", domain.table)
assert table.map(table.domain, 512, 512, ffi.new("void **")) == 0
assert table.suspend(table.domain, 10**10) == 0
output = ffi.cast("struct ck_output *", domain.output.table)
assert output.close(output.self, ffi.new("uint64_t *")) == 0
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.mark.embedded_only("tests/system/xen has the same test with the supervisor")
def test_engine_death_resumes_guest_and_keeps_output_blocked(
    backend: EmbeddedRig, tmp_path: Path, client: socket.socket
) -> None:
    port = free_port()
    info = backend.guest(address=f"127.0.0.1:{port}")
    with dying_engine(ENGINE, tmp_path, info):
        sender(client, port)("a 1 ping")  # not answered while the guest is suspended
        assert toolstack.query(info).step == 0
    wait_step(info, 1)  # resumed without the engine
    view = toolstack.query(info)
    assert (view.engine, view.buffering, view.buffered) == (False, True, 1)
    assert nothing_received(client)
    assert toolstack.balloon_out(info, [900]) == 1
    assert toolstack.balloon_in(info, [900]) == 1  # the dead engine's mapping no longer pins the frame
    domain, table = backend.attach(info)
    domain.enable_dirty_log()  # the dead engine's log was disabled
    assert table.harvest(PEEK) == set()
    assert domain.output.stats().buffered_packets == 1
    second = table.epoch()
    assert second == 2  # epoch numbers continue
    domain.output.release(second)
    assert client.recv(2048) == b"a 1 1 ok"


LOCKER = """
import sys
from pathlib import Path
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.lib import lib
domain = EmbeddedHypervisor("primary", Path(sys.argv[1])).attach(int(sys.argv[2]))
lib.log_lock(lib.client_control(domain._client))
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.mark.embedded_only("Xen takes no lock that a process could die with")
def test_engine_death_during_harvest_does_not_stop_guest(backend: EmbeddedRig, tmp_path: Path) -> None:
    info = backend.guest("dirty:100@100")
    with dying_engine(LOCKER, tmp_path, info):
        pass
    wait_step(info, toolstack.query(info).step + 100)
    domain, table = backend.attach(info)
    domain.enable_dirty_log()
    while not table.harvest(CLEAN):
        pass
