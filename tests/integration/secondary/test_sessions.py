"""Sessions and epochs of a complete secondary over real sockets."""

from __future__ import annotations

import errno
import struct
import threading
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.ha.fencing.base import HostProbe
from checkpointd.ha.term import Cause, TermRecord, host_id
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedRestorer
from checkpointd.secondary import guests
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.receive.content import Part
from checkpointd.util import failpoints
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import UnsupportedGuestError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire.frames import HEADER_BYTES, Header, Kind
from tests.support.examples.status import problem_text
from tests.support.fakes.disk_writes import written
from tests.support.harness.clock import NEVER_NS
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, KEY, LIMIT_S, OTHER, SecondaryLab

pytestmark = pytest.mark.slow


@pytest.mark.representative
def test_audit_mismatch_requests_resync(lab: SecondaryLab) -> None:
    engine = lab.engine().protect()
    audit = struct.pack("<Q", 2) + KEY.digest(b"\7" * 4096)
    engine.send(engine.frames(2, {1: 5}, audit=audit))
    assert "pfn 0x2" in engine.wait(m.ResyncRequest).reason
    lab.secondary.wait_state(SecondaryState.INVALIDATED)
    again = lab.engine(session=8)
    assert again.wait(m.HelloAck).has_image is False
    again.protect(3)
    lab.secondary.wait_state(SecondaryState.STANDBY)


@pytest.mark.parametrize("disks", [{}, {"xvda": 64 << 10}])
def test_rejected_context_is_never_acked_and_the_next_session_is_refused(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, disks: dict[str, int]
) -> None:
    def reject(*_: object) -> None:
        monkeypatch.setattr(EmbeddedRestorer, "start_context_check", reject)
        raise UnsupportedGuestError("A record is too long.")

    monkeypatch.setattr(EmbeddedRestorer, "check_context", reject)
    for disk, size in disks.items():
        (lab.secondary.hypervisor.disks / disk).write_bytes(bytes(size))
    engine = lab.engine(info=replace(INFO, disks=disks))
    engine.wait(m.HelloAck)
    engine.send(engine.frames(1, {1: 5}, writes=b"".join(written(0, 0, bytes(size)) for size in disks.values())))
    assert "too long" in engine.wait(m.ResyncRequest).reason  # so the primary unblocks the guest's output
    assert not any(isinstance(message, m.Ack) for message in engine.got)
    again = lab.engine(session=8, info=replace(INFO, disks=disks))
    assert again.wait(m.Refused).code == "hypervisor"
    assert again.wait(m.HelloAck).replica_epoch is None
    assert lab.secondary.wait_state(SecondaryState.INVALIDATED)["reason"]["code"] == "context-rejected"


def test_late_hello_on_closed_connection_does_not_divert_replies(lab: SecondaryLab) -> None:
    """A HELLO that was queued in a replaced connection comes late. The answers must still go to the new connection."""
    engine = lab.engine().protect()
    late = lab.engine(resume=True)
    late.wait(m.HelloAck)
    late.control.close()
    engine.send(engine.frames(2, {1: 5}))

    def acked() -> bool:
        engine.control.send(m.Query(2, 0))  # as a primary does whose ack was lost
        return m.Ack(2, 0, final=True) in list(engine.got)

    until(acked, "the ack")


def test_failed_commit_invalidates_replica(lab: SecondaryLab) -> None:
    engine = lab.engine().protect()
    failpoints.arm("secondary.mid-commit=fail")
    engine.send(engine.frames(2, {1: 5}))
    assert "injected" in engine.wait(m.ResyncRequest).reason
    lab.secondary.wait_state(SecondaryState.INVALIDATED)


def test_digests_request_returns_replica_digests(lab: SecondaryLab) -> None:
    lab.engine().protect(fill=6)
    again = lab.engine(session=8)
    assert again.wait(m.HelloAck).has_image
    again.bulk.send(Header(Kind.DIGESTS_REQUEST, 8, 1), timeout_s=LIMIT_S)
    received = again.bulk.receive(LIMIT_S)
    assert received is not None
    header, payload = received
    assert header.flags == 1
    here = KEY.digest(b"\6" * 4096)
    assert bytes(payload[8:]) == bytes(16) + here + here, "no page is behind those two"


