"""A command's request to another host ends, wherever it is interrupted. Each of these tests hangs otherwise."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.util.errors import WireError
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.messages import StartReply, StartRequest
from checkpointd.wire.one_shot_client import RequestConnection
from checkpointd.wire.sockets import Endpoint, dealer, new_context
from deploy.demos.ports import free_port
from tests.support.harness.processes import TIMEOUT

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


# Sends SIGINT when a method of pyzmq first returns. Until _add_socket(), and after _rm_socket(), a socket is open but
# unknown to its context.
INTERRUPTED_COMMAND = """
import gc, pathlib, signal, socket, sys, zmq
from checkpointd.cluster.rpc import RpcClient
from checkpointd.ha import requests, start_gate
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.schema import Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.wire import one_shot_client
from checkpointd.wire.keys import KeyStore

directory, uuid = pathlib.Path(sys.argv[1]), sys.argv[2]
keys, server = KeyStore(directory / "keys").own(), socket.create_server(("127.0.0.1", 0))
key, port = keys.public.decode(), server.getsockname()[1]
signal.signal(signal.SIGINT, signal.default_int_handler)
start_gate.CONNECT_TIMEOUT, one_shot_client.CLIENT_HANDSHAKE_MS = 0.1, 0  # the server never replies

def query_peer():
    start_gate.query_peer(OwnershipStore(directory), Ownership(uuid, peer=PeerAddress("127.0.0.1", port, key)), {})

def call_agent():
    host = Host(name="beta", key=key, address="127.0.0.1", agent_port=port, control_port=1, bulk_port=2)
    with RpcClient(keys) as client:
        client.call(host, requests.Report(), 0)

for command in (query_peer, call_agent):
    for owner, name in ((zmq.Socket, "__init__"), (zmq.Socket, "get_monitor_socket"), (zmq.Context, "_rm_socket")):
        method = getattr(owner, name)

        def interrupt(*args, **kwargs):
            setattr(owner, name, method)
            method(*args, **kwargs)
            signal.raise_signal(signal.SIGINT)

        setattr(owner, name, interrupt)
        try:
            command()
        except KeyboardInterrupt:
            print("interrupted")
        gc.collect()
"""


def test_command_interrupted_while_creating_or_closing_a_socket_exits(tmp_path: Path) -> None:
    command = [sys.executable, "-c", INTERRUPTED_COMMAND, str(tmp_path), UUID]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (result.returncode, result.stdout) == (0, "interrupted\n" * 6), result.stderr
