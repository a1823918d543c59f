"""The watcher beside real engine processes that are killed and stopped, on a domain made of files (file_domain.py)."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from checkpointd.ha import start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery.machine import Released
from checkpointd.hypervisor.xen.recovery.supervisor import TICK, Supervisor
from checkpointd.net import state as notes
from checkpointd.net.state import OutputState
from checkpointd.util.errors import OwnershipError
from checkpointd.util.proc import ProcessWatch, identify
from checkpointd.wire.messages import (
    End,
    EngineLost,
    EngineLostAck,
    GuestCondition,
    Invalidate,
    Invalidated,
    Message,
    Refused,
)
from tests.support.fakes.file_domain import DOMID, SERVER, UUID
from tests.support.processes import TIMEOUT, delayed_exit, until
from tests.support.rigs.wire import SESSION, Rig, answer, received, wire_rig
from tests.support.rigs.xen_primary import Side

NOBODY: Any = None  # dials the secondary


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    with wire_rig(tmp_path / "keys") as made:
        yield made


def hold_output(side: Side, engine: subprocess.Popen[str], *, may_unplug: bool) -> Path:
    """Leave the note of an engine that holds the output of a guest without interfaces. It goes as the output opens."""
    path = notes.path_of(side.run_dir, DOMID)
    notes.store(path, OutputState(identify(engine.pid), UUID, "shop", DOMID, may_unplug=may_unplug))
    return path


@pytest.mark.parametrize("whom", ["engine", "its process group"])
def test_a_killed_engines_guest_runs_again_within_a_second(side: Side, whom: str) -> None:
    engine = side.engine()
    began = time.monotonic()
    if whom == "engine":
        engine.kill()
    else:
        os.killpg(engine.pid, signal.SIGKILL)
    until(side.released, "release")
    assert time.monotonic() - began < 5.0  # a few ms on a machine that has them
    assert not side.domain.has("paused")
    until(lambda: states.load(side.run_dir, DOMID) is None, "removal of the state")


def test_a_guest_does_not_wait_until_its_killed_engine_is_unmapped(side: Side) -> None:
    engine = side.engine()
    identity = identify(engine.pid)
    with delayed_exit(engine.pid):
        engine.kill()
        until(side.released, "release")
        with closing(ProcessWatch(identity)) as watch:
            assert watch.gone(0) is False


def test_a_terminal_that_takes_no_more_does_not_keep_the_guest_suspended(side: Side) -> None:
    """Ctrl-S, or a full pipe: the watcher has the engine's standard error."""
    reader, writer = os.pipe2(os.O_CLOEXEC)
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(1 << 16))
    os.set_blocking(writer, True)
    try:
        engine = side.engine(stderr=writer)
        os.kill(engine.pid, signal.SIGKILL)
        until(side.released, "the guest")
        until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    finally:
        os.close(writer)
        os.close(reader)


def test_a_terminal_that_hangs_up_takes_the_engine_and_not_the_watcher(side: Side) -> None:
    engine = side.engine()
    os.kill(side.watchers[0], signal.SIGHUP)
    os.kill(side.watchers[0], signal.SIGINT)
    os.killpg(engine.pid, signal.SIGHUP)
    until(side.released, "release")


def test_a_stopped_engine_is_killed_after_its_limit(side: Side) -> None:
    engine = side.engine(limit=2 * TICK)
    engine.send_signal(signal.SIGSTOP)
    until(side.released, "release")
    assert engine.wait(TIMEOUT) == -signal.SIGKILL


def test_an_engine_that_says_bye_leaves_its_guest_as_it_wants(side: Side) -> None:
    engine = side.engine()
    side.order(engine, "bye")
    assert engine.wait(TIMEOUT) == 0
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert side.domain.has("suspended")