def test_hello_ack_part_being_admitted_reports_image(lab: SecondaryLab) -> None:
    """The old engine's first part is applied after the new HELLO. Unless the new engine compares digests, pages that
    the guest has released since would stay in the image.
    """
    engine = lab.engine()
    engine.wait(m.HelloAck)
    proceed = threading.Event()
    driver = lab.secondary.service._guests.drivers[INFO.uuid]
    driver._jobs.replica._thread.submit(lambda: proceed.wait(LIMIT_S))
    engine.send(engine.frames(1, {1: 5}, final=False))
    until(lambda: driver._receiver.assembler and driver._receiver.assembler.current == (1, 0), "the part")
    until(lambda: driver._receiver.has_pages, "its end")
    again = lab.engine(session=8)
    assert again.wait(m.HelloAck).has_image
    proceed.set()


def test_digests_are_sent_only_on_requesting_connection(lab: SecondaryLab) -> None:
    """On another connection they would stay unread, and block it."""
    lab.engine().protect()
    again = lab.engine(session=8)
    again.wait(m.HelloAck)
    driver = lab.secondary.service._guests.drivers[INFO.uuid]
    digests, proceed, asked = driver._worker.digests, threading.Event(), threading.Event()

    def slowly(first: int, count: int) -> bytes:
        asked.set()
        assert proceed.wait(LIMIT_S)
        return digests(first, count)

    driver._worker.digests = slowly  # type: ignore[method-assign]  # to break the connection meanwhile
    again.bulk.send(Header(Kind.DIGESTS_REQUEST, 8, 1), timeout_s=LIMIT_S)
    assert asked.wait(LIMIT_S)
    again.bulk.disconnect()
    again.send(again.frames(2, {3: 3}))
    until(lambda: driver._receiver.assembler and driver._receiver.assembler.current[0] == 2, "a frame by the new one")
    proceed.set()
    assert again.wait(m.Ack) == m.Ack(2, 0, final=True)
    assert driver._digests is not None
    assert driver._digests._done
    assert again.bulk.receive(0.0) is None


def test_garbage_frame_suspends_session(lab: SecondaryLab) -> None:
    engine = lab.engine()
    engine.wait(m.HelloAck)
    bulk = engine.bulk
    engine.send(engine.frames(1, {1: 1}))
    assert bulk.link._socket is not None
    bulk.link._socket.send(bytes(HEADER_BYTES))
    until(lambda: lab.secondary.domain()["alarm"], "an alarm")
    assert "magic" in problem_text(lab.secondary.domain()["alarm"])


def test_hello_other_hypervisor_is_refused(lab: SecondaryLab) -> None:
    """Such a guest could be replicated here, and never started."""
    engine = lab.engine(info=replace(INFO, hypervisor="xen"))
    refused = engine.wait(m.Refused)
    assert refused.code == "hypervisor-mismatch"
    assert "The guest needs the hypervisor xen" in refused.text
    assert lab.secondary.service.status().domains == ()


@pytest.mark.representative
@pytest.mark.parametrize(
    "news",
    [
        pytest.param({"domid": INFO.domid + 1}, id="the guest"),
        pytest.param({"host": replace(INFO.host, boot_id="another")}, id="its host, and it has its old domid"),
    ],
)
def test_restarted_guest_is_not_rolled_back_to_old_replica(lab: SecondaryLab, news: dict[str, Any]) -> None:
    """A reboot whose END was lost: the new domain's output is unbuffered, and the replica is of the old domain."""
    lab.restart_secondary(engine_restart_timeout=NEVER_NS)
    lab.secondary.fence.view = HostProbe(alive=True, engine_attached=False, detail="no engine is attached")
    engine = lab.engine().protect()
    engine.close()
    again = lab.engine(session=8, info=replace(INFO, **news))
    if "host" in news:  # until the old engine has timed out, the new domain could be a clone
        lab.secondary.expire_until(lambda: any(isinstance(got, m.HelloAck) for got in list(again.got)), "the session")
    welcome = again.wait(m.HelloAck)
    assert (welcome.replica_epoch, welcome.has_image) == (None, False)
    again.close()
    lab.secondary.outlast_timeout()
    assert lab.secondary.domain()["state"] == SecondaryState.SYNCING
    assert "fence" not in lab.secondary.fence.calls


