"""A complete secondary over real sockets when its primary is unreachable: probe, fence, start, and their failures."""

from __future__ import annotations

import errno
import logging
import queue
import threading
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.daemon import poweroff, systemd
from checkpointd.ha import requests
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import FenceResult, HostProbe
from checkpointd.ha.ownership import FailoverRecord
from checkpointd.ha.standby.arbiter import Claim
from checkpointd.ha.standby.problems import FENCE_WITHHELD
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.guest import monitor
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine.events import EpochAborted
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import HostIdentity, boot_id
from checkpointd.wire import messages as m
from checkpointd.wire import one_shot_client
from checkpointd.wire.frames import Kind
from checkpointd.wire.sockets import Endpoint
from checkpointd.wire.supervisor_client import SupervisorLink
from tests.support.examples.status import problem_text
from tests.support.fakes.disk_writes import zeroed
from tests.support.harness.clock import MAX_LIVE_AGE_NS, NEVER_NS, ON_REQUEST_NS
from tests.support.harness.processes import until
from tests.support.oracles.deltas import entry
from tests.support.rigs.secondary import INFO, KEY, LIMIT_S, OTHER, TAIL, SecondaryLab, page_of

pytestmark = pytest.mark.slow


@pytest.mark.representative
def test_failover_starts_last_acked_epoch(lab: SecondaryLab) -> None:
    engine = lab.engine()
    engine.wait(m.HelloAck)
    engine.send(engine.frames(1, {1: 1, 2: 1}, final=False))
    assert engine.wait(m.Ack) == m.Ack(1, 0, final=False)
    engine.send(engine.frames(1, {2: 2}, part=1))
    assert engine.wait(m.Ack, 2) == m.Ack(1, 1, final=True)
    engine.protect(2, fill=3)
    engine.send(engine.frames(3, {1: 9})[:-1])  # never complete
    lab.secondary.wait_state(SecondaryState.STANDBY)
    assert lab.secondary.fence.calls == []
    engine.close()
    domain = lab.secondary.expire(SecondaryState.ACTIVE)
    assert (domain["committed_epoch"], domain["term"]) == (2, 2)
    assert lab.secondary.fence.calls == ["probe", "fence"]
    ((info, memory, context),) = lab.secondary.hypervisor.started
    assert (info, context) == (INFO.in_term(2), TAIL)
    assert page_of(memory, 1) == page_of(memory, 2) == b"\3" * 4096
    assert page_of(memory, 0) == bytes(4096)
    assert lab.secondary.records.load(INFO.uuid).promoted

    back = lab.engine(resume=True)
    # A heartbeat of the old session may overtake its HELLO, and is refused as "active".
    until(lambda: any(isinstance(got, m.Refused) and got.code == "term" for got in list(back.got)), "its refusal")
    lab.restart_secondary()
    again = lab.engine(session=8)
    assert again.wait(m.Refused).code == "term"
    later = (*lab.secondary.records.load(INFO.uuid).generations, "later")
    assert lab.engine(session=9, term=2, generations=later).wait(m.Refused).code == "active"
    assert lab.engine(session=10, term=3, generations=later).wait(m.Refused).code == "active"  # it runs here
    assert lab.engine(session=11, term=3, generations=("first", "forced")).wait(m.Refused).code == "split-brain"
    assert not any(isinstance(got, m.HelloAck) for got in back.got + again.got)


