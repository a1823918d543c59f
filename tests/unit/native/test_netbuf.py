"""The output buffer, with a socket in place of a tap, which needs no privilege."""

from __future__ import annotations

import socket
from contextlib import closing

from checkpointd.native.netbuf import NetBuffer
from tests.support.harness.processes import until


def test_oversized_frame_is_dropped_and_not_truncated() -> None:
    guest, tap = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with guest, closing(NetBuffer(1 << 20)) as buffer:
        guest.send(bytes(80_000))
        guest.send(b"next")
        buffer.add("vif", tap.detach(), 0)
        until(lambda: buffer.state.released_frames, "a frame")
        assert guest.recv(16) == b"next"
        assert buffer.dropped() == {"vif": 1}
