"""Sessions and epochs of a whole secondary over real sockets: what is taken, committed, asked for and refused."""

from __future__ import annotations

import errno
import struct
import threading
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.ha.fencing.base import HostStatus
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary import service
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.receive.content import Part
from checkpointd.secondary.replica.worker import ReplicaWorker
from checkpointd.secondary.service import SecondaryService
from checkpointd.util import failpoints
from checkpointd.util.errors import UsageError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire.frames import HEADER_BYTES, Header, Kind
from tests.support.fakes.scripts import script
from tests.support.processes import until
from tests.support.rigs.secondary import INFO, KEY, LIMIT_S, OTHER, SILENCE_NS, Lab


def test_a_missed_page_is_found_and_a_new_session_begins_with_a_full_copy(lab: Lab) -> None:
    engine = lab.engine().protect()
    audit = struct.pack("<Q", 2) + KEY.digest(b"\7" * 4096)
    engine.send(engine.frames(2, {1: 5}, audit=audit))
    assert "pfn 0x2" in engine.wait(m.ResyncRequest).reason
    lab.secondary.wait_state(SecondaryState.INVALIDATED)
    again = lab.engine(session=8)
    assert again.wait(m.HelloAck).has_image is False
    again.protect(3)
    lab.secondary.wait_state(SecondaryState.STANDBY)


def test_a_connection_that_is_no_more_does_not_keep_the_answers(lab: Lab) -> None:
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


def test_a_commit_that_fails_all_the_same_retires_the_replica(lab: Lab) -> None:
    engine = lab.engine().protect()
    failpoints.arm("secondary.mid-commit=fail")
    engine.send(engine.frames(2, {1: 5}))
    assert "injected" in engine.wait(m.ResyncRequest).reason
    lab.secondary.wait_state(SecondaryState.INVALIDATED)


def test_a_new_engine_learns_what_is_here_already(lab: Lab) -> None:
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


def test_a_new_engine_learns_of_pages_that_are_just_coming_to_be_here(lab: Lab) -> None:
    """The old one's first part is laid into the image after the new one's Hello. Were it not told, no page that the
    guest has given up since would leave.
    """
    engine = lab.engine()
    engine.wait(m.HelloAck)
    going_on = threading.Event()
    driver = lab.secondary.service._drivers[INFO.uuid]
    driver._replica_jobs.submit(lambda: going_on.wait(LIMIT_S), lambda _: None)
    engine.send(engine.frames(1, {1: 5}, final=False))
    until(lambda: driver._receiver.assembler and driver._receiver.assembler.current == (1, 0), "the part")
    until(lambda: driver._receiver.has_pages, "its end")
    again = lab.engine(session=8)
    assert again.wait(m.HelloAck).has_image
    going_on.set()


