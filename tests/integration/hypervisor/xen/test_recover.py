"""`checkpointd recover` cleans up after a dead engine, on a domain made of files (file_domain.py)."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from contextlib import closing

import pytest

from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.recovery.cleanup import DomainState, clean_up, recover
from checkpointd.util.errors import DomainBusyError, HypervisorError
from checkpointd.util.proc import identify
from tests.support.fakes.file_domain import DOMID, SERVER, UUID, FileDomain
from tests.support.harness.processes import TIMEOUT, stop_process
from tests.support.rigs.xen_primary import PrimaryHost


@pytest.fixture
def dead(host: PrimaryHost) -> engine_state.SavedEngineState:
    """The state of an engine that was killed together with its supervisor."""
    process = subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE)
    assert process.stdin is not None
    state = engine_state.SavedEngineState(UUID, DOMID, identify(process.pid), SERVER)
    process.stdin.close()
    process.wait(TIMEOUT)
    for name in (f"ioreq-{SERVER}", "log", "requested"):
        host.domain.set(name)
    engine_state.store(host.run_dir, state)
    return state


def test_recover_cleans_up_and_is_idempotent(host: PrimaryHost, dead: engine_state.SavedEngineState) -> None:
    assert recover(host.run_dir, DOMID, host.domain, timeout=0) == [
        f"destroyed ioreq server {SERVER}",
        "withdrew the request to suspend",
        "ended the dirty log",
    ]
    assert host.domain.has("xenstored-notified")
    assert recover(host.run_dir, DOMID, host.domain, timeout=0) == []


def test_recover_resumes_late_suspend(host: PrimaryHost, dead: engine_state.SavedEngineState) -> None:
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 3:
            host.domain.set("suspended")

    done = recover(host.run_dir, DOMID, host.domain, timeout=1, clock=lambda: 0.0, sleep=sleep)
    assert done[-1] == "resumed the guest, which had suspended late"
    assert not host.domain.has("suspended")


def test_recover_waits_for_late_suspend_as_long_as_the_engine_would(
    host: PrimaryHost, dead: engine_state.SavedEngineState
) -> None:
    engine_state.SuspendMarker(host.run_dir, DOMID, late=600.0).close()
    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        now += 10.0
        if now == 500.0:
            host.domain.set("suspended")

    done = recover(host.run_dir, DOMID, host.domain, clock=lambda: now, sleep=sleep)
    assert done[-1] == "resumed the guest, which had suspended late"


def test_recover_leaves_suspend_requested_by_another_tool(
    host: PrimaryHost, dead: engine_state.SavedEngineState
) -> None:
    host.domain.drop("requested")

    def sleep(seconds: float) -> None:
        host.domain.set("foreign-request")
        host.domain.set("suspended")

    done = recover(host.run_dir, DOMID, host.domain, clock=lambda: 0.0, sleep=sleep)
    assert done[-1] == "left the next suspend to another tool, which has requested it"
    assert host.domain.has("suspended")


def test_recover_does_not_resume_guest_when_save_starts_meanwhile(
    host: PrimaryHost, dead: engine_state.SavedEngineState, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another tool requests a suspend as soon as the dead engine's request is withdrawn, and starts to save the
    guest.
    """
    withdraw = FileDomain.withdraw_suspend

    def withdraw_then_save(ops: FileDomain, domid: int) -> bool:
        pending = withdraw(ops, domid)
        for name in ("saver", "foreign-request", "suspended"):
            ops.set(name)
        return pending

    monkeypatch.setattr(FileDomain, "withdraw_suspend", withdraw_then_save)
    done = recover(host.run_dir, DOMID, host.domain)
    assert done[-1] == "left the next suspend to another tool, which has requested it"
    assert host.domain.has("suspended")
    assert host.domain.has("log"), "it belongs to the saver"


def test_recover_without_pending_suspend_leaves_suspend_and_request(
    host: PrimaryHost, dead: engine_state.SavedEngineState
) -> None:
    """The engine was not taking checkpoints when xl save started."""
    engine_state.SuspendMarker(host.run_dir, DOMID).close()
    host.domain.set("suspended")
    done = recover(host.run_dir, DOMID, host.domain)
    assert done == [f"destroyed ioreq server {SERVER}", "ended the dirty log"]
    assert host.domain.has("suspended")
    assert host.domain.has("requested")
    engine_state.store(host.run_dir, dead)
    engine_state.SuspendMarker(host.run_dir, DOMID).close()
    recover(host.run_dir, DOMID, host.domain, force=True)  # the saver has died too
    assert not host.domain.has("suspended")


@pytest.mark.parametrize("pending", [0.0, 5.0])
def test_recover_during_save_removes_only_ioreq_server(
    host: PrimaryHost, dead: engine_state.SavedEngineState, pending: float
) -> None:
    engine_state.SuspendMarker(host.run_dir, DOMID, pending).close()
    for name in ("saver", "suspended"):
        host.domain.set(name)
    done = recover(host.run_dir, DOMID, host.domain)
    assert done == [f"destroyed ioreq server {SERVER}", "left the rest to xl save"]
    assert host.domain.has("suspended")
    assert host.domain.has("log")
    # A guest that is suspended for the engine cannot acknowledge the saver's request, so recovery does.
    assert host.domain.has("requested") == (pending == 0.0)
    assert engine_state.load(host.run_dir, DOMID) is None


