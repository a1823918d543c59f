"""Drills of a secondary in this process, whose replica and backend the tests can manipulate."""

from __future__ import annotations

import ctypes
import re
import threading
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from checkpointd.daemon.drill import DrillPhase, DrillSettings
from checkpointd.daemon.states import SecondaryState
from checkpointd.daemon.units import SECOND
from checkpointd.hypervisor.base import PAGE_SIZE, Capacity
from checkpointd.hypervisor.embedded.drill import ADDRESS_VARIABLE, EmbeddedCopy
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util import failpoints
from checkpointd.util.errors import DrillAbortedError
from checkpointd.util.proc import identify
from deploy.demos.kv import KvClient, UdpTransport
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.pair import Pair

pytestmark = pytest.mark.slow

SETTINGS = DrillSettings(timeout_ns=86400 * SECOND, buffer=1 << 20)


class Site:
    """A protected or mirrored kv guest with a disk. This process takes the place of the command."""

    def __init__(self, pair: Pair, *, mirrored: bool = False) -> None:
        if mirrored:
            self.guest, self.secondary = pair.guest(disk=1 << 20), pair.secondary()
            self.engine = pair.engine(self.guest, self.secondary, mode="disks")
            self.engine.wait("mirrored")
        else:
            self.guest, self.secondary, self.engine = pair.protected(disk=1 << 20)
        self.drills = self.secondary.service._drills
        self.client = self.guest.client("client")
        self.client.set("key", "before")
        self.client.save("key")
        self.engine.committed()

    def start(self, *, probe: bool = False) -> None:
        self.secondary.service.commands.start_drill(self.guest.info.uuid, identify(), replace(SETTINGS, probe=probe))

    def probing(self) -> str:
        """Start a drill with a probe, and return the copy's address."""
        self.start(probe=True)
        until(lambda: self.drills.poll(identify(), None).phase in (DrillPhase.PROBING, DrillPhase.DONE), "the copy")
        return self.drills.poll(identify(), None).environment[ADDRESS_VARIABLE]

    def result(self, probe_status: int | None = None) -> str:
        until(lambda: self.drills.poll(identify(), probe_status).result, "the end of the drill")
        return str(self.drills.poll(identify(), None).result)

    def run(self) -> str:
        self.start()
        return self.result()


@pytest.fixture
def site(pair: Pair) -> Site:
    return Site(pair)


@pytest.mark.representative
def test_copy_and_guest_do_not_affect_each_other(site: Site) -> None:
    with closing(UdpTransport(site.probing())) as transport:
        copy = KvClient(transport, "probe", timeout=TIMEOUT)
        site.client.set("key", "after")
        site.client.save("key")
        assert copy.get("key").value == "before"
        copy.set("key", "of the copy")
        assert not copy.save("key").error
    with pytest.raises(DrillAbortedError, match="is in progress"):
        site.start()
    assert "has passed" in site.result(0)
    assert site.client.get("key").value == "after"
    assert site.secondary.replica(site.guest).equal


def test_copy_of_a_mirrored_guest_boots_from_a_snapshot_of_its_disk(pair: Pair) -> None:
    site = Site(pair, mirrored=True)
    site.client.set("unsaved", "value")
    with closing(UdpTransport(site.probing())) as transport:
        copy = KvClient(transport, "probe", timeout=TIMEOUT)
        site.client.set("key", "after")
        site.client.save("key")
        assert (copy.get("key").value, copy.get("unsaved").value == "value") == ("before", False)
        copy.set("key", "of the copy")
        assert not copy.save("key").error
    assert "has passed. A copy has started from epoch" in (result := site.result(0))
    assert "it has booted" in result

    site.guest.kill()
    site.secondary.drop_control_messages()
    site.secondary.expire(site.guest, "active")
    assert site.guest.client("reader").get("key").value == "after"


