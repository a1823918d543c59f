"""The keeper: a process for each guest that starts the leg, which records what the guest writes to its disks.

    python -m checkpointd.block.nbd_server --directory DIR --name NAME --disk DISK=BYTES...

The leg (csrc/nbd_server.h) is the server of NBD devices, to which the kernel mirrors the guest's disks. If the leg dies
or stands still, the keeper starts another one and connects the same devices to it. Meanwhile the kernel keeps the
guest's writes, so that the guest only waits. The program's first process does the same for the keeper: no guest waits
for its disk because one process was killed, also while it has no engine.

All of them outlive engines and daemons. The directory has the recorder's memory, which outlives them, too. An engine
connects to the socket there (nbd_client.py). It gets a line of JSON that names the disks' devices, and two descriptors:
the recorder's memory, and an eventfd that tells when the memory is half full. If it answers END, the keeper frees the
devices, and ends.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import logging
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from checkpointd.block.mirror_detach import LOCK, MEMORY, free, free_if_held
from checkpointd.block.nbd_device import MARGIN, TIMEOUT, Nbd
from checkpointd.daemon import logs
from checkpointd.native.library import ffi, lib
from checkpointd.native.write_log import format_memory
from checkpointd.util.errors import CheckpointdError, HypervisorError, NativeError
from checkpointd.util.fs import short_socket_path
from checkpointd.util.spawn import lock_memory

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from checkpointd._native import CData

log = logging.getLogger("checkpointd.block.nbd_server")  # as a program this module is named __main__

READY: Final = b"ready\n"
END: Final = b"end"
SOCKET, DISKS = "socket", "disks.json"  # files in the directory, beside LOCK and MEMORY

# Bytes of records. A guest that writes 320 MB/s fills half of them in a tenth of a second.
RING_BYTES: Final = 64 << 20
# s; a write waits so long for room in the ring. The kernel would take a leg for dead that answers after TIMEOUT.
PATIENCE: Final = TIMEOUT / 2
# s; the kernel notices within milliseconds that a socket was shut down, unless it is very busy.
TAKEN_TIMEOUT: Final = 5.0
TAKEN_LOOK: Final = 0.01  # s; between two offers of a new socket
# s; a leg is ready within milliseconds. One that is not still gets its disks, and is replaced if it serves none.
READY_TIMEOUT: Final = 10.0
# s; a leg whose connection has ended exits at once. One that does not is stopped, or stuck.
EXIT_TIMEOUT: Final = 0.1
QUICK: Final = 1.0  # s; a leg that lives shorter is followed by another one only after this time
LOCK_TIMEOUT: Final = 10.0  # s; the leg of a keeper that was killed dies with it, as soon as the kernel gets to it
HELD_LOOK: Final = 5.0  # s; between two looks whether the guest waits for its disks, though the keeper lives


class Devices(Protocol):
    """The kernel's NBD devices, as far as the keeper uses them (block/nbd_device.py)."""

    def find(self, name: str) -> int | None: ...
    def connect(self, server: socket.socket, size: int, name: str) -> int: ...
    def reconnect(self, index: int, server: socket.socket, name: str) -> None: ...
    def disconnect(self, index: int) -> None: ...
    def number(self, index: int) -> tuple[int, int]: ...