@pytest.mark.parametrize("suspended", [True, False])
def test_recover_leaves_contested_suspend_and_reports_it(
    host: PrimaryHost, dead: engine_state.SavedEngineState, *, suspended: bool
) -> None:
    host.domain.drop("requested")
    for name in ("saver", "suspended"):
        host.domain.set(name)
    with pytest.raises(HypervisorError, match="suspend request of the dead engine, and is also in use by xl save"):
        recover(host.run_dir, DOMID, host.domain)
    host.domain.drop("saver")  # the save has ended, successfully or not
    if not suspended:
        host.domain.drop("suspended")
    done = recover(host.run_dir, DOMID, host.domain, timeout=0)
    assert any("--force" in what for what in done) == suspended
    assert host.domain.has("suspended") == suspended
    recover(host.run_dir, DOMID, host.domain, force=True, timeout=0)
    assert not host.domain.has("suspended")


def test_recover_with_running_engine_refuses_unless_forced(host: PrimaryHost) -> None:
    engine = host.engine()
    host.send(engine, "stop-heartbeats")
    assert host.reply(engine) == "ok"
    os.kill(host.supervisors[0], signal.SIGKILL)  # it would recover the guest first
    with pytest.raises(DomainBusyError, match=f"Engine {engine.pid} protects domain {DOMID}"):
        recover(host.run_dir, DOMID, host.domain)
    assert host.domain.has("suspended")
    done = recover(host.run_dir, DOMID, host.domain, force=True)
    assert done[0] == f"killed engine {engine.pid}"
    assert "resumed the guest" in done
    assert engine.wait(TIMEOUT) == -signal.SIGKILL


def test_recover_that_kills_an_engine_leaves_the_suspend_of_another_tool(host: PrimaryHost) -> None:
    engine = host.engine()
    host.send(engine, "stop-heartbeats")
    assert host.reply(engine) == "ok"
    os.kill(host.supervisors[0], signal.SIGKILL)
    engine_state.SuspendMarker(host.run_dir, DOMID).close()
    done = recover(host.run_dir, DOMID, host.domain, force=True)
    assert (host.domain.has("suspended"), "--force" in done[-1]) == (True, True)
    assert "resumed the guest" in recover(host.run_dir, DOMID, host.domain, force=True)


@pytest.mark.expiring("hypervisor.xen.recovery.engine_state.LOCK_TIMEOUT", after=0)
def test_recover_with_hung_supervisor_reports_it_and_kills_it_if_forced(host: PrimaryHost) -> None:
    engine = host.engine()
    stop_process(host.supervisors[0])
    engine.kill()
    engine.wait(TIMEOUT)
    with pytest.raises(DomainBusyError, match=r"supervisor hangs.* --force` to kill the supervisor"):
        recover(host.run_dir, DOMID, host.domain)
    assert "resumed the guest" in recover(host.run_dir, DOMID, host.domain, force=True)
    host.wait_gone(host.supervisors[0])


def test_recover_without_engine_state_changes_nothing_unless_forced(host: PrimaryHost) -> None:
    host.domain.set("suspended")  # for example by xl save
    assert recover(host.run_dir, DOMID, host.domain) == []
    assert host.domain.has("suspended")
    assert recover(host.run_dir, DOMID, host.domain, force=True) == ["resumed the guest"]


@pytest.mark.parametrize("fate", ["gone", "another", "ended"])
def test_recover_of_vanished_domain_only_removes_state(
    host: PrimaryHost, dead: engine_state.SavedEngineState, fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.domain.set("suspended")
    if fate == "another":  # its domid was given to another guest
        monkeypatch.setattr(FileDomain, "query", lambda *_: DomainState("other", True, None))
    else:
        host.domain.set(fate, "crash")
    assert recover(host.run_dir, DOMID, host.domain) == []
    assert engine_state.load(host.run_dir, DOMID) is None
    assert host.domain.has("suspended")


def test_clean_up_continues_after_failed_step(host: PrimaryHost, dead: engine_state.SavedEngineState) -> None:
    host.domain.set(f"fail-ioreq-{SERVER}")
    with pytest.raises(HypervisorError, match="ioreq"):
        clean_up(host.run_dir, dead, host.domain)
    assert not host.domain.has("requested")
    assert engine_state.load(host.run_dir, DOMID) == dead


def test_load_damaged_state_names_the_file(host: PrimaryHost) -> None:
    path = engine_state.path_of(host.run_dir, DOMID)
    path.parent.mkdir(parents=True)
    path.write_text(json.dumps({"uuid": UUID}), encoding="ascii")
    with pytest.raises(HypervisorError, match=r"Cannot read .*4\.json"):
        engine_state.load(host.run_dir, DOMID)


def test_domain_lock_can_be_taken_over_through_shared_descriptor(host: PrimaryHost) -> None:
    with engine_state.DomainLock(host.run_dir, DOMID) as engines:
        shared = engines.fileno()
        with engine_state.DomainLock(host.run_dir, DOMID, timeout=0, shared=shared), pytest.raises(DomainBusyError):
            engine_state.DomainLock(host.run_dir, DOMID, timeout=0)
        with engine_state.DomainLock(host.run_dir, DOMID, timeout=0), pytest.raises(DomainBusyError):
            engine_state.DomainLock(host.run_dir, DOMID, timeout=0, shared=shared)


def test_domain_lock_excludes_second_engine(host: PrimaryHost) -> None:
    with (
        closing(engine_state.DomainLock(host.run_dir, DOMID)),
        pytest.raises(DomainBusyError, match=rf"Domain 4 is in use by another engine \(pid {os.getpid()}\)"),
    ):
        engine_state.DomainLock(host.run_dir, DOMID, timeout=0)
    engine_state.DomainLock(host.run_dir, DOMID, timeout=0).close()
