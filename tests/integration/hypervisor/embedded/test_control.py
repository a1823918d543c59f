"""No request to a guest's host, however malformed, may kill the guest."""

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
from tests.support.rigs.pair import LIMIT, Guest, Pair

DESCRIPTORS = 40  # the host's limit: slightly more than it has at startup


def connect(guest: Guest) -> closing[socket.socket]:
    return closing(protocol.connect(Path(guest.info.host.control)))


def is_running(guest: Guest) -> bool:
    return start_time(guest.info.host.pid) == guest.info.host.start_time


@pytest.mark.parametrize(
    "message",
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
def test_malformed_request_is_refused_and_next_is_served(pair: Pair, message: Any) -> None:
    guest = pair.guest("dirty:1@1")
    with connect(guest) as connection:
        connection.send(json.dumps(message).encode())
        answer = protocol.receive(connection)
    assert answer is not None
    assert "error" in answer[0]
    with connect(guest) as connection:
        request = {"op": "balloon", "in": False, "pfns": [500]}
        assert protocol.call(connection, request)[0] == {"changed": 1}


def test_deeply_nested_json_closes_only_its_connection(pair: Pair) -> None:
    guest = pair.guest("dirty:1@1")
    with connect(guest) as connection:
        connection.send(b"[" * 100_000)
        assert protocol.receive(connection) is None
    with connect(guest) as connection:
        assert protocol.call(connection, {"op": "info"})


def test_host_out_of_descriptors_refuses_attach(pair: Pair) -> None:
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
                    connection.settimeout(LIMIT)
                    protocol.call(connection, {"op": "detach"})
            assert is_running(guest)
            if refused == 4:  # one, two and three descriptors short; then accept() fails
                break
        assert refused
