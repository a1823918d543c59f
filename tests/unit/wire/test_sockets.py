"""A standby that cannot listen tells the reason, and what to do about it."""

from __future__ import annotations

import socket

import pytest
import zmq

from checkpointd.util.errors import WireError
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.sockets import BULK, CONTROL, Traffic, new_context, router

KEYS = KeyPair(*zmq.curve_keypair())


def listen(address: str, port: int, traffic: Traffic = CONTROL) -> None:
    context = new_context()
    try:
        router(context, address, port, KEYS, traffic).close()
    finally:
        context.term()


def test_a_port_in_use_may_be_another_secondarys() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for traffic in (CONTROL, BULK):
            with pytest.raises(WireError, match=r"port is in use.*another secondary"):
                listen("127.0.0.1", taken.getsockname()[1], traffic)


@pytest.mark.parametrize("address", ["no.such.host.invalid", "192.0.2.77"])
def test_an_address_that_this_machine_has_not_is_no_secondarys_fault(address: str) -> None:
    with pytest.raises(WireError, match="no such address") as told:
        listen(address, 0)
    assert "another secondary" not in str(told.value)
