"""A secondary that is killed at each step of a Xen guest's failover, and the process that follows it.

In every case the guest runs at most once, and an alarm is raised if it does not run.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.ha.ownership import Copy
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util import codec
from checkpointd.util.spawn import module_command
from checkpointd.wire import messages as m
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import new_context
from deploy.demos.ports import free_port
from tests.support import ROOT
from tests.support.examples.status import problem_text
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.fakes.xl import FakeDomains, install
from tests.support.fakes.xl_guest import INFO, STATIC, UUID, tail
from tests.support.harness.clock import SkippingClock, long_timeouts
from tests.support.harness.processes import TIMEOUT, stop_process, until
from tests.support.rigs import xen_secondary
from tests.support.rigs.secondary import LIMIT_S, ScriptedEngine
from tests.support.rigs.xen_secondary import XenSecondary

EPOCH = 2  # the last acked one


class Scene:
    """A fake host, and the old guest's engine."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.xen: FakeDomains = install(folder)
        self.context = new_context()
        self.keys = KeyStore(folder / "keys")
        control, bulk = free_port(), free_port()
        self.ports = control, bulk

    def engine(self, session: int, **more: Any) -> ScriptedEngine:
        more = {"info": INFO, **more}
        return ScriptedEngine(
            self.context, self.keys, self.ports, session=session, static=STATIC, tail=tail(EPOCH), **more
        )

    def fail_over_and_die(self, secondary: subprocess.Popen[bytes]) -> None:
        """Expire the heartbeat timeout, and wait until the secondary is killed at its failpoint."""
        SkippingClock.of_process(self.folder, secondary.pid).expire(secondary.poll, "the failpoint")
        assert secondary.returncode == -signal.SIGKILL

    def protect_and_die(self, point: str) -> None:
        """Replicate two epochs, disconnect the primary, and kill the secondary at the failpoint `point`."""
        with self.process(point) as secondary:
            engine = self.engine(7)
            try:
                engine.protect(1)
                engine.protect(EPOCH, fill=3)
            finally:
                engine.close()
            self.fail_over_and_die(secondary)

    @contextmanager
    def process(self, point: str) -> Iterator[subprocess.Popen[bytes]]:
        command = module_command(xen_secondary.__name__, str(self.folder), *map(str, self.ports))
        environment = {**os.environ, "CHECKPOINTD_FAULTS": f"{point}=kill", "PYTHONPATH": str(ROOT)}
        with subprocess.Popen(command, env=environment) as secondary:
            try:
                yield secondary
            finally:
                secondary.kill()

    @contextmanager
    def restarted(self) -> Iterator[XenSecondary]:
        secondary = XenSecondary(self.folder, *self.ports)
        thread = threading.Thread(target=secondary.service.run)
        thread.start()
        try:
            yield secondary
        finally:
            secondary.service.stop()
            thread.join(LIMIT_S)
            assert not thread.is_alive(), "an interrupted failover must not delay the exit"
            secondary.close()

    def fences(self) -> int:
        path = self.folder / "fenced"
        return len(path.read_text().splitlines()) if path.exists() else 0

    @property
    def pauses(self) -> int | None:
        """The domain's pause count; None: there is no domain."""
        domain = self.xen.get(UUID)
        return None if domain is None else int(domain["pauses"])


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    scene = Scene(tmp_path)
    with long_timeouts():
        yield scene
    scene.context.term()


def wait_alarm(secondary: XenSecondary, state: SecondaryState) -> dict[str, Any]:
    """The guest's status once it is in this state and an alarm was raised."""

    def domain() -> dict[str, Any]:
        return next((codec.encode(d) for d in secondary.service.status().domains if d.uuid == UUID), {})

    until(lambda: domain().get("state") == state and domain()["alarm"], f"state {state}")
    return domain()


@pytest.mark.slow
def test_prepared_domain_of_dead_secondary_is_not_a_clone(scene: Scene) -> None:
    """The paused domain remains if xl is killed too. The next secondary still accepts the guest."""
    with scene.process("none") as secondary:
        engine = scene.engine(7)
        try:
            engine.protect(1)
            stop_process(secondary.pid)
            os.kill(scene.xen.the(UUID)["xl"], signal.SIGKILL)
            secondary.kill()
        finally:
            engine.close()
    assert scene.pauses == 1
    with scene.restarted():
        back = scene.engine(8)
        try:
            back.wait(m.HelloAck)
            back.protect(5)
            assert back.control.send(m.Invalidate("stopped"))
            back.wait(m.Invalidated)
        finally:
            back.close()


@pytest.mark.slow
@pytest.mark.parametrize("point", ["secondary.fencing", "secondary.after-fence", "secondary.fence-recorded"])
def test_crash_before_term_is_reported_and_primary_resyncs(scene: Scene, point: str) -> None:
    scene.protect_and_die(point)
    assert scene.fences() == (point != "secondary.fencing")
    record = OwnershipStore(scene.folder).load(UUID)
    assert (record.copy, record.promoted) == (Copy.STALE, False)
    with scene.restarted() as secondary:
        domain = wait_alarm(secondary, SecondaryState.FAILOVER_INTERRUPTED)
        assert f"Epoch {EPOCH}" in problem_text(domain["reason"])
        assert "Start the guest on 127.0.0.1" in problem_text(domain["alarm"])
        (why,) = secondary.service.not_ready()
        assert why == f"guest ({UUID}): failover-interrupted: {problem_text(domain['reason'])}"
        assert domain["reason"]["code"] == "failover-interrupted"
        assert scene.pauses != 0
        back = scene.engine(8)
        try:
            back.wait(m.HelloAck)
            wait_alarm(secondary, SecondaryState.SYNCING)
            back.protect(5)
            until(lambda: not secondary.service.not_ready(), "ready")
            assert back.control.send(m.Invalidate("stopped"))  # otherwise closing the engine would cause a failover
            back.wait(m.Invalidated)
        finally:
            back.close()
            assert scene.fences() == (point != "secondary.fencing")
    with scene.restarted() as secondary:
        assert secondary.service.status().domains == (), "it is over"