class Keeper:
    """Keeps the leg of one guest running."""

    def __init__(self, directory: Path, name: str, disks: Mapping[str, int], devices: Devices) -> None:
        """Start the leg. `name`: unique on this host. `disks`: their names and sizes. Raises OSError and
        CheckpointdError.
        """
        self._directory = directory
        self._name = name
        self._disks = disks
        self._devices = devices
        self._memory = _memory(directory, disks)
        self._wanted = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        out = ffi.new("struct ck_write_log **")
        if status := lib.ck_write_log_map(self._memory, self._wanted, out):
            raise NativeError(f"the memory of the guest's writes cannot be used: {os.strerror(-status)}")
        self._recorder: CData = out[0]
        self._ends: list[socket.socket] = []  # the leg's ends of the connections, to see whether the kernel hangs up
        self._leg = self._pidfd = -1
        self._started = 0.0
        self._indices: dict[str, int] = {}
        for disk in disks:
            index = devices.find(f"{name} {disk}")
            if index is not None:
                self._indices[disk] = index
        self._start()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        (directory / SOCKET).unlink(missing_ok=True)
        with short_socket_path(directory / SOCKET) as path:
            self._listener.bind(path)
        self._listener.listen()

    def run(self) -> None:
        """Serve engines and replace legs, until an engine ends the keeper. Raises OSError if the kernel has given up a
        device.
        """
        callers: dict[int, socket.socket] = {}
        while True:
            poll = select.poll()
            for end in self._ends:
                poll.register(end, 0)  # POLLHUP comes unasked
            for waiting in (self._pidfd, self._listener.fileno(), *callers):
                poll.register(waiting, select.POLLIN)
            ready = {fd for fd, _ in poll.poll()}
            if self._pidfd in ready or any(end.fileno() in ready for end in self._ends):
                self._replace()
            if self._listener.fileno() in ready:
                caller, _ = self._listener.accept()
                self._introduce(caller)
                callers[caller.fileno()] = caller
            for fd in ready & callers.keys():
                word = b""
                with suppress(ConnectionError):
                    word = callers[fd].recv(64)
                if word == END:
                    self._end()
                    callers[fd].close()  # tells the engine
                    return
                callers.pop(fd).close()

    def _introduce(self, caller: socket.socket) -> None:
        """Tell an engine what it needs to use the leg."""
        found = {disk: (self._disks[disk], *self._devices.number(self._indices[disk])) for disk in self._disks}
        with suppress(OSError):  # the engine has died meanwhile
            socket.send_fds(caller, [json.dumps(found).encode()], [self._memory, self._wanted])

    # ------------------------------------------------------------ the leg

    def _start(self) -> None:
        """Start a leg, and connect it to each disk's device once it is ready. The kernel waits no longer than TIMEOUT
        for an answer, and on a machine in trouble a process may need as much to begin.
        """
        ours, legs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours:
            with legs:
                self._leg = start_leg(self._recorder, legs)
            self._pidfd = os.pidfd_open(self._leg)
            self._started = time.monotonic()
            select.select([ours], [], [], READY_TIMEOUT)  # or until the leg is dead
            self._ends = [self._connect(disk) for disk in self._disks]
            with suppress(OSError):  # it is dead, and will be replaced
                socket.send_fds(ours, [b"\0"], [end.fileno() for end in self._ends])

    def _connect(self, disk: str) -> socket.socket:
        """Connect a disk's device to a new socket, and return the leg's end."""
        name, deadline = f"{self._name} {disk}", time.monotonic() + TAKEN_TIMEOUT
        while True:
            ours, kernels = socket.socketpair()
            with kernels:  # the kernel holds the socket itself
                if disk not in self._indices:
                    self._indices[disk] = self._devices.connect(kernels, self._disks[disk] + 2 * MARGIN, name)
                    return ours
                self._devices.reconnect(self._indices[disk], kernels, name)
            if not is_over(ours):
                return ours
            ours.close()
            if time.monotonic() > deadline:
                raise HypervisorError(f"the kernel does not let go of the dead server of disk {disk}")
            time.sleep(TAKEN_LOOK)

    def _replace(self) -> None:
        """Start another leg in place of one that has died or whose connections are broken."""
        self._stop()
        time.sleep(max(0.0, self._started + QUICK - time.monotonic()))
        self._start()

    def _stop(self) -> None:
        """Wait a moment for the leg's end, and kill it if it does not come."""
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        stuck = not poll.poll(EXIT_TIMEOUT * 1000)
        if stuck:
            signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)
        _, status = os.waitpid(self._leg, 0)
        code = os.waitstatus_to_exitcode(status)
        if code:
            why = "stood still" if stuck else f"signal {-code}" if code < 0 else os.strerror(code)
            log.error("the process that records the guest's writes has ended (%s)", why)
        os.close(self._pidfd)
        for end in self._ends:
            with suppress(OSError):  # it is over already
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def _end(self) -> None:
        """Free the devices, and remove all files."""
        for index in self._indices.values():
            self._devices.disconnect(index)
        self._stop()
        for name in (DISKS, MEMORY, SOCKET):
            (self._directory / name).unlink(missing_ok=True)


def start_leg(recorder: CData, parent: socket.socket) -> int:
    """Start a leg, and return its pid. See ck_nbd_server_start (csrc/nbd_server.h). Raises HypervisorError."""
    leg: int = lib.ck_nbd_server_start(recorder, parent.fileno(), MARGIN, round(PATIENCE * 1e9))
    if leg < 0:
        raise HypervisorError(f"no process to record the guest's writes: {os.strerror(-leg)}")
    return leg


