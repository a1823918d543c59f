"""A secondary that cannot listen reports the cause and the remedy."""

from __future__ import annotations

import socket
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.util.errors import WireError
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.listener import Listener
from checkpointd.wire.sockets import BULK, CONTROL, Traffic, new_context

KEYS = KeyPair(*zmq.curve_keypair())


def listen(address: str, port: int, traffic: Traffic = CONTROL) -> None:
    context = new_context()
    try:
        Listener(context, [address], port, KEYS, traffic, Mock()).close()
    finally:
        context.term()


def test_listener_port_in_use_suggests_other_secondary() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for traffic in (CONTROL, BULK):
            with pytest.raises(WireError, match=r"port is in use.*other daemon"):
                listen("127.0.0.1", taken.getsockname()[1], traffic)


@pytest.mark.parametrize("address", ["fe80::1%missing", "192.0.2.77"])
def test_listener_foreign_address_does_not_suggest_other_secondary(address: str) -> None:
    with pytest.raises(WireError, match="no such address") as caught:
        listen(address, 0)
    assert "other daemon" not in str(caught.value)
