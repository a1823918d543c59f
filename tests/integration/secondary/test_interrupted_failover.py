"""A secondary that dies at each step of an activation of a Xen guest, and what its next life does.

Whatever that is: the guest runs at most once, and never silently nowhere.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.demo.ports import free_port
from checkpointd.ha.ownership import Side
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.machine import SecondaryState
from checkpointd.wire import messages as m
from checkpointd.wire.keys import loopback_pair
from checkpointd.wire.sockets import new_context
from tests.support import ROOT
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.fakes.xl import FakeDomains, install
from tests.support.fakes.xl_guest import INFO, STATIC, UUID, tail
from tests.support.processes import TIMEOUT, until
from tests.support.rigs import xen_secondary
from tests.support.rigs.secondary import LIMIT_S, Engine
from tests.support.rigs.xen_secondary import XenStandby

EPOCH = 2  # the last acked one


class Scene:
    """A fake host, and the old guest's engine."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.xen: FakeDomains = install(folder)
        self.context = new_context()
        self.keys = loopback_pair(folder / "keys")[0]
        control, bulk = free_port(), free_port()
        self.ports = control, bulk

    def engine(self, session: int, **more: Any) -> Engine:
        more = {"info": INFO, **more}
        return Engine(self.context, self.keys, self.ports, session=session, static=STATIC, tail=tail(EPOCH), **more)

    def protect_and_die(self, point: str) -> None:
        """A secondary takes two epochs; its primary falls silent; it is killed at `point` of the activation."""
        with self.process(point) as life:
            engine = self.engine(7)
            try:
                engine.protect(1)
                engine.protect(EPOCH, fill=3)
            finally:
                engine.close()
            assert life.wait(TIMEOUT) == -signal.SIGKILL

    @contextmanager
    def process(self, point: str) -> Iterator[subprocess.Popen[bytes]]:
        command = (sys.executable, xen_secondary.__file__, str(self.folder), *map(str, self.ports))
        environment = {**os.environ, "CHECKPOINTD_FAULTS": f"{point}=kill", "PYTHONPATH": str(ROOT)}
        with subprocess.Popen(command, env=environment) as life:
            try:
                yield life
            finally:
                life.kill()

    @contextmanager
    def next_life(self) -> Iterator[XenStandby]:
        life = XenStandby(self.folder, *self.ports)
        thread = threading.Thread(target=life.service.run)
        thread.start()
        try:
            yield life
        finally:
            life.service.stop()
            thread.join(LIMIT_S)
            assert not thread.is_alive(), "what is left to the next life must hold up no end"
            life.close()

    def fences(self) -> int:
        path = self.folder / "fenced"
        return len(path.read_text().splitlines()) if path.exists() else 0

    @property
    def pauses(self) -> int | None:
        """How often the domain is paused; None: there is no domain."""
        domain = self.xen.get(UUID)
        return None if domain is None else int(domain["pauses"])


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    scene = Scene(tmp_path)
    yield scene
    scene.context.term()


def told(life: XenStandby, state: SecondaryState) -> dict[str, Any]:
    """The guest's status once it is in this state and an alarm was raised."""

    def domain() -> dict[str, Any]:
        return next((d for d in life.service.status()["domains"] if d["uuid"] == UUID), {})

    until(lambda: domain().get("state") == state and domain()["alarm"], f"state {state}")
    return domain()


def test_the_domain_that_a_dead_secondary_had_prepared_is_no_copy_of_the_guest(scene: Scene) -> None:
    """Xl gives the paused domain the guest's own name as soon as the dead secondary's pipe ends. The next secondary
    takes the guest in.
    """
    with scene.process("none") as life:
        engine = scene.engine(7)
        try:
            engine.protect(1)
            until(lambda: (scene.xen.get(UUID) or {}).get("epochs"), "xl has not taken in an epoch")
            life.kill()
        finally:
            engine.close()
    until(lambda: (scene.xen.get(UUID) or {}).get("name") == INFO.name, "xl has not finished it")
    assert scene.pauses == 1
    with scene.next_life():
        back = scene.engine(8)
        try:
            back.wait(m.HelloAck)
            back.protect(5)
            assert back.control.send(m.Invalidate("stopped"))
            back.wait(m.Invalidated)
        finally:
            back.close()


@pytest.mark.parametrize("point", ["secondary.fencing", "secondary.after-fence", "secondary.fence-recorded"])
def test_a_fence_without_a_term_is_told_and_a_primary_that_is_back_begins_anew(scene: Scene, point: str) -> None:
    scene.protect_and_die(point)
    assert scene.fences() == (point != "secondary.fencing")
    record = OwnershipStore(scene.folder).load(UUID)
    assert (record.owner, record.promoted) == (Side.PEER, False)
    with scene.next_life() as life:
        domain = told(life, SecondaryState.FAILOVER_INTERRUPTED)
        assert f"Epoch {EPOCH}" in domain["reason"]
        assert "Start the guest on 127.0.0.1" in domain["alarm"]
        (why,) = life.service.not_ready()
        assert why == f"guest ({UUID}): failover-interrupted: {domain['reason']}"
        assert domain["reason_code"] == "failover-interrupted"
        assert scene.pauses != 0
        back = scene.engine(8)
        try:
            back.wait(m.HelloAck)
            assert life.service.status()["domains"][0]["state"] == SecondaryState.SYNCING
            back.protect(5)
            until(lambda: not life.service.not_ready(), "ready")
            assert back.control.send(m.Invalidate("stopped"))  # else its silence would be that of a lost host
            back.wait(m.Invalidated)
        finally:
            back.close()
            assert scene.fences() == (point != "secondary.fencing")
    with scene.next_life() as life:
        assert life.service.status()["domains"] == [], "it is over"


