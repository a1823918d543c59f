"""Starts checkpointd's processes by forking an interpreter that has loaded their modules.

An interpreter needs 0.3 CPU seconds to start, and a run with a failover in COLO mode starts six. A fork takes a few
milliseconds. The processes are otherwise real: each has its own pid, environment and descriptors, and can be killed.
"""

from __future__ import annotations

import fcntl
import gc
import importlib
import json
import os
import pkgutil
import select
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING, Any
from unittest.mock import patch

from checkpointd.util import failpoints
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

PRELOADED = ("checkpointd.cli", "checkpointd.hypervisor.embedded", "checkpointd.primary", "checkpointd.secondary")
MESSAGE_MAX = 1 << 17  # bytes
DESCRIPTORS_MAX = 16  # of one process
FIRST_SPARE_FD = 512  # above every descriptor that a process inherits
_POPEN = subprocess.Popen


def _connect(address: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(f"\0{address}")
    return connection


class ForkedProcess:
    """The part of subprocess.Popen that checkpointd uses, for a child of the fork server."""

    def __init__(self, address: str, command: Sequence[str], env: Mapping[str, str], fds: Mapping[int, int]) -> None:
        """`fds`: this process's descriptor for each of the child's."""
        self.args = command
        self.returncode: int | None = None
        self._lock = threading.Lock()
        self._connection = _connect(address)
        request = {"argv": command[len(module_command("")) - 1 :], "env": dict(env), "fds": list(fds)}
        socket.send_fds(self._connection, [json.dumps(request).encode()], list(fds.values()))
        self.pid = int(self._connection.recv(MESSAGE_MAX))

    def _collect(self, timeout: float | None) -> int | None:
        if not self._lock.acquire(timeout=-1 if timeout is None else timeout):
            return self.returncode
        try:
            if self.returncode is None and select.select([self._connection], [], [], timeout)[0]:
                with self._connection:
                    self.returncode = int(self._connection.recv(MESSAGE_MAX))
            return self.returncode
        finally:
            self._lock.release()

    def poll(self) -> int | None:
        return self._collect(0)

    def wait(self, timeout: float | None = None) -> int:
        if (code := self._collect(timeout)) is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@contextmanager
def _forking(address: str) -> Iterator[None]:
    """Let subprocess.Popen fork checkpointd's modules, unless it needs a pipe. The check that an interpreter can start
    is skipped.
    """

    def popen(command: Sequence[str], **options: Any) -> Any:
        stdout: IO[bytes] | int | None = options.get("stdout")
        if tuple(command[:3]) != module_command("")[:3] or subprocess.PIPE in (stdout, options.get("stderr")):
            return _POPEN(command, **options)
        with open(os.devnull, "r+b") as null:
            output = (null if stdout is None or isinstance(stdout, int) else stdout).fileno()
            fds = {0: null.fileno(), 1: output, 2: output, **{fd: fd for fd in options.get("pass_fds", ())}}
            return ForkedProcess(address, command, options.get("env", os.environ), fds)

    with (
        patch("subprocess.Popen", popen),
        patch("checkpointd.hypervisor.embedded.incoming.check_can_start", _no_problem),
    ):
        yield


def _no_problem(_: object) -> None:
    return None


class ForkServer:
    """A fork server. It exits at close() or with this process, and kills its remaining children."""

    def __init__(self, constants: Mapping[str, int]) -> None:
        """`constants`: other values for constants of the preloaded modules, by qualified name."""
        self._address = f"checkpointd-fork-server-{os.urandom(8).hex()}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"\0{self._address}")
            listener.listen()
            command = module_command(__name__, self._address, str(listener.fileno()), json.dumps(constants))
            self._process = _POPEN(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])

    @contextmanager
    def forking(self) -> Iterator[None]:
        """Fork the processes that this process starts in the `with` block, and those that they start."""
        with _forking(self._address):
            yield

    def children(self) -> dict[int, str]:
        """Return the module and arguments of each running child, by pid."""
        with _connect(self._address) as connection:
            connection.send(b"{}")
            return {int(pid): command for pid, command in json.loads(connection.recv(MESSAGE_MAX)).items()}

    def close(self) -> None:
        self._process.communicate()


def _serve(listener: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Serve requests until standard input ends. Returns only in a child, with its request and descriptors."""
    children: dict[int, tuple[int, str, socket.socket]] = {}  # by pidfd
    while 0 not in (ready := select.select([0, listener.fileno(), *children], [], [])[0]):
        for pidfd in children.keys() & ready:
            pid, _, connection = children.pop(pidfd)
            os.close(pidfd)
            with connection, suppress(OSError):  # its parent may have been killed
                connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        if listener.fileno() not in ready:
            continue
        connection, _ = listener.accept()
        data, fds, _, _ = socket.recv_fds(connection, MESSAGE_MAX, DESCRIPTORS_MAX)
        if not (request := json.loads(data or "{}")):
            with connection, suppress(OSError):
                connection.send(json.dumps({pid: command for pid, command, _ in children.values()}).encode())
            continue
        if (pid := os.fork()) == 0:
            for each in (listener, connection, *(child[2] for child in children.values())):
                each.close()
            for pidfd in children:
                os.close(pidfd)
            return request, fds
        for fd in fds:
            os.close(fd)
        children[os.pidfd_open(pid)] = pid, " ".join(request["argv"]), connection
        with suppress(OSError):
            connection.send(b"%d" % pid)
    for pid, _, _ in children.values():
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    sys.exit(0)


def main(address: str, listener: str, constants: str) -> int:
    for package in PRELOADED:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if ".csrc" not in module.name:
                importlib.import_module(module.name)
    for name, value in json.loads(constants).items():
        patch(name, value).start()
    gc.freeze()  # so that a child's collections copy no pages
    request, received = _serve(socket.socket(fileno=int(listener)))

    spares = [fcntl.fcntl(fd, fcntl.F_DUPFD, FIRST_SPARE_FD) for fd in received]
    for fd in received:
        os.close(fd)
    for spare, fd in zip(spares, request["fds"], strict=True):
        os.dup2(spare, fd)
        os.close(spare)
    os.environ.clear()
    os.environ.update(request["env"])
    failpoints.arm(os.environ.get(failpoints.ENVIRONMENT, ""))
    name, *arguments = request["argv"]
    sys.argv = [name, *arguments]
    with _forking(address):
        return int(sys.modules[name].main(arguments))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
