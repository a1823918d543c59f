"""The supervisor with real engine processes that are killed and stopped, on a domain made of files (file_domain.py)."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.devices.net import state as output_state
from checkpointd.devices.net import tc
from checkpointd.devices.net.state import OutputState, PluggedInterface
from checkpointd.ha import start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.recovery.machine import CleanupDone, EngineDied, SendToPeer, SessionStarted
from checkpointd.hypervisor.xen.recovery.supervisor import POLLS_PER_TICK, TICK, EngineMonitor
from checkpointd.primary import main
from checkpointd.primary.reload import Reloader
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, HypervisorError, OwnershipError, StateError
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
from tests.support.harness.clock import STEP_NS
from tests.support.harness.processes import TIMEOUT, command_line, delayed_exit, stop_process, until
from tests.support.rigs.wire import SESSION, Rig, answer, received, wire_rig
from tests.support.rigs.xen_primary import PrimaryHost

NO_CONNECT: Any = None


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    with wire_rig(tmp_path / "keys") as made:
        yield made


def plug_output(host: PrimaryHost, engine: subprocess.Popen[str], *, may_unplug: bool) -> Path:
    """Write the output state of an engine whose guest has no interfaces. Unplugging removes the file."""
    path = output_state.path_of(host.run_dir, DOMID)
    output_state.store(path, OutputState(identify(engine.pid), UUID, "shop", DOMID, may_unplug=may_unplug))
    return path


def wait_released(rig: Rig) -> None:
    """Wait for three reports that the guest runs. While the engine exits, any number of others may precede them."""
    until(
        lambda: sum(message.guest is GuestCondition.RUNNING for message in received(rig, EngineLost)) >= 3,
        "reports that the guest runs",
    )


@pytest.mark.parametrize("whom", ["engine", "its process group"])
def test_engine_killed_resumes_guest_before_any_timeout(host: PrimaryHost, whom: str) -> None:
    engine = host.engine()
    if whom == "engine":
        engine.kill()
    else:
        os.killpg(engine.pid, signal.SIGKILL)
    until(host.recovered, "recovery")
    assert not host.domain.has("paused")
    until(lambda: engine_state.load(host.run_dir, DOMID) is None, "removal of the state")


def test_engine_killed_resumes_guest_before_it_is_unmapped(host: PrimaryHost) -> None:
    engine = host.engine()
    identity = identify(engine.pid)
    with delayed_exit(engine.pid):
        engine.kill()
        until(host.recovered, "recovery")
        with closing(ProcessWatch(identity)) as watch:
            assert watch.gone(0) is False


@pytest.mark.expiring("daemon.logs.CLOSE_TIMEOUT", after=0.05)
def test_blocked_stderr_does_not_delay_recovery(host: PrimaryHost) -> None:
    """Ctrl-S, or a full pipe: the supervisor shares the engine's standard error."""
    reader, writer = os.pipe2(os.O_CLOEXEC)
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(1 << 16))
    os.set_blocking(writer, True)
    try:
        engine = host.engine(stderr=writer)
        os.kill(engine.pid, signal.SIGKILL)
        until(host.recovered, "the guest")
        host.wait_gone(host.supervisors[0])
    finally:
        os.close(writer)
        os.close(reader)


def test_terminal_hangup_kills_engine_but_not_supervisor(host: PrimaryHost) -> None:
    engine = host.engine()
    os.kill(host.supervisors[0], signal.SIGHUP)
    os.kill(host.supervisors[0], signal.SIGINT)
    os.killpg(engine.pid, signal.SIGHUP)
    until(host.recovered, "recovery")


def test_engine_stopped_is_killed_after_timeout(rig: Rig, host: PrimaryHost) -> None:
    ticks = 200
    engine = host.engine(timeout=ticks * TICK, peer=rig)  # with a peer, the supervisor outlasts the skipped time
    stop_process(engine.pid)
    host.clock_of(host.supervisors[0]).advance((ticks + 2) * POLLS_PER_TICK * STEP_NS)  # each step ends one poll
    until(host.recovered, "recovery")
    assert engine.wait(TIMEOUT) == -signal.SIGKILL


def test_clean_detach_leaves_guest_unchanged(host: PrimaryHost) -> None:
    engine = host.engine()
    host.send(engine, "detach")
    assert engine.wait(TIMEOUT) == 0
    host.wait_gone(host.supervisors[0])
    assert host.domain.has("suspended")


