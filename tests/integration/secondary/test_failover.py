"""A whole secondary over real sockets when its primary is silent: probe, fence, start, and what holds them up."""

from __future__ import annotations

import errno
import logging
import threading
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import FenceResult, HostStatus
from checkpointd.ha.ownership import FailoverRecord
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.guest import monitor
from checkpointd.secondary.machine import SecondaryState, problems
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity, boot_id
from checkpointd.wire import messages as m
from checkpointd.wire.supervisor_client import SupervisorLink
from tests.support.processes import until
from tests.support.rigs.secondary import INFO, LIMIT_S, OTHER, SILENCE_NS, TAIL, Lab, page_of


def test_a_silent_primarys_guest_goes_on_from_the_last_acked_epoch(lab: Lab) -> None:
    engine = lab.engine()
    engine.wait(m.HelloAck)
    engine.send(engine.frames(1, {1: 1, 2: 1}, final=False))
    assert engine.wait(m.Ack) == m.Ack(1, 0, final=False)
    engine.send(engine.frames(1, {2: 2}, part=1))
    assert engine.wait(m.Ack, 2) == m.Ack(1, 1, final=True)
    engine.protect(2, fill=3)
    engine.send(engine.frames(3, {1: 9})[:-1])  # never whole
    lab.secondary.wait_state(SecondaryState.STANDBY)
    assert lab.secondary.fence.calls == []
    engine.close()
    domain = lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert (domain["committed_epoch"], domain["term"]) == (2, 2)
    assert lab.secondary.fence.calls == ["probe", "fence"]
    ((info, memory, context),) = lab.secondary.hypervisor.started
    assert (info, context) == (INFO, TAIL)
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