def test_promoted_guest_that_crashes_is_reported(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.secondary.machine.machine.GONE_NS", 0)
    lab.engine().protect().close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    lab.secondary.hypervisor.crashed = True
    lab.secondary.hypervisor.started.clear()
    assert "has crashed" in problem_text(lab.secondary.wait_state(SecondaryState.ENDED)["reason"])


def test_promoted_guest_gone_is_ended_also_after_restart(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.secondary.machine.machine.GONE_NS", 0)
    lab.engine().protect().close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    lab.secondary.hypervisor.started.clear()
    assert "no longer runs here" in problem_text(lab.secondary.wait_state(SecondaryState.ENDED)["reason"])
    lab.restart_secondary()
    lab.secondary.wait_state(SecondaryState.ENDED)


@pytest.mark.parametrize("name", ["g", "g--incoming"])
def test_rebooted_primary_with_guest_running_here_is_not_accepted(lab: SecondaryLab, name: str) -> None:
    """xl assigns the second name if the guest's own is in use."""
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    ((info, *rest),) = lab.secondary.hypervisor.started
    lab.secondary.hypervisor.started[0] = (replace(info, name=name), *rest)  # type: ignore[assignment]  # as it was
    assert lab.engine(session=8, info=replace(INFO, domid=99)).wait(m.Refused).code != "returned"


@pytest.mark.parametrize("complete", [True, False])
def test_frames_received_during_fence_are_released(lab: SecondaryLab, complete: bool) -> None:
    """An epoch that arrives during the fence is not acked, and its share of the receive buffer is freed."""
    fencing, proceed = threading.Event(), threading.Event()

    def slowly(timeout: float) -> FenceResult:
        fencing.set()
        assert proceed.wait(LIMIT_S)
        return FenceResult(True, "it has exited")

    lab.secondary.fence.fence = slowly  # type: ignore[method-assign]  # to stop it at the right place
    engine = lab.engine().protect()
    engine.control.close()
    lab.secondary.expire_until(fencing.is_set, "the fence")
    frames = engine.frames(2, {1: 5})
    engine.send(frames if complete else frames[:-1])
    used = lab.secondary.service._buffer
    until(lambda: used.used, "the frames")
    if complete:
        until(lambda: lab.secondary.service._guests.drivers[INFO.uuid].machine.deferred, "the part")
    proceed.set()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    until(lambda: used.used == 0, "memory given back")


def test_wrong_delta_base_while_peer_is_lost_causes_resync_when_it_returns(lab: SecondaryLab) -> None:
    """The replica is kept meanwhile. The part must not stay complete, because it would never get a reply."""
    lab.secondary.fence.result = FenceResult(False, "no reply")
    engine = lab.engine().protect()
    engine.control.close()
    lab.secondary.expire_lost("fence-failed")
    frames = engine.frames(2, {}, more=[(Kind.DELTAS, entry(1, b"?" * 4096, bytes(4096), KEY))])
    engine.send(frames)
    until(lambda: "base of its delta" in problem_text(lab.secondary.domain()["alarm"]), "the alarm")
    back = lab.engine(resume=True)
    back.wait(m.HelloAck)
    back.send(frames)
    assert "Page 0x1 differs" in back.wait(m.ResyncRequest).reason


@pytest.mark.representative
def test_failed_fence_promotes_nothing_and_primary_resumes(lab: SecondaryLab) -> None:
    lab.secondary.fence.result = FenceResult(False, "it does not answer; pull its plug")
    engine = lab.engine().protect()
    engine.close()
    domain = lab.secondary.expire_lost("fence-failed")
    assert "pull its plug" in problem_text(domain["reason"])
    assert lab.secondary.service.not_ready()
    back = lab.engine(resume=True)
    welcome = back.wait(m.HelloAck)
    assert (welcome.last_epoch, welcome.replica_epoch) == (1, 1)
    back.protect(2, fill=2)
    lab.secondary.wait_state(SecondaryState.STANDBY)
    assert lab.secondary.hypervisor.started == []


@pytest.mark.parametrize(
    ("machine", "generations", "is_proof"),
    [
        ("next boot", ("first",), True),
        (INFO.host.boot_id, ("first",), False),
        ("", ("first",), False),
        ("earlier boot", (), False),
        ("next boot", ("first", "a domain has started since"), False),
    ],
)
def test_start_request_replaces_a_failing_fence_only_if_it_proves_a_reboot(
    lab: SecondaryLab, machine: str, generations: tuple[str, ...], *, is_proof: bool
) -> None:
    lab.secondary.fence.result = FenceResult(False, "no reply")
    (lab.directory / "xvda").write_bytes(bytes(1 << 20))
    engine = lab.engine(info=replace(INFO, disks={"xvda": 1 << 20}))
    engine.wait(m.HelloAck)
    engine.send(engine.frames(1, {}, final=False, writes=zeroed(0, 0, 1 << 20)))
    engine.wait(m.Ack)
    engine.send(engine.frames(1, {1: 1}, part=1))
    engine.wait_committed()
    engine.close()
    lab.secondary.expire_lost("fence-failed")
    endpoint = Endpoint("127.0.0.1", lab.primary_keys.trusted()["beta"], *lab.secondary.ports)
    with one_shot_client.connect(lab.context, endpoint, lab.primary_keys.own(), LIMIT_S) as connection:
        request = m.StartRequest(INFO.uuid, generations, machine=machine)
        assert connection.request(request, m.StartReply, LIMIT_S).objection
    fences = len(lab.secondary.fence.calls)
    lab.secondary.expire_until(
        lambda: lab.secondary.hypervisor.started or len(lab.secondary.fence.calls) > fences + 1, "the decision"
    )
    assert bool(lab.secondary.hypervisor.started) == is_proof


def test_lost_primary_stays_unreachable_after_a_late_tick(lab: SecondaryLab) -> None:
    """Otherwise `failover --force` would be refused, and a stopping secondary would exit with the only copy."""
    lab.secondary.fence.result = FenceResult(False, "no reply")
    lab.engine().protect().close()
    lab.secondary.expire_lost("fence-failed")
    service, found = lab.secondary.service, queue.Queue[tuple[bool, bool]]()
    (driver,) = service._guests.drivers.values()

    def late_tick() -> None:
        assert driver._liveness.detector
        driver._liveness.detector._last_tick_ns -= ON_REQUEST_NS
        driver.tick(service._clock())
        found.put((driver.machine.can_force, driver.machine.has_only_copy))

    service._server.post(late_tick)
    assert found.get(timeout=LIMIT_S) == (True, True)


@pytest.mark.parametrize("in_probe", [False, True])
def test_stop_just_after_host_loss_completes_failover(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, in_probe: bool
) -> None:
    """SIGTERM arrives before the peer timeout, or during the probe."""
    probing, proceed = threading.Event(), threading.Event()

    def slowly(timeout: float) -> HostProbe:
        probing.set()
        assert proceed.wait(LIMIT_S)
        return HostProbe(alive=False, engine_attached=False, detail="the host has exited")

    monkeypatch.setattr(lab.secondary.fence, "probe", slowly)
    lab.engine().protect().close()
    if in_probe:
        lab.secondary.expire_until(probing.is_set, "the probe")
    lab.secondary.service.stop()
    lab.secondary.expire_until(
        lambda: probing.is_set() or not lab.secondary.service._guests.drivers, "the probe, or the exit"
    )
    proceed.set()
    lab.secondary._thread.join(LIMIT_S)
    assert lab.secondary.hypervisor.started, "the guest runs nowhere"


@pytest.mark.representative
@pytest.mark.parametrize("watched", [False, True])
def test_new_engine_before_fence_cancels_it(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, watched: bool) -> None:
    """A busy disk delays the failover record, and meanwhile a new engine starts. `watched`: the fence follows the
    report of a supervisor, which stays reachable.
    """
    lab.secondary.fence.view = HostProbe(
        alive=True, engine_attached=False, detail="the host lives, no engine is attached"
    )
    noting, proceed = threading.Event(), threading.Event()
    begin = FailoverLog.begin

    def slowly(self: FailoverLog, failover: FailoverRecord) -> None:
        noting.set()
        assert proceed.wait(LIMIT_S)
        begin(self, failover)

    monkeypatch.setattr(FailoverLog, "begin", slowly)
    engine = lab.engine().protect()
    engine.close()
    with closing(lab.supervisor()) as supervisor:

        def noted() -> bool:
            if watched:
                supervisor.send(STRANDED)
            return noting.is_set()

        (until if watched else lab.secondary.expire_until)(noted, "the failover record")
        lab.engine(session=8)
        until(lambda: lab.secondary.service._guests.drivers[INFO.uuid].machine.deferred, "the new engine's Hello")
        proceed.set()
        until(lambda: not lab.secondary.service._guests.drivers[INFO.uuid].machine.held, "the end of the fence")
    assert "fence" not in lab.secondary.fence.calls


@pytest.mark.parametrize(("hypervisor", "code"), [("fake", "returned"), ("xen", "standby-is-owner")])
def test_promoted_guest_hello_from_same_host_is_classified(lab: SecondaryLab, hypervisor: str, code: str) -> None:
    """A promoted guest is protected in a later term, but not by its own host (for an embedded guest, its process)."""
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    lab.secondary.hypervisor.name = hypervisor
    (survivor,) = lab.secondary.hypervisor.domains()
    if hypervisor == "xen":
        survivor = replace(survivor, hypervisor="xen", host=HostIdentity(boot_id(), 0, 0))
    assert lab.engine(session=8, term=2, info=survivor).wait(m.Refused).code == code


def test_hello_while_domain_list_fails_is_answered_later(lab: SecondaryLab) -> None:
    """A wrong refusal would pause the returning guest, which may be the only copy."""
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    hypervisor = lab.secondary.hypervisor
    hypervisor.started.clear()  # it was migrated back
    hypervisor.failing_listings = 3
    back = lab.engine(session=8, info=replace(INFO, domid=99), generations=("first", "migrated back"))
    assert back.wait(m.Refused).code == "returned"
    assert hypervisor.failing_listings == 0


@pytest.mark.parametrize("start_error", [HypervisorError("not enough free memory"), KeyError("a bug")])
def test_stop_with_unstartable_fenced_guest_delays_exit(
    lab: SecondaryLab, caplog: pytest.LogCaptureFixture, start_error: Exception
) -> None:
    """`systemctl restart` of a secondary that has the only copy of a guest."""
    hypervisor = lab.secondary.hypervisor
    hypervisor.start_error = start_error
    lab.engine().protect().close()
    lab.secondary.expire(SecondaryState.FAILED)
    lab.secondary.service.stop()
    failed = hypervisor.failed
    lives = lab.secondary._thread.is_alive
    lab.secondary.expire_until(lambda: hypervisor.failed > failed + 1 or not lives(), "two more starts")
    (logged,) = [text for text in caplog.messages if "Exit is delayed: the old guest is stopped" in text]
    assert "epoch 1 is the only copy" in logged
    assert str(start_error) in logged
    assert f"To drop this copy, run `checkpointd discard {INFO.name}`" in logged
    assert lab.secondary.records.load(INFO.uuid).failover is not None
    assert lab.secondary.service.status().stopping
    hypervisor.start_error = None
    until(lambda: not lives(), "the end")
    ((info, memory, _),) = hypervisor.started
    assert (info, page_of(memory, 1)) == (INFO.in_term(2), b"\1" * 4096)


@pytest.mark.parametrize("in_cluster", [False, True])
def test_stop_during_a_poweroff_does_not_wait_for_the_only_copy(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, *, in_cluster: bool
) -> None:
    lab.secondary.hypervisor.start_error = HypervisorError("not enough free memory")
    lab.engine().protect().close()
    lab.secondary.expire(SecondaryState.FAILED)
    if in_cluster:
        poweroff.begin(lab.secondary.service._options.run_dir)
    else:
        monkeypatch.setattr(systemd, "is_service", lambda: True)
        monkeypatch.setattr(systemd, "is_powering_off", lambda: True)
    lab.secondary.service.stop()
    lab.secondary.expire_until(lambda: not lab.secondary._thread.is_alive(), "the end")


def test_missing_fence_is_reported_at_session_start(lab: SecondaryLab) -> None:
    lab.restart_secondary(own_fence=True)
    engine = lab.engine().protect()
    lab.secondary.settle()
    domain = lab.secondary.domain()
    assert "No fence is configured for 127.0.0.1. Add a [[fence]] table" in problem_text(domain["fence_problem"])
    assert problem_text(domain["fence_problem"]) in problem_text(domain["alarm"])
    engine.close()
    assert "--fence-command" in problem_text(lab.secondary.expire_lost("fence-failed")["reason"])
    lab.engine(resume=True).wait(m.HelloAck)  # otherwise the secondary would not exit: it may have the only copy


def test_repeated_fence_failure_is_logged_once(lab: SecondaryLab, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    lab.secondary.fence.result = FenceResult(False, "it does not answer")
    lab.engine().protect().close()
    lab.secondary.expire_until(lambda: lab.secondary.fence.calls.count("fence") >= 3, "two more tries")
    probing, fencing, failed = [text for text in caplog.messages if "peer-lost: " in text]
    assert ("standby -> " in probing, "has exited" in fencing, "it does not answer" in failed) == (True, True, True)
    lab.secondary.fence.result = FenceResult(True, "it is off")
    lab.secondary.wait_state(SecondaryState.ACTIVE)


def test_missing_failover_requirement_is_reported_in_advance(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.secondary.guest.monitor.CHECK_INTERVAL_NS", 0)
    lab.engine().protect()
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready")
    for component in (lab.secondary.fence, lab.secondary.hypervisor):
        component.problem = "the command is gone"
        until(lambda: "the command is gone" in str(lab.secondary.service.not_ready()), "that it is not ready")
        assert "the command is gone" in problem_text(lab.secondary.domain()["alarm"])
        component.problem = ""
        until(lambda: lab.secondary.service.not_ready() == [], "that it is ready again")
    with monkeypatch.context() as full:
        full.setattr("checkpointd.ha.store.put", no_space)
        until(lambda: "No space left" in str(lab.secondary.service.not_ready()), "that it is not ready")
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready again")


def test_fence_check_runs_at_session_start_and_each_minute(lab: SecondaryLab, tmp_path: Path) -> None:
    """The first check precedes the replica, because a full sync may take an hour."""
    ipmi = tmp_path / "ipmi"
    check = ("/bin/sh", "-c", f"[ -e {ipmi} ] || {{ echo no route to its IPMI; exit 1; }}")
    lab.restart_secondary(own_fence=True, fence_command=("/bin/false",), fence_check=check)
    engine = lab.engine()
    engine.wait(m.HelloAck)
    until(lambda: "no route to its IPMI" in problem_text(lab.secondary.domain()["alarm"]), "the alarm")
    engine.protect()
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: "no route to its IPMI" in str(lab.secondary.service.not_ready()), "that it is not ready")
    failover_monitor = lab.secondary.service._guests.drivers[INFO.uuid]._monitor
    until(
        lambda: (failover_monitor.due_ns or 0) > lab.secondary.clock() + monitor.CHECK_INTERVAL_NS // 2,
        "the next check in a minute",
    )
    lab.secondary.settle()
    ipmi.touch()
    assert lab.secondary.service.not_ready()
    lab.secondary.clock.advance(monitor.CHECK_INTERVAL_NS)
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready again")
    lab.restart_secondary()


def no_space(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.representative
def test_fence_command_success_promotes_guest(lab: SecondaryLab) -> None:
    lab.restart_secondary(own_fence=True, fence_command=("/bin/echo", "outlet 4 is off"))
    engine = lab.engine().protect()
    lab.secondary.settle()
    assert lab.secondary.domain()["fence_problem"] is None
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)


LOST = m.EngineLost(INFO.uuid, m.GuestCondition.RUNNING, "engine 4711 died")
STRAY_CLAIM = Claim(Problem("claiming", "No arbiter has ordered this."))
STRANDED = m.EngineLost(INFO.uuid, m.GuestCondition.STRANDED, "engine 4711 died")


def answered(supervisor: SupervisorLink, message: m.FromPrimary, kind: type[m.Message]) -> Any:
    """Repeat the message, as a supervisor does, until a reply of this kind arrives."""
    found: list[m.Message] = []

    def send_and_poll() -> bool:
        supervisor.send(message)
        time.sleep(0.05)
        found.extend(answer for answer in supervisor.receive() if isinstance(answer, kind))
        return bool(found)

    until(send_and_poll, kind.__name__)
    return found[0]


def lost_engine(lab: SecondaryLab) -> SupervisorLink:
    """Protect a guest, kill its engine, and return the link of its supervisor."""
    lab.secondary.fence.view = HostProbe(alive=None, engine_attached=None, detail="it cannot be probed")
    lab.engine().protect().close()
    return lab.supervisor()


def keep_reporting(lab: SecondaryLab, supervisor: SupervisorLink) -> None:
    """Have the supervisor report the engine lost, for longer than the timeouts that are ON_REQUEST."""

    def reported() -> bool:
        supervisor.send(LOST)
        supervisor.receive()
        return bool(lab.secondary.domain()["last_heartbeat_age_ns"] < MAX_LIVE_AGE_NS // 2)

    for _ in range(0, 2 * ON_REQUEST_NS, MAX_LIVE_AGE_NS):
        lab.secondary.clock.advance(MAX_LIVE_AGE_NS)
        until(reported, "the supervisor's next report")


def test_unreachable_engine_with_live_neighbour_does_not_get_host_fenced(lab: SecondaryLab) -> None:
    """The engine hangs, or its connection is dead. A fence command cannot distinguish the two."""
    lab.restart_secondary(engine_restart_timeout=NEVER_NS)
    lab.secondary.fence.view = HostProbe(alive=None, engine_attached=None, detail="it cannot be probed")
    other, engine = lab.engine(session=8, info=OTHER), lab.engine()
    other.protect()
    engine.protect()
    engine.close()
    assert "engines of other guests there" in problem_text(lab.secondary.expire(SecondaryState.ENGINE_LOST)["reason"])
    assert "fence" not in lab.secondary.fence.calls
    other.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    lab.secondary.expire(SecondaryState.ACTIVE, OTHER)


def test_stranded_guest_with_live_neighbour_does_not_get_host_fenced(
    lab: SecondaryLab, caplog: pytest.LogCaptureFixture
) -> None:
    lab.engine(session=8, info=OTHER).protect()
    with closing(lost_engine(lab)) as supervisor:
        answered(supervisor, STRANDED, m.EngineLostAck)
        until(lambda: FENCE_WITHHELD.message in caplog.text or lab.secondary.fence.calls, "a decision")
    assert lab.secondary.fence.calls == []


@pytest.fixture
def beside(lab: SecondaryLab) -> Path:
    """One guest's engine is dead. Another guest, in a separate process on the same machine, is protected. Return the
    file that the fence command creates.
    """
    fenced = lab.directory / "fenced"
    fence = ["/usr/bin/touch", str(fenced)]
    lab.restart_secondary(own_fence=True, fence_command=fence, engine_restart_timeout=NEVER_NS)
    neighbour = replace(OTHER, host=replace(OTHER.host, pid=OTHER.host.pid + 1))
    other, engine = lab.engine(session=8, info=neighbour), lab.engine()
    other.protect()
    engine.protect()
    engine.close()
    return fenced


def test_fence_command_with_live_neighbour_is_not_run(lab: SecondaryLab, beside: Path) -> None:
    lab.secondary.expire(SecondaryState.ENGINE_LOST)
    assert not beside.exists()
    lab.engines[0].close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    assert beside.exists()


def test_override_with_live_neighbour_promotes_without_fence(lab: SecondaryLab, beside: Path) -> None:
    assert f"`checkpointd failover {INFO.name} --force`" in problem_text(
        lab.secondary.expire(SecondaryState.ENGINE_LOST)["reason"]
    )
    until(lambda: lab.secondary.domain()["can_force"], "that an override is accepted")
    lab.secondary.service.commands.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert not beside.exists(), "the other guest runs there"
    assert lab.secondary.domain(OTHER)["state"] == SecondaryState.STANDBY


def test_supervisor_reports_running_guest_waits_indefinitely(lab: SecondaryLab) -> None:
    with closing(lost_engine(lab)) as supervisor:
        answered(supervisor, LOST, m.EngineLostAck)
        domain = lab.secondary.wait_state(SecondaryState.ENGINE_LOST)
        assert "the guest is running; engine 4711 died" in problem_text(domain["reason"])
        keep_reporting(lab, supervisor)
        assert lab.secondary.domain()["state"] == SecondaryState.ENGINE_LOST
        lab.engine(session=8).protect(2)
        lab.secondary.wait_state(SecondaryState.STANDBY)
        supervisor.send(LOST)  # of the old session: dropped
        status = lab.secondary.service.status
        until(lambda: status().dropped.get("ENGINE_LOST"), "the old session's message")  # a close would discard it
    assert lab.secondary.domain()["state"] == SecondaryState.STANDBY
    assert lab.secondary.fence.calls == []


def test_rig_drops_late_heartbeat_of_closed_engine(lab: SecondaryLab, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    with closing(lost_engine(lab)) as supervisor:
        answered(supervisor, LOST, m.EngineLostAck)
        supervisor.send(m.Heartbeat(1000, 0, 1, 0, 0))
        supervisor.send(replace(LOST, detail="second report"))
        until(lambda: "second report" in problem_text(lab.secondary.domain()["reason"]), "the second report")
    assert "engine-lost -> standby" not in caplog.text


@pytest.mark.representative
def test_supervisor_timeout_fails_over(lab: SecondaryLab) -> None:
    lab.restart_secondary(engine_restart_timeout=NEVER_NS)
    with closing(lost_engine(lab)) as supervisor:
        answered(supervisor, LOST, m.EngineLostAck)
        lab.secondary.wait_state(SecondaryState.ENGINE_LOST)
    lab.secondary.expire(SecondaryState.ACTIVE)
    assert lab.secondary.fence.calls == ["probe", "fence"]


@pytest.mark.representative
def test_stale_replica_waits_for_override(lab: SecondaryLab) -> None:
    """The engine is lost, the guest runs beyond the restart timeout, and then its host becomes unreachable."""
    lab.restart_secondary(engine_restart_timeout=ON_REQUEST_NS)
    with closing(lost_engine(lab)) as supervisor:
        answered(supervisor, LOST, m.EngineLostAck)
        keep_reporting(lab, supervisor)
    assert "may have run there for" in problem_text(lab.secondary.expire_lost("replica-stale")["reason"])
    until(lambda: lab.secondary.domain()["can_force"], "that an override is accepted")
    assert "fence" not in lab.secondary.fence.calls
    assert lab.secondary.domain()["committed_epoch"] == 1
    lab.secondary.service.commands.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert "fence" not in lab.secondary.fence.calls


def test_suspect_replica_is_reported_and_waits_for_override(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")
    lab.secondary.fence.result = FenceResult(False, "no power")
    lab.engine().protect().close()
    lab.secondary.expire_lost("fence-failed")
    machine = lab.secondary.service._guests.drivers[INFO.uuid].machine
    lab.secondary.service._server.post(lambda: setattr(machine, "claim", STRAY_CLAIM))  # the planted bug
    until(lambda: machine.suspect, "the violation")
    lab.secondary.fence.result = FenceResult(True, "it is off")
    until(lambda: "may be corrupt" in problem_text(lab.secondary.domain()["reason"]), "what is wrong")
    until(lambda: "these last events in the bug report" in caplog.text, "the trace")
    assert "the claim is set in peer-lost" in problem_text(lab.secondary.domain()["suspect"])
    lab.secondary.service.commands.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)


def test_override_before_violation_does_not_cover_it(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")
    lab.secondary.fence.result = FenceResult(False, "no power")
    lab.engine().protect().close()
    lab.secondary.expire_lost("fence-failed")
    service = lab.secondary.service

    def confirm_and_err() -> None:
        service.commands._execute(requests.Failover(INFO.uuid))
        service._guests.drivers[INFO.uuid].machine.claim = STRAY_CLAIM
        service._guests.drivers[INFO.uuid].handle(EpochAborted())  # any event reveals it

    service._server.post(confirm_and_err)
    until(lambda: "may be corrupt" in problem_text(lab.secondary.domain()["reason"]), "what is wrong")
    service.commands.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)


def test_supervisor_after_failover_is_refused(lab: SecondaryLab) -> None:
    lab.engine().protect().close()
    with closing(lab.supervisor()) as supervisor:
        refused = answered(supervisor, STRANDED, m.Refused)  # after the limit, which is 0 here
        assert refused.code == "active"
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    lab.restart_secondary()
    with closing(lab.supervisor()) as supervisor:
        assert answered(supervisor, LOST, m.Refused).code == "active"  # of a session before the restart


@pytest.mark.parametrize("restarted", [False, True])
def test_supervisor_of_guest_migrated_back_is_not_refused(lab: SecondaryLab, restarted: bool) -> None:
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    if restarted:
        lab.restart_secondary()
    lab.secondary.hypervisor.started.clear()  # it was migrated back
    with closing(lab.supervisor(session=8)) as supervisor:  # of its new engine, killed before it was answered
        before = lab.secondary.service.status().dropped
        replies: list[m.Message] = []

        def came() -> bool:
            supervisor.send(LOST)  # repeated, because messages before the connection is up are lost
            replies.extend(supervisor.receive())
            return bool(replies or lab.secondary.service.status().dropped != before)

        until(came, "the supervisor's message")
        assert replies == []


def test_invalidate_from_supervisor_is_answered(lab: SecondaryLab) -> None:
    """The engine and its connection are gone."""
    engine = lab.engine().protect()
    engine.close()
    with closing(lab.supervisor()) as supervisor:
        replies: list[m.Message] = []

        def invalidated() -> bool:
            supervisor.send(m.Invalidate("stopped by its operator"))
            replies.extend(supervisor.receive())
            return m.Invalidated(engine.session) in replies

        until(invalidated, "the answer")


def test_guest_ended_after_engine_loss_is_invalidated(lab: SecondaryLab) -> None:
    lab.restart_secondary(engine_restart_timeout=NEVER_NS)
    lab.engine().protect().close()
    with closing(lab.supervisor()) as supervisor:
        answered(supervisor, m.End(EndReason.POWEROFF), m.Invalidated)
    lab.secondary.wait_state(SecondaryState.INVALIDATED)


@pytest.mark.representative
@pytest.mark.parametrize("message", [m.Invalidate("stopped"), m.End(EndReason.POWEROFF)])
def test_invalidated_replica_is_never_promoted(
    lab: SecondaryLab, caplog: pytest.LogCaptureFixture, message: m.Invalidate | m.End
) -> None:
    engine = lab.engine().protect()
    assert engine.control.send(message)
    engine.wait(m.Invalidated)
    engine.close()
    lab.secondary.outlast_timeout()
    assert lab.secondary.domain()["state"] == SecondaryState.INVALIDATED
    assert lab.secondary.fence.calls == []
    # The replica thread exports the image after the reply. That fails here, because the static records are empty.
    until(lambda: "Cannot export the image" in caplog.text, "the end of the export")
    assert not any((lab.directory / "keep").iterdir())
