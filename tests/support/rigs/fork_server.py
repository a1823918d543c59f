"""Starts checkpointd's processes by forking an interpreter that has loaded their modules.

An interpreter needs 0.3 CPU seconds to start, and a run with a failover in COLO mode starts six. While a server is
active, subprocess.Popen passes each `module_command()` to it, and the forked process calls that module's main(). Any
other command is executed as usual, so the prefix `env` gives a new interpreter.

A server is a child of its client, and forks with CLONE_PARENT (clone(2)). So the new process is a real child of the
client, which waits for it and signals it as usual. It has the command line, environment, descriptors, directory,
namespaces, umask, limits and signal mask that it would have after exec. It also has its own server, for its children.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import importlib
import inspect
import json
import os
import pickle
import pkgutil
import resource
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn
from unittest.mock import patch

from checkpointd.util import failpoints
from checkpointd.util.proc import with_environment
from checkpointd.util.spawn import module_command
from tests.support.fakes.library import compile_library
from tests.support.harness import child_setup

MESSAGE_MAX = 1 << 17  # bytes of a request; the environment has a few KiB
DESCRIPTORS_MAX = 32  # of a request; the secondary VM, which has the most, needs half
NAMESPACES = ("pid", "net", "mnt")
LIMITS = (resource.RLIMIT_AS, resource.RLIMIT_FSIZE, resource.RLIMIT_MEMLOCK, resource.RLIMIT_NOFILE)
MODULE_VARIABLE = "FORKED_MODULE"  # in /proc/PID/environ; it identifies a process that has changed its title

_INTERPRETER = list(module_command("")[:-1])
_FORK_EXEC = subprocess._fork_exec  # type: ignore[attr-defined]
_namespaces_of = ContextVar("namespaces_of", default="thread-self")  # a directory in /proc


class _Call(NamedTuple):
    """The first arguments of subprocess._fork_exec(), in Python 3.11 to 3.14. A descriptor of -1 is not redirected."""

    args: list[str | Path]
    executables: tuple[bytes, ...]
    close_fds: bool
    keep: tuple[int, ...]
    cwd: str | Path | None
    env: list[bytes] | None
    stdin: int
    parent_stdin: int
    parent_stdout: int
    stdout: int
    parent_stderr: int
    stderr: int
    parent_error_pipe: int
    error_pipe: int
    restore_signals: bool
    new_session: bool
    process_group: int
    gid: int | None
    groups: list[int] | None
    uid: int | None
    umask: int
    preexec: Callable[[], object] | None


class Request(NamedTuple):
    """A process to start. The attached descriptors are the reply pipe, the NAMESPACES, and one for each of `fds`."""

    argv: list[str]
    environment: list[bytes]  # NAME=VALUE
    fds: list[int]
    directory: str
    new_session: bool
    process_group: int  # -1: the client's
    umask: int
    limits: dict[int, tuple[int, int]]
    blocked_signals: set[int]


@contextmanager
def forking(constants: Mapping[str, float] = {}, setup: Sequence[Callable[[], None]] = ()) -> Iterator[None]:
    """Run a server for the processes that this process starts in the `with` block. They may outlive it.

    `constants`: other values for the product's constants, by qualified name. `setup`: module-level functions that the
    server calls once.
    """
    with _server((), constants, setup) as server, _redirected_to(server):
        yield


@contextmanager
def forking_from(tree: Path) -> Iterator[None]:
    """Also run the server of another source tree, for the processes whose PYTHONPATH is that tree."""
    variable, default = f"PYTHONPATH={tree}", subprocess._fork_exec  # type: ignore[attr-defined]
    with _server((variable,), {}, ()) as server:
        other = partial(_fork_exec, server, os.getpid())

        def fork_exec(*arguments: Any) -> int:
            environment = _Call(*arguments[: len(_Call._fields)]).env or []
            return int((other if os.fsencode(variable) in environment else default)(*arguments))

        with patch("subprocess._fork_exec", fork_exec):
            yield


@contextmanager
def _server(
    variables: Sequence[str], constants: Mapping[str, float], setup: Sequence[Callable[[], None]]
) -> Iterator[socket.socket]:
    """Start a server, and yield the connection to it. `variables`: NAME=VALUE, added to its environment."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        names = (f"{function.__module__}:{function.__name__}" for function in setup)
        command = module_command(__name__, str(theirs.fileno()), json.dumps(constants), *names)
        server = subprocess.Popen(("env", *variables, *command), stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()])
    try:
        with ours:
            yield ours
    finally:
        server.kill()
        server.wait()


