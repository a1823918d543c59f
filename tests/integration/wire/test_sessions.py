"""A session over both links: startup, heartbeats, broken and unresponsive networks, and errors."""

from __future__ import annotations

import errno
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import zmq

from checkpointd.util.errors import WireError
from checkpointd.wire.frames import FrameError
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.messages import Ack, EngineLost, GuestCondition, Hello, HelloAck, Query, encode
from checkpointd.wire.server import ReplicationServer, SendResult
from checkpointd.wire.sockets import CLIENT_HANDSHAKE_MS, CONNECT_MS, Endpoint, new_context
from checkpointd.wire.supervisor_client import SupervisorLink
from tests.support.harness.clock import ON_REQUEST_NS
from tests.support.harness.processes import until
from tests.support.rigs.wire import HELLO, INFO, LIMIT_S, MIB, SESSION, TERM, Rig, Secondary, descriptors, pages


def test_session_opens_and_heartbeats_are_acknowledged(rig: Rig) -> None:
    link = rig.link()
    link.progress(epoch=5, phase=2, count=99)
    link.hello(HELLO)
    until(lambda: len(rig.secondary.beats()) >= 5 and len(rig.rtts) >= 3, "heartbeats")
    assert rig.secondary.hellos() == [HELLO]
    counts = [beat.count for beat in rig.secondary.beats()]
    assert counts == sorted(set(counts))
    last = rig.secondary.beats()[-1]
    assert (last.epoch, last.phase, last.progress) == (5, 2, 99)
    assert isinstance(rig.delivered[0], HelloAck)
    assert (link.connected, link.problem) == (True, None)
    assert link.last_received_ns is not None
    assert all(0 <= rtt < LIMIT_S * 1e9 for rtt in rig.rtts)
    peer = rig.secondary.control[0][0]
    assert peer.key == rig.primary_keys.own().public
    assert link.send(Query(3, 1))
    until(lambda: any(message == Query(3, 1) for _, _, message in list(rig.secondary.control)), "query")
    assert rig.secondary.ticks > 0
    assert not rig.fatal


