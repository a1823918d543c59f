"""A bug in one guest's code leaves that guest in a safe state, raises an alarm, and spares the other guests."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.cluster.local.daemon_replies import DaemonReplies
from checkpointd.cluster.reports import ReplicaReport, ReplicaState
from checkpointd.hypervisor.base import HostIdentity
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.errors import DaemonError, OwnershipError
from checkpointd.wire import messages as m
from tests.support.chaos.internal_errors import bug, fail_at_instruction, recover_quickly
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, LIMIT_S, OTHER, ScriptedEngine, SecondaryLab, lab_in

pytestmark = pytest.mark.slow

SIZE = 1 << 20
GUEST = replace(INFO, disks={"xvda": SIZE})
BYSTANDER = replace(OTHER, host=HostIdentity("another boot", 2, 2))
DATA = b"x" * 512
NEVER_NS = 10**15


class Guest:
    """A protected guest with a disk. Its quarantines last until end_quarantine()."""

    def __init__(self, lab: SecondaryLab) -> None:
        self.lab, self.secondary, self.service = lab, lab.secondary, lab.secondary.service
        self.engine = self.protect(7, 1)
        self.driver = self.service._guests.drivers[INFO.uuid]

    def protect(self, session: int, epoch: int) -> ScriptedEngine:
        engine = self.lab.engine(session, info=GUEST, first_epoch=epoch)
        engine.wait(m.HelloAck)
        engine.send(engine.frames(epoch, {1: epoch}, writes=zeroed(0, 0, SIZE)))
        engine.wait_committed()
        return engine

    def send_epoch(self, epoch: int = 2) -> None:
        self.engine.send(self.engine.frames(epoch, {1: epoch}, writes=written(0, 0, DATA, epoch)))

    def plant(self, path: str, replacement: object = bug) -> None:
        """Replace the attribute at this dotted path from the driver."""
        owner, _, name = f"driver.{path}".rpartition(".")
        setattr(attrgetter(owner)(self), name, replacement)

    def ignore_heartbeats(self) -> None:
        """Make the primary appear to be lost at the moment of the error."""
        handle = self.service._on_control
        self.service._server._on_control = lambda peer, header, message: (
            None if header.session == self.engine.session else handle(peer, header, message)
        )

    def end_quarantine(self) -> None:
        assert self.secondary.wait_state(SecondaryState.QUARANTINED)["not_ready"]
        self.service._guests._backoffs[INFO.uuid].due_ns = 0
        until(lambda: self.secondary.domain()["state"] != "quarantined", "a new driver")

    def force(self) -> None:
        self.secondary.expire_until(
            lambda: self.secondary.domain()["can_force"], "a failover that waits for the operator"
        )
        assert not self.secondary.hypervisor.started
        self.service.commands.failover(INFO.uuid)

    def assert_started_once_from_epoch_2(self) -> None:
        self.secondary.wait_state(SecondaryState.ACTIVE)
        ((_, memory, _),) = self.secondary.hypervisor.started
        assert (memory[4096], (self.lab.directory / "xvda").read_bytes()[:512]) == (2, DATA)


def error_time(lab: SecondaryLab, uuid: str) -> float:
    text = lab.secondary.metrics.text()
    (value,) = re.findall(rf"^checkpointd_internal_error_timestamp_seconds.*{uuid}.* (\S+)$", text, re.MULTILINE)
    return float(value)


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SecondaryLab]:
    recover_quickly(monkeypatch, NEVER_NS)
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    with lab_in(tmp_path) as lab:
        yield lab


@pytest.fixture
def guest(lab: SecondaryLab) -> Iterator[Guest]:
    """After the test, check the alarm, and that another guest has kept its session and its replica."""
    bystander = lab.engine(17, info=BYSTANDER).protect()
    yield Guest(lab)
    bystander.protect(2)
    assert lab.secondary.domain()["internal_error"]["code"] == "internal-error"
    assert error_time(lab, INFO.uuid) > 0
    assert (lab.secondary.domain(OTHER)["state"], error_time(lab, OTHER.uuid)) == ("standby", 0)


@pytest.mark.representative
@pytest.mark.parametrize(
    "path",
    [
        *("owns", "on_control", "tick", "machine.handle", "_colo.follow", "_receiver.on_committed"),
        *("_receiver.assembler.frame", "_receiver.on_admission_done", "_receiver.commit"),
        *("_worker.admit", "_worker.commit", "_worker.disks.commit", "_worker.disks.sync"),
    ],
)
def test_error_in_standby_releases_primary_and_memory_and_protection_returns(guest: Guest, path: str) -> None:
    guest.plant(path)
    guest.send_epoch()
    assert guest.engine.wait(m.Refused).code == "internal-error"
    assert guest.lab.engine(8, info=GUEST, first_epoch=3).wait(m.Refused).code == "internal-error"
    guest.end_quarantine()
    assert (guest.secondary.domain()["state"], guest.service.status().receive_buffer_used) == ("waiting", 0)
    guest.protect(9, 3)
    assert not guest.secondary.fence.calls


@pytest.mark.parametrize("path", ["_fencer.close", "_receiver.reset", "_worker._restorer.cancel_context_check"])
def test_second_error_during_cleanup_still_frees_the_volumes(guest: Guest, path: str) -> None:
    guest.plant(path)
    guest.plant("tick")
    guest.engine.wait(m.Refused)
    guest.end_quarantine()
    assert guest.driver.worker.nbytes == 0
    guest.protect(9, 3)


@pytest.mark.parametrize("text", ["\0\x1b\x7f", "\udc80" * 100_000], ids=["control characters", "long"])
def test_error_with_any_text_releases_primary(caplog: pytest.LogCaptureFixture, guest: Guest, text: str) -> None:
    caplog.set_level("CRITICAL", "checkpointd")  # pytest-xdist cannot send a captured log that has surrogates
    guest.plant("tick", Mock(side_effect=ValueError(text)))
    guest.engine.wait(m.Refused)


def test_error_with_unprintable_event_trace_spares_the_daemon(guest: Guest) -> None:
    guest.plant("trace.lines")
    guest.plant("tick")
    guest.engine.wait(m.Refused)


def test_error_in_start_check_raises_the_alarm(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OverwriteCheck, "probe_for_boot", bug)
    guest.engine.control.send(m.StartRequest(INFO.uuid, (), content={}))
    until(lambda: guest.secondary.domain()["internal_error"], "the alarm")


def test_kept_replica_counts_against_the_memory_of_the_host(guest: Guest) -> None:
    guest.plant("_fencer.probe")
    guest.engine.close()
    guest.secondary.expire(SecondaryState.QUARANTINED)
    reserved = sum(each.reserved_bytes for each in guest.service.status().domains)
    assert reserved == (GUEST.ram_pages + BYSTANDER.ram_pages) * 4096
    # Admission subtracts this from the reservation, because the free memory already excludes it.
    assert guest.secondary.domain()["replica_bytes"] == guest.driver.worker.nbytes > 0


def test_error_with_hung_job_releases_primary_at_once(guest: Guest) -> None:
    storage = threading.Event()
    guest.driver._jobs.disks._thread.submit(lambda: storage.wait(10 * LIMIT_S))
    guest.plant("tick")
    try:
        guest.engine.wait(m.Refused)
    finally:
        storage.set()


@pytest.mark.parametrize("executed", [False, True])
@pytest.mark.parametrize(
    "step", [ev.ProbePeer, ev.FencePeer, ev.StoreClaim, ev.AdoptRecord, ev.StartGuest, ev.ClearFailoverRecord]
)
def test_error_at_each_step_of_failover_starts_the_last_epoch_once(
    guest: Guest, monkeypatch: pytest.MonkeyPatch, step: type, executed: bool
) -> None:
    guest.send_epoch()
    guest.engine.wait_committed(2)
    fail_at_instruction(monkeypatch, step, executed=executed)
    guest.engine.close()
    guest.secondary.expire(SecondaryState.QUARANTINED)
    guest.end_quarantine()
    if step is ev.ProbePeer or (step is ev.FencePeer and not executed):
        guest.force()
    guest.assert_started_once_from_epoch_2()


@pytest.mark.representative
def test_error_between_ack_and_commit_keeps_the_acked_epoch(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.ignore_heartbeats()
    fail_at_instruction(monkeypatch, ev.SendAck, executed=True)
    guest.send_epoch()
    guest.end_quarantine()
    guest.engine.close()
    guest.force()
    guest.assert_started_once_from_epoch_2()


@pytest.mark.parametrize("path", ["_worker.commit", "_worker.disks.commit", "_worker._replica._mark_changed"])
def test_error_in_commit_leaves_no_replica_to_promote(guest: Guest, path: str) -> None:
    guest.ignore_heartbeats()
    guest.plant(path)
    guest.send_epoch()
    guest.end_quarantine()
    assert (guest.secondary.domain()["state"], guest.secondary.domain()["committed_epoch"]) == ("waiting", None)


def test_jobs_behind_a_failed_job_are_skipped(guest: Guest) -> None:
    ran: list[bool] = []

    def submit() -> None:
        guest.driver._jobs.replica.submit(bug)
        guest.driver._jobs.replica.submit(ran.append, True)

    guest.service._server.post(submit)
    guest.end_quarantine()
    assert not ran


def test_kept_replica_makes_the_agent_wait_until_it_is_discarded(guest: Guest) -> None:
    def report() -> ReplicaReport | None:
        replicas = {each.uuid: each for each in guest.service.status().domains}
        return DaemonReplies(primaries={}, is_secondary_unresponsive=False, replicas=replicas).replica(INFO.uuid)

    def discarded() -> bool:
        with suppress(OwnershipError):  # the volumes are not closed yet
            guest.service.commands.evict(INFO.uuid, "discard", replica=True)
            return True
        return False

    guest.plant("_fencer.probe")
    guest.engine.close()
    guest.secondary.expire(SecondaryState.QUARANTINED)
    assert report() == ReplicaReport(state=ReplicaState.UNRESPONSIVE)
    until(discarded, "the discard")
    assert report() is None


def test_kept_replica_is_not_evicted_and_is_replaced_when_its_primary_returns(guest: Guest) -> None:
    guest.plant("_fencer.probe")
    guest.engine.close()
    assert guest.secondary.expire(SecondaryState.QUARANTINED)["reason"]["code"] == "replica-quarantined"
    with pytest.raises(OwnershipError, match="quarantined"):
        guest.service.commands.evict(INFO.uuid, "a boot from the disks", replica=False)
    guest.end_quarantine()
    assert guest.secondary.domain()["suspect"]
    assert guest.protect(8, 2).wait(m.HelloAck).replica_epoch is None


@pytest.mark.parametrize("step", [ev.StoreClaim, ev.AdoptRecord, ev.StartGuest, ev.ClearFailoverRecord])
def test_fenced_primary_gets_no_reply_that_releases_its_output(
    guest: Guest, monkeypatch: pytest.MonkeyPatch, step: type
) -> None:
    fail_at_instruction(monkeypatch, step, executed=False)
    guest.engine.close()
    guest.secondary.expire(SecondaryState.QUARANTINED)
    quarantine = guest.service._guests.quarantined[INFO.uuid]
    until(lambda: quarantine._phase.name != "STOPPING", "the end of the jobs")
    handled: list[None] = []
    on_control = quarantine.on_control
    monkeypatch.setattr(quarantine, "on_control", lambda *message: handled.append(on_control(*message)))
    old = guest.lab.engine(info=GUEST, resume=True)
    until(lambda: handled, "a heartbeat in the quarantine")
    guest.end_quarantine()
    assert old.wait(m.Refused).code in ("active", "term")
    guest.secondary.wait_state(SecondaryState.ACTIVE)


@pytest.mark.parametrize("stored", [False, True])
def test_error_in_switchover_leaves_the_guest_on_one_host(
    guest: Guest, monkeypatch: pytest.MonkeyPatch, stored: bool
) -> None:
    def outcome() -> m.HandoverOutcome | None:
        guest.engine.control.send(m.Handover(1, INFO.uuid))
        outcomes = [got.outcome for got in list(guest.engine.got) if isinstance(got, m.HandoverReply)]
        return next((each for each in outcomes if each is not m.HandoverOutcome.PENDING), None)

    recover_quickly(monkeypatch)
    fail_at_instruction(monkeypatch, ev.StartGuest if stored else ev.StoreClaim, executed=False)
    until(outcome, "the outcome")
    expected = m.HandoverOutcome.RUNNING if stored else m.HandoverOutcome.DECLINED
    assert (outcome(), len(guest.secondary.hypervisor.started)) == (expected, stored)


@pytest.mark.parametrize(
    ("path", "replacement"),
    [
        ("build_status", bug),
        ("add_measurements", bug),
        ("_not_ready", bug),
        ("_colo.status", bug),
        ("_worker.disks.status", object),
    ],
)
def test_error_in_status_or_metrics_keeps_the_replica(guest: Guest, path: str, replacement: object) -> None:
    guest.plant(path, replacement)
    guest.secondary.settle()
    assert guest.secondary.domain()["not_ready"]["code"] == "internal-error"
    assert any("Internal error" in line for line in guest.service.not_ready())
    guest.send_epoch()
    guest.engine.wait_committed(2)
    guest.engine.close()
    guest.secondary.expire(SecondaryState.ACTIVE)
    guest.assert_started_once_from_epoch_2()


def test_error_in_command_fails_that_command_and_protection_returns(guest: Guest) -> None:
    guest.plant("quiescer.renew")
    with pytest.raises(DaemonError, match="planted"):
        guest.service.commands.renew_quiesce(INFO.uuid, "token")
    guest.engine.wait(m.Refused)
    guest.end_quarantine()
    guest.protect(9, 3)


@pytest.mark.parametrize("method", ["__init__", "scan_disks", None])
def test_error_at_startup_spares_other_guests_and_is_retried(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, method: str | None
) -> None:
    """None: the record cannot be read."""
    recover_quickly(monkeypatch)
    Guest(lab)
    lab.secondary.close()
    path = lab.secondary.records.path(INFO.uuid)
    content = path.read_bytes()
    with monkeypatch.context() as patch:
        if method:
            original = getattr(GuestDriver, method)

            def failing(driver: GuestDriver, record: Any, *more: Any, **named: Any) -> None:
                (bug if record.uuid == INFO.uuid else original)(driver, record, *more, **named)

            patch.setattr(GuestDriver, method, failing)
        else:
            path.write_bytes(b"{")
        lab.restart_secondary()
        lab.engine(17, info=BYSTANDER).protect()
        lab.secondary.wait_state(SecondaryState.QUARANTINED)
        assert error_time(lab, INFO.uuid) > 0
        path.write_bytes(content)
    lab.secondary.wait_state(SecondaryState.WAITING)
