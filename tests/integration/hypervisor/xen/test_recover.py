"""`checkpointd recover`: what a dead engine has left on a domain made of files (file_domain.py) is undone by hand."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from contextlib import closing

import pytest

from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery.cleanup import DomainState, clean_up, recover
from checkpointd.util.errors import DomainBusyError, HypervisorError
from checkpointd.util.proc import identify
from tests.support.fakes.file_domain import DOMID, SERVER, UUID, FileDomain
from tests.support.processes import TIMEOUT, until
from tests.support.rigs.xen_primary import Side


@pytest.fixture
def dead(side: Side) -> states.EngineState:
    """The state of an engine that was killed, and its watcher, too."""
    process = subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE)
    assert process.stdin is not None
    state = states.EngineState(UUID, DOMID, identify(process.pid), SERVER)
    process.stdin.close()
    process.wait(TIMEOUT)
    for name in (f"ioreq-{SERVER}", "log", "asked"):
        side.domain.set(name)
    states.store(side.run_dir, state)
    return state


def test_release_does_what_the_watcher_would_and_then_nothing(side: Side, dead: states.EngineState) -> None:
    assert recover(side.run_dir, DOMID, side.domain, patience=0) == [
        f"destroyed ioreq server {SERVER}",
        "withdrew the request to suspend",
        "ended the dirty log",
    ]
    assert side.domain.has("store-told")
    assert recover(side.run_dir, DOMID, side.domain, patience=0) == []


def test_release_waits_for_a_guest_that_suspends_late(side: Side, dead: states.EngineState) -> None:
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 3:
            side.domain.set("suspended")

    done = recover(side.run_dir, DOMID, side.domain, patience=1, clock=lambda: 0.0, sleep=sleep)
    assert done[-1] == "resumed the guest, which had suspended late"
    assert not side.domain.has("suspended")


def test_release_waits_as_long_as_the_engine_would_have(side: Side, dead: states.EngineState) -> None:
    states.SuspendMarker(side.run_dir, DOMID, late=600.0).close()
    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        now += 10.0
        if now == 500.0:
            side.domain.set("suspended")

    done = recover(side.run_dir, DOMID, side.domain, clock=lambda: now, sleep=sleep)
    assert done[-1] == "resumed the guest, which had suspended late"


def test_a_suspend_that_somebody_else_asked_for_meanwhile_is_his(side: Side, dead: states.EngineState) -> None:
    side.domain.drop("asked")

    def sleep(seconds: float) -> None:
        side.domain.set("others")
        side.domain.set("suspended")

    done = recover(side.run_dir, DOMID, side.domain, clock=lambda: 0.0, sleep=sleep)
    assert done[-1] == "left its next suspend to somebody else, who has asked for it"
    assert side.domain.has("suspended")


def test_a_guest_that_somebody_begins_to_save_meanwhile_is_not_resumed_under_his_hands(
    side: Side, dead: states.EngineState, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody asks the guest to suspend as soon as the dead engine's request is withdrawn. The guest obeys, and its
    memory is being written out.
    """
    withdraw = FileDomain.withdraw_suspend

    def then_he_asks(ops: FileDomain, domid: int) -> bool:
        asked = withdraw(ops, domid)
        for name in ("saver", "others", "suspended"):
            ops.set(name)
        return asked

    monkeypatch.setattr(FileDomain, "withdraw_suspend", then_he_asks)
    done = recover(side.run_dir, DOMID, side.domain)
    assert done[-1] == "left its next suspend to somebody else, who has asked for it"
    assert side.domain.has("suspended")
    assert side.domain.has("log"), "it is his"


def test_where_nothing_was_asked_a_suspend_and_a_request_are_somebody_elses(
    side: Side, dead: states.EngineState
) -> None:
    """The engine was connecting or holding, and xl save came."""
    states.SuspendMarker(side.run_dir, DOMID).close()
    side.domain.set("suspended")
    done = recover(side.run_dir, DOMID, side.domain)
    assert done == [f"destroyed ioreq server {SERVER}", "ended the dirty log"]
    assert side.domain.has("suspended")
    assert side.domain.has("asked")
    states.store(side.run_dir, dead)
    states.SuspendMarker(side.run_dir, DOMID).close()
    recover(side.run_dir, DOMID, side.domain, force=True)  # he that did it has died, too
    assert not side.domain.has("suspended")


@pytest.mark.parametrize("asked", [0.0, 5.0])
def test_what_is_saved_by_others_is_left_but_for_the_ioreq_server(
    side: Side, dead: states.EngineState, asked: float
) -> None:
    states.SuspendMarker(side.run_dir, DOMID, asked).close()
    for name in ("saver", "suspended"):
        side.domain.set(name)
    done = recover(side.run_dir, DOMID, side.domain)
    assert done == [f"destroyed ioreq server {SERVER}", "left the rest to xl save"]
    assert side.domain.has("suspended")
    assert side.domain.has("log")
    # One that asks a guest which stands still for us gets the answer that it cannot give.
    assert side.domain.has("asked") == (asked == 0.0)
    assert states.load(side.run_dir, DOMID) is None


