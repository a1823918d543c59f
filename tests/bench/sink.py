"""The far end of a connection: a process that discards what it receives. process() starts it.

`python -m tests.bench.sink KIND BYTES [KEYS]` prints its port and its public key. KIND is one of:

    ours   a secondary's ports, without a replica behind them; KEYS is the directory with the keys of both sides
    curve  a bare ROUTER socket of ZeroMQ, encrypted by CURVE
    zmq    a bare ROUTER socket, not encrypted
    tcp    a TCP socket

Once BYTES bytes have come, the process prints how many ns of processor time they took there. The bare ROUTER sockets
answer each message that asks for it, because a secondary answers the end of each part, and the next part waits for
that.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import zmq

from checkpointd.daemon import malloc
from checkpointd.util.spawn import module_command
from checkpointd.wire.frames import HEADER_BYTES, BulkFrames
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.server import ReplicationServer
from checkpointd.wire.sockets import BULK, new_context

FRAME = 1 << 20  # bytes; as large as a frame of checkpointd
PART = 32  # frames; as many as fit an arena, by default
QUIET, ACK_REQUEST = (
    bytes(HEADER_BYTES),
    b"?" * HEADER_BYTES,
)  # header of a bare message, and of one that is to be answered


@dataclass(frozen=True, slots=True)
class Flow:
    """How fast a sender was, and how much processor time that took."""

    rate: float  # bytes a second
    cost: float  # ns of processor time for each byte, of both ends


def serve(kind: str, nbytes: int, *keys: str) -> None:
    malloc.retain_freed_memory()  # as both daemons do
    if kind == "ours":
        _ours(nbytes, KeyStore(Path(*keys)))
    elif kind == "tcp":
        _tcp(nbytes)
    else:
        _zmq(nbytes, encrypted=kind == "curve")


def _print(*words: object) -> None:
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def _ours(nbytes: int, keys: KeyStore) -> None:
    left, started = nbytes, 0

    def count(_: object, frames: BulkFrames) -> None:
        nonlocal left, started
        started = started or time.process_time_ns()
        left -= sum(header.length for header, _ in frames)
        if left <= 0:
            _print(time.process_time_ns() - started)

    def nothing(*_: object) -> None:
        pass

    context = new_context()
    acceptor = ReplicationServer(
        context,
        ["127.0.0.1"],
        0,
        0,
        keys,
        on_control=nothing,
        on_bulk=count,
        on_error=nothing,
        on_tick=nothing,
        tick_s=1.0,
    )
    _print(acceptor.bulk_port, keys.own().public.decode())

    def stop() -> None:
        sys.stdin.read()  # until the near end is over
        acceptor.stop()

    threading.Thread(target=stop, daemon=True).start()
    acceptor.run()
    context.term()


def _tcp(nbytes: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        _print(server.getsockname()[1], "-")
        connection, _ = server.accept()
    with connection:
        started = time.process_time_ns()
        buffer = bytearray(FRAME)
        while nbytes > 0:
            nbytes -= connection.recv_into(buffer)
        connection.sendall(ACK_REQUEST)
    _print(time.process_time_ns() - started)


def _zmq(nbytes: int, *, encrypted: bool) -> None:
    context: zmq.Context[Any] = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.setsockopt(zmq.RCVHWM, BULK.waiting)
    public = b"-"
    if encrypted:
        public, secret = zmq.curve_keypair()
        router.setsockopt(zmq.CURVE_SECRETKEY, secret)
        router.setsockopt(zmq.CURVE_SERVER, 1)
    _print(router.bind_to_random_port("tcp://127.0.0.1"), public.decode())
    started = 0
    while nbytes > 0:
        peer, header, *payload = router.recv_multipart(copy=False)
        nbytes -= sum(map(len, payload))
        if header.bytes == ACK_REQUEST:
            router.send_multipart([peer.bytes, ACK_REQUEST])
        started = started or time.process_time_ns()
    router.close(linger=5000)
    context.term()
    _print(time.process_time_ns() - started)


@contextmanager
def process(kind: str, nbytes: int, *keys: str) -> Iterator[tuple[int, str, IO[str]]]:
    """Run this module as a process for a `with` block. Gives its port, its public key, and the file from which to read
    what it prints next.
    """
    with subprocess.Popen(
        module_command("tests.bench.sink", kind, str(nbytes), *keys),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as sink:
        assert sink.stdout is not None
        port, public = sink.stdout.readline().split()
        yield int(port), public, sink.stdout


def flow(kind: str, nbytes: int) -> Flow:
    """Measure how fast plain frames, which do not change, are sent to such a process. `kind`: any but `ours`."""
    frames = nbytes // FRAME
    with process(kind, frames * FRAME) as (port, key, printed):
        started = time.process_time_ns()
        taken = _tcp_seconds(port, frames) if kind == "tcp" else _zmq_seconds(port, key, frames)
        spent = time.process_time_ns() - started + int(printed.readline())
    return Flow(frames * FRAME / taken, spent / (frames * FRAME))


def rate(kind: str, nbytes: int) -> float:
    """Measure as flow() does, and return only the bytes a second."""
    return flow(kind, nbytes).rate


def _tcp_seconds(port: int, frames: int) -> float:
    frame = bytes(FRAME)
    with socket.create_connection(("127.0.0.1", port)) as near:
        started = time.monotonic()
        for _ in range(frames):
            near.sendall(frame)
        near.recv(len(ACK_REQUEST))
        return time.monotonic() - started


def _zmq_seconds(port: int, public: str, frames: int) -> float:
    context: zmq.Context[Any] = zmq.Context()
    with context, closing(context.socket(zmq.DEALER)) as near:
        near.setsockopt(zmq.SNDHWM, BULK.waiting)
        near.setsockopt(zmq.LINGER, 0)
        if public != "-":
            own, secret = zmq.curve_keypair()
            near.setsockopt(zmq.CURVE_SERVERKEY, public.encode())
            near.setsockopt(zmq.CURVE_PUBLICKEY, own)
            near.setsockopt(zmq.CURVE_SECRETKEY, secret)
        near.connect(f"tcp://127.0.0.1:{port}")
        frame = bytes(FRAME)
        near.send(ACK_REQUEST)  # the handshake does not count
        near.recv()
        started = time.monotonic()
        for number in range(1, frames + 1):
            asks = number % PART == 0 or number == frames
            near.send_multipart([ACK_REQUEST if asks else QUIET, frame])
            if asks:
                near.recv()
        return time.monotonic() - started


def main() -> None:
    serve(sys.argv[1], int(sys.argv[2]), *sys.argv[3:])


if __name__ == "__main__":
    main()
