"""Two programs: a bulk port that is seldom read, and primaries that disconnect while it is stalled.

`serve KEYS` prints its port, and after each read the number of connections that have delivered data. `call KEYS PORT`
fills connections and closes them, until it is killed. KEYS is the key directory.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import zmq

from checkpointd.wire.keys import KeyStore
from checkpointd.wire.listener import Listener
from checkpointd.wire.sockets import Endpoint, Traffic, dealer, new_context
from checkpointd.wire.zap import Authenticator

# Two messages may wait, so a connection's input stalls at the third.
TRAFFIC = Traffic(io_threads=2, waiting=2, payload_max=256 << 10, keepalive=(5, 5))
MESSAGES = 4  # that each connection sends; the last ones wait in TCP's buffers
CONNECTIONS = 16  # at a time
STALL = 0.1  # s


def serve(keys: Path) -> None:
    store = KeyStore(keys)
    context = new_context()
    authenticator = Authenticator(context, store, on_fatal=print)
    listener = Listener(context, ["127.0.0.1"], 0, store.own(), TRAFFIC, authenticator)
    report(listener.port)
    callers = set()
    while True:
        time.sleep(STALL)
        while listener.socket.poll(0):
            callers.add(listener.socket.recv_multipart()[0])
        report(len(callers))
        assert authenticator.denied == 0


def call(keys: Path, port: int) -> None:
    own = KeyStore(keys).own()
    endpoint = Endpoint("127.0.0.1", own.public, bulk_port=port)
    context = zmq.Context(io_threads=2)
    while True:
        sockets = [dealer(context, endpoint, own, TRAFFIC) for _ in range(CONNECTIONS)]
        for _ in range(MESSAGES):
            for socket in sockets:
                if socket.poll(round(1000 * STALL), zmq.POLLOUT):
                    socket.send(bytes(TRAFFIC.payload_max))
        for socket in sockets:
            socket.close()


def report(number: int) -> None:
    sys.stdout.write(f"{number}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(Path(sys.argv[2]))
    else:
        call(Path(sys.argv[2]), int(sys.argv[3]))