def test_engine_failure_is_reported_to_secondary(rig: Rig, host: PrimaryHost) -> None:
    """The engine has detached, so nothing is left to undo. But the secondary would fence an unresponsive host."""
    engine = host.engine(peer=rig)
    host.send(engine, "fail")
    until(lambda: len(received(rig, EngineLost)) >= 2, "messages from the supervisor")
    assert received(rig, EngineLost)[-1] == EngineLost(UUID, GuestCondition.STRANDED, f"engine {engine.pid} died")
    assert host.domain.has("suspended"), "nothing is undone before it is gone"
    host.send(engine, "exit")
    assert engine.wait(TIMEOUT) == 0
    count = len(received(rig, EngineLost))
    until(lambda: len(received(rig, EngineLost)) > count, "messages from the supervisor")


def test_engine_slow_to_exit_is_reported_to_secondary(rig: Rig, host: PrimaryHost) -> None:
    """A killed engine stops sending immediately, but its pipe stays open until the kernel has unmapped the guest."""
    engine = host.engine(peer=rig)
    host.send(engine, "linger")
    until(lambda: len(received(rig, EngineLost)) >= 2, "messages from the supervisor")
    assert received(rig, EngineLost)[0] == EngineLost(UUID, GuestCondition.STRANDED, f"engine {engine.pid} died")
    engine.kill()
    until(host.recovered, "recovery")


def test_final_message_is_repeated_until_answered(rig: Rig, host: PrimaryHost) -> None:
    """The guest was migrated away while the secondary was unreachable."""
    engine = host.engine(peer=rig)
    host.send(engine, "detach moved")
    assert host.reply(engine) == "detached"
    until(lambda: len(received(rig, End)) >= 2, "messages from the supervisor")
    assert received(rig, End)[-1] == End(EndReason.MOVED)
    assert host.domain.has("suspended"), "the suspend belongs to the migration"
    answer(rig, End, Invalidated(SESSION))
    host.wait_gone(host.supervisors[0])


@pytest.mark.parametrize(("command", "message"), [("detach moved", End), ("detach invalidate", Invalidate)])
def test_final_message_refused_pauses_a_local_guest(
    rig: Rig, host: PrimaryHost, command: str, message: type[Message]
) -> None:
    answer(rig, message, Refused(SESSION, 2, "active", "it runs here"))
    engine = host.engine(peer=rig)
    host.send(engine, command)
    assert host.reply(engine) == "detached"
    host.wait_gone(host.supervisors[0])
    assert host.domain.has("paused") == (message is Invalidate)


def test_final_message_stops_once_guest_is_protected_again(rig: Rig, host: PrimaryHost) -> None:
    """The guest may be protected by the same process, which follows a reboot, and as another domain."""
    engine = host.engine(peer=rig)
    host.send(engine, "detach reboot")
    assert host.reply(engine) == "detached"
    until(lambda: bool(received(rig, End)), "messages from the supervisor")
    engine_state.store(host.run_dir, engine_state.SavedEngineState(UUID, DOMID + 1, identify(engine.pid)))
    host.wait_gone(host.supervisors[0])


@pytest.mark.parametrize("may_unplug", [True, False])
def test_engine_killed_unplugs_output_only_without_replica(host: PrimaryHost, may_unplug: bool) -> None:
    engine = host.engine()
    state_file = plug_output(host, engine, may_unplug=may_unplug)
    engine.kill()
    host.wait_gone(host.supervisors[0])
    assert host.recovered()
    assert state_file.exists() != may_unplug


def test_final_message_answered_unplugs_output(rig: Rig, host: PrimaryHost) -> None:
    engine = host.engine(peer=rig)
    state_file = plug_output(host, engine, may_unplug=False)
    host.send(engine, "detach invalidate")
    assert host.reply(engine) == "detached"
    until(lambda: len(received(rig, Invalidate)) >= 2, "messages from the supervisor")
    assert state_file.exists()
    with engine_state.DomainLock(host.run_dir, DOMID):  # another process has locked the domain
        count = len(received(rig, Invalidate))  # first, because no message follows the answered one
        answer(rig, Invalidate, Invalidated(SESSION))
        until(lambda: len(received(rig, Invalidate)) > count, "an answer")
        assert state_file.exists()
    host.wait_gone(host.supervisors[0])
    assert not state_file.exists()