def test_an_engine_that_ends_by_a_fault_is_told_of(rig: Rig, side: Side) -> None:
    """The engine has detached, so nothing is left to undo. But the secondary would fence a host that is silent."""
    engine = side.engine(known_to=rig)
    side.order(engine, "fail")
    until(lambda: len(received(rig, EngineLost)) >= 2, "words of the watcher while the engine detaches")
    assert received(rig, EngineLost)[-1] == EngineLost(UUID, GuestCondition.STRANDED, f"engine {engine.pid} died")
    assert side.domain.has("suspended"), "nothing is undone before it is gone"
    side.order(engine, "end")
    assert engine.wait(TIMEOUT) in (0, -signal.SIGKILL)  # killed, if this took longer than it has
    heard = len(received(rig, EngineLost))
    until(lambda: len(received(rig, EngineLost)) > heard, "words of the watcher afterwards")


def test_an_engine_that_takes_its_time_to_go_is_told_of(rig: Rig, side: Side) -> None:
    """Killed, it is silent at once, and its pipe stays open until the kernel has unmapped the guest."""
    engine = side.engine(known_to=rig)
    side.order(engine, "linger")
    until(lambda: len(received(rig, EngineLost)) >= 2, "words of the watcher")
    assert received(rig, EngineLost)[0] == EngineLost(UUID, GuestCondition.STRANDED, f"engine {engine.pid} died")
    engine.kill()
    until(side.released, "release")


def test_a_last_word_is_said_until_it_is_answered(rig: Rig, side: Side) -> None:
    """The guest was migrated away while the secondary was not there to hear of it."""
    engine = side.engine(known_to=rig)
    side.order(engine, "bye moved")
    assert side.says(engine) == "bye"
    until(lambda: len(received(rig, End)) >= 2, "words of the watcher")
    assert received(rig, End)[-1] == End(EndReason.MOVED)
    assert side.domain.has("suspended"), "it is somebody else's"
    answer(rig, End, Invalidated(SESSION))
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")


@pytest.mark.parametrize(("order", "word"), [("bye moved", End), ("bye retire", Invalidate)])
def test_a_last_word_that_is_refused_pauses_a_guest_that_is_here(
    rig: Rig, side: Side, order: str, word: type[Message]
) -> None:
    answer(rig, word, Refused(SESSION, 2, "active", "it runs here"))
    engine = side.engine(known_to=rig)
    side.order(engine, order)
    assert side.says(engine) == "bye"
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert side.domain.has("paused") == (word is Invalidate)


def test_a_last_word_ends_once_the_guest_is_protected_anew(rig: Rig, side: Side) -> None:
    """The guest may be protected by the same process, which follows a reboot, and as another domain."""
    engine = side.engine(known_to=rig)
    side.order(engine, "bye reboot")
    assert side.says(engine) == "bye"
    until(lambda: bool(received(rig, End)), "a word of the watcher")
    states.store(side.run_dir, states.EngineState(UUID, DOMID + 1, identify(engine.pid)))
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")


@pytest.mark.parametrize("may_unplug", [True, False])
def test_the_output_of_a_dead_engines_guest_opens_only_if_no_standby_had_a_replica(
    side: Side, may_unplug: bool
) -> None:
    engine = side.engine()
    note = hold_output(side, engine, may_unplug=may_unplug)
    engine.kill()
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert side.released()
    assert note.exists() != may_unplug


def test_output_opens_once_the_engines_last_word_is_answered(rig: Rig, side: Side) -> None:
    engine = side.engine(known_to=rig)
    note = hold_output(side, engine, may_unplug=False)
    side.order(engine, "bye retire")
    assert side.says(engine) == "bye"
    until(lambda: len(received(rig, Invalidate)) >= 2, "words of the watcher")
    assert note.exists()
    with states.DomainLock(side.run_dir, DOMID):  # somebody else looks after the guest
        answer(rig, Invalidate, Invalidated(SESSION))
        heard = len(received(rig, Invalidate))
        until(lambda: len(received(rig, Invalidate)) > heard, "an answer")
        assert note.exists()
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert not note.exists()


