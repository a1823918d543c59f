"""Fakes the kernel's NBD devices: requests, replies, and the behaviour of Linux when a server dies or hangs.

A test creates a FakeKernel. Any process uses its devices through RemoteDevices.
"""

from __future__ import annotations

import itertools
import json
import socket
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from checkpointd.devices.block.nbd_device import DEAD_TIMEOUT, MARGIN

READ, WRITE, DISCONNECT, FLUSH, TRIM, WRITE_ZEROES = 0, 1, 2, 3, 4, 6
REQUEST = struct.Struct(">IIQQI")  # struct nbd_request: magic, type, handle, offset, length
REPLY = struct.Struct(">IIQ")  # struct nbd_reply: magic, error, handle
# s; replaces the kernel's timeout of one second, which a healthy server exceeds on a busy machine. A request to a dead
# server is resent without this delay.
REPLY_TIMEOUT = 10.0


class Device:
    """One NBD device. ask() is thread-safe."""

    def __init__(self, name: str, size: int, server: socket.socket) -> None:
        self.name = name
        self.size = size
        self.reconnects = 0
        self.is_limited = False  # limit_requests() has completed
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
        """Accept a new server only if the previous one is gone, as Linux does."""
        with self._changed:
            if self._server is not None:
                server.close()
                return
            self.reconnects += 1
            self._join(server)
            self._changed.notify_all()

    def ask(self, command: int, offset: int = 0, data: bytes | int = b"") -> tuple[int, bytes]:
        """Send a request until it is answered, and return the error and the data that was read. `data`: the payload, or
        a length. `offset` counts from the start of the disk, as in the mirror's table.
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
            head = REQUEST.pack(0x25609513, command, handle, MARGIN + offset, length)
            try:
                with self._sending:
                    server.sendall(head + (data if isinstance(data, bytes) else b""))
            except OSError:
                self._drop(server)
                continue
            with self._changed:
                self._changed.wait_for(lambda: handle in self._answers or self._server is not server, REPLY_TIMEOUT)  # noqa: B023
                if handle in self._answers:
                    return self._answers.pop(handle)
            self._drop(server)
        raise TimeoutError(f"device {self.name} has had no server for {DEAD_TIMEOUT} s")

    def disconnect(self) -> None:
        server = self._server
        if server is not None:
            with suppress(OSError):  # the server is dead
                server.sendall(REQUEST.pack(0x25609513, DISCONNECT, 0, 0, 0))
            self._drop(server)

    def _drop(self, server: socket.socket) -> None:
        """Treat a server as dead."""
        with self._changed:
            if self._server is server:
                self._server = None
                self._changed.notify_all()
        with suppress(OSError):  # it is already closed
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


class FakeKernel:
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
                try:
                    data, descriptors, _, _ = socket.recv_fds(caller, 4096, 1)
                except ConnectionResetError:
                    return
                if not data:
                    return
                name, *arguments = json.loads(data)
                server = [socket.socket(fileno=each) for each in descriptors]
                reply = json.dumps(getattr(self, f"_{name}")(*arguments, *server)).encode()
                with suppress(OSError):  # the caller was killed
                    caller.send(reply)

    def _find(self, prefix: str) -> dict[str, int]:
        devices = list(self.devices.items())
        return {device.name.removeprefix(prefix): index for index, device in devices if device.name.startswith(prefix)}

    def _connect(self, name: str, size: int, server: socket.socket) -> int:
        index = next(number for number in itertools.count() if number not in self.devices)
        self.devices[index] = Device(name, size, server)
        return index

    def _reconnect(self, index: int, name: str, server: socket.socket) -> None:
        assert self.devices[index].name == name
        self.devices[index].reconnect(server)

    def _limit_requests(self, index: int) -> None:
        if device := self.devices.get(index):
            device.is_limited = True

    def _disconnect(self, index: int) -> None:
        self.devices.pop(index).disconnect()


class RemoteDevices:
    """Implements NbdDevices with the FakeKernel that listens at `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def ask(self, *request: str | int, server: socket.socket | None = None) -> Any:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as kernel:
            kernel.connect(str(self._path))
            socket.send_fds(kernel, [json.dumps(request).encode()], [server.fileno()] if server else [])
            return json.loads(kernel.recv(4096))

    def find(self, prefix: str) -> dict[str, int]:
        return dict(self.ask("find", prefix))

    def connect(self, server: socket.socket, size: int, name: str) -> int:
        return int(self.ask("connect", name, size, server=server))

    def reconnect(self, index: int, server: socket.socket, name: str) -> None:
        self.ask("reconnect", index, name, server=server)

    def limit_requests(self, index: int) -> None:
        self.ask("limit_requests", index)

    def disconnect(self, index: int) -> None:
        self.ask("disconnect", index)

    def number(self, index: int) -> tuple[int, int]:
        return 43, index
