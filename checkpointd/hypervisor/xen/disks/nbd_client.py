"""The engine's side of the leg, the process that records what a guest writes to its disks (nbd_server.py)."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import struct
import subprocess
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from checkpointd.block.mirror_detach import free
from checkpointd.block.nbd_server import END, READY, SOCKET, is_over
from checkpointd.native.write_log import WriteLog
from checkpointd.util.closing import Closing
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import make_private_directory, short_socket_path
from checkpointd.util.spawn import module_command, wait_until_ready

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

PROGRAM: Final = module_command("checkpointd.block.nbd_server")

START_TIMEOUT: Final = 120.0  # s; a Python starts in half a second, and in half a minute on a machine in trouble
ANSWER_TIMEOUT: Final = 30.0  # s; the keeper answers at once, except while it replaces a leg
KILLED_TIMEOUT: Final = 1.0  # s; a killed process ends within milliseconds
END_TIMEOUT: Final = 60.0  # s; the kernel waits for requests that are under way before it frees a device
ANSWER: Final = 1 << 16  # bytes; a line about all the disks that a guest may have is shorter

_started: list[subprocess.Popen[bytes]] = []  # keepers, which may outlive their Leg: somebody has to wait for them


class Leg(Closing):
    """A guest's running leg, as one engine uses it."""

    def __init__(self, run_dir: Path, uuid: str, disks: Mapping[str, int], *, command: Sequence[str] = PROGRAM) -> None:
        """Find the leg that records these disks (names and bytes), or start one. A leg for other disks is ended first.
        Raises HypervisorError.
        """
        directory = run_dir / "xen" / "legs" / uuid
        keeper = _call(directory)
        if keeper is not None and list(keeper.disks.items()) != list(disks.items()):
            free(directory)  # first: what the guest writes would wait for devices that are gone
            keeper.end()
            keeper = None
        if keeper is None:
            _start(directory, uuid, disks, command)
            keeper = _call(directory)
        if keeper is None:
            raise HypervisorError("the process that records the guest's writes has just ended: its log says why")
        self._keeper = keeper
        self.devices = keeper.devices  # major and minor number of each disk's NBD device
        self.wanted = keeper.wanted  # descriptor that is readable once the recorder's memory is half full
        self.recorder = WriteLog(keeper.memory)

    def is_over(self) -> bool:
        """Return whether leg and keeper are gone, so that nobody records any more. A new Leg finds or starts others."""
        return self._keeper.is_over()

    def shares(self, other: Leg) -> bool:
        """Return whether both record in the same memory."""
        return os.path.sameopenfile(self._keeper.memory, other._keeper.memory)

    def kill_keeper(self) -> None:
        """Kill the keeper, because it stands still: it has not replaced a dead leg. Its parent starts both anew."""
        self._keeper.kill()

    def end(self) -> None:
        """End the leg for good, and free its devices, which nobody may use any more. Raises HypervisorError."""
        self._keeper.end()
        self.close()

    def close(self) -> None:
        """Let go of the leg. It runs on, and remembers where the guest writes to. Idempotent."""
        self.recorder.close()
        self._keeper.close()


def end_unused(run_dir: Path, uuid: str) -> None:
    """End the leg of a guest that has no engine, if there is one. Put the volumes alone behind all of the guest's disks
    before (rescue.free()). Raises HypervisorError.
    """
    keeper = _call(run_dir / "xen" / "legs" / uuid)
    if keeper is not None:
        keeper.end()


class _Keeper(Closing):
    """A connection to a keeper, and what the keeper has said."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        data, self._descriptors, _, _ = socket.recv_fds(connection, ANSWER, 2)
        if len(self._descriptors) != 2:
            raise ConnectionResetError  # it has ended since it took the connection
        self.memory, self.wanted = self._descriptors
        found = json.loads(data)
        self.disks = {disk: size for disk, (size, _, _) in found.items()}
        self.devices = {disk: (major, minor) for disk, (_, major, minor) in found.items()}

    def is_over(self) -> bool:
        """Return whether the keeper has hung up."""
        return is_over(self._connection)

    def kill(self) -> None:
        """Kill the keeper's process, and wait for its end."""
        credentials = self._connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        with suppress(ProcessLookupError):
            pidfd = os.pidfd_open(struct.unpack("3i", credentials)[0])
            try:
                if not self.is_over():  # else the number may be another's by now
                    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                    select.select([pidfd], [], [], KILLED_TIMEOUT)
            finally:
                os.close(pidfd)

    def end(self) -> None:
        """Have the keeper end the leg and itself. Idempotent. Raises HypervisorError."""
        try:
            self._connection.settimeout(END_TIMEOUT)
            self._connection.send(END)
            self._connection.recv(1)  # returns once the keeper has hung up, when all is done
        except TimeoutError as error:
            raise HypervisorError("the kernel does not free the devices by which the disks are recorded") from error
        except OSError:
            pass  # the keeper is dead, or was ended before
        self.close()

    def close(self) -> None:
        self._connection.close()
        while self._descriptors:
            os.close(self._descriptors.pop())


def _call(directory: Path) -> _Keeper | None:
    """Connect to the keeper of a directory. None: there is none."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(ANSWER_TIMEOUT)
    try:
        with short_socket_path(directory / SOCKET) as path:
            connection.connect(path)
        return _Keeper(connection)
    except (FileNotFoundError, ConnectionError):
        connection.close()
        return None
    except OSError as error:
        connection.close()
        raise HypervisorError(f"the process that records the guest's writes does not answer: {error}") from error


def _start(directory: Path, uuid: str, disks: Mapping[str, int], command: Sequence[str]) -> None:
    """Start a keeper, and wait until its leg records. Raises HypervisorError."""
    make_private_directory(directory)
    named = (word for disk, size in disks.items() for word in ("--disk", f"{disk}={size}"))
    process = subprocess.Popen(
        [*command, "--directory", str(directory), "--name", f"checkpointd {uuid}", *named],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        bufsize=0,
        cwd="/",
        start_new_session=True,  # signals to our process group or terminal do not reach it
    )
    _started.append(process)
    if (code := wait_until_ready(process, READY, START_TIMEOUT)) is not None:
        raise HypervisorError(f"the guest's writes cannot be recorded (exit code {code}): the reason is above")
