"""Unauthenticated and broken peers do not disturb a valid session."""

from __future__ import annotations

import logging
import socket
import struct
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.wire import server, versions
from checkpointd.wire.frames import Header, Kind, pack
from checkpointd.wire.keys import KeyPair, KeyStore
from checkpointd.wire.messages import encode
from checkpointd.wire.sockets import BULK, CONTROL, Endpoint, Traffic, new_context, receive_message
from checkpointd.wire.zap import Authenticator
from tests.support.harness.processes import until
from tests.support.rigs.wire import HELLO, LIMIT_S, MIB, SESSION, TERM, Rig


class Watch:
    """A valid session whose heartbeats must continue throughout the test."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.link = rig.link()
        self.link.hello(HELLO)
        until(rig.secondary.beats, "the good session")
        self.allowed = {rig.primary_keys.own().public}

    def is_alive(self) -> None:
        before = len(self.rig.secondary.beats())
        until(lambda: len(self.rig.secondary.beats()) >= before + 3, "its heartbeats")
        assert self.link.connected
        assert len(self.rig.secondary.hellos()) == 1  # the connection never broke
        assert {peer.key for peer, _, _ in self.rig.secondary.control} == self.allowed
        assert not self.rig.fatal
        assert not self.rig.secondary.fatal


def answer_to(port: int, blob: bytes) -> bytes:
    """Send `blob`, and return everything that is received until the other side closes the connection."""
    got = b""
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.settimeout(LIMIT_S)
        with suppress(ConnectionError):  # it may close the connection during the send
            connection.sendall(blob)
            while data := connection.recv(4096):
                got += data
    return got


def test_unauthenticated_peers_are_denied(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    watch = Watch(rig)
    ports = (rig.endpoint.control_port, rig.endpoint.bulk_port)
    authenticator = rig.secondary.server.authenticator
    accepted = authenticator.accepted

    with caplog.at_level(logging.WARNING):
        # An untrusted peer that has the secondary's public key.
        wrong = rig.link(keys=KeyPair(*zmq.curve_keypair()))
        wrong.hello(HELLO)
        until(lambda: authenticator.denied >= 1, "the denial")
        until(lambda: "keys trust" in str(wrong.problem), "the hint")
    assert sum("Denied a connection" in record.getMessage() for record in caplog.records) == 1

    # A trusted peer that has the wrong key for the secondary.
    elsewhere = Endpoint("127.0.0.1", zmq.curve_keypair()[0], *ports)
    fooled = rig.link(elsewhere)
    fooled.hello(HELLO)
    until(lambda: "handshake" in str(fooled.problem), "the diagnosis")

    for port in ports:
        # No CURVE at all.
        plain = rig.peers.socket(zmq.DEALER)
        rig.stack.callback(plain.close, linger=0)
        monitor = rig.monitor(
            plain, zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_DISCONNECTED
        )
        plain.connect(f"tcp://127.0.0.1:{port}")
        assert monitor.poll(int(LIMIT_S * 1000))

        # Junk, with and without a ZMTP signature, receives at most the greeting.
        for junk in (b"GET / HTTP/1.1\r\n\r\n" * 100, b"\xff" + bytes(8) + b"\x7f" + b"\xee" * 9000):
            assert len(answer_to(port, junk)) <= 64
    watch.is_alive()
    assert rig.secondary.errors == []
    assert not rig.secondary.bulk
    assert authenticator.accepted == accepted


def test_server_without_authenticator_denies_all_peers(rig: Rig) -> None:
    rig.secondary.server.authenticator.close()
    link = rig.link()
    link.hello(HELLO)
    until(lambda: "handshake" in str(link.problem) or "denies" in str(link.problem), "the refusal")
    assert not rig.secondary.control


def test_damaged_key_file_denies_only_its_peer_and_is_logged(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    trusted = rig.secondary_keys.directory / "trusted"
    (mine,) = trusted.iterdir()
    text = mine.read_text()
    (trusted / "bad.key").write_text("nonsense")
    with caplog.at_level(logging.ERROR):
        rig.link().hello(HELLO)
        until(rig.secondary.beats, "heartbeats")
        assert "bad.key" in caplog.text
        mine.write_text("nonsense")
        link = rig.link()
        link.hello(HELLO)
        until(lambda: "denies" in str(link.problem), "the refusal")
    mine.write_text(text)
    until(lambda: not link.problem, "the connection once the file is restored")


def test_newly_trusted_peer_connects_without_restart(rig: Rig, tmp_path: Path) -> None:
    keys = KeyStore(tmp_path / "new").own()
    link = rig.link(keys=keys)
    link.hello(HELLO)
    until(lambda: "denies" in str(link.problem), "the denial")
    rig.secondary_keys.trust("new", keys.public)
    until(rig.secondary.beats, "heartbeats")
    assert link.problem is None


def test_removed_key_is_ignored_on_established_connections(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    secondary, connections = rig.secondary, [rig.raw(traffic=each) for each in (CONTROL, BULK)]
    for each in connections:
        each.setsockopt(zmq.SNDTIMEO, int(LIMIT_S * 1000))
        each.send(b"malformed")
    until(lambda: len(secondary.errors) == 2, "both messages")
    rig.secondary_keys.remove("alpha")
    until(lambda: secondary.server.authenticator.withdrawn, "the next check of the keys")
    monkeypatch.setattr(server, "receive_message", received := Mock(wraps=receive_message))
    for each in connections:
        each.send(b"malformed")
    until(lambda: received.call_count == 2, "both messages")
    assert secondary.on_its_thread(lambda: len(secondary.errors)) == 2


HEAD = pack(Header(Kind.QUERY, SESSION, TERM, epoch=1))
BROKEN = {
    "nothing": [b""],
    "short header": [HEAD[:63]],
    "long header": [HEAD + b"x"],
    "three parts": [HEAD, b"x", b"y"],
    "thousand parts": [HEAD] * 1000,
    "magic": [b"XXXX" + HEAD[4:]],
    "kind": [HEAD[:6] + b"\x3f\x00" + HEAD[8:]],
    "other side's kind": [pack(Header(Kind.ACK, SESSION, TERM))],
    "other socket's kind": [pack(Header(Kind.DIGESTS_REQUEST, SESSION, TERM))],
    "session 0": [HEAD[:16] + bytes(8) + HEAD[24:]],
    "length": [HEAD, b"unannounced"],
    "deep JSON": [pack(Header(Kind.INVALIDATE, SESSION, TERM, length=200_000)), b"[" * 200_000],
    "no JSON": [pack(Header(Kind.HELLO, SESSION, TERM, length=4)), b"\xff\xfe\xfd\xfc"],
    "huge number": [pack(Header(Kind.END, SESSION, TERM, length=100_011)), b'{"reason":' + b"9" * 100_000 + b"}"],
}


def test_malformed_messages_do_not_affect_other_sessions(
    rig: Rig, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    watch = Watch(rig)
    keys = KeyStore(tmp_path / "broken").own()
    rig.secondary_keys.trust("broken", keys.public)
    bare = rig.raw(keys)
    bare.setsockopt(zmq.SNDTIMEO, int(LIMIT_S * 1000))
    with caplog.at_level(logging.WARNING):
        for parts in BROKEN.values():
            bare.send_multipart(parts)
        until(lambda: len(rig.secondary.errors) == len(BROKEN), "all faults")
    assert [record.getMessage() for record in caplog.records if "Malformed" in record.getMessage()] == [
        f"Closed the session of {rig.secondary.errors[0][0]}. Malformed message: header has 0 bytes, not 64. Check "
        "that both hosts run the same or adjacent releases; if they do, report this as a bug."
    ]
    assert {peer.key for peer, _ in rig.secondary.errors} == {keys.public}
    assert rig.secondary.server.bad_frames[keys.public] == len(BROKEN)
    assert bare.poll(0) == 0  # nothing was answered
    watch.is_alive()

    # The same peer may open a new session on the same connection.
    bare.send_multipart(encode(HELLO, session=SESSION, term=TERM))
    assert bare.poll(int(LIMIT_S * 1000))


def test_other_protocol_version_receives_the_supported_range(rig: Rig, tmp_path: Path) -> None:
    keys = KeyStore(tmp_path / "older").own()
    rig.secondary_keys.trust("older", keys.public)
    older = rig.raw(keys)
    older.send_multipart([HEAD[:4] + struct.pack("<H", versions.SUPPORTED.oldest - 1) + HEAD[6:]])
    assert older.poll(int(LIMIT_S * 1000)), "its log has to name both versions, as ours does"
    assert older.recv_multipart() == [versions.notice()]
    assert not rig.secondary.errors, "a later release falls back, so its first message must not suspend a session"


@pytest.mark.parametrize("traffic", [CONTROL, BULK], ids=["control", "bulk"])
def test_oversized_message_closes_only_its_connection(rig: Rig, tmp_path: Path, traffic: Traffic) -> None:
    watch = Watch(rig)
    keys = KeyStore(tmp_path / "big").own()
    rig.secondary_keys.trust("big", keys.public)
    bare, size = rig.raw(keys, traffic), traffic.payload_max + MIB
    bare.setsockopt(zmq.SNDTIMEO, int(LIMIT_S * 1000))
    monitor = rig.monitor(bare, zmq.EVENT_DISCONNECTED)
    bare.send(bytes(size))
    assert monitor.poll(int(LIMIT_S * 1000))
    watch.is_alive()
    assert rig.secondary.errors == []
    assert not rig.secondary.bulk


def test_authenticator_can_be_recreated_immediately(tmp_path: Path) -> None:
    """Repeated, because libzmq frees the address of a closed socket asynchronously."""
    keys = KeyStore(tmp_path)
    failures: list[BaseException] = []
    with new_context() as context:
        for _ in range(300):
            Authenticator(context, keys, on_fatal=failures.append).close()
    assert not failures