@contextmanager
def executing() -> Iterator[None]:
    """Start new interpreters in the `with` block, for a test that measures their memory or their start time."""
    with patch("subprocess._fork_exec", _FORK_EXEC):
        yield


@contextmanager
def in_namespaces_of(pid: int) -> Iterator[None]:
    """Start this thread's forked processes in the NAMESPACES of `pid`. Popen raises OSError if that has exited."""
    token = _namespaces_of.set(str(pid))
    try:
        yield
    finally:
        _namespaces_of.reset(token)


def running(module: str) -> set[int]:
    """Return the pids of all forked processes on this machine that run `module`."""
    return set(with_environment(f"{MODULE_VARIABLE}={module}"))


@contextmanager
def _redirected_to(server: socket.socket) -> Iterator[None]:
    # Python 3.13 prefers posix_spawn(), which would bypass the server.
    with patch.multiple(subprocess, _fork_exec=partial(_fork_exec, server, os.getpid()), _USE_POSIX_SPAWN=False):
        yield


def _fork_exec(server: socket.socket, client: int, *arguments: Any) -> int:
    """Replaces subprocess._fork_exec() in the process `client`. Returns the new pid."""
    call = _Call(*arguments[: len(_Call._fields)])
    unsupported = any(each is not None for each in (call.uid, call.gid, call.groups, call.preexec))
    if call.args[: len(_INTERPRETER)] != _INTERPRETER or unsupported or os.getpid() != client:
        return int(_FORK_EXEC(*arguments))

    fds = {number: number if fd < 0 else fd for number, fd in enumerate((call.stdin, call.stdout, call.stderr))}
    fds |= {fd: fd for fd in call.keep if fd != call.error_pipe}
    umask = int(Path("/proc/self/status").read_bytes().partition(b"Umask:")[2].split()[0], 8)
    request = Request(
        argv=[os.fsdecode(word) for word in call.args],
        environment=[b"=".join(item) for item in os.environb.copy().items()] if call.env is None else call.env,
        fds=list(fds),
        directory=os.path.realpath(call.cwd or ".", strict=True),
        new_session=call.new_session,
        process_group=call.process_group,
        umask=umask if call.umask < 0 else call.umask,
        limits={kind: resource.getrlimit(kind) for kind in LIMITS},
        blocked_signals=signal.pthread_sigmask(signal.SIG_BLOCK, ()),
    )
    reading, writing = os.pipe()
    with open(reading, "rb") as reply:
        with ExitStack() as stack:
            stack.callback(os.close, writing)
            paths = [f"/proc/{_namespaces_of.get()}/ns/{name}" for name in NAMESPACES]
            namespaces = [stack.enter_context(open(path, "rb")).fileno() for path in paths]
            socket.send_fds(server, [pickle.dumps(tuple(request))], [writing, *namespaces, *fds.values()])
        text = reply.read()  # ends when the new process has applied the request
    if not text:
        raise ChildProcessError("the fork server has exited")
    return _checked(int(text))


# -------------------------------------------------------------------- the server


@cache
def _library() -> ctypes.PyDLL:
    with tempfile.TemporaryDirectory() as directory:
        path = compile_library(Path(directory, "fork_server.so"), [Path(__file__).with_suffix(".c")])
        return ctypes.PyDLL(str(path))  # keeps the interpreter's lock, as os.fork() does


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(-result, f"fork server: {os.strerror(-result)}")
    return result


def _is_own(name: str, namespace: int) -> bool:
    return os.path.samestat(os.fstat(namespace), os.stat(f"/proc/self/ns/{name}"))


def _fork_sibling(pid_namespace: int) -> int:
    """Return 0 in the new process, and its pid or -errno in the server."""
    foreign = not _is_own("pid", pid_namespace)
    if foreign:
        _checked(_library().enter_namespace(pid_namespace))  # affects only new processes
    ctypes.pythonapi.PyOS_BeforeFork()
    pid: int = _library().fork_sibling()
    (ctypes.pythonapi.PyOS_AfterFork_Parent if pid else ctypes.pythonapi.PyOS_AfterFork_Child)()
    if pid and foreign:
        with open("/proc/self/ns/pid", "rb") as own:
            _checked(_library().enter_namespace(own.fileno()))
    return pid


