"""Engines are killed while their guest sends: no frame leaves early, and the supervisor unplugs the output if allowed.

The interfaces are real, the domain is made of files (file_domain.py), and the guest sends numbered frames continuously.
CHECKPOINTD_CAMPAIGN_EACH is the number of engines killed at each step (default 2).
"""

from __future__ import annotations

import os
import random
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from checkpointd.devices.net import state as output_state
from checkpointd.devices.net import tc
from checkpointd.hypervisor.xen.recovery import engine_state, unplug
from checkpointd.wire.messages import EngineLost, GuestCondition, Invalidate, Invalidated
from tests.support.fakes.file_domain import DOMID, UUID
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.network import Network, frame, next_text
from tests.support.rigs.wire import SESSION, Rig, answer, received, wire_rig
from tests.support.rigs.xen_primary import PrimaryHost, primary_host

VIF = "vif1.0"
INTERVAL = 0.001  # s between two frames
ROUNDS = int(os.environ.get("CHECKPOINTD_CAMPAIGN_EACH", "2"))


class Traffic:
    """A guest that sends numbered frames continuously, and a client that records which of them arrive."""

    def __init__(self, net: Network) -> None:
        self.sent = 0  # the last frame that has left the guest
        self.seen = [0]
        self._guest, self._client = net.guest.wire(), net.client.wire()
        self._client.settimeout(0.1)
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=work) for work in (self._send, self._receive)]
        for thread in self._threads:
            thread.start()

    def _send(self) -> None:
        while not self._stop.wait(INTERVAL):
            self._guest.send(frame(b"%d" % (self.sent + 1)))
            self.sent += 1

    def _receive(self) -> None:
        while not self._stop.is_set():
            with suppress(TimeoutError):
                self.seen.append(int(next_text(self._client)))

    @property
    def boundary(self) -> int:
        """The last frame that may already have left the guest. All later ones are sent after this call."""
        return self.sent + 1

    def wait_received(self) -> None:
        """Wait until a frame arrives that is sent after this call."""
        boundary = self.boundary
        until(lambda: self.seen[-1] > boundary, "a frame from the guest")

    def wait_sent(self, frames: int = 50) -> int:
        """Wait until the guest has sent `frames` more frames. Returns the number of the last one."""
        last = self.boundary + frames
        until(lambda: self.sent > last, "the guest to send")
        return last

    def close(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._guest.close()
        self._client.close()


class Scenario:
    """A host with a sending guest, whose engines are killed."""

    def __init__(self, host: PrimaryHost, traffic: Traffic) -> None:
        self.host, self.traffic = host, traffic

    def call(self, engine: subprocess.Popen[str], command: str) -> str:
        self.host.send(engine, command)
        return self.host.reply(engine)

    def wait_supervisor_exit(self) -> None:
        self.host.wait_gone(self.host.supervisors[-1])

    def assert_unplugged(self) -> None:
        """Check that the guest's frames arrive again, and that no state of the engine is left."""
        self.traffic.wait_received()
        self.wait_supervisor_exit()
        index = tc.index_of(VIF)
        assert index is not None
        assert not tc.has_qdisc(index)
        assert output_state.read_all(self.host.run_dir) == []

    def assert_blocked_after(self, last: int) -> None:
        """Check that no frame after `last` arrives until an operator unplugs the output."""
        before = self.traffic.wait_sent()
        unplug.force_unplug(self.host.run_dir, DOMID, UUID)
        self.traffic.wait_received()
        early = [number for number in self.traffic.seen if last < number <= before]
        assert early == []


@pytest.fixture
def net(net: Network) -> Network:
    """The guest sends only the test's frames."""
    net.guest.disable_ipv6()
    return net


@pytest.fixture
def rig(net: Network, tmp_path: Path) -> Iterator[Rig]:
    """A secondary that can be reached from dom0."""
    with wire_rig(tmp_path / "keys") as made:
        yield made


@pytest.fixture
def scenario(net: Network, tmp_path: Path) -> Iterator[Scenario]:
    with primary_host(tmp_path) as host:
        traffic = Traffic(net)
        try:
            yield Scenario(host, traffic)
        finally:
            traffic.close()


@pytest.mark.slow
@pytest.mark.parametrize("point", ["output.recorded", "output.tap", "output.redirected"])
def test_engine_killed_during_setup_leaves_output_unplugged(scenario: Scenario, point: str) -> None:
    for _ in range(ROUNDS):
        engine = scenario.host.engine(faults=f"{point}=kill")
        scenario.host.send(engine, f"output {VIF}")
        engine.wait(TIMEOUT)
        scenario.assert_unplugged()


def test_engine_killed_during_first_sync_leaves_output_unplugged(scenario: Scenario) -> None:
    for _ in range(ROUNDS):
        engine = scenario.host.engine()
        scenario.call(engine, f"output {VIF}")
        scenario.traffic.wait_received()
        engine.kill()
        scenario.assert_unplugged()


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_engine_killed_never_releases_unacknowledged_output(scenario: Scenario, seed: int) -> None:
    dice = random.Random(seed)
    engine = scenario.host.engine()
    scenario.call(engine, f"output {VIF}")
    scenario.call(engine, "plug")
    last = scenario.traffic.boundary
    closed: list[tuple[str, int]] = []  # epochs that are not released, each with the last frame that may be in it
    for _ in range(dice.randrange(20)):
        scenario.traffic.wait_sent(dice.randrange(10))
        if closed and dice.random() < 0.5:
            epoch, last = closed.pop(0)
            scenario.host.send(engine, f"release {epoch}")
            if dice.random() < 0.2:
                break  # the engine may die before or during the release
            scenario.host.reply(engine)
        else:
            closed.append((scenario.call(engine, "close"), scenario.traffic.boundary))
    engine.kill()
    scenario.wait_supervisor_exit()
    scenario.assert_blocked_after(last)


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_output_stays_blocked_until_secondary_invalidates_replica(rig: Rig, scenario: Scenario, seed: int) -> None:
    """The engine exits while the secondary is unresponsive, or is killed before it has notified its supervisor."""
    engine = scenario.host.engine()
    scenario.host.set_peer(engine, rig)
    scenario.call(engine, f"output {VIF}")
    scenario.call(engine, "plug")
    last = scenario.traffic.boundary
    scenario.host.send(engine, "detach invalidate")
    if seed % 2:
        scenario.traffic.wait_sent(random.Random(seed).randrange(10))
    else:
        assert scenario.host.reply(engine) == "detached"
    engine.kill()
    until(lambda: received(rig, Invalidate) or released(rig), "a message from the supervisor")
    before = scenario.traffic.wait_sent()
    assert not [number for number in scenario.traffic.seen if last < number <= before]
    if received(rig, Invalidate):
        answer(rig, Invalidate, Invalidated(SESSION))
        scenario.assert_unplugged()
    else:
        scenario.assert_blocked_after(last)


def released(rig: Rig) -> bool:
    """Return whether the supervisor has reported the guest as recovered. By then it has unplugged what it may."""
    return any(message.guest is GuestCondition.RUNNING for message in received(rig, EngineLost))


@pytest.mark.slow
@pytest.mark.parametrize("point", ["output.unplug-recorded", "output.passing", "output.cleared", "output.closed"])
def test_interrupted_unplug_is_completed_by_supervisor(scenario: Scenario, point: str) -> None:
    """The secondary has invalidated its replica, and the engine unplugs the output."""
    for _ in range(ROUNDS):
        engine = scenario.host.engine(faults=f"{point}=kill")
        scenario.call(engine, f"output {VIF}")
        scenario.call(engine, "plug")
        scenario.host.send(engine, "unplug")
        engine.wait(TIMEOUT)
        scenario.assert_unplugged()


def test_supervisor_killed_during_unplug_is_completed_by_recover(scenario: Scenario) -> None:
    engine = scenario.host.engine(faults="output.orphan-cleared=kill")  # only the supervisor reaches this failpoint
    scenario.call(engine, f"output {VIF}")
    engine.kill()
    scenario.wait_supervisor_exit()
    assert len(output_state.read_all(scenario.host.run_dir)) == 1
    with engine_state.DomainLock(scenario.host.run_dir, DOMID):
        assert (
            unplug.unplug_if_allowed(scenario.host.run_dir, DOMID, scenario.host.domain)
            is unplug.UnplugResult.UNPLUGGED
        )
    scenario.assert_unplugged()