def test_supervisor_killed_is_replaced(host: PrimaryHost) -> None:
    engine = host.engine()
    os.kill(host.supervisors[0], signal.SIGKILL)

    def others() -> list[int]:
        tasks = Path(f"/proc/{engine.pid}/task").iterdir()
        children = " ".join((task / "children").read_text("ascii") for task in tasks)
        supervisors = [pid for pid in map(int, children.split()) if "--lock" in command_line(pid)]
        return [pid for pid in supervisors if pid != host.supervisors[0]]

    until(lambda: bool(others()), "another supervisor")
    host.supervisors += others()
    # The new supervisor may be at any point of its startup when the engine dies.
    engine.kill()
    until(host.recovered, "recovery")


def test_vif_that_is_attached_without_an_engine_is_reported_as_open(rig: Rig, host: PrimaryHost) -> None:
    host.domain.set("vifs", "vif4.0-emu")  # the guest has unplugged it
    host.engine(peer=rig).kill()
    wait_released(rig)
    assert not any(message.output_open for message in received(rig, EngineLost))
    host.domain.set("vifs", "vif4.0-emu lo")
    until(lambda: received(rig, EngineLost)[-1].output_open, "a report of the open output")


def test_engine_lost_is_repeated_until_new_engine_starts(rig: Rig, host: PrimaryHost) -> None:
    answer(rig, EngineLost, EngineLostAck(SESSION))
    engine = host.engine(peer=rig)
    engine.kill()
    wait_released(rig)
    message = received(rig, EngineLost)[-1]
    assert message == EngineLost(UUID, GuestCondition.RUNNING, message.detail)
    assert f"engine {engine.pid} died, destroyed ioreq server {SERVER}" in message.detail
    assert "resumed the guest" in message.detail

    host.engine()
    count = len(received(rig, EngineLost))
    until(lambda: len(received(rig, EngineLost)) >= count + 3, "messages until the new engine's HELLO")
    assert host.domain.has("suspended"), "the old supervisor has touched a new engine's guest"
    rig.secondary.server._on_control = rig.secondary.on_control  # the session has ended, so its messages are dropped
    host.clock_of(host.supervisors[0]).expire(lambda: host.gone(host.supervisors[0]), "the old supervisor's exit")
    assert host.domain.has("suspended")


def test_delayed_supervisor_leaves_next_engine_alone(host: PrimaryHost) -> None:
    """The next engine has cleaned up after the dead one, and has suspended the guest itself."""
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as process:
        dead = identify(process.pid)
        process.kill()
    monitor = EngineMonitor(dead, DOMID, UUID, host.run_dir, None, host.domain, timeout=TIMEOUT, connect=NO_CONNECT)
    engine_state.store(host.run_dir, engine_state.SavedEngineState(UUID, DOMID, identify(), SERVER))
    for name in ("suspended", "requested", "log", f"ioreq-{SERVER}"):
        host.domain.set(name)
    output_state.store(
        output_state.path_of(host.run_dir, DOMID), OutputState(dead, UUID, "shop", DOMID, may_unplug=True)
    )
    with engine_state.DomainLock(host.run_dir, DOMID):
        assert monitor._clean_up() is None, "it waits for the lock"
        assert monitor._unplug(invalidated=True) is None
        assert output_state.path_of(host.run_dir, DOMID).exists()
    result = monitor._clean_up()  # the next engine has died too, and has its own supervisor
    assert isinstance(result, CleanupDone)
    assert result.done == []
    assert all(map(host.domain.has, ("suspended", "requested", "log", f"ioreq-{SERVER}")))


