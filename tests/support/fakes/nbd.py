"""Stands in for the kernel's NBD devices: requests, replies, and what Linux does when a server dies or stands still.

A test makes a Kernel. The process that wants NBD devices connects to it by Remote. As a program, this module is a
keeper (checkpointd/block/nbd_server.py) with such devices:

    python nbd.py KERNEL --directory DIR --name NAME --disk DISK=BYTES...
"""

from __future__ import annotations

import itertools
import json
import socket
import struct
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from checkpointd.block import nbd_server
from checkpointd.block.nbd_device import DEAD_TIMEOUT, MARGIN, TIMEOUT

if TYPE_CHECKING:
    from pathlib import Path

READ, WRITE, DISCONNECT, FLUSH, TRIM, WRITE_ZEROES = 0, 1, 2, 3, 4, 6
REQUEST = struct.Struct(">IIQQI")  # struct nbd_request: magic, type, handle, offset, length
REPLY = struct.Struct(">IIQ")  # struct nbd_reply: magic, error, handle
LOOK = 0.02  # s; between two looks at a request's age


class Device:
    """One NBD device. Threads may call ask() at once."""

    def __init__(self, name: str, size: int, server: socket.socket) -> None:
        self.name = name
        self.size = size
        self.reconnects = 0
        self._changed = threading.Condition()
        self._sending = threading.Lock()
        self._handles = itertools.count(1)
        self._answers: dict[int, tuple[int, bytes]] = {}
        self._reads: dict[int, int] = {}  # how many bytes follow the reply to a read
        self._join(server)

    def _join(self, server: socket.socket) -> None:
        self._server: socket.socket | None = server
        threading.Thread(target=self._receive, args=(server,), daemon=True).start()

    def reconnect(self, server: socket.socket) -> None:
        """Take another server, but only if the one before is gone: as Linux does."""
        with self._changed:
            if self._server is not None:
                server.close()
                return
            self.reconnects += 1
            self._join(server)
            self._changed.notify_all()

    def ask(self, command: int, offset: int = 0, data: bytes | int = b"") -> tuple[int, bytes]:
        """Send a request until it is answered, and return the error and what was read. `data`: a number says how many
        bytes are meant. `offset` counts from the start of the disk, as the mirror's table does.
        """
        length = data if isinstance(data, int) else len(data)
        until = time.monotonic() + DEAD_TIMEOUT
        while time.monotonic() < until:
            handle = next(self._handles)
            with self._changed:
                if not self._changed.wait_for(lambda: self._server is not None, DEAD_TIMEOUT):
                    break
                server = self._server
                if command == READ:
                    self._reads[handle] = length
            assert server is not None
            sent = time.monotonic()
            head = REQUEST.pack(0x25609513, command, handle, MARGIN + offset, length)
            try:
                with self._sending:
                    server.sendall(head + (data if isinstance(data, bytes) else b""))
            except OSError:
                self._drop(server)
                continue
            with self._changed:
                if self._changed.wait_for(lambda: handle in self._answers, sent + TIMEOUT - time.monotonic()):  # noqa: B023
                    return self._answers.pop(handle)
            self._drop(server)
        raise TimeoutError(f"device {self.name} has had no server for {DEAD_TIMEOUT} s")

    def disconnect(self) -> None:
        server = self._server
        if server is not None:
            server.sendall(REQUEST.pack(0x25609513, DISCONNECT, 0, 0, 0))
            self._drop(server)

    def _drop(self, server: socket.socket) -> None:
        """Treat a server as dead."""
        with self._changed:
            if self._server is server:
                self._server = None
        with suppress(OSError):  # it has gone already
            server.shutdown(socket.SHUT_RDWR)

    def _receive(self, server: socket.socket) -> None:
        with server, server.makefile("rb") as replies:
            while True:
                try:
                    head = replies.read(REPLY.size)
                except OSError:
                    head = b""
                if len(head) < REPLY.size:
                    break
                magic, error, handle = REPLY.unpack(head)
                assert magic == 0x67446698
                data = replies.read(self._reads.pop(handle, 0)) if not error else b""
                with self._changed:
                    self._answers[handle] = error, data
                    self._changed.notify_all()
            self._drop(server)


class Kernel:
    """The devices of one host, which outlive their servers."""

    def __init__(self, path: Path) -> None:
        self.devices: dict[int, Device] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(path))
        self._listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                caller, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(caller,), daemon=True).start()

    def _serve(self, caller: socket.socket) -> None:
        with caller:
            while True:
                data, descriptors, _, _ = socket.recv_fds(caller, 4096, 1)
                if not data:
                    return
                name, *arguments = json.loads(data)
                server = [socket.socket(fileno=each) for each in descriptors]
                caller.send(json.dumps(getattr(self, f"_{name}")(*arguments, *server)).encode())

    def _find(self, name: str) -> int | None:
        return next((index for index, device in self.devices.items() if device.name == name), None)

    def _connect(self, name: str, size: int, server: socket.socket) -> int:
        index = next(number for number in itertools.count() if number not in self.devices)
        self.devices[index] = Device(name, size, server)
        return index

    def _reconnect(self, index: int, name: str, server: socket.socket) -> None:
        assert self.devices[index].name == name
        self.devices[index].reconnect(server)

    def _disconnect(self, index: int) -> None:
        self.devices.pop(index).disconnect()


class Remote:
    """The devices of a Kernel, as the keeper uses them."""

    def __init__(self, path: str) -> None:
        self._kernel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._kernel.connect(path)

    def _ask(self, *words: str | int, server: socket.socket | None = None) -> Any:
        socket.send_fds(self._kernel, [json.dumps(words).encode()], [server.fileno()] if server else [])
        return json.loads(self._kernel.recv(4096))

    def find(self, name: str) -> int | None:
        found = self._ask("find", name)
        return None if found is None else int(found)

    def connect(self, server: socket.socket, size: int, name: str) -> int:
        return int(self._ask("connect", name, size, server=server))

    def reconnect(self, index: int, server: socket.socket, name: str) -> None:
        self._ask("reconnect", index, name, server=server)

    def disconnect(self, index: int) -> None:
        self._ask("disconnect", index)

    def number(self, index: int) -> tuple[int, int]:
        return 43, index


if __name__ == "__main__":
    sys.exit(nbd_server.main(sys.argv[2:], Remote(sys.argv[1])))