def test_damaged_context_or_device_state_fails_the_drill(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = site.secondary.driver(site.guest).worker._replica
    assert replica is not None
    with site.engine.at_rest():
        until(lambda: (now := site.secondary.status(site.guest)).committed_epoch == now.acked_epoch, "the last commit")
        for part, message in (("context", "CPU context"), ("devices", "device state")):
            with monkeypatch.context() as patch:
                patch.setattr(replica, part, getattr(replica, part)[:-1])
                assert re.search(f"has failed.*{message}", site.run())


def test_one_changed_bit_fails_the_drill_and_the_replica_is_replaced(site: Site) -> None:
    driver = site.secondary.driver(site.guest)
    replica = driver.worker._replica
    assert replica is not None
    with site.engine.at_rest():
        until(lambda: (now := site.secondary.status(site.guest)).committed_epoch == now.acked_epoch, "the last commit")
        pfn = max(replica.populated)
        ctypes.c_uint8.from_address(replica.address + pfn * PAGE_SIZE + 99).value ^= 1
        assert f"has failed. The replica is damaged. Page {pfn:#x}" in site.run()
        driver._monitor._replica_due_ns = 0
        until(lambda: site.secondary.status(site.guest).copy_to_promote == "disks", "the drop of the memory")
    until(lambda: site.secondary.status(site.guest).copy_to_promote == "checkpoint", "the sync of the memory")
    site.engine.committed()
    assert driver.worker._replica is not replica
    assert re.search("has passed.*: it has answered", site.run())


@pytest.mark.parametrize("probe_status", [0, None], ids=["probe-exits", "periodic-check-is-first"])
def test_damaged_volume_fails_the_drill(site: Site, probe_status: int | None) -> None:
    site.probing()
    site.secondary.driver(site.guest).worker.disks.sync()
    with site.secondary.volume(site.guest).open("r+b") as volume:
        volume.write(b"x" * (1 << 20))
    assert "has failed. The replica is damaged" in site.result(probe_status)


def test_copy_that_crashes_fails_the_drill_despite_its_probe(site: Site) -> None:
    with closing(UdpTransport(site.probing())) as transport:
        transport.send(b"probe 1 crash")
    assert "has failed. The copy has started, but then" in site.result(0)


def test_error_or_bug_in_any_step_fails_only_the_drill(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in ("removing", "created", "pages-written", "copied", "started", "verified", "probed"):
        failpoints.arm(f"drill.{step}=fail")
        assert re.search(f"has failed.*injected at drill.{step}", site.run())
        assert bool(site.drills._unremoved) == (step == "removing")
    monkeypatch.setattr(EmbeddedCopy, "write", Mock(side_effect=KeyError))
    assert "has failed" in site.run()
    site.engine.committed()
    assert site.secondary.replica(site.guest).equal


@pytest.mark.parametrize("call", ["write", "close"])
def test_failover_does_not_wait_for_a_hung_backend(site: Site, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    original, hung, released = getattr(EmbeddedCopy, call), threading.Event(), threading.Event()

    def hang(*arguments: object) -> None:
        hung.set()
        released.wait()
        original(*arguments)

    monkeypatch.setattr(EmbeddedCopy, call, hang)
    try:
        site.start()
        assert hung.wait(TIMEOUT)
        site.client.set("key", "after")
        site.guest.kill()
        site.secondary.expire(site.guest, "active")
        assert site.client.get("key").value == "after"
    finally:
        released.set()
    assert ("takes precedence" if call == "write" else "has passed") in site.result()


def test_drill_without_memory_or_during_a_failover_is_refused(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    other = replace(site.secondary.status(site.guest), domain="shop", state=SecondaryState.PROMOTING)
    with monkeypatch.context() as patch:
        patch.setattr(site.drills, "_guests", Mock(statuses=lambda: [other]))
        with pytest.raises(DrillAbortedError, match="is taking shop over"):
            site.start()
    monkeypatch.setattr(EmbeddedHypervisor, "capacity", lambda _: Capacity(3 << 20, 3 << 20))
    with pytest.raises(DrillAbortedError, match=r"nothing was changed.*needs 4 MiB"):
        site.start()
    assert (list(site.drills._recent), site.secondary.status(site.guest).last_drill) == ([], None)


def test_new_replica_gets_the_memory_of_a_drill(pair: Pair, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.probing()
    full, empty = Capacity(0, 0), Capacity(1 << 30, 1 << 30)
    monkeypatch.setattr(EmbeddedHypervisor, "capacity", lambda _: full if site.drills._current else empty)
    pair.engine(pair.guest(domid=5), site.secondary).wait("protected")
    assert "needs the copy's memory" in site.result()


def test_exit_of_the_secondary_removes_the_copy(site: Site) -> None:
    site.probing()
    assert site.drills._current is not None
    copy = site.drills._current.steps._copy
    site.secondary.stop_without_waiting()
    site.secondary.stop()
    assert isinstance(copy, EmbeddedCopy)
    assert copy._process is not None
    assert copy._process.returncode is not None