def is_over(end: socket.socket) -> bool:
    """Return whether the other end of a connection is closed."""
    poll = select.poll()
    poll.register(end, 0)
    return bool(poll.poll(0))


def _memory(directory: Path, disks: Mapping[str, int]) -> int:
    """Return a descriptor of the recorder's memory. What is there is used again if it is of the same disks."""
    described = json.dumps(disks)
    noted = directory / DISKS
    known = noted.exists() and noted.read_text(encoding="utf-8") == described
    if not known:
        noted.unlink(missing_ok=True)  # first: only whole memory may be found again
        (directory / MEMORY).unlink(missing_ok=True)  # an engine may still have it mapped
    memory = os.open(directory / MEMORY, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not known:
        format_memory(memory, list(disks.values()), RING_BYTES)
        noted.write_text(described, encoding="utf-8")
    return memory


def _lock(directory: Path) -> bool:
    """Take the directory's lock. The leg inherits it, and so there is never a second leg. Returns False if another
    keeper serves engines by now. Raises HypervisorError.
    """
    lock = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    deadline = time.monotonic() + LOCK_TIMEOUT
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if _is_served(directory):
                return False
            if time.monotonic() > deadline:
                raise HypervisorError(
                    f"another process records the guest's writes: `fuser {directory / LOCK}` names it"
                ) from None
            time.sleep(TAKEN_LOOK)
        else:
            return True


def _is_served(directory: Path) -> bool:
    """Return whether a keeper listens in this directory."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as caller, short_socket_path(directory / SOCKET) as path:
        caller.setblocking(False)
        return caller.connect_ex(str(path)) == 0


def _keep(directory: Path, name: str, disks: Mapping[str, int], devices: Devices | None) -> int:
    """Be the keeper, unless there is one. Returns the exit code."""
    with logs.started("info", "text"):  # on a thread: nobody may read the engine's stderr, and the guest must not wait
        ours = False
        try:
            ours = _lock(directory)
            keeper = Keeper(directory, name, disks, devices or Nbd()) if ours else None
            lock_memory()
            with suppress(BrokenPipeError):  # the engine has died meanwhile, and the next one may want the leg
                os.write(sys.stdout.fileno(), READY)
            if keeper is not None:
                keeper.run()
        except Exception as error:  # whatever it is, the guest must not wait
            known = isinstance(error, CheckpointdError | OSError)
            log.error("the guest's writes are not recorded any more: %s", error, exc_info=not known)
            if ours:  # else the disks are another keeper's
                free(directory)
            return 1
    return 0


def _watch_over(keeper: int, directory: Path) -> int:
    """Wait for the end of the keeper's process, and return its exit code, or a signal's number below 0. If the kernel
    holds the guest's writes while the keeper lives, and no engine ends that, the keeper is stuck. Then free the disks,
    and kill it.
    """
    poll = select.poll()
    pidfd = os.pidfd_open(keeper)
    poll.register(pidfd, select.POLLIN)
    while not poll.poll(HELD_LOOK * 1000):
        with suppress(CheckpointdError, OSError):  # tried again at the next look
            if free_if_held(directory):
                signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)
    return os.waitstatus_to_exitcode(os.waitpid(keeper, 0)[1])


def _keep_for_good(directory: Path, keep: Callable[[], int]) -> int:
    """Run the keeper in a process of its own, and another one whenever that is killed. The memory and the devices stay,
    so that no write passes unseen. Returns the exit code, in the keeper's process, too.
    """
    while True:
        began = time.monotonic()
        keeper = os.fork()
        if not keeper:
            return keep()
        code = _watch_over(keeper, directory)
        if code >= 0:
            return code
        time.sleep(max(0.0, began + QUICK - time.monotonic()))


def main(argv: Sequence[str] | None = None, devices: Devices | None = None) -> int:
    """Run the keeper that the command line asks for. `devices` stands for the kernel's in tests."""
    parser = argparse.ArgumentParser(prog="checkpointd keeper", allow_abbrev=False)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--disk", action="append", required=True)
    args = parser.parse_args(argv)
    for number in (signal.SIGHUP, signal.SIGINT):  # sent by the terminal that the engine was started from
        signal.signal(number, signal.SIG_IGN)
    disks = {disk: int(size) for disk, size in (each.rsplit("=", 1) for each in args.disk)}
    lock_memory()
    return _keep_for_good(args.directory, partial(_keep, args.directory, args.name, disks, devices))


if __name__ == "__main__":
    sys.exit(main())