def _serve(client: socket.socket) -> tuple[Request, socket.socket]:
    """Serve requests, and exit with the client. Returns only in a new process, with its request and its own server."""
    while True:
        data, received, _, _ = socket.recv_fds(client, MESSAGE_MAX, DESCRIPTORS_MAX)
        if not data:
            os._exit(0)
        request = Request(*pickle.loads(data))
        reply, pid_namespace, network, mounts, *fds = received
        if pid := _fork_sibling(pid_namespace):
            with suppress(BrokenPipeError):  # the client has been killed
                os.write(reply, b"%d" % pid)
        else:
            client.close()
            _join(request, network, mounts)
            # Before the rest of the request applies, so that the next server has none of the process's resources.
            server, client = socket.socketpair(type=socket.SOCK_SEQPACKET)
            if os.fork():
                client.close()
                _set_arguments(request)
                return request, _move_descriptors(dict(zip(request.fds, fds, strict=True)), received, server)
            server.close()
        for fd in received:
            os.close(fd)


def _join(request: Request, network: int, mounts: int) -> None:
    """Enter the namespaces, session and process group of the request."""
    for name, namespace in (("net", network), ("mnt", mounts)):
        if not _is_own(name, namespace):
            _checked(_library().enter_namespace(namespace))
    if request.new_session:
        os.setsid()
    if request.process_group >= 0:
        os.setpgid(0, request.process_group)


def _set_arguments(request: Request) -> None:
    """Set the command line and the environment that other processes read in /proc."""
    arguments = b"".join(os.fsencode(word) + b"\0" for word in request.argv)
    module = f"{MODULE_VARIABLE}={request.argv[len(_INTERPRETER)]}".encode()
    text = arguments + b"".join(item + b"\0" for item in (*request.environment, module))
    from_fourth = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[1:]
    fields = [0, 0, 0, 0, *map(int, from_fourth)]
    _checked(_library().set_arguments(text, len(arguments), len(text), (ctypes.c_uint64 * len(fields))(*fields)))


def _move_descriptors(wanted: Mapping[int, int], received: Sequence[int], server: socket.socket) -> socket.socket:
    """Move each value of `wanted` to its key, and close `received`. Return `server`, moved to an unused number."""
    above = max(wanted) + 1
    spares = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, above) for number, fd in wanted.items()}
    with server:
        moved = socket.socket(fileno=fcntl.fcntl(server, fcntl.F_DUPFD_CLOEXEC, above))
    for fd in received:
        os.close(fd)
    for number, spare in spares.items():
        os.dup2(spare, number)
        os.close(spare)
    return moved


def _run(request: Request) -> int:
    """Do what exec and the start of an interpreter would do, and return the result of the module's main()."""
    os.chdir(request.directory)
    os.umask(request.umask)
    for kind, limit in request.limits.items():
        resource.setrlimit(kind, limit)
    os.environb.clear()
    os.environb.update(item.partition(b"=")[::2] for item in request.environment)
    sys.orig_argv, sys.argv = request.argv, request.argv[len(_INTERPRETER) :]
    by_line = os.isatty(1) or "PYTHONUNBUFFERED" in os.environ
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        buffering = 1 if by_line or name == "stderr" else -1
        stream = os.fdopen(fd, "w" if fd else "r", buffering, errors=getattr(sys, name).errors, closefd=False)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)

    failpoints.arm(os.environ.get(failpoints.ENVIRONMENT, ""))
    child_setup.prepare()
    for directory in filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)):
        if (path := Path(directory, "sitecustomize.py")).exists():  # runs after the product's imports, not before
            runpy.run_path(str(path))
    entry = importlib.import_module(sys.argv[0]).main
    return int((entry(sys.argv[1:]) if inspect.signature(entry).parameters else entry()) or 0)


def _exit(code: int) -> NoReturn:
    """Exit as an interpreter does, but free no objects. That would copy most of the server's pages."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # broken or closed
            stream.flush()
    os._exit(code)


def main(client: str, constants: str, *setup: str) -> NoReturn:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a signal to the process group is for the client
    for module in pkgutil.walk_packages(importlib.import_module("checkpointd").__path__, "checkpointd."):
        if ".csrc" not in module.name and module.name != "checkpointd.qemu-interposer":  # it is a library for QEMU
            importlib.import_module(module.name)
    importlib.import_module("etcd3gw.client")  # the product imports it only in a cluster
    for name, value in json.loads(constants).items():
        patch(name, value).start()
    for name in setup:
        pkgutil.resolve_name(name)()
    _library()
    gc.freeze()  # so that a child's collections copy no pages

    request, server = _serve(socket.socket(fileno=int(client)))
    with _redirected_to(server):
        _exit(_run(request))


if __name__ == "__main__":
    main(*sys.argv[1:])