def test_clone_on_third_host_is_refused(lab: SecondaryLab) -> None:
    engine = lab.engine().protect()
    copy = lab.engine(session=8, info=replace(INFO, host=replace(INFO.host, boot_id="a third host's")))
    refused = copy.wait(m.Refused)
    assert refused.code == "busy"
    assert f"already protected from 127.0.0.1 (domain {INFO.domid}, {INFO.name})" in refused.text
    engine.protect(2, fill=2)


def test_clone_of_guest_on_secondary_host_is_refused(lab: SecondaryLab) -> None:
    """That guest may be protected by another secondary."""
    lab.secondary.hypervisor.started.append((INFO, b"", b""))
    refused = lab.engine().wait(m.Refused)
    assert refused.code == "hypervisor"
    assert "already runs on the secondary's host" in refused.text
    assert lab.secondary.service.status().domains == ()


@pytest.mark.representative
def test_lost_frames_are_requested(lab: SecondaryLab) -> None:
    engine = lab.engine()
    engine.wait(m.HelloAck)
    first, *rest = engine.frames(1, {1: 1})
    engine.send(rest)
    assert engine.wait(m.Missing) == m.Missing(1, 0, ((0, 0),))
    assert engine.control.send(m.Query(1, 0))
    assert engine.wait(m.Missing, 2) == m.Missing(1, 0, ((0, 0),))
    engine.send([first])
    assert engine.wait(m.Ack) == m.Ack(1, 0, final=True)
    assert engine.control.send(m.Query(1, 0))
    assert engine.wait(m.Ack, 2) == m.Ack(1, 0, final=True)


def test_epoch_aborted_during_admission_is_not_acked(lab: SecondaryLab) -> None:
    """If it were acked, it would be committed after parts of the next epoch had touched the replica."""
    engine = lab.engine().protect()
    worker = lab.secondary.service._guests.drivers[INFO.uuid]._worker
    admit, proceed, waiting = worker.admit, threading.Event(), threading.Event()

    def slowly(part: Part) -> None:
        waiting.set()
        assert proceed.wait(LIMIT_S)
        admit(part)

    worker.may_run_inline = lambda *_, **__: False  # type: ignore[method-assign]  # as for a large part
    worker.admit = slowly  # type: ignore[method-assign]  # to stop it at the right place
    engine.send(engine.frames(2, {1: 5}))
    assert waiting.wait(LIMIT_S)
    engine.send(engine.frames(3, {3: 6}, final=False))
    until(lambda: lab.secondary.service._guests.drivers[INFO.uuid]._receiver._discarded, "epoch 2 aborted")
    proceed.set()
    until(lambda: m.Ack(3, 0, final=False) in list(engine.got), "ack of epoch 3")
    assert m.Ack(2, 0, final=True) not in engine.got
    assert lab.secondary.domain()["committed_epoch"] == 1
    engine.send(engine.frames(3, {1: 7}, part=1))
    until(lambda: lab.secondary.domain()["committed_epoch"] == 3, "commit of 3")


@pytest.mark.representative
@pytest.mark.parametrize("complete", [False, True])
def test_epoch_beyond_receive_buffer_fails_over_entirely_or_not_at_all(lab: SecondaryLab, complete: bool) -> None:
    lab.restart_secondary(receive_buffer=1 << 20)
    engine = lab.engine().protect()
    for part in range(8):
        pages = dict.fromkeys(range(100 + part * 100, 200 + part * 100), 5 + part)
        engine.send(engine.frames(2, pages, part=part, final=complete and part == 7))
        engine.wait(m.Ack, 2 + part)
        assert lab.secondary.domain()["state"] == SecondaryState.STANDBY
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    ((_, memory, _),) = lab.secondary.hypervisor.started
    assert [memory[pfn * 4096] for pfn in range(150, 900, 100)] == ([*range(5, 13)] if complete else [0] * 8)