def test_images_are_not_kept_where_a_full_disk_would_end_the_secondary(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = lab.directory / "bin"
    programs.mkdir()
    script(programs / "stat", "echo btrfs")
    monkeypatch.setenv("PATH", str(programs), prepend=":")
    with pytest.raises(UsageError, match=r"images is on btrfs.*ext4"):
        SecondaryService(
            SecondaryOptions(
                state_dir=lab.directory,
                run_dir=lab.directory,
                control_port=0,
                bulk_port=0,
                replica_storage="disk",
                replica_dir=lab.directory / "images",
            ),
            lab.secondary.service._hypervisor,
            context=lab.context,
            keys=lab.secondary_keys,
            metrics=lab.secondary.metrics,
        )


def test_digests_go_back_by_the_connection_that_asked_or_not_at_all(lab: Lab) -> None:
    """Nobody reads digests on another connection, which they would hold up until it ends."""
    lab.engine().protect()
    again = lab.engine(session=8)
    again.wait(m.HelloAck)
    driver = lab.secondary.service._drivers[INFO.uuid]
    digests, going_on, asked = driver._worker.digests, threading.Event(), threading.Event()

    def slowly(first: int, count: int) -> bytes:
        asked.set()
        assert going_on.wait(LIMIT_S)
        return digests(first, count)

    driver._worker.digests = slowly  # type: ignore[method-assign]  # to break the connection meanwhile
    again.bulk.send(Header(Kind.DIGESTS_REQUEST, 8, 1), timeout_s=LIMIT_S)
    assert asked.wait(LIMIT_S)
    again.bulk.close()
    again.send(again.frames(2, {3: 3}))
    until(lambda: driver._receiver.assembler and driver._receiver.assembler.current[0] == 2, "a frame by the new one")
    going_on.set()
    assert again.wait(m.Ack) == m.Ack(2, 0, final=True)
    assert driver._digests is not None
    assert driver._digests._done
    assert again.bulk.receive(0.0) is None


def test_a_connection_that_turns_to_junk_suspends_its_session(lab: Lab) -> None:
    engine = lab.engine()
    engine.wait(m.HelloAck)
    bulk = engine.bulk
    engine.send(engine.frames(1, {1: 1}))
    assert bulk._socket is not None
    bulk._socket.send(bytes(HEADER_BYTES))
    until(lambda: lab.secondary.domain()["alarm"], "an alarm")
    assert "magic" in lab.secondary.domain()["alarm"]


def test_a_guest_of_another_hypervisor_is_refused(lab: Lab) -> None:
    """Such a guest could be replicated here, and never started."""
    engine = lab.engine(info=replace(INFO, hypervisor="xen"))
    refused = engine.wait(m.Refused)
    assert refused.code == "hypervisor"
    assert "The guest needs the hypervisor xen" in refused.text
    assert lab.secondary.service.status()["domains"] == []


@pytest.mark.parametrize(
    "news",
    [
        pytest.param({"domid": INFO.domid + 1}, id="the guest"),
        pytest.param({"host": replace(INFO.host, boot_id="another")}, id="its host, and it has its old domid"),
    ],
)
def test_a_guest_that_began_anew_is_not_taken_back_to_what_it_was_before(lab: Lab, news: dict[str, Any]) -> None:
    """A reboot whose End was lost: the new domain's output is open, and the replica is of the old one."""
    lab.restart_secondary(engine_restart_timeout=60 * SILENCE_NS)
    lab.secondary.fence.view = HostStatus(True, False, "no engine is attached")
    engine = lab.engine().protect()
    engine.close()
    again = lab.engine(session=8, info=replace(INFO, **news))
    welcome = again.wait(m.HelloAck)
    assert (welcome.replica_epoch, welcome.has_image) == (None, False)
    again.close()
    until(lambda: lab.secondary.domain()["silent_ns"] > 2 * SILENCE_NS, "silence")
    assert lab.secondary.domain()["state"] == SecondaryState.SYNCING
    assert "fence" not in lab.secondary.fence.calls


def test_a_copy_of_a_guest_on_a_third_host_takes_nothing_from_the_guest(lab: Lab) -> None:
    engine = lab.engine().protect()
    copy = lab.engine(session=8, info=replace(INFO, host=replace(INFO.host, boot_id="a third host's")))
    refused = copy.wait(m.Refused)
    assert refused.code == "busy"
    assert f"already protected from 127.0.0.1 (domain {INFO.domid}, {INFO.name})" in refused.text
    engine.protect(2, fill=2)


def test_a_copy_of_a_guest_that_runs_on_the_standbys_own_host_is_refused(lab: Lab) -> None:
    """That guest may be protected elsewhere, and this standby has never heard of it."""
    lab.secondary.hypervisor.started.append((INFO, b"", b""))
    refused = lab.engine().wait(m.Refused)
    assert refused.code == "hypervisor"
    assert "already runs on the secondary's host" in refused.text
    assert lab.secondary.service.status()["domains"] == []


def test_what_is_lost_on_the_way_is_asked_for(lab: Lab) -> None:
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


def test_an_epoch_given_up_while_it_is_made_ready_is_not_acked(lab: Lab) -> None:
    """If it were acked, it would be committed after parts of the next epoch had touched the replica."""
    engine = lab.engine().protect()
    worker = lab.secondary.service._drivers[INFO.uuid]._worker
    admit, going_on, waiting = worker.admit, threading.Event(), threading.Event()

    def slowly(part: Part) -> None:
        waiting.set()
        assert going_on.wait(LIMIT_S)
        admit(part)

    worker.admit = slowly  # type: ignore[method-assign]  # to stop it at the right place
    engine.send(engine.frames(2, {1: 5}))
    assert waiting.wait(LIMIT_S)
    engine.send(engine.frames(3, {3: 6}, final=False))
    until(lambda: lab.secondary.service._drivers[INFO.uuid]._receiver._discarded, "epoch 2 given up")
    going_on.set()
    until(lambda: m.Ack(3, 0, final=False) in list(engine.got), "ack of epoch 3")
    assert m.Ack(2, 0, final=True) not in engine.got
    assert lab.secondary.domain()["committed_epoch"] == 1
    engine.send(engine.frames(3, {1: 7}, part=1))
    until(lambda: lab.secondary.domain()["committed_epoch"] == 3, "commit of 3")


@pytest.mark.parametrize("disk", [False, True])
def test_a_copy_that_does_not_fit_beside_the_replica_costs_it_and_goes_on(lab: Lab, disk: bool) -> None:
    """300 pages of live parts, where --receive-buffer has room for 256."""
    on_disk = {"replica_storage": "disk", "replica_dir": lab.directory / "images"} if disk else {}
    lab.restart_secondary(receive_buffer=1 << 20, **on_disk)
    engine = lab.engine().protect()
    for part in range(3):
        pages = dict.fromkeys(range(part * 100, part * 100 + 100), 5 + part)
        engine.send(engine.frames(2, pages, part=part, final=False))
        engine.wait(m.Ack, 2 + part)
    assert lab.secondary.domain()["state"] == SecondaryState.SYNCING
    assert "--receive-buffer" in lab.secondary.domain()["alarm"]
    assert lab.secondary.service.not_ready()
    engine.send(engine.frames(2, {900: 9}, part=3))
    lab.secondary.wait_state(SecondaryState.STANDBY)
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready")
    assert lab.secondary.service.status()["epoch_memory_used"] == 0
    engine.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    ((_, memory, _),) = lab.secondary.hypervisor.started
    assert [memory[pfn * 4096] for pfn in (0, 99, 100, 299, 300, 900)] == [5, 5, 6, 7, 0, 9]


def test_a_live_part_for_which_there_is_no_memory_is_not_tried_without_end(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = lab.engine().protect()
    tries: list[int] = []

    def full(_: object, offset: int, length: int) -> None:
        tries.append(offset)
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr("checkpointd.secondary.replica.image.SparseMemory.reserve", full)
    engine.send(engine.frames(2, {INFO.nr_pfns - 1: 5}, final=False))
    until(lambda: lab.secondary.domain()["state"] == SecondaryState.SYNCING, "the replica is given up")
    echoes = sum(isinstance(got, m.HeartbeatAck) for got in engine.got)
    engine.wait(m.HeartbeatAck, echoes + 20)  # long enough for thousands
    # As its frame came, beside the replica, and in its place; a primary that asks for it sends it again.
    assert len(tries) <= 3
    monkeypatch.undo()
    engine.send(engine.frames(2, {INFO.nr_pfns - 1: 5}, final=False))
    engine.wait(m.Ack, 2)


def test_the_replica_is_not_given_up_for_a_copy_whose_engine_has_died(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody would finish that copy, and the last thing that came of it has no room beside the replica."""
    engine = lab.engine().protect()
    trying, going_on = threading.Event(), threading.Event()

    def full(_: object, offset: int, length: int) -> None:
        trying.set()
        assert going_on.wait(LIMIT_S)
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr("checkpointd.secondary.replica.image.SparseMemory.reserve", full)
    engine.send(engine.frames(2, {INFO.nr_pfns - 1: 5}, final=False))
    assert trying.wait(LIMIT_S)
    engine.close()
    until(lambda: lab.secondary.domain()["silent_ns"] > SILENCE_NS // 4, "all that it had said")
    going_on.set()
    until(
        lambda: lab.secondary.domain()["state"] in (SecondaryState.ACTIVE, SecondaryState.SYNCING),
        "what becomes of the replica",
    )
    assert lab.secondary.domain()["state"] == SecondaryState.ACTIVE
    until(lambda: lab.secondary.service.status()["epoch_memory_used"] == 0, "memory given back")


def test_guests_that_are_copied_at_once_take_turns(lab: Lab) -> None:
    lab.restart_secondary(receive_buffer=1 << 20)
    first, second = lab.engine(), lab.engine(session=17, info=OTHER)
    pages = dict.fromkeys(range(200), 5)  # of the 256 that there is room for
    frames = first.frames(1, pages, final=False)
    first.wait(m.HelloAck)
    second.wait(m.HelloAck)
    first.send(frames[:1])
    until(lambda: lab.secondary.service.status()["epoch_memory_used"], "its pages")
    second.send(second.frames(1, pages, final=False))
    assert second.wait(m.Missing).ranges == (), "not now"
    first.send(frames[1:])
    first.wait(m.Ack)
    assert second.wait(m.Missing, 2).ranges, "its turn, unasked"
    second.send(second.frames(1, pages, final=False))
    second.wait(m.Ack)


def test_replicas_that_do_not_fit_together_are_refused_but_not_the_truth(lab: Lab) -> None:
    """An engine that comes back for a guest that runs here has to hear so, however little memory there is."""
    lab.secondary.service._admission._max_pages = INFO.ram_pages * 3 // 2
    first = lab.engine().protect()
    refused = lab.engine(session=17, info=OTHER).wait(m.Refused)
    assert refused.code == "memory"
    assert f"replicas take {INFO.ram_pages} pages" in refused.text
    first.close()
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    lab.engine(session=18, info=OTHER).protect()
    assert lab.engine(session=8).wait(m.Refused).code == "term", "its own is over"


def test_guests_that_have_ended_make_room(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "MAX_DOMAINS", 2)
    for number in range(4):
        info = replace(INFO, uuid=f"{number}{INFO.uuid[1:]}")
        guest = lab.engine(session=10 + number, info=info).protect()
        assert guest.control.send(m.End(EndReason.POWEROFF))
        guest.wait(m.Invalidated)
        guest.close()
        until(lambda info=info: lab.secondary.service._drivers[info.uuid].is_obsolete, "silence")  # type: ignore[misc]  # a lambda's default
    assert len(lab.secondary.service.status()["domains"]) <= 2


def test_a_guest_that_cannot_be_closed_keeps_no_other_open(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon would never end: a thread of theirs is waited for."""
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


def test_a_bad_frame_harms_its_own_session_only_and_not_its_replica(lab: Lab) -> None:
    engine, other = lab.engine(), lab.engine(session=17, info=OTHER)
    engine.protect()
    other.protect()
    (header, payload), *rest = engine.frames(2, {1: 5})
    engine.send([(header, payload[:-1] + b"\0"), *rest])
    until(lambda: lab.secondary.domain()["alarm"], "an alarm")
    assert "digest" in lab.secondary.domain()["alarm"]
    other.protect(2)
    assert lab.secondary.domain()["committed_epoch"] == 1
    engine.close()  # else it would get half of the answers: they go to whoever spoke last
    lab.engine(resume=True).protect(2)
    assert lab.secondary.domain(OTHER)["committed_epoch"] == 2


def test_a_secondary_that_restarted_acks_nothing_of_an_old_session(lab: Lab) -> None:
    engine = lab.engine().protect()
    engine.close()
    lab.restart_secondary()
    back = lab.engine(resume=True)
    welcome = back.wait(m.HelloAck)
    assert (welcome.last_epoch, welcome.replica_epoch, welcome.has_image) == (0, None, False)
    back.send(back.frames(2, {1: 5}))
    assert back.control.send(m.Query(2, 0))
    back.wait(m.ResyncRequest)
    assert not any(isinstance(got, m.Ack) for got in back.got)
    back.close()
    until(lambda: lab.secondary.domain()["silent_ns"] > 2 * SILENCE_NS, "silence")
    assert lab.secondary.fence.calls == []


def test_an_unexpected_error_on_any_thread_ends_the_daemon_and_is_told(lab: Lab) -> None:
    lab.secondary.fence.probe = lambda timeout: 1 // 0  # type: ignore[method-assign,assignment,return-value]  # planted
    lab.engine().protect()
    lab.engines[0].close()
    until(lambda: lab.secondary.failures, "the end of run()")
    (failure,) = lab.secondary.failures
    assert isinstance(failure, ZeroDivisionError)
    lab.secondary.failures.clear()


def test_a_guest_that_could_hardly_be_activated_is_not_ready_though_acks_go_on(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restorer that fails, such as in keeping a domain warm, costs no replica."""
    engine = lab.engine().protect()
    until(lambda: lab.secondary.service.not_ready() == [], "that it is ready")
    worker = lab.secondary.service._drivers[INFO.uuid]._worker
    monkeypatch.setattr(worker, "problem", lambda: Problem("warm-failed", "xl has taken in no epoch in 2 tries"))
    assert lab.secondary.service.not_ready() == [f"g ({INFO.uuid}): standby: xl has taken in no epoch in 2 tries"]
    engine.protect(2)
    monkeypatch.undo()
    assert lab.secondary.service.not_ready() == []


def test_hello_with_page_at_high_frame_is_refused(lab: Lab) -> None:
    assert "address space" in lab.engine(info=replace(INFO, nr_pfns=1 << 22)).wait(m.Refused).text


def test_replica_of_sparse_guest_is_bounded_by_its_memory_limit(lab: Lab) -> None:
    lab.engine(info=replace(INFO, nr_pfns=1_044_480, config={**INFO.config, "max_pages": 40_960})).protect()
    replica = lab.secondary.service._drivers[INFO.uuid]._worker._replica
    assert replica is not None
    assert replica.max_pages == 40_960