def test_a_guest_that_has_ended_here_is_not_active_in_this_life_nor_in_the_next(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.secondary.machine.machine.GONE_NS", 0)
    lab.engine().protect().close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    lab.secondary.hypervisor.started.clear()
    assert "no longer runs here" in lab.secondary.wait_state(SecondaryState.ENDED)["reason"]
    lab.restart_secondary()
    lab.secondary.wait_state(SecondaryState.ENDED)


@pytest.mark.parametrize("name", ["g", "g--incoming"])
def test_a_host_that_was_started_anew_hears_that_its_guest_runs_here(lab: Lab, name: str) -> None:
    """The second name is what xl leaves a guest where its own is taken."""
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    ((info, *rest),) = lab.secondary.hypervisor.started
    lab.secondary.hypervisor.started[0] = (replace(info, name=name), *rest)  # type: ignore[assignment]  # as it was
    assert lab.engine(session=8, info=replace(INFO, domid=99)).wait(m.Refused).code != "returned"


@pytest.mark.parametrize("whole", [True, False])
def test_what_came_while_the_old_guest_was_fenced_is_let_go(lab: Lab, whole: bool) -> None:
    """An epoch that came during the fence is not acked, and gives back the memory that all guests share."""
    fencing, going_on = threading.Event(), threading.Event()

    def slowly(timeout: float) -> FenceResult:
        fencing.set()
        assert going_on.wait(LIMIT_S)
        return FenceResult(True, "it has exited")

    lab.secondary.fence.fence = slowly  # type: ignore[method-assign]  # to stop it at the right place
    engine = lab.engine().protect()
    engine.control.close()
    assert fencing.wait(LIMIT_S)
    frames = engine.frames(2, {1: 5})
    engine.send(frames if whole else frames[:-1])
    used = lab.secondary.service._budget
    until(lambda: used.used, "the frames")
    if whole:
        until(lambda: lab.secondary.service._drivers[INFO.uuid].machine.deferred, "the part")
    going_on.set()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    until(lambda: used.used == 0, "memory given back")


def test_without_a_fence_nothing_is_activated_and_a_returning_primary_goes_on(lab: Lab) -> None:
    lab.secondary.fence.result = FenceResult(False, "it does not answer; pull its plug")
    engine = lab.engine().protect()
    engine.close()
    domain = lab.secondary.wait_state(SecondaryState.FAILED)
    assert "pull its plug" in domain["reason"]
    assert lab.secondary.service.not_ready()
    back = lab.engine(resume=True)
    welcome = back.wait(m.HelloAck)
    assert (welcome.last_epoch, welcome.replica_epoch) == (1, 1)
    back.protect(2, fill=2)
    lab.secondary.wait_state(SecondaryState.STANDBY)
    assert lab.secondary.hypervisor.started == []


@pytest.mark.parametrize("silent", [False, True])
def test_an_end_does_not_cost_the_copy_of_a_guest_whose_host_has_just_died(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, silent: bool
) -> None:
    """SIGTERM comes before the silence of its host is noticed, or while somebody looks what is left there."""
    looking, going_on = threading.Event(), threading.Event()

    def slowly(timeout: float) -> HostStatus:
        looking.set()
        assert going_on.wait(LIMIT_S)
        return HostStatus(False, False, "the host has exited")

    monkeypatch.setattr(lab.secondary.fence, "probe", slowly)
    lab.engine().protect().close()
    if silent:
        assert looking.wait(LIMIT_S)
    lab.secondary.service.stop()
    until(lambda: looking.is_set() or not lab.secondary.service._drivers, "a look at the host, or the end")
    going_on.set()
    lab.secondary._thread.join(LIMIT_S)
    assert lab.secondary.hypervisor.started, "the guest runs nowhere"


@pytest.mark.parametrize("watched", [False, True])
def test_a_new_engine_that_comes_before_the_fence_is_left_alone(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, watched: bool
) -> None:
    """The note before the fence takes a busy disk long, and meanwhile the guest has an engine again. `watched`: it is
    fenced on the word of a watcher, who is heard all the while.
    """
    lab.secondary.fence.view = HostStatus(True, False, "the host lives, no engine is attached")
    noting, going_on = threading.Event(), threading.Event()
    begin = FailoverLog.begin

    def slowly(self: FailoverLog, activation: FailoverRecord) -> None:
        noting.set()
        assert going_on.wait(LIMIT_S)
        begin(self, activation)

    monkeypatch.setattr(FailoverLog, "begin", slowly)
    engine = lab.engine().protect()
    engine.close()
    with closing(lab.watcher()) as watcher:

        def noted() -> bool:
            if watched:
                watcher.send(STRANDED)
            return noting.is_set()

        until(noted, "the note")
        lab.engine(session=8)
        until(lambda: lab.secondary.service._drivers[INFO.uuid].machine.deferred, "the new engine's Hello")
        going_on.set()
        until(lambda: lab.secondary.domain()["state"] != SecondaryState.FENCING, "the end of the fence")
    assert "fence" not in lab.secondary.fence.calls


@pytest.mark.parametrize(("hypervisor", "code"), [("fake", "returned"), ("xen", "hypervisor")])
def test_a_survivor_is_known_by_the_standby_that_started_it(lab: Lab, hypervisor: str, code: str) -> None:
    """A survivor is protected in a later term, but not by its own machine (an embedded guest's is its process)."""
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    lab.secondary.hypervisor.name = hypervisor
    (survivor,) = lab.secondary.hypervisor.domains()
    if hypervisor == "xen":
        survivor = replace(survivor, hypervisor="xen", host=HostIdentity(boot_id(), 0, 0))
    assert lab.engine(session=8, term=2, info=survivor).wait(m.Refused).code == code


def test_who_returns_is_answered_once_it_is_known_whether_the_guest_runs_here(lab: Lab) -> None:
    """The answer to an old runner pauses its guest, and the guest that returns may be the only one there is."""
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    hypervisor = lab.secondary.hypervisor
    hypervisor.started.clear()  # it was migrated back
    hypervisor.blind = 3
    back = lab.engine(session=8, info=replace(INFO, domid=99), generations=("first", "migrated back"))
    assert back.wait(m.Refused).code == "returned"
    assert hypervisor.blind == 0


@pytest.mark.parametrize("trouble", [HypervisorError("not enough free memory"), KeyError("a mistake of ours")])
def test_a_fenced_guest_that_cannot_be_started_holds_up_the_end(
    lab: Lab, caplog: pytest.LogCaptureFixture, trouble: Exception
) -> None:
    """`systemctl restart` of a standby that has the only copy of a guest there is."""
    hypervisor = lab.secondary.hypervisor
    hypervisor.trouble = trouble
    lab.engine().protect().close()
    lab.secondary.wait_state(SecondaryState.FAILED)
    lab.secondary.service.stop()
    failed = hypervisor.failed
    lives = lab.secondary._thread.is_alive
    until(lambda: hypervisor.failed > failed + 1 or not lives(), "two more starts")
    (told,) = [text for text in caplog.messages if "Exit is delayed: the old guest is stopped" in text]
    assert "epoch 1 is the only copy" in told
    assert str(trouble) in told
    assert "To drop this copy, run `checkpointd discard GUEST`" in told
    assert lab.secondary.records.load(INFO.uuid).failover is not None
    assert lab.secondary.service.status()["stopping"]
    hypervisor.trouble = None
    until(lambda: not lives(), "the end")
    ((info, memory, _),) = hypervisor.started
    assert (info, page_of(memory, 1)) == (INFO.in_term(2), b"\1" * 4096)


def test_that_a_guest_could_not_be_fenced_is_told_from_the_beginning(lab: Lab) -> None:
    lab.restart_secondary(own_fence=True)
    engine = lab.engine().protect()
    until(lambda: lab.secondary.domain()["no_fence"], "the look at the fence")
    domain = lab.secondary.domain()
    assert "No fence is configured for g on 127.0.0.1. Set --fence-command" in domain["no_fence"]
    assert domain["no_fence"] in domain["alarm"]
    engine.close()
    assert "--fence-command" in lab.secondary.wait_state(SecondaryState.FAILED)["reason"]
    lab.engine(resume=True).wait(m.HelloAck)  # else the standby would not end: it may have the only copy


def test_what_fails_again_and_again_is_logged_once(lab: Lab, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    lab.secondary.fence.result = FenceResult(False, "it does not answer")
    lab.engine().protect().close()
    until(lambda: lab.secondary.fence.calls.count("fence") >= 3, "two more tries")
    assert sum("fencing -> failed" in text for text in caplog.messages) == 1
    assert sum("failed -> fencing" in text for text in caplog.messages) == 0
    lab.secondary.fence.result = FenceResult(True, "it is off")
    lab.secondary.wait_state(SecondaryState.ACTIVE)


def test_what_a_failover_would_lack_is_told_before_it(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.secondary.guest.monitor.CHECK_INTERVAL_NS", 0)
    lab.engine().protect()
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready")
    for lacking in (lab.secondary.fence, lab.secondary.hypervisor):
        lacking.lack = "the command is gone"
        until(lambda: "the command is gone" in str(lab.secondary.service.not_ready()), "that it is not ready")
        until(lambda: "the command is gone" in lab.secondary.domain()["alarm"], "the alarm")
        lacking.lack = ""
        until(lambda: lab.secondary.service.not_ready() == [], "that it is ready again")
    with monkeypatch.context() as full:
        full.setattr("checkpointd.ha.store.put", no_room)
        until(lambda: "No space left" in str(lab.secondary.service.not_ready()), "that it is not ready")
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready again")


def test_a_fence_is_looked_at_when_a_session_begins_and_then_each_minute(lab: Lab, tmp_path: Path) -> None:
    """The first look comes before there is a replica, because a first copy may take an hour."""
    ipmi = tmp_path / "ipmi"
    look = ("/bin/sh", "-c", f"[ -e {ipmi} ] || {{ echo no route to its IPMI; exit 1; }}")
    lab.restart_secondary(own_fence=True, fence_command=("/bin/false",), fence_check=look)
    engine = lab.engine()
    engine.wait(m.HelloAck)
    until(lambda: "no route to its IPMI" in str(lab.secondary.domain()["alarm"]), "the alarm")
    engine.protect()
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: "no route to its IPMI" in str(lab.secondary.service.not_ready()), "that it is not ready")
    rehearsal = lab.secondary.service._drivers[INFO.uuid]._monitor
    until(
        lambda: (rehearsal.due_ns or 0) > time.monotonic_ns() + monitor.CHECK_INTERVAL_NS // 2,
        "the next look in a minute",
    )
    ipmi.touch()
    assert lab.secondary.service.not_ready()
    rehearsal.due_ns = 0  # a minute later
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready again")
    lab.restart_secondary()


def no_room(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_fence_command_lets_the_guest_go_on(lab: Lab) -> None:
    lab.restart_secondary(own_fence=True, fence_command=("/bin/echo", "outlet 4 is off"))
    engine = lab.engine().protect()
    assert lab.secondary.domain()["no_fence"] is None
    engine.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)


LOST = m.EngineLost(INFO.uuid, m.GuestCondition.RELEASED, "engine 4711 died")
STRANDED = m.EngineLost(INFO.uuid, m.GuestCondition.STRANDED, "engine 4711 died")


def answered(watcher: SupervisorLink, word: m.FromPrimary, kind: type[m.Message]) -> Any:
    """Say it as a watcher does until there is such an answer."""
    found: list[m.Message] = []

    def said() -> bool:
        watcher.send(word)
        time.sleep(0.05)
        found.extend(answer for answer in watcher.receive() if isinstance(answer, kind))
        return bool(found)

    until(said, kind.__name__)
    return found[0]


def lost_engine(lab: Lab) -> SupervisorLink:
    """The watcher of one that has protected its guest; it has not spoken yet."""
    lab.secondary.fence.view = HostStatus(None, None, "it cannot be looked at")
    lab.engine().protect().close()
    return lab.watcher()


def keep_saying(watcher: SupervisorLink, seconds: float) -> None:
    """Let the watcher say for so long that the engine is lost."""
    end = time.monotonic() + seconds
    until(lambda: answered(watcher, LOST, m.EngineLostAck) and time.monotonic() > end, f"{seconds} s")


def test_a_host_is_not_switched_off_for_one_engine_while_others_there_are_heard(lab: Lab) -> None:
    """The silent engine is stuck, or its connection is dead. A fence command cannot look which."""
    lab.restart_secondary(engine_restart_timeout=10**12, peer_timeout=4 * SILENCE_NS)
    lab.secondary.fence.view = HostStatus(None, None, "it cannot be looked at")
    other, engine = lab.engine(session=8, info=OTHER), lab.engine()
    other.protect()
    engine.protect()
    engine.close()
    assert "engines of other guests there" in lab.secondary.wait_state(SecondaryState.ENGINE_LOST)["reason"]
    assert "fence" not in lab.secondary.fence.calls
    other.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    lab.secondary.wait_state(SecondaryState.ACTIVE, OTHER)


def test_stranded_guest_with_live_neighbour_does_not_get_host_fenced(
    lab: Lab, caplog: pytest.LogCaptureFixture
) -> None:
    """The watcher keeps sending, so the heartbeat timeout of this guest does not expire."""
    lab.restart_secondary(peer_timeout=10**12)
    lab.engine(session=8, info=OTHER).protect()
    with closing(lost_engine(lab)) as watcher:
        answered(watcher, STRANDED, m.EngineLostAck)
        until(lambda: problems.FENCE_WITHHELD.message in caplog.text or lab.secondary.fence.calls, "a decision")
    assert lab.secondary.fence.calls == []


@pytest.fixture
def beside(lab: Lab) -> Path:
    """One guest's engine is dead. That of another, in a process of its own on the same machine, is heard. The fence is
    a command, which makes the file that is returned.
    """
    fenced = lab.directory / "fenced"
    fence = ["/usr/bin/touch", str(fenced)]
    lab.restart_secondary(
        own_fence=True, fence_command=fence, engine_restart_timeout=10**12, peer_timeout=4 * SILENCE_NS
    )
    neighbour = replace(OTHER, host=replace(OTHER.host, pid=OTHER.host.pid + 1))
    other, engine = lab.engine(session=8, info=neighbour), lab.engine()
    other.protect()
    engine.protect()
    engine.close()
    return fenced


def test_a_command_that_fences_a_machine_is_not_run_while_engines_of_other_guests_there_are_heard(
    lab: Lab, beside: Path
) -> None:
    lab.secondary.wait_state(SecondaryState.ENGINE_LOST)
    assert not beside.exists()
    lab.engines[0].close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert beside.exists()


def test_an_operator_who_has_seen_that_such_a_guest_does_not_run_has_it_started_here(lab: Lab, beside: Path) -> None:
    assert "`checkpointd failover GUEST --force`" in lab.secondary.wait_state(SecondaryState.ENGINE_LOST)["reason"]
    until(lambda: lab.secondary.domain()["confirmable"], "that an operator's word would do")
    lab.secondary.service.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert not beside.exists(), "the other guest lives there"
    assert lab.secondary.domain(OTHER)["state"] == SecondaryState.STANDBY


def test_a_watcher_of_a_guest_that_goes_on_keeps_the_standby_waiting_without_limit(lab: Lab) -> None:
    with closing(lost_engine(lab)) as watcher:
        answered(watcher, LOST, m.EngineLostAck)
        domain = lab.secondary.wait_state(SecondaryState.ENGINE_LOST)
        assert "the guest is released; engine 4711 died" in domain["reason"]
        keep_saying(watcher, 2 * SILENCE_NS / 1e9)
        assert lab.secondary.domain()["state"] == SecondaryState.ENGINE_LOST
        lab.engine(session=8).protect(2)
        lab.secondary.wait_state(SecondaryState.STANDBY)
        watcher.send(LOST)  # of the old session: dropped
    dropped = lab.secondary.service.status
    until(lambda: dropped()["dropped"].get("ENGINE_LOST"), "the old session's word")
    assert lab.secondary.domain()["state"] == SecondaryState.STANDBY
    assert lab.secondary.fence.calls == []


def test_a_watcher_that_falls_silent_too_is_a_lost_host(lab: Lab) -> None:
    lab.restart_secondary(engine_restart_timeout=3600 * SILENCE_NS)
    with closing(lost_engine(lab)) as watcher:
        answered(watcher, LOST, m.EngineLostAck)
        lab.secondary.wait_state(SecondaryState.ENGINE_LOST)
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert lab.secondary.fence.calls == ["probe", "fence"]


def test_a_replica_that_its_guest_has_outrun_waits_for_an_operator(lab: Lab) -> None:
    """The engine is lost, the guest goes on for longer than a new one is waited for, and then its host is silent."""
    lab.restart_secondary(engine_restart_timeout=SILENCE_NS)
    with closing(lost_engine(lab)) as watcher:
        answered(watcher, LOST, m.EngineLostAck)
        keep_saying(watcher, 1 + SILENCE_NS / 1e9)  # told in whole seconds
    assert "may have run there for" in lab.secondary.wait_state(SecondaryState.FAILED)["reason"]
    until(lambda: lab.secondary.domain()["confirmable"], "that an operator's word would do")
    assert "fence" not in lab.secondary.fence.calls
    assert lab.secondary.domain()["committed_epoch"] == 1
    lab.secondary.service.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert "fence" not in lab.secondary.fence.calls


def test_a_replica_that_may_be_wrong_is_started_only_by_an_operator_who_hears_why(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")
    lab.secondary.fence.result = FenceResult(False, "no power")
    lab.engine().protect().close()
    lab.secondary.wait_state(SecondaryState.FAILED)
    machine = lab.secondary.service._drivers[INFO.uuid].machine
    lab.secondary.service._server.post(lambda: machine.pending.append(9))  # the mistake
    lab.secondary.fence.result = FenceResult(True, "it is off")
    until(lambda: "may be corrupt" in lab.secondary.domain()["reason"], "what is wrong")
    assert "these last events in the bug report" in caplog.text
    assert "epochs [9] wait for their commit" in lab.secondary.domain()["suspect"]
    lab.secondary.service.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)


def test_an_operators_word_is_not_about_a_doubt_that_came_after_it(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")
    lab.secondary.fence.result = FenceResult(False, "no power")
    lab.engine().protect().close()
    lab.secondary.wait_state(SecondaryState.FAILED)
    service = lab.secondary.service

    def confirm_and_err() -> None:
        service.failover(INFO.uuid)
        service._drivers[INFO.uuid].machine.pending.append(9)

    service._server.post(confirm_and_err)
    until(lambda: "may be corrupt" in lab.secondary.domain()["reason"], "what is wrong")
    service.failover(INFO.uuid)
    lab.secondary.wait_state(SecondaryState.ACTIVE)


def test_a_watcher_learns_that_its_guest_was_taken_over(lab: Lab) -> None:
    lab.engine().protect().close()
    with closing(lab.watcher()) as watcher:
        refused = answered(watcher, STRANDED, m.Refused)  # after the limit, which is 0 here
        assert refused.code == "active"
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    lab.restart_secondary()
    with closing(lab.watcher()) as watcher:
        assert answered(watcher, LOST, m.Refused).code == "active"  # of a session before this life


@pytest.mark.parametrize("restarted", [False, True])
def test_a_watcher_of_a_guest_that_came_back_is_not_told_to_pause_it(lab: Lab, restarted: bool) -> None:
    engine = lab.engine().protect()
    engine.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    if restarted:
        lab.restart_secondary()
    lab.secondary.hypervisor.started.clear()  # it was migrated back
    with closing(lab.watcher(session=8)) as watcher:  # of its new engine, killed before it was answered
        before = lab.secondary.service.status()["dropped"]
        heard: list[m.Message] = []

        def came() -> bool:
            watcher.send(LOST)  # again: what is said before there is a connection is lost
            heard.extend(watcher.receive())
            return bool(heard or lab.secondary.service.status()["dropped"] != before)

        until(came, "the watcher's word")
        assert heard == []


def test_a_watcher_that_says_an_engine_s_last_word_is_answered(lab: Lab) -> None:
    """The engine is gone, and so is the connection that it spoke on."""
    engine = lab.engine().protect()
    engine.close()
    with closing(lab.watcher()) as watcher:
        heard: list[m.Message] = []

        def retired() -> bool:
            watcher.send(m.Invalidate("stopped by its operator"))
            heard.extend(watcher.receive())
            return m.Invalidated(engine.session) in heard

        until(retired, "the answer")


def test_a_guest_that_ends_after_its_engine_is_not_activated(lab: Lab) -> None:
    lab.restart_secondary(engine_restart_timeout=3600 * SILENCE_NS)
    lab.engine().protect().close()
    with closing(lab.watcher()) as watcher:
        answered(watcher, m.End(EndReason.POWEROFF), m.Invalidated)
    lab.secondary.wait_state(SecondaryState.INVALIDATED)


@pytest.mark.parametrize("word", [m.Invalidate("stopped"), m.End(EndReason.POWEROFF)])
def test_what_is_retired_is_never_activated(lab: Lab, word: m.Invalidate | m.End) -> None:
    engine = lab.engine().protect()
    assert engine.control.send(word)
    engine.wait(m.Invalidated)
    engine.close()
    until(lambda: lab.secondary.domain()["silent_ns"] > 2 * SILENCE_NS, "silence")
    assert lab.secondary.domain()["state"] == SecondaryState.INVALIDATED
    assert lab.secondary.fence.calls == []
    kept = sorted(path.name for path in (lab.directory / "keep").iterdir())
    assert kept == []  # static records are empty here, so no image could be written: logged, no more
