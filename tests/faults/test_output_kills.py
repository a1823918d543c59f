"""Engines that are killed while their guest sends: nothing leaves early, and the watcher opens what may be opened.

The interfaces are real, the domain is made of files (file_domain.py), and the guest sends numbered frames all the time.
CHECKPOINTD_CAMPAIGN_EACH says how many engines die at each step (default 2).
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

from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery import unplug
from checkpointd.net import state as notes
from checkpointd.net import tc
from checkpointd.wire.messages import EngineLost, GuestCondition, Invalidate, Invalidated
from tests.support.fakes.file_domain import DOMID, UUID
from tests.support.processes import TIMEOUT, until
from tests.support.rigs.network import Network, frame, next_text
from tests.support.rigs.wire import SESSION, Rig, answer, received, wire_rig
from tests.support.rigs.xen_primary import Side, side_in

VIF = "vif1.0"
EVERY = 0.001  # s between two frames
ROUNDS = int(os.environ.get("CHECKPOINTD_CAMPAIGN_EACH", "2"))

pytestmark = pytest.mark.slow


class Traffic:
    """A guest that sends numbered frames without end, and a client that notes which of them arrive."""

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
        while not self._stop.wait(EVERY):
            self._guest.send(frame(b"%d" % (self.sent + 1)))
            self.sent += 1

    def _receive(self) -> None:
        while not self._stop.is_set():
            with suppress(TimeoutError):
                self.seen.append(int(next_text(self._client)))

    @property
    def begun(self) -> int:
        """The last frame that may have left the guest already. Each later one is sent from now on."""
        return self.sent + 1

    def flows(self) -> None:
        """Wait until a frame arrives that is sent from now on."""
        now = self.begun
        until(lambda: self.seen[-1] > now, "a frame of the guest's")

    def is_alive(self, frames: int = 50) -> int:
        """Wait until the guest has sent so many more. Returns the number of the last one."""
        last = self.begun + frames
        until(lambda: self.sent > last, "the guest sends")
        return last

    def close(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._guest.close()
        self._client.close()


class Place:
    """A host with a guest that sends, and engines that are killed there."""

    def __init__(self, side: Side, traffic: Traffic) -> None:
        self.side, self.traffic = side, traffic

    def ask(self, engine: subprocess.Popen[str], order: str) -> str:
        self.side.order(engine, order)
        return self.side.says(engine)

    def watcher_ends(self) -> None:
        until(lambda: self.side.gone(self.side.watchers[-1]), "end of the watcher")

    def opened(self) -> None:
        """The guest's frames arrive again, and nothing of the engine is left."""
        self.traffic.flows()
        self.watcher_ends()
        index = tc.index_of(VIF)
        assert index is not None
        assert not tc.has_qdisc(index)
        assert notes.read_all(self.side.run_dir) == []

    def shut_since(self, last: int) -> None:
        """No frame after `last` has arrived, or arrives until an operator opens the output."""
        before = self.traffic.is_alive()
        unplug.force_unplug(self.side.run_dir, DOMID, UUID)
        self.traffic.flows()
        early = [number for number in self.traffic.seen if last < number <= before]
        assert early == []


@pytest.fixture
def net(net: Network) -> Network:
    """The guest sends nothing but what the test does."""
    net.guest.silence()
    return net


@pytest.fixture
def rig(net: Network, tmp_path: Path) -> Iterator[Rig]:
    """A secondary that can be reached from dom0."""
    with wire_rig(tmp_path / "keys") as made:
        yield made


@pytest.fixture
def place(net: Network, tmp_path: Path) -> Iterator[Place]:
    with side_in(tmp_path) as side:
        traffic = Traffic(net)
        try:
            yield Place(side, traffic)
        finally:
            traffic.close()


@pytest.mark.parametrize("point", ["output.recorded", "output.tap", "output.redirected"])
def test_an_engine_that_dies_as_it_begins_leaves_the_output_open(place: Place, point: str) -> None:
    for _ in range(ROUNDS):
        engine = place.side.engine(faults=f"{point}=kill")
        place.side.order(engine, f"output {VIF}")
        engine.wait(TIMEOUT)
        place.opened()


def test_an_engine_that_dies_in_its_first_copy_does_too(place: Place) -> None:
    for _ in range(ROUNDS):
        engine = place.side.engine()
        place.ask(engine, f"output {VIF}")
        place.traffic.flows()
        engine.kill()
        place.opened()


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_what_no_standby_has_acked_never_leaves_a_guest_whose_engine_dies(place: Place, seed: int) -> None:
    dice = random.Random(seed)
    engine = place.side.engine()
    place.ask(engine, f"output {VIF}")
    place.ask(engine, "hold")
    last = place.traffic.begun
    closed: list[tuple[str, int]] = []  # epochs that are not released, each with the last frame that may be in it
    for _ in range(dice.randrange(20)):
        place.traffic.is_alive(dice.randrange(10))
        if closed and dice.random() < 0.5:
            epoch, last = closed.pop(0)
            place.side.order(engine, f"release {epoch}")
            if dice.random() < 0.2:
                break  # it may die before it releases anything, or after a part
            place.side.says(engine)
        else:
            closed.append((place.ask(engine, "close"), place.traffic.begun))
    engine.kill()
    place.watcher_ends()
    place.shut_since(last)


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_output_is_shut_until_the_secondary_has_retired_its_replica(rig: Rig, place: Place, seed: int) -> None:
    """The engine ends while its secondary says nothing, or is killed as it ends, before its watcher hears of that."""
    engine = place.side.engine()
    place.side.introduce(engine, rig)
    place.ask(engine, f"output {VIF}")
    place.ask(engine, "hold")
    last = place.traffic.begun
    place.side.order(engine, "bye retire")
    if seed % 2:
        place.traffic.is_alive(random.Random(seed).randrange(10))
    else:
        assert place.side.says(engine) == "bye"
    engine.kill()
    until(lambda: received(rig, Invalidate) or released(rig), "a word of the watcher")
    before = place.traffic.is_alive()
    assert not [number for number in place.traffic.seen if last < number <= before]
    if received(rig, Invalidate):
        answer(rig, Invalidate, Invalidated(SESSION))
        place.opened()
    else:
        place.shut_since(last)


def released(rig: Rig) -> bool:
    """Whether the watcher has said that all is undone. By then it has opened what may be opened."""
    return any(word.guest is GuestCondition.RELEASED for word in received(rig, EngineLost))


@pytest.mark.parametrize("point", ["output.unplug-recorded", "output.passing", "output.cleared", "output.closed"])
def test_an_opening_that_is_interrupted_is_finished(place: Place, point: str) -> None:
    """The secondary has retired its replica, and the engine opens the output."""
    for _ in range(ROUNDS):
        engine = place.side.engine(faults=f"{point}=kill")
        place.ask(engine, f"output {VIF}")
        place.ask(engine, "hold")
        place.side.order(engine, "open")
        engine.wait(TIMEOUT)
        place.opened()


def test_what_a_watcher_dies_of_is_finished_by_release(place: Place) -> None:
    engine = place.side.engine(faults="output.orphan-cleared=kill")  # which only the watcher passes
    place.ask(engine, f"output {VIF}")
    engine.kill()
    place.watcher_ends()
    assert len(notes.read_all(place.side.run_dir)) == 1
    with states.DomainLock(place.side.run_dir, DOMID):
        assert unplug.unplug_if_allowed(place.side.run_dir, DOMID, place.side.domain) == unplug.OPENED
    place.opened()
