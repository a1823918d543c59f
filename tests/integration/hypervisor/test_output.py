"""Every adapter of the hypervisor port that holds output lets it go in order."""

from __future__ import annotations

import errno
import os
import select
from typing import TYPE_CHECKING

import pytest

from checkpointd.hypervisor.embedded.lib import ffi
from tests.support.processes import TIMEOUT, until
from tests.support.rigs.backends import silent, talk, wait_held
from tests.support.rigs.host_processes import free_port, wait_step

if TYPE_CHECKING:
    import socket

    from checkpointd.net.base import OutputBuffer
    from tests.support.rigs.backends import Adapter

pytestmark = pytest.mark.embedded_only("the output of a Xen guest is not held yet")


def test_output_leaves_by_release_in_epoch_order(adapter: Adapter, client: socket.socket) -> None:
    port = free_port()
    send = talk(client, port)
    domain, table = adapter.attach(adapter.guest(address=f"127.0.0.1:{port}"))
    output = domain.output
    assert output.depth > 1
    assert not output.stats().buffering
    send("a 1 ping")
    assert client.recv(2048) == b"a 1 1 ok"  # never shut yet
    taken_off(output)
    assert table.epoch() == 1
    assert output.stats().buffering
    for seq in (2, 3):
        send(f"a {seq} ping")
        wait_held(domain, seq - 1)
        assert table.epoch() == seq
    send("a 4 ping")
    wait_held(domain, 3)
    assert silent(client)
    output.release(1)
    assert output.stats().buffered_packets == 3  # epoch 1 had none
    output.release(2)
    assert client.recv(2048) == b"a 2 2 ok"
    output.release(99)  # nothing beyond what is closed
    assert client.recv(2048) == b"a 3 3 ok"
    until(lambda: output.stats().buffered_packets == 1, "the packets that have left taken off")
    assert table.epoch() == 4
    output.release(4)
    assert client.recv(2048) == b"a 4 4 ok"
    until(lambda: output.stats().released_packets == 4, "all packets counted")


def test_output_is_held_without_a_pause_and_the_first_packet_of_each_epoch_tells(
    adapter: Adapter, client: socket.socket
) -> None:
    port = free_port()
    send = talk(client, port)
    domain, table = adapter.attach(adapter.guest(address=f"127.0.0.1:{port}"))
    output = domain.output
    send("a 1 ping")
    assert client.recv(2048) == b"a 1 1 ok"
    taken_off(output)
    assert not waits(output, 0.0)
    output.plug()
    output.plug()
    assert output.stats().buffering
    for epoch in (1, 2):
        send(f"a {2 * epoch} ping")
        assert waits(output)
        os.read(output.fileno(), 8)
        send(f"a {2 * epoch + 1} ping")
        wait_held(domain, 2 * epoch)
        assert not waits(output, 0.0)
        assert table.epoch() == epoch
    assert silent(client)
    output.release(1)
    assert [client.recv(2048) for _ in range(2)] == [b"a 2 2 ok", b"a 3 3 ok"]
    assert silent(client)
    assert output.dropped() == {"udp": 0}


def taken_off(output: OutputBuffer) -> None:
    """Wait until nothing counts as held: a packet does for a moment after it has left."""
    until(lambda: output.stats().buffered_packets == 0, "the packet taken off")


def waits(output: OutputBuffer, timeout: float = TIMEOUT) -> bool:
    return bool(select.select([output], [], [], timeout)[0])


def test_only_the_output_of_a_suspended_guest_can_be_closed(adapter: Adapter) -> None:
    domain, table = adapter.attach(adapter.guest("dirty:100@100"))
    assert table.output.close(table.output.self, ffi.new("uint64_t *")) == -errno.EINVAL
    assert not domain.output.stats().buffering
    assert table.epoch() == 1


def test_open_lets_all_out_and_stays_open_until_the_next_epoch(adapter: Adapter, client: socket.socket) -> None:
    port = free_port()
    send = talk(client, port)
    domain, table = adapter.attach(adapter.guest(address=f"127.0.0.1:{port}"))
    table.epoch()
    send("a 1 ping")
    wait_held(domain, 1)
    domain.output.unplug()
    assert client.recv(2048) == b"a 1 1 ok"
    assert not domain.output.stats().buffering
    send("a 2 ping")
    assert client.recv(2048) == b"a 2 2 ok"
    table.epoch()
    send("a 3 ping")
    wait_held(domain, 1)
    assert domain.output.stats().buffering


def test_output_beyond_the_limit_is_dropped_and_counted_never_sent(adapter: Adapter, client: socket.socket) -> None:
    port = free_port()
    info = adapter.guest(address=f"127.0.0.1:{port}", output_limit=1000)
    domain, table = adapter.attach(info)
    table.epoch()
    for seq in range(1, 11):
        talk(client, port)(f"a {seq} ping")
        wait_step(info, seq)
    stats = domain.output.stats()
    assert stats.buffered_bytes <= stats.limit_bytes == 1000
    assert stats.buffered_packets + stats.dropped_packets == 10
    assert stats.dropped_packets > 0
    domain.output.release(table.epoch())
    received = [client.recv(2048) for _ in range(stats.buffered_packets)]
    assert received == [f"a {seq} {seq} ok".encode() for seq in range(1, stats.buffered_packets + 1)]
    assert domain.output.stats().dropped_packets == stats.dropped_packets
