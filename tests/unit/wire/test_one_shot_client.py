"""A command's request to another host ends, wherever it is interrupted. Each of these tests hangs otherwise."""

from __future__ import annotations

import socket
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import WireError
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.messages import StartReply, StartRequest
from checkpointd.wire.one_shot_client import RequestConnection
from checkpointd.wire.sockets import Endpoint, dealer, new_context
from deploy.demos.ports import free_port

UUID = "12345678-1234-4234-8234-123456789abc"


def test_request_after_disconnect_times_out(tmp_path: Path) -> None:
    keys = KeyStore(tmp_path / "keys").own()
    endpoint = Endpoint("127.0.0.1", keys.public, free_port())
    with (
        new_context() as context,
        closing(dealer(context, endpoint, keys)) as disconnected,
        pytest.raises(WireError, match="did not reply"),
    ):
        RequestConnection(disconnected, endpoint, 0).request(StartRequest(UUID, ()), StartReply, 0.01)


def test_query_interrupted_while_creating_a_socket_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key = KeyStore(tmp_path / "keys").own().public.decode()
    monkeypatch.setattr(zmq.Socket, "connect", Mock(side_effect=KeyboardInterrupt))  # first called for the monitor
    with socket.create_server(("127.0.0.1", 0)) as peer:
        record = Ownership(UUID, peer=PeerAddress("127.0.0.1", peer.getsockname()[1], key))
        with pytest.raises(KeyboardInterrupt):
            start_gate.query_peer(OwnershipStore(tmp_path), record, {})