def test_fast_handshake_is_not_missed_by_monitor(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine the connecting thread may not run again until the connection is established."""
    watch = zmq.Socket.get_monitor_socket

    def late(socket: Any, *arguments: Any) -> Any:
        time.sleep(0.5)
        return watch(socket, *arguments)

    monkeypatch.setattr(zmq.Socket, "get_monitor_socket", late)
    link = rig.link()
    link.hello(HELLO)
    until(lambda: link.connected, "the connection", timeout=CONNECT_MS / 1000 + CLIENT_HANDSHAKE_MS / 1000)


def test_send_requires_session_and_queue_is_bounded(rig: Rig) -> None:
    nowhere = Endpoint("127.0.0.1", rig.endpoint.key, 1, 2)
    link = rig.link(nowhere)
    with pytest.raises(WireError, match="Query before any session"):
        link.send(Query(1, 0))
    with pytest.raises(FrameError):
        link.hello(Hello(SESSION, TERM, INFO, 0, bytes(32), b"", 1, resume=False))
    link.hello(HELLO)
    sent = [link.send(Query(1, 0)) for _ in range(200)]
    # HELLO occupies one of the 64 slots until the link's thread takes it, which may happen at any time.
    assert sum(sent) in (63, 64)
    until(lambda: "secondary` is running" in str(link.problem), "the diagnosis")


def test_both_links_resume_after_cut(rig: Rig) -> None:
    endpoint, control, bulk_proxy = rig.proxied()
    link = rig.link(endpoint)
    bulk = rig.bulk(endpoint)
    link.hello(HELLO)
    until(rig.secondary.beats, "heartbeats")
    bulk.send(pages(0), bytes(MIB), timeout_s=LIMIT_S)
    assert bulk.flush(LIMIT_S)
    until(lambda: rig.delivered and rig.secondary.bulk, "a frame")

    control.cut()
    bulk_proxy.cut()
    until(lambda: not link.connected and link.problem, "the diagnosis of the cut")
    seen = len(rig.secondary.beats())
    control.heal()
    bulk_proxy.heal()

    until(lambda: len(rig.secondary.beats()) >= seen + 3, "heartbeats after the cut")
    assert [hello.resume for hello in rig.secondary.hellos()] == [False, True]
    counts = [beat.count for beat in rig.secondary.beats()]
    assert counts == sorted(set(counts))
    routes = {peer.route for peer, _, _ in rig.secondary.control}
    assert len(routes) == 2
    # The old connection's route is gone, and the server returns an error for it.
    old = rig.secondary.control[0][0]
    result = rig.secondary.on_its_thread(
        lambda: rig.secondary.server.send(old, Ack(1, 0, True), session=SESSION, term=TERM)
    )
    assert result is SendResult.DISCONNECTED
    bulk.send(pages(1), bytes(MIB), timeout_s=LIMIT_S)
    assert bulk.flush(LIMIT_S)
    until(lambda: rig.secondary.bulk[-1][1].sequence == 1, "a frame after the cut")


def test_unresponsive_connection_is_replaced(rig: Rig) -> None:
    """The connection stays open but delivers nothing."""
    endpoint, control, _ = rig.proxied()
    link = rig.link(endpoint)
    link.hello(HELLO)
    until(lambda: rig.rtts, "an answered heartbeat")
    control.freeze()

    def timed_out() -> bool:
        """A reply that was in transit restarts the timeout."""
        if rig.clock() - (link.last_received_ns or 0) < ON_REQUEST_NS:
            rig.clock.jump()
        return not link.connected

    until(timed_out, "the timeout")
    control.heal()
    until(lambda: len(rig.secondary.hellos()) == 2, "HELLO on a new connection")


def test_other_session_is_dropped_and_malformed_is_reported_once(rig: Rig) -> None:
    link = rig.link()
    link.hello(HELLO)
    until(lambda: rig.delivered, "welcome")
    peer = rig.secondary.control[0][0]
    router = rig.secondary.server._control
    other = encode(Ack(9, 0, True), session=SESSION + 1, term=TERM)
    good = encode(Ack(1, 0, True), session=SESSION, term=TERM)

    def send_all() -> None:
        for parts in (other, [b"junk"], [b"more junk"], [], good):
            router.send_multipart([peer.route, *parts] if parts else [peer.route, b""])

    rig.secondary.on_its_thread(send_all)
    until(lambda: Ack(1, 0, True) in rig.delivered, "the good one")
    assert Ack(9, 0, True) not in rig.delivered
    assert (link.dropped, link.bad_frames) == (1, 3)
    assert [error.field for error in rig.errors] == ["header"]
    before = len(rig.secondary.beats())
    until(lambda: len(rig.secondary.beats()) > before, "heartbeats all the same")


def test_link_out_of_descriptors_is_fatal_and_leaks_no_socket(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """An open socket would block the termination of its context when the daemon exits."""

    def full(*_: object) -> None:
        raise zmq.ZMQError(errno.EMFILE)

    monkeypatch.setattr(zmq.Socket, "get_monitor_socket", full)
    rig.link().hello(HELLO)
    until(lambda: rig.fatal, "on_fatal")
    assert "Too many open files" in str(rig.fatal[0])


@pytest.mark.parametrize("side", ["primary", "secondary"])
def test_callback_error_ends_thread_and_is_reported(rig: Rig, side: str) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError(side)

    if side == "primary":
        rig.link(deliver=fail).hello(HELLO)
        reported = rig.fatal
    else:
        rig.secondary.server.post(fail)
        reported = rig.secondary.fatal
    until(lambda: reported, "on_fatal")
    assert [str(error) for error in reported] == [side]


def test_run_raises_callback_error_and_frees_ports(tmp_path: Path) -> None:
    files = descriptors()
    keys = KeyStore(tmp_path)
    context = new_context()
    first = Secondary(context, keys)
    server = first.server

    def fail() -> None:
        raise ZeroDivisionError

    server.post(fail)
    with pytest.raises(ZeroDivisionError):
        server.run()
    server.close()
    context.term()
    until(lambda: descriptors() <= files, "all descriptors closed")


def test_port_in_use_raises_and_leaks_nothing(rig: Rig) -> None:
    files, threads = descriptors(), set(threading.enumerate())
    used = rig.endpoint.bulk_port
    context = new_context()
    with pytest.raises(WireError, match=f"127.0.0.1:{used}"):
        ReplicationServer(
            context,
            ["127.0.0.1"],
            0,
            used,
            rig.secondary_keys,
            on_control=print,
            on_bulk=print,
            on_error=print,
            on_tick=print,
            tick_s=1,
        )
    context.term()
    until(lambda: descriptors() <= files, "all descriptors closed")
    assert set(threading.enumerate()) <= threads


@pytest.mark.slow
def test_link_with_one_second_round_trip_connects(rig: Rig) -> None:
    """A satellite link or queued pages cause such delays. A handshake takes four round trips."""
    endpoint, control, _ = rig.proxied()
    control.delay_s = 0.5
    link = rig.link(endpoint)
    link.hello(HELLO)
    supervisor = SupervisorLink(rig.peers, endpoint, rig.primary_keys.own(), session=SESSION, term=TERM)
    rig.stack.callback(supervisor.close)
    lost = EngineLost(INFO.uuid, GuestCondition.RUNNING, "engine 4711 died")
    sent = False
    problems = set()

    def connected() -> bool:
        nonlocal sent
        problems.add(link.problem)
        sent = sent or supervisor.send(lost)
        return link.connected and sent and bool(rig.secondary.beats())

    until(connected, "both")
    assert {problem.code for problem in problems if problem} <= {"connecting"}
    until(lambda: max(rig.rtts, default=0) > 10**9, "a heartbeat that came back")


def test_supervisor_reaches_the_secondary_at_its_second_address(rig: Rig) -> None:
    endpoint = replace(rig.endpoint, host="127.0.0.2", fallbacks=("127.0.0.1",))
    supervisor = SupervisorLink(rig.peers, endpoint, rig.primary_keys.own(), session=SESSION, term=TERM)
    rig.stack.callback(supervisor.close)
    lost = EngineLost(INFO.uuid, GuestCondition.RUNNING, "engine 4711 died")
    until(lambda: supervisor.send(lost) and rig.secondary.control, "the message")
    assert rig.secondary.control[0][2] == lost
