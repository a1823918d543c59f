"""A guest must not die of an order to its host, whatever is wrong with it."""

from __future__ import annotations

import json
import os
import resource
import socket
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.embedded import protocol
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import start_time
from tests.support.rigs.pair import Guest, Pair

DESCRIPTORS = 40  # that the host is left with: some more than it has at its start


def connect(guest: Guest) -> closing[socket.socket]:
    return closing(protocol.connect(Path(guest.info.host.control)))


def lives(guest: Guest) -> bool:
    return start_time(guest.info.host.pid) == guest.info.host.start_time


@pytest.mark.parametrize(
    "order",
    [
        {"op": "balloon", "in": False, "pfns": [1 << 32]},
        {"op": "balloon", "in": False, "pfns": [-1]},
        {"op": "balloon", "in": False, "pfns": ["page"]},
        {"op": "balloon", "in": False, "pfns": [float("inf")]},
        {"op": ["balloon"]},
        ["balloon"],
        7,
    ],
)
def test_what_is_no_order_is_refused_and_the_next_one_obeyed(pair: Pair, order: Any) -> None:
    guest = pair.guest("dirty:1@1")
    with connect(guest) as connection:
        connection.send(json.dumps(order).encode())
        answer = protocol.receive(connection)
    assert answer is not None
    assert "error" in answer[0]
    with connect(guest) as connection:
        request = {"op": "balloon", "in": False, "pfns": [500]}
        assert protocol.call(connection, request)[0] == {"changed": 1}


def test_what_is_nested_without_end_costs_its_sender_the_connection(pair: Pair) -> None:
    guest = pair.guest("dirty:1@1")
    with connect(guest) as connection:
        connection.send(b"[" * 100_000)
        assert protocol.receive(connection) is None
    with connect(guest) as connection:
        assert protocol.call(connection, {"op": "info"})


def test_a_host_out_of_descriptors_refuses_an_engine(pair: Pair) -> None:
    with ExitStack() as held:
        guest = pair.guest()
        resource.prlimit(guest.info.host.pid, resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
        refused = 0
        for _ in range(DESCRIPTORS):  # one descriptor less each time
            connection = held.enter_context(connect(guest))
            connection.settimeout(0.5)
            try:
                _, descriptors = protocol.call(connection, {"op": "attach"})
            except HypervisorError:
                refused += 1
            else:
                with ExitStack() as mine:
                    for fd in descriptors:
                        mine.callback(os.close, fd)
                    protocol.call(connection, {"op": "detach"})
            assert lives(guest)
            if refused == 4:  # for want of one, of two, of three, and then the connection is not taken
                break
        assert refused