@pytest.mark.representative
@pytest.mark.parametrize("point", ["secondary.after-claim", "secondary.after-term", "secondary.before-start"])
def test_crash_with_uncertain_epoch_is_reported_and_guest_does_not_run(scene: Scene, point: str) -> None:
    scene.protect_and_die(point)
    with scene.restarted() as secondary:
        wait_alarm(secondary, SecondaryState.FAILED)
        (why,) = secondary.service.not_ready()
        assert "guest is not running" in why
        assert scene.pauses in (None, 1)
        refused_as(scene, "term")
        assert scene.fences() == 1


DISK = bytes(1 << 20)


@pytest.mark.slow
@pytest.mark.parametrize("point", ["disk.before-open", "disk.after-open", "xl.stream-ended"])
def test_rebuilt_guest_memory_and_disk_are_of_same_epoch(scene: Scene, point: str) -> None:
    (scene.folder / "xvda").write_bytes(DISK)
    ownership_overrides.assign(OwnershipStore(scene.folder), UUID, scene.folder / "xvda")
    with scene.process(point) as secondary:
        engine = scene.engine(7, info=replace(INFO, disks={"xvda": len(DISK)}))
        try:
            engine.wait(m.HelloAck)
            engine.send(engine.frames(1, {1: 1}, writes=zeroed(0, 0, len(DISK))))
            engine.wait_committed()
            engine.send(engine.frames(EPOCH, {1: 3}, writes=written(0, 0, b"x" * 512, 2)))
            engine.wait_committed(EPOCH)
        finally:
            engine.close()
        scene.fail_over_and_die(secondary)
    runs = point == "xl.stream-ended"
    with scene.restarted() as restarted:
        domain = wait_alarm(restarted, SecondaryState.ACTIVE if runs else SecondaryState.FAILED)
        assert (scene.folder / "xvda").read_bytes()[:512] == b"x" * 512
        if runs:
            assert {pfn: page[0] for pfn, page in scene.xen.pages(UUID).items()} == {1: 3}
        else:
            assert domain["disks"]["epoch"] == EPOCH


@pytest.mark.slow
@pytest.mark.parametrize("point", ["xl.incoming-removed", "xl.after-unpause", "secondary.after-start"])
def test_crash_after_start_guest_gone_is_not_rebuilt(scene: Scene, point: str) -> None:
    """The guest has run here, and has since ended or migrated."""
    scene.protect_and_die(point)
    gone = scene.xen.find(UUID)
    assert gone is not None
    scene.xen.destroy(gone.domid, LIMIT_S)
    with scene.restarted() as secondary:
        domain = wait_alarm(secondary, SecondaryState.FAILED)
        assert "has since terminated or migrated" in problem_text(domain["reason"])
        assert scene.xen.get(UUID) is None
        assert secondary.service.not_ready()


@pytest.mark.representative
@pytest.mark.parametrize(
    "point",
    [
        "xl.stream-ended",
        "xl.finished",
        "xl.before-unpause",
        "xl.incoming-removed",
        "xl.after-unpause",
        "secondary.after-start",
    ],
)
def test_crash_with_complete_epoch_next_process_runs_guest(scene: Scene, point: str) -> None:
    scene.protect_and_die(point)
    with scene.restarted() as secondary:
        domain = wait_alarm(secondary, SecondaryState.ACTIVE)
        assert domain["term"] == 2
        assert secondary.service.not_ready() == []
        assert scene.pauses == 0
        pages = scene.xen.pages(UUID)
        assert {pfn: page[0] for pfn, page in pages.items()} == {1: 3, 2: 3}
        refused_as(scene, "term")
        assert scene.fences() == 1
    with scene.restarted() as secondary:
        (status,) = secondary.service.status().domains
        assert (status.state, status.alarm) == (SecondaryState.ACTIVE, None)
    assert scene.pauses == 0


@pytest.mark.slow
def test_two_crashes_third_process_completes_failover(scene: Scene) -> None:
    scene.protect_and_die("xl.stream-ended")
    with scene.process("xl.incoming-removed") as secondary:
        assert secondary.wait(TIMEOUT) == -signal.SIGKILL
    with scene.restarted() as last:
        wait_alarm(last, SecondaryState.ACTIVE)
        assert scene.pauses == 0


def refused_as(scene: Scene, code: str) -> None:
    """Check that the returning old primary is refused with `code`."""
    back = scene.engine(7, resume=True)
    try:
        assert back.wait(m.Refused).code == code
        assert not any(isinstance(got, m.HelloAck) for got in back.got)
    finally:
        back.close()
