"""Starts checkpointd's processes by forking an interpreter that has loaded their modules.

An interpreter needs 0.3 CPU seconds to start, and a run with a failover in COLO mode starts six. A fork takes a few
milliseconds. The processes are otherwise real: each has its own pid, environment and descriptors, and can be killed.
A process starts in the network, mount and PID namespaces of the one that requests it, or in those of a simulated host.
"""

from __future__ import annotations

import ctypes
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
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from unittest.mock import patch

from checkpointd.util import failpoints
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

PRELOADED = ("checkpointd.cli", "checkpointd.hypervisor.embedded", "checkpointd.primary", "checkpointd.secondary")
MESSAGE_MAX = 1 << 17  # bytes
DESCRIPTORS_MAX = 16  # of one process
FIRST_SPARE_FD = 512  # above every descriptor that a process inherits
_POPEN = subprocess.Popen


def _connect(address: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(address)
    return connection


class ForkedProcess:
    """The part of subprocess.Popen that checkpointd uses, for a child of the fork server."""

    def __init__(
        self,
        address: str,
        command: Sequence[str],
        env: Mapping[str, str],
        fds: Mapping[int, int],
        host: int | None = None,
    ) -> None:
        """`fds`: this process's descriptor for each of the child's. `host`: see ForkServer.start()."""
        self.args = command
        self.returncode: int | None = None
        self._lock = threading.Lock()
        self._connection = _connect(address)
        request = {"argv": command[len(module_command("")) - 1 :], "env": dict(env), "fds": list(fds), "host": host}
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
        if self.pid and self.poll() is None:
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

    def __init__(self, constants: Mapping[str, float], setup: Sequence[Callable[[], None]] = ()) -> None:
        """`constants`: other values for constants of the preloaded modules, by qualified name. `setup`: module-level
        functions that the server calls once.
        """
        # A path, because an abstract address is unreachable from another network namespace.
        self._address = f"{tempfile.gettempdir()}/fork-server-{os.urandom(8).hex()}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(self._address)
            os.chmod(self._address, 0o600)
            listener.listen()
            names = (f"{function.__module__}:{function.__name__}" for function in setup)
            command = module_command(__name__, self._address, str(listener.fileno()), json.dumps(constants), *names)
            self._process = _POPEN(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])

    def start(self, host: int, arguments: Sequence[str], env: Mapping[str, str], output: IO[bytes]) -> ForkedProcess:
        """Run `checkpointd ARGUMENTS` in the namespaces of the process `host`. If that has exited, the result has the
        pid 0 and counts as killed.
        """
        with open(os.devnull, "rb") as null:
            fds = {0: null.fileno(), 1: output.fileno(), 2: output.fileno()}
            return ForkedProcess(self._address, module_command("checkpointd.cli.main", *arguments), env, fds, host)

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


def _enter(namespace: IO[bytes]) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
        raise OSError(ctypes.get_errno(), "setns")


def _fork_beside(other: int) -> int:
    """Fork into the namespaces of the process `other`. Raises OSError if that has exited."""
    if os.path.samefile(f"/proc/{other}/ns/pid", "/proc/self/ns/pid"):
        return os.fork()
    with open(f"/proc/{other}/ns/net", "rb") as network, open(f"/proc/{other}/ns/mnt", "rb") as mounts:
        pid = -1
        with open(f"/proc/{other}/ns/pid", "rb") as processes:
            _enter(processes)  # affects only children
        try:
            pid = os.fork()
        finally:
            if pid:
                with open("/proc/self/ns/pid", "rb") as processes:
                    _enter(processes)
        if not pid:
            _enter(network)
            _enter(mounts)
        return pid


def _inner_pid(pid: int) -> int:
    """Return the pid of a child in its own PID namespace."""
    return int(Path(f"/proc/{pid}/status").read_bytes().partition(b"NSpid:")[2].splitlines()[0].split()[-1])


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
        requester = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)  # the first field is the pid
        try:
            pid = _fork_beside(requester if request["host"] is None else request["host"])
        except OSError:
            pid = -1
        if pid == 0:
            for each in (listener, connection, *(child[2] for child in children.values())):
                each.close()
            for pidfd in children:
                os.close(pidfd)
            return request, fds
        for fd in fds:
            os.close(fd)
        if pid < 0:
            with connection, suppress(OSError):
                connection.send(b"0")
                connection.send(b"%d" % -signal.SIGKILL)
            continue
        children[os.pidfd_open(pid)] = pid, " ".join(request["argv"]), connection
        with suppress(OSError):
            connection.send(b"%d" % (_inner_pid(pid) if request["host"] is None else pid))
    for pid, _, _ in children.values():
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    os.unlink(listener.getsockname())
    sys.exit(0)


def preload(*packages: str) -> None:
    for package in packages:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if ".csrc" not in module.name:
                importlib.import_module(module.name)


def main(address: str, listener: str, constants: str, *setup: str) -> int:
    preload(*PRELOADED)
    for name, value in json.loads(constants).items():
        patch(name, value).start()
    for name in setup:
        pkgutil.resolve_name(name)()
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