def test_a_watcher_that_dies_is_replaced(side: Side) -> None:
    engine = side.engine()
    os.kill(side.watchers[0], signal.SIGKILL)

    def others() -> list[int]:
        tasks = Path(f"/proc/{engine.pid}/task").iterdir()
        children = " ".join((task / "children").read_text("ascii") for task in tasks)
        return [int(pid) for pid in children.split() if int(pid) != side.watchers[0]]

    until(lambda: bool(others()), "another watcher")
    side.watchers += others()
    # It may be at any point of its beginning: that takes longer than its engine lives.
    engine.kill()
    until(side.released, "release")


def test_the_secondary_hears_of_it_until_a_new_engine_has_begun(rig: Rig, side: Side) -> None:
    answer(rig, EngineLost, EngineLostAck(SESSION))
    engine = side.engine(known_to=rig)
    engine.kill()
    until(lambda: len(received(rig, EngineLost)) >= 3, "words of the watcher")
    word = received(rig, EngineLost)[-1]
    assert word == EngineLost(UUID, GuestCondition.RELEASED, word.detail)
    assert f"engine {engine.pid} died, destroyed ioreq server {SERVER}" in word.detail
    assert "resumed the guest" in word.detail

    side.engine()
    heard = len(received(rig, EngineLost))
    until(lambda: len(received(rig, EngineLost)) >= heard + 3, "words until the new engine's HELLO")
    assert side.domain.has("suspended"), "the old watcher has touched a new engine's guest"
    rig.secondary.server._on_control = rig.secondary.on_control  # its session is over: dropped
    until(lambda: side.gone(side.watchers[0]), "end of the old watcher")
    assert side.domain.has("suspended")


def test_a_watcher_that_comes_late_leaves_the_next_engines_work_alone(side: Side) -> None:
    """The next engine has undone what the dead one left, and has suspended the guest itself."""
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as process:
        dead = identify(process.pid)
        process.kill()
    watcher = Supervisor(dead, DOMID, UUID, side.run_dir, None, side.domain, limit=TIMEOUT, dial=NOBODY)
    states.store(side.run_dir, states.EngineState(UUID, DOMID, identify(), SERVER))
    for name in ("suspended", "asked", "log", f"ioreq-{SERVER}"):
        side.domain.set(name)
    notes.store(notes.path_of(side.run_dir, DOMID), OutputState(dead, UUID, "shop", DOMID, may_unplug=True))
    with states.DomainLock(side.run_dir, DOMID):
        assert watcher._release() is None, "it waits for the lock"
        assert watcher._settle_output(retired=True) is None
        assert notes.path_of(side.run_dir, DOMID).exists()
    undone = watcher._release()  # the next engine has died, too, and has a watcher of its own
    assert isinstance(undone, Released)
    assert undone.done == []
    assert all(map(side.domain.has, ("suspended", "asked", "log", f"ioreq-{SERVER}")))


