"""Conformance: a backend buffers output, and releases it in epoch order."""

from __future__ import annotations

import os
import select
import socket

import pytest

from checkpointd.devices.net.base import OutputBuffer
from checkpointd.native.output import close_epoch
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.backends import EmbeddedRig, nothing_received, sender, wait_buffered
from tests.support.rigs.host_processes import free_port, wait_step

pytestmark = pytest.mark.embedded_only("tests/system/xen covers the output of Xen guests")


def test_release_sends_output_in_epoch_order(backend: EmbeddedRig, client: socket.socket) -> None:
    port = free_port()
    send = sender(client, port)
    domain, table = backend.attach(backend.guest(address=f"127.0.0.1:{port}"))
    output = domain.output
    assert not output.stats().buffering
    send("a 1 ping")
    assert client.recv(2048) == b"a 1 1 ok"  # not buffered yet
    wait_empty(output)
    assert table.epoch() == 1
    assert output.stats().buffering
    for seq in (2, 3):
        send(f"a {seq} ping")
        wait_buffered(domain, seq - 1)
        assert table.epoch() == seq
    send("a 4 ping")
    wait_buffered(domain, 3)
    assert nothing_received(client)
    output.release(1)
    assert output.stats().buffered_packets == 3  # epoch 1 had none
    output.release(2)
    assert client.recv(2048) == b"a 2 2 ok"
    output.release(99)  # releases only closed epochs
    assert client.recv(2048) == b"a 3 3 ok"
    until(lambda: output.stats().buffered_packets == 1, "the released packets to leave the count")
    assert table.epoch() == 4
    output.release(4)
    assert client.recv(2048) == b"a 4 4 ok"
    until(lambda: output.stats().released_packets == 4, "all packets counted")


def test_plug_buffers_without_checkpoint_and_first_packet_of_epoch_signals(
    backend: EmbeddedRig, client: socket.socket
) -> None:
    port = free_port()
    send = sender(client, port)
    domain, table = backend.attach(backend.guest(address=f"127.0.0.1:{port}"))
    output = domain.output
    send("a 1 ping")
    assert client.recv(2048) == b"a 1 1 ok"
    wait_empty(output)
    assert not signalled(output, 0.0)
    output.plug()
    output.plug()
    assert output.stats().buffering
    for epoch in (1, 2):
        send(f"a {2 * epoch} ping")
        assert signalled(output)
        os.read(output.fileno(), 8)
        send(f"a {2 * epoch + 1} ping")
        wait_buffered(domain, 2 * epoch)
        assert not signalled(output, 0.0)
        assert table.epoch() == epoch
    assert nothing_received(client)
    output.release(1)
    assert [client.recv(2048) for _ in range(2)] == [b"a 2 2 ok", b"a 3 3 ok"]
    assert nothing_received(client)
    assert output.dropped() == {"udp": 0}


def wait_empty(output: OutputBuffer) -> None:
    """Wait until no packet counts as buffered. A packet is still counted briefly after it was sent."""
    until(lambda: output.stats().buffered_packets == 0, "an empty buffer")


def signalled(output: OutputBuffer, timeout: float = TIMEOUT) -> bool:
    return bool(select.select([output], [], [], timeout)[0])


def test_epoch_closes_while_the_guest_runs(backend: EmbeddedRig) -> None:
    domain, table = backend.attach(backend.guest("dirty:100@100"))
    assert close_epoch(domain.output.table) == 1
    assert domain.output.stats().buffering
    assert table.epoch() == 2


def test_unplug_releases_all_and_stops_buffering_until_next_epoch(backend: EmbeddedRig, client: socket.socket) -> None:
    port = free_port()
    send = sender(client, port)
    domain, table = backend.attach(backend.guest(address=f"127.0.0.1:{port}"))
    table.epoch()
    send("a 1 ping")
    wait_buffered(domain, 1)
    domain.output.unplug()
    assert client.recv(2048) == b"a 1 1 ok"
    assert not domain.output.stats().buffering
    send("a 2 ping")
    assert client.recv(2048) == b"a 2 2 ok"
    table.epoch()
    send("a 3 ping")
    wait_buffered(domain, 1)
    assert domain.output.stats().buffering


def test_output_beyond_limit_is_dropped_and_counted(backend: EmbeddedRig, client: socket.socket) -> None:
    port = free_port()
    info = backend.guest(address=f"127.0.0.1:{port}", output_limit=1000)
    domain, table = backend.attach(info)
    table.epoch()
    for seq in range(1, 11):
        sender(client, port)(f"a {seq} ping")
        wait_step(info, seq)
    stats = domain.output.stats()
    assert stats.buffered_bytes <= stats.limit_bytes == 1000
    assert stats.buffered_packets + stats.dropped_packets == 10
    assert stats.dropped_packets > 0
    domain.output.release(table.epoch())
    received = [client.recv(2048) for _ in range(stats.buffered_packets)]
    assert received == [f"a {seq} {seq} ok".encode() for seq in range(1, stats.buffered_packets + 1)]
    assert domain.output.stats().dropped_packets == stats.dropped_packets