@pytest.mark.parametrize("point", ["secondary.after-term", "secondary.before-start"])
def test_what_may_not_be_the_last_acked_epoch_is_told_and_does_not_run(scene: Scene, point: str) -> None:
    scene.protect_and_die(point)
    with scene.next_life() as life:
        told(life, SecondaryState.FAILED)
        (why,) = life.service.not_ready()
        assert "nobody runs guest" in why
        assert scene.pauses in (None, 1)
        refused_as(scene, "term")
        assert scene.fences() == 1


def test_with_its_image_on_disk_the_guest_is_built_anew(scene: Scene) -> None:
    """The domain that xl had begun is destroyed: it may lack the last acked epoch, which the image certainly has."""
    (scene.folder / "images").mkdir()
    scene.protect_and_die("secondary.before-start")
    before = scene.xen.get(UUID)
    with scene.next_life() as life:
        told(life, SecondaryState.ACTIVE)
        after = scene.xen.the(UUID)
        assert before is None or after["xl"] != before["xl"]
        assert scene.pauses == 0
        pages = scene.xen.pages(UUID)
        assert {pfn: page[0] for pfn, page in pages.items()} == {1: 3, 2: 3}
        refused_as(scene, "term")
        assert scene.fences() == 1
        until(lambda: not list((scene.folder / "images").iterdir()), "the image is let go")
        until(lambda: OwnershipStore(scene.folder).load(UUID).failover is None, "forgotten")


DISK = bytes(1 << 20)


@pytest.mark.parametrize("point", ["disk.before-open", "disk.after-open", "xl.sealed"])
@pytest.mark.parametrize("image", [True, False])
def test_memory_and_disk_of_a_guest_that_is_built_anew_are_of_one_epoch(scene: Scene, point: str, image: bool) -> None:
    if image:
        (scene.folder / "images").mkdir()
    (scene.folder / "xvda").write_bytes(DISK)
    with scene.process(point) as life:
        engine = scene.engine(7, info=replace(INFO, disks={"xvda": len(DISK)}))
        try:
            engine.wait(m.HelloAck)
            engine.send(engine.frames(1, {1: 1}, writes=zeroed(0, 0, len(DISK))))
            engine.wait(m.Committed)
            engine.send(engine.frames(EPOCH, {1: 3}, writes=written(0, 0, b"x" * 512, 2)))
            engine.wait(m.Committed, EPOCH)
        finally:
            engine.close()
        assert life.wait(TIMEOUT) == -signal.SIGKILL
    runs = image or point == "xl.sealed"
    with scene.next_life() as next_life:
        domain = told(next_life, SecondaryState.ACTIVE if runs else SecondaryState.FAILED)
        assert (scene.folder / "xvda").read_bytes()[:512] == b"x" * 512
        if runs:
            assert {pfn: page[0] for pfn, page in scene.xen.pages(UUID).items()} == {1: 3}
        else:
            assert domain["disks"]["epoch"] == EPOCH


@pytest.mark.parametrize("point", ["xl.incoming-removed", "xl.after-release", "secondary.after-start"])
def test_a_guest_that_was_let_go_and_is_gone_is_not_built_a_second_time(scene: Scene, point: str) -> None:
    """The guest has run here, and ended or moved since. If it were built again from its image, there might be two."""
    (scene.folder / "images").mkdir()
    scene.protect_and_die(point)
    gone = scene.xen.find(UUID)
    assert gone is not None
    scene.xen.destroy(gone.domid, LIMIT_S)
    with scene.next_life() as life:
        domain = told(life, SecondaryState.FAILED)
        assert "has since terminated or migrated" in domain["reason"]
        assert scene.xen.get(UUID) is None
        assert life.service.not_ready()


def test_an_image_goes_when_the_next_life_finds_its_guest(scene: Scene) -> None:
    (scene.folder / "images").mkdir()
    scene.protect_and_die("xl.after-release")
    assert list((scene.folder / "images").iterdir())
    with scene.next_life() as life:
        told(life, SecondaryState.ACTIVE)
        until(lambda: not list((scene.folder / "images").iterdir()), "the image is let go")


@pytest.mark.parametrize(
    "point",
    [
        "xl.sealed",
        "xl.finished",
        "xl.before-release",
        "xl.incoming-removed",
        "xl.after-release",
        "secondary.after-start",
    ],
)
def test_the_whole_last_acked_epoch_runs_in_the_next_life(scene: Scene, point: str) -> None:
    scene.protect_and_die(point)
    with scene.next_life() as life:
        domain = told(life, SecondaryState.ACTIVE)
        assert domain["term"] == 2
        assert life.service.not_ready() == []
        assert scene.pauses == 0
        pages = scene.xen.pages(UUID)
        assert {pfn: page[0] for pfn, page in pages.items()} == {1: 3, 2: 3}
        refused_as(scene, "term")
        assert scene.fences() == 1
    with scene.next_life() as life:
        (domain,) = life.service.status()["domains"]
        assert (domain["state"], domain["alarm"]) == (SecondaryState.ACTIVE, None)
    assert scene.pauses == 0


def test_two_lives_that_die_are_followed_by_one_that_finishes(scene: Scene) -> None:
    scene.protect_and_die("xl.sealed")
    with scene.process("xl.incoming-removed") as life:
        assert life.wait(TIMEOUT) == -signal.SIGKILL
    with scene.next_life() as last:
        told(last, SecondaryState.ACTIVE)
        assert scene.pauses == 0


def refused_as(scene: Scene, code: str) -> None:
    """The old primary, should it come back."""
    back = scene.engine(7, resume=True)
    try:
        assert back.wait(m.Refused).code == code
        assert not any(isinstance(got, m.HelloAck) for got in back.got)
    finally:
        back.close()