def test_refusal_in_cluster_is_ignored_until_the_term_ends(
    rig: Rig, host: PrimaryHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHECKPOINTD_STATE_DIR", str(tmp_path / "state"))
    records, first = OwnershipStore(tmp_path / "state"), TermRecord(1, "a", None, Cause.PROTECT)
    records.update(UUID, lambda old: old.adopted_in_cluster("a", first, None))
    answer(rig, EngineLost, Refused(SESSION, 2, "active", "it runs here"))
    engine = host.engine()
    host.set_peer(engine, rig, arbiter=ArbiterKind.CLUSTER)
    engine.kill()
    until(lambda: len(received(rig, EngineLost)) >= 3, "messages after the refusal")
    records.update(UUID, lambda old: old.adopted_in_cluster("a", first.next("a", None, Cause.STANDBY), None))
    host.wait_gone(host.supervisors[0])
    assert not host.domain.has("paused")
    assert host.recovered()


def test_failover_pauses_local_guest_and_closes_start_gate(
    rig: Rig, host: PrimaryHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHECKPOINTD_STATE_DIR", str(tmp_path / "state"))
    records = OwnershipStore(tmp_path / "state")
    start_gate.admit(records, UUID, "shop", "a domain", {"xvda": tmp_path / "shop.img"})
    answer(rig, EngineLost, Refused(SESSION, 2, "active", "it runs here"))
    host.domain.set("fail-paused")
    engine = host.engine(peer=rig)
    engine.kill()
    until(lambda: len(received(rig, EngineLost)) >= 2, "another try")
    (host.domain.directory / "fail-paused").unlink()
    host.wait_gone(host.supervisors[0])
    assert host.domain.has("paused")
    assert host.recovered()
    with pytest.raises(OwnershipError, match="Another host owns shop"):
        start_gate.admit(records, UUID, "shop", "a domain", {"xvda": tmp_path / "shop.img"})


def test_failover_does_not_pause_domain_with_reused_domid(rig: Rig, host: PrimaryHost) -> None:
    answer(rig, End, Refused(SESSION, 2, "active", "it runs here"))
    engine = host.engine(peer=rig)
    host.domain.set("gone")  # another guest may have its domid by now
    engine.kill()
    host.wait_gone(host.supervisors[0])
    assert received(rig, End)
    assert not host.domain.has("paused")


def test_guest_ending_after_engine_death_is_reported(rig: Rig, host: PrimaryHost) -> None:
    answer(rig, EngineLost, EngineLostAck(SESSION))
    answer(rig, End, Invalidated(SESSION))
    engine = host.engine(peer=rig)
    engine.kill()
    until(lambda: bool(received(rig, EngineLost)), "messages from the supervisor")
    host.domain.set("ended", "poweroff")
    host.wait_gone(host.supervisors[0])
    assert received(rig, End)[-1] == End(EndReason.POWEROFF)


def test_late_suspend_is_resumed(host: PrimaryHost) -> None:
    engine = host.engine()
    host.domain.drop("suspended")
    engine.kill()
    until(lambda: not host.domain.has("log"), "the immediate cleanup")
    assert engine_state.load(host.run_dir, DOMID) is not None, "a new engine needs the state"
    host.domain.set("suspended")  # it had accepted the request earlier
    until(host.recovered, "recovery")


def test_no_pending_suspend_means_no_wait_for_late_suspend(host: PrimaryHost) -> None:
    engine = host.engine()
    host.domain.drop("suspended")
    engine_state.SuspendMarker(host.run_dir, DOMID).close()
    engine.kill()
    host.wait_gone(host.supervisors[0])
    assert host.recovered()


def test_guest_being_saved_is_left_to_the_saver(rig: Rig, host: PrimaryHost) -> None:
    """Until the owner of the suspend is known, only the ioreq server is removed."""
    answer(rig, EngineLost, EngineLostAck(SESSION))
    engine = host.engine(peer=rig)
    host.domain.set("saver")
    engine.kill()
    wait_released(rig)
    assert not host.domain.has(f"ioreq-{SERVER}")
    assert host.domain.has("suspended")
    assert host.domain.has("log")
    assert received(rig, EngineLost)[-1].guest is GuestCondition.RUNNING, "its host must not be fenced meanwhile"
    host.domain.set("requested")  # the saver requests a suspend, and owns the guest once that is acknowledged
    until(lambda: engine_state.load(host.run_dir, DOMID) is None, "removal of the state")
    assert not host.domain.has("requested")
    assert host.domain.has("suspended")
    assert host.domain.has("log")


def test_engine_lost_is_sent_in_both_recent_sessions(rig: Rig, host: PrimaryHost) -> None:
    engine = host.engine(peer=rig)
    host.set_peer(engine, rig, SESSION + 1)
    engine.kill()
    for session in (SESSION, SESSION + 1):
        until(lambda session=session: bool(received(rig, EngineLost, session)), "a message in this session")  # type: ignore[misc] # as above


def test_failed_cleanup_is_retried_and_reported(rig: Rig, host: PrimaryHost) -> None:
    engine = host.engine(peer=rig)
    host.domain.set("fail-suspended")
    engine.kill()
    until(lambda: not host.domain.has("log"), "the other steps")
    count = len(received(rig, EngineLost))
    until(lambda: len(received(rig, EngineLost)) > count + 1, "messages from the supervisor")
    assert {message.guest for message in received(rig, EngineLost)} == {GuestCondition.STRANDED}
    assert engine_state.load(host.run_dir, DOMID) is not None
    (host.domain.directory / "fail-suspended").unlink()
    until(host.recovered, "recovery")
    until(lambda: received(rig, EngineLost)[-1].guest is GuestCondition.RUNNING, "the guest runs")


def test_guest_whose_device_model_blocks_the_cleanup_is_not_stranded(rig: Rig, host: PrimaryHost) -> None:
    engine = host.engine(peer=rig)
    host.domain.set("device-model")
    host.domain.set(f"fail-ioreq-{SERVER}")
    engine.kill()
    until(lambda: any("device model" in message.detail for message in received(rig, EngineLost)), "the report")
    assert received(rig, EngineLost)[-1].guest is GuestCondition.RUNNING


def test_undestroyable_ioreq_server_is_reported_as_stranded(rig: Rig, host: PrimaryHost) -> None:
    """The guest's next change of the p2m waits for the dead engine's answer."""
    engine = host.engine(peer=rig)
    host.domain.set(f"fail-ioreq-{SERVER}")
    engine.kill()
    until(
        lambda: not host.domain.has("suspended") and len(received(rig, EngineLost)) > 2, "messages from the supervisor"
    )
    assert {message.guest for message in received(rig, EngineLost)} == {GuestCondition.STRANDED}
    (host.domain.directory / f"fail-ioreq-{SERVER}").unlink()
    until(lambda: received(rig, EngineLost)[-1].guest is GuestCondition.RUNNING, "the guest runs")


@pytest.mark.parametrize(
    ("case", "stranded"),
    [
        ("no lock", True),
        ("no epochs", True),
        ("not restarted", False),
        ("no longer restarted", False),
        ("error that a guest can cause", False),
        ("unsafe_disk", False),
        ("unsafe_output", False),
        ("no replica", False),
        ("unplugged manually", False),
        ("no interface", False),
        ("cluster", False),
    ],
)
def test_blocked_guest_is_stranded_while_new_primaries_fail_on_the_state_directory(
    host: PrimaryHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str, *, stranded: bool
) -> None:
    now_ns, state_dir = time.monotonic_ns(), tmp_path / "state"
    monkeypatch.setattr(time, "monotonic_ns", lambda: now_ns)
    monkeypatch.setattr(tc, "is_redirected", lambda _: case != "unplugged manually")
    links = {} if case == "no interface" else {"vif": PluggedInterface(7, owns_clsact=True)}
    output = OutputState(identify(), UUID, "shop", DOMID, may_unplug=case == "no replica", links=links)
    output_state.store(output_state.path_of(host.run_dir, DOMID), output)
    if case == "no lock":
        state_dir.write_text("not a directory")
    if case != "not restarted":
        unsafe: dict[str, Any] = {case: True} if case.startswith("unsafe") else {}
        options = PrimaryOptions(uuid=UUID, state_dir=state_dir, run_dir=host.run_dir, **unsafe)
        error = HypervisorError if case == "error that a guest can cause" else StateError
        with (
            patch.multiple(
                main,
                choose_hypervisor=lambda *_: Mock(records=OwnershipStore),
                _find=lambda *_: Mock(uuid=UUID),
                _protect=Mock(side_effect=error("It has failed.")),
            ),
            pytest.raises(CheckpointdError),
        ):
            main.run_primary(Reloader(lambda _: options, {}))
    now_ns += (6 if case == "no longer restarted" else 2) * 10**9
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as process:
        dead = identify(process.pid)
        process.kill()
    monitor = EngineMonitor(dead, DOMID, UUID, host.run_dir, None, host.domain, timeout=TIMEOUT, connect=NO_CONNECT)
    monitor._handle(SessionStarted(fences=case != "cluster"))
    monitor._handle(EngineDied())
    (step,) = monitor._machine.handle(monitor._poll_domain(), 0)
    assert isinstance(step, SendToPeer)
    assert isinstance(step.message, EngineLost)
    assert step.message.guest is (GuestCondition.STRANDED if stranded else GuestCondition.RUNNING)