def test_large_epoch_without_disk_space_drops_replica_and_continues(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.secondary.replica.spill.RESERVE", 1 << 60)
    lab.restart_secondary(receive_buffer=1 << 20)
    engine = lab.engine().protect()
    for part in range(3):
        pages = dict.fromkeys(range(part * 100, part * 100 + 100), 5 + part)
        engine.send(engine.frames(2, pages, part=part, final=False))
        engine.wait(m.Ack, 2 + part)
    assert lab.secondary.domain()["state"] == SecondaryState.SYNCING
    assert "Cannot store a large epoch" in problem_text(lab.secondary.domain()["alarm"])
    assert lab.secondary.service.not_ready()
    engine.send(engine.frames(2, {900: 9}, part=3))
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready")
    assert lab.secondary.service.status().receive_buffer_used == 0
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    ((_, memory, _),) = lab.secondary.hypervisor.started
    assert [memory[pfn * 4096] for pfn in (0, 99, 100, 299, 300, 900)] == [5, 5, 6, 7, 0, 9]


def test_part_without_memory_from_dead_engine_keeps_replica(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    """That sync would never complete, and its last part does not fit beside the replica."""
    engine = lab.engine().protect()
    trying, proceed = threading.Event(), threading.Event()

    def full(_: object, offset: int, length: int) -> None:
        trying.set()
        assert proceed.wait(LIMIT_S)
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr("checkpointd.hypervisor.local_memory.LocalMemory.allocate", full)
    engine.send(engine.frames(2, {INFO.nr_pfns - 1: 5}, final=False))
    assert trying.wait(LIMIT_S)
    engine.close()
    proceed.set()
    handled = threading.Event()
    lab.secondary.service._guests.drivers[INFO.uuid]._jobs.replica.submit(
        lab.secondary.service._server.post, handled.set
    )
    assert handled.wait(LIMIT_S), "the part must be rejected before the heartbeat timeout"
    lab.secondary.expire_until(
        lambda: lab.secondary.domain()["state"] in (SecondaryState.ACTIVE, SecondaryState.SYNCING),
        "what becomes of the replica",
    )
    assert lab.secondary.domain()["state"] == SecondaryState.ACTIVE
    until(lambda: lab.secondary.service.status().receive_buffer_used == 0, "memory given back")


def test_concurrent_syncs_share_receive_buffer_in_order(lab: SecondaryLab) -> None:
    lab.restart_secondary(receive_buffer=1 << 20)
    first, second = lab.engine(), lab.engine(session=17, info=OTHER)
    third = lab.engine(session=27, info=replace(OTHER, uuid="3" + OTHER.uuid[1:], domid=6))
    pages = dict.fromkeys(range(200), 5)  # 256 fit for one guest, and 512 for all
    frames = first.frames(1, pages, final=False)
    for engine in (first, second, third):
        engine.wait(m.HelloAck)
    first.send(frames[:1])
    third.send(third.frames(1, pages, final=False)[:1])
    until(lambda: lab.secondary.service.status().receive_buffer_used > 1 << 20, "their pages")
    second.send(second.frames(1, pages, final=False))
    assert second.wait(m.Missing).ranges == (), "not now"
    first.send(frames[1:])
    first.wait(m.Ack)
    assert second.wait(m.Missing, 2).ranges, "requested without a QUERY"
    second.send(second.frames(1, pages, final=False))
    second.wait(m.Ack)


@pytest.mark.parametrize("job", ["admit", "commit"])
def test_hung_job_delays_no_large_part_of_another_guest(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, job: str
) -> None:
    lab.restart_secondary(receive_buffer=1 << 20)
    hung, other = lab.engine().protect(), lab.engine(session=17, info=OTHER).protect()
    entered, proceed, original = threading.Event(), threading.Event(), getattr(ReplicaWorker, job)

    def hang(worker: ReplicaWorker, part: Part) -> object:
        if worker._uuid == INFO.uuid:
            entered.set()
            assert proceed.wait(LIMIT_S)
        return original(worker, part)

    monkeypatch.setattr(ReplicaWorker, "may_run_inline", lambda *_: False)
    monkeypatch.setattr(ReplicaWorker, job, hang)
    pages = dict.fromkeys(range(250), 5)  # of the 256 that fit
    try:
        hung.send(hung.frames(2, pages))
        assert entered.wait(LIMIT_S)
        other.send(other.frames(2, pages))
        until(
            lambda: any(isinstance(each, m.Missing) for each in other.got) or m.Ack(2, 0, final=True) in other.got,
            "a reply",
        )
        assert m.Ack(2, 0, final=True) in other.got
    finally:
        proceed.set()
    hung.wait_committed(2)


def test_replicas_exceeding_memory_are_refused_but_old_guest_by_term(lab: SecondaryLab) -> None:
    """The old primary of a promoted guest must be refused by its term, however little memory there is."""
    lab.secondary.hypervisor.memory_free = INFO.ram_pages * 4096 * 3 // 2
    first = lab.engine().protect()
    lab.secondary.hypervisor.memory_free -= (taken := lab.secondary.domain()["replica_bytes"])
    refused = lab.engine(session=17, info=OTHER).wait(m.Refused)
    assert refused.code == "insufficient-memory"
    first.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    lab.secondary.hypervisor.memory_free += taken
    lab.engine(session=18, info=OTHER).protect()
    lab.secondary.hypervisor.memory_free = 0
    assert lab.engine(session=8).wait(m.Refused).code == "term", "its own is over"


def test_guest_limit_closes_obsolete_drivers(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guests, "MAX_DOMAINS", 2)
    for number in range(4):
        info = replace(INFO, uuid=f"{number}{INFO.uuid[1:]}")
        guest = lab.engine(session=10 + number, info=info).protect()
        assert guest.control.send(m.End(EndReason.POWEROFF))
        guest.wait(m.Invalidated)
        guest.close()
        driver = lab.secondary.service._guests.drivers[info.uuid]
        lab.secondary.expire_until(lambda: driver.is_obsolete, "the timeout")  # noqa: B023 - called at once
    assert len(lab.secondary.service.status().domains) <= 2


def test_close_error_of_one_guest_still_closes_others(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the daemon would wait for their threads indefinitely."""
    lab.engine().protect()
    lab.engine(session=17, info=OTHER).protect()
    closed: list[str] = []

    def close(worker: ReplicaWorker) -> None:
        closed.append(worker._uuid)
        really(worker)
        raise OSError(errno.EIO, "Input/output error")

    really = ReplicaWorker.close
    monkeypatch.setattr(ReplicaWorker, "close", close)
    lab.secondary.close()
    assert sorted(closed) == [INFO.uuid, OTHER.uuid]
    (failure,) = lab.secondary.failures
    assert isinstance(failure, OSError)
    monkeypatch.undo()
    lab.restart_secondary()


def test_bad_frame_suspends_only_its_session_and_keeps_replica(lab: SecondaryLab) -> None:
    engine, other = lab.engine(), lab.engine(session=17, info=OTHER)
    engine.protect()
    other.protect()
    (header, payload), *rest = engine.frames(2, {1: 5})
    engine.send([(header, payload[:-1] + b"\0"), *rest])
    until(lambda: lab.secondary.domain()["alarm"], "an alarm")
    assert "digest" in problem_text(lab.secondary.domain()["alarm"])
    other.protect(2)
    assert lab.secondary.domain()["committed_epoch"] == 1
    engine.close()  # otherwise it would receive half of the replies, which go to the last sender
    lab.engine(resume=True).protect(2)
    assert lab.secondary.domain(OTHER)["committed_epoch"] == 2


@pytest.mark.representative
def test_restarted_secondary_acks_nothing_of_old_session(lab: SecondaryLab) -> None:
    engine = lab.engine().protect()
    lab.restart_secondary()
    engine.close()
    back = lab.engine(resume=True)
    welcome = back.wait(m.HelloAck)
    assert (welcome.last_epoch, welcome.replica_epoch, welcome.has_image) == (0, None, False)
    back.send(back.frames(2, {1: 5}))
    assert back.control.send(m.Query(2, 0))
    back.wait(m.ResyncRequest)
    assert not any(isinstance(got, m.Ack) for got in back.got)
    back.close()
    lab.secondary.outlast_timeout()
    assert lab.secondary.domain()["state"] != SecondaryState.PEER_LOST
    assert lab.secondary.fence.calls == []


def test_unexpected_error_in_strict_mode_ends_daemon(lab: SecondaryLab) -> None:
    """Otherwise the quarantine would hide bugs from all other tests."""
    lab.secondary.fence.probe = lambda timeout: 1 // 0  # type: ignore[method-assign,assignment,return-value]  # planted
    lab.engine().protect()
    lab.engines[0].close()
    lab.secondary.expire_until(lambda: lab.secondary.failures, "the end of run()")
    (failure,) = lab.secondary.failures
    assert isinstance(failure, ZeroDivisionError)
    lab.secondary.failures.clear()


def test_restorer_problem_is_not_ready_but_acks_continue(lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failure of the restorer, such as of its prepared domain, does not invalidate the replica."""
    engine = lab.engine().protect()
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready")
    worker = lab.secondary.service._guests.drivers[INFO.uuid]._worker
    monkeypatch.setattr(worker, "problem", lambda: Problem("restore-failing", "xl has taken in no epoch in 2 tries"))
    lab.secondary.settle()
    assert lab.secondary.service.not_ready() == [f"g ({INFO.uuid}): standby: xl has taken in no epoch in 2 tries"]
    engine.protect(2)
    monkeypatch.undo()
    lab.secondary.settle()
    assert lab.secondary.service.not_ready() == []


def test_hello_with_page_at_high_frame_is_refused(lab: SecondaryLab) -> None:
    assert "address space" in lab.engine(info=replace(INFO, nr_pfns=1 << 22)).wait(m.Refused).text


def test_replica_of_sparse_guest_is_bounded_by_its_memory_limit(lab: SecondaryLab) -> None:
    lab.engine(info=replace(INFO, nr_pfns=1_044_480, config={**INFO.config, "max_pages": 40_960})).protect()
    replica = lab.secondary.service._guests.drivers[INFO.uuid]._worker._replica
    assert replica is not None
    assert replica.max_pages == 40_960


@pytest.mark.parametrize("adopted_first", [False, True])
@pytest.mark.parametrize("standby_kept", [False, True])
def test_exit_after_invalidation_does_not_wait_for_the_primary_of_an_earlier_term(
    lab: SecondaryLab, *, adopted_first: bool, standby_kept: bool
) -> None:
    """The owner's agent stops the primary between its INVALIDATE and its next HELLO. The standby's agent only stores
    the new term, because the secondary reports no replica to drop.
    """
    owner, standby = (host_id(keys.own().public.decode()) for keys in (lab.primary_keys, lab.secondary_keys))
    first = TermRecord(1, owner, standby, Cause.STANDBY)
    second = first.next(owner, standby if standby_kept else None, Cause.STANDBY)

    def adopt(term: TermRecord) -> None:
        lab.secondary.records.update(INFO.uuid, lambda record: record.adopted_in_cluster(standby, term, None))

    adopt(first)
    engine = lab.engine(arbiter=ArbiterKind.CLUSTER).protect()
    lab.secondary.service.stop()
    engine.wait(m.ShutdownRequest)
    if adopted_first:
        adopt(second)
    engine.control.send(m.Invalidate("the secondary is stopping"))
    if not adopted_first:
        engine.wait(m.Invalidated)
        lab.secondary.settle()
        assert lab.secondary._thread.is_alive(), "the primary may not have received the reply"
        adopt(second)
    until(lambda: not lab.secondary._thread.is_alive(), "the exit")