def test_a_guest_that_was_taken_over_stays_paused_and_gets_its_disks_no_more(
    rig: Rig, side: Side, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHECKPOINTD_STATE_DIR", str(tmp_path / "state"))
    records = OwnershipStore(tmp_path / "state")
    start_gate.admit(records, UUID, "shop", "a domain", {"xvda": tmp_path / "shop.img"})
    answer(rig, EngineLost, Refused(SESSION, 2, "active", "it runs here"))
    side.domain.set("fail-paused")
    engine = side.engine(known_to=rig)
    engine.kill()
    until(lambda: len(received(rig, EngineLost)) >= 2, "another try")
    (side.domain.place / "fail-paused").unlink()
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert side.domain.has("paused")
    assert side.released()
    with pytest.raises(OwnershipError, match="Another host owns shop"):
        start_gate.admit(records, UUID, "shop", "a domain", {"xvda": tmp_path / "shop.img"})


def test_a_domain_that_has_the_number_of_a_guest_that_was_taken_over_is_not_paused(rig: Rig, side: Side) -> None:
    answer(rig, End, Refused(SESSION, 2, "active", "it runs here"))
    engine = side.engine(known_to=rig)
    side.domain.set("gone")  # and the next one may have come
    engine.kill()
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert received(rig, End)
    assert not side.domain.has("paused")


def test_a_guest_that_ends_later_is_told_as_its_end(rig: Rig, side: Side) -> None:
    answer(rig, EngineLost, EngineLostAck(SESSION))
    answer(rig, End, Invalidated(SESSION))
    engine = side.engine(known_to=rig)
    engine.kill()
    until(lambda: bool(received(rig, EngineLost)), "words of the watcher")
    side.domain.set("ended", "poweroff")
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert received(rig, End)[-1] == End(EndReason.POWEROFF)


def test_a_guest_that_suspends_late_is_resumed(side: Side) -> None:
    engine = side.engine()
    side.domain.drop("suspended")
    engine.kill()
    until(lambda: not side.domain.has("log"), "what can be undone at once")
    assert states.load(side.run_dir, DOMID) is not None, "a new engine has to know"
    side.domain.set("suspended")  # it had taken the request before
    until(side.released, "release of the guest that suspended late")


def test_a_guest_that_somebody_else_asks_later_is_his(side: Side) -> None:
    """The watcher of an engine that asked for nothing looks for no late suspend."""
    engine = side.engine()
    side.domain.drop("suspended")
    states.SuspendMarker(side.run_dir, DOMID).close()
    engine.kill()
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")
    assert side.released()


def test_a_guest_that_somebody_saves_is_left_to_him(rig: Rig, side: Side) -> None:
    """Only the ioreq server is released before it is known who asked the guest to suspend."""
    answer(rig, EngineLost, EngineLostAck(SESSION))
    engine = side.engine(known_to=rig)
    side.domain.set("saver")
    engine.kill()
    until(lambda: len(received(rig, EngineLost)) >= 3, "words of the watcher")
    assert not side.domain.has(f"ioreq-{SERVER}")
    assert side.domain.has("suspended")
    assert side.domain.has("log")
    assert received(rig, EngineLost)[-1].guest is GuestCondition.RELEASED, "its host must not be fenced meanwhile"
    side.domain.set("asked")  # he waits for its answer, and has the guest with it
    until(lambda: states.load(side.run_dir, DOMID) is None, "removal of the state")
    assert not side.domain.has("asked")
    assert side.domain.has("suspended")
    assert side.domain.has("log")


def test_both_sessions_are_told_while_the_new_one_may_not_have_begun(rig: Rig, side: Side) -> None:
    engine = side.engine(known_to=rig)
    side.introduce(engine, rig, SESSION + 1)
    engine.kill()
    for session in (SESSION, SESSION + 1):
        until(lambda session=session: bool(received(rig, EngineLost, session)), "both words")  # type: ignore[misc] # as above


def test_what_cannot_be_undone_at_once_is_tried_again_and_told(rig: Rig, side: Side) -> None:
    engine = side.engine(known_to=rig)
    side.domain.set("fail-suspended")
    engine.kill()
    until(lambda: len(received(rig, EngineLost)) > 1, "words of the watcher")
    assert {word.guest for word in received(rig, EngineLost)} == {GuestCondition.STRANDED}
    assert not side.domain.has("log")  # the other steps were done
    assert states.load(side.run_dir, DOMID) is not None
    (side.domain.place / "fail-suspended").unlink()
    until(side.released, "release")
    until(lambda: received(rig, EngineLost)[-1].guest is GuestCondition.RELEASED, "the guest runs")


def test_a_guest_whose_ioreq_server_stays_is_stranded_though_it_may_run(rig: Rig, side: Side) -> None:
    """The guest's next change of the p2m waits for the dead engine's answer."""
    engine = side.engine(known_to=rig)
    side.domain.set(f"fail-ioreq-{SERVER}")
    engine.kill()
    until(lambda: not side.domain.has("suspended") and len(received(rig, EngineLost)) > 2, "words of the watcher")
    assert {word.guest for word in received(rig, EngineLost)} == {GuestCondition.STRANDED}
    (side.domain.place / f"fail-ioreq-{SERVER}").unlink()
    until(lambda: received(rig, EngineLost)[-1].guest is GuestCondition.RELEASED, "the guest runs")