@pytest.mark.parametrize("suspended", [True, False])
def test_a_suspend_that_may_be_anybodys_is_left_and_that_is_said(
    side: Side, dead: states.EngineState, *, suspended: bool
) -> None:
    side.domain.drop("asked")
    for name in ("saver", "suspended"):
        side.domain.set(name)
    with pytest.raises(HypervisorError, match="there is xl save, while a suspend for the dead"):
        recover(side.run_dir, DOMID, side.domain)
    side.domain.drop("saver")  # it has ended, well or not
    if not suspended:
        side.domain.drop("suspended")
    done = recover(side.run_dir, DOMID, side.domain, patience=0)
    assert any("--force" in what for what in done) == suspended
    assert side.domain.has("suspended") == suspended
    recover(side.run_dir, DOMID, side.domain, force=True, patience=0)
    assert not side.domain.has("suspended")


def test_release_refuses_while_an_engine_lives_and_kills_it_only_if_forced(side: Side) -> None:
    engine = side.engine()
    side.order(engine, "rest")
    assert side.says(engine) == "resting"
    os.kill(side.watchers[0], signal.SIGKILL)  # it would be faster
    with pytest.raises(DomainBusyError, match=f"engine {engine.pid} protects domain {DOMID}"):
        recover(side.run_dir, DOMID, side.domain)
    assert side.domain.has("suspended")
    done = recover(side.run_dir, DOMID, side.domain, force=True)
    assert done[0] == f"killed engine {engine.pid}"
    assert "resumed the guest" in done
    assert engine.wait(TIMEOUT) == -signal.SIGKILL


def test_a_watcher_that_keeps_a_domain_is_named(side: Side) -> None:
    engine = side.engine()
    os.kill(side.watchers[0], signal.SIGSTOP)
    engine.kill()
    engine.wait(TIMEOUT)
    with pytest.raises(DomainBusyError, match=r"watcher, which hangs, .* --force` ends it"):
        recover(side.run_dir, DOMID, side.domain)
    assert "resumed the guest" in recover(side.run_dir, DOMID, side.domain, force=True)
    until(lambda: side.gone(side.watchers[0]), "end of the watcher")


def test_release_touches_no_guest_that_no_engine_has_left(side: Side) -> None:
    side.domain.set("suspended")  # by xl save, say
    assert recover(side.run_dir, DOMID, side.domain) == []
    assert side.domain.has("suspended")
    assert recover(side.run_dir, DOMID, side.domain, force=True) == ["resumed the guest"]


@pytest.mark.parametrize("fate", ["gone", "another", "ended"])
def test_release_of_a_domain_that_is_no_more_only_forgets_it(
    side: Side, dead: states.EngineState, fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    side.domain.set("suspended")
    if fate == "another":  # its domid was given to another guest
        monkeypatch.setattr(FileDomain, "query", lambda *_: DomainState("other", True, None))
    else:
        side.domain.set(fate, "crash")
    assert recover(side.run_dir, DOMID, side.domain) == []
    assert states.load(side.run_dir, DOMID) is None
    assert side.domain.has("suspended")


def test_each_step_is_tried_though_one_before_it_fails(side: Side, dead: states.EngineState) -> None:
    side.domain.set(f"fail-ioreq-{SERVER}")
    with pytest.raises(HypervisorError, match="ioreq"):
        clean_up(side.run_dir, dead, side.domain)
    assert not side.domain.has("asked")
    assert states.load(side.run_dir, DOMID) == dead


def test_a_state_that_cannot_be_read_is_named(side: Side) -> None:
    path = states.path_of(side.run_dir, DOMID)
    path.parent.mkdir(parents=True)
    path.write_text(json.dumps({"uuid": UUID}), encoding="ascii")
    with pytest.raises(HypervisorError, match=r"4\.json cannot be read"):
        states.load(side.run_dir, DOMID)


def test_a_dead_engines_lock_is_taken_over_by_who_shares_it(side: Side) -> None:
    with states.DomainLock(side.run_dir, DOMID) as engines:
        shared = engines.fileno()
        with states.DomainLock(side.run_dir, DOMID, timeout=0, shared=shared), pytest.raises(DomainBusyError):
            states.DomainLock(side.run_dir, DOMID, timeout=0)
        with states.DomainLock(side.run_dir, DOMID, timeout=0), pytest.raises(DomainBusyError):
            states.DomainLock(side.run_dir, DOMID, timeout=0, shared=shared)


def test_a_domain_has_one_engine(side: Side) -> None:
    with (
        closing(states.DomainLock(side.run_dir, DOMID)),
        pytest.raises(DomainBusyError, match=rf"engine \(pid {os.getpid()}\) protects domain 4"),
    ):
        states.DomainLock(side.run_dir, DOMID, timeout=0)
    states.DomainLock(side.run_dir, DOMID, timeout=0).close()
