"""Controls a guest's NBD server (csrc/nbd_server.h), the process that records disk writes in the write log.

    guest ─ dm mirror ─┬─ volume
                       └─ NBD device ─ NBD server ─ write log (shared memory) ─ engine

The server outlives engines and supervisors, so the next engine resyncs only the regions that were written in between.
While there is no server, the kernel queues the guest's writes for nbd_device.DEAD_TIMEOUT seconds. Then the mirror
fails, and blocks them until it is detached.

The processes do not exchange messages. All state is in RUN_DIR/write-log/UUID, so any of them can die at any point:

    disks.json       names and sizes of the disks. While it exists, the supervisor keeps a server running
    memory           the write log
    half-full        a FIFO; the server writes to it once in each epoch that fills half of the write log
    server.lock      locked by the server, so the write log never has two writers
    server.json      the server's process and NBD devices, once it serves them
    error            why the last start of a server failed
    supervisor.json  the process of the newest supervisor
    control.lock     locked while the write log is created or removed, or a server is started
    starting.PID     a supervisor that holds or awaits control.lock, so that a stopped one can be killed

The engine creates the write log. Only a supervisor starts a server, because a fork of the engine would keep the guest's
memory mapped.
"""

from __future__ import annotations

import fcntl
import logging
import os
import select
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture.mirror_machine import HEALTHY
from checkpointd.devices.block.capture.nbd_machine import ServerState
from checkpointd.devices.block.nbd_device import MARGIN, TIMEOUT, KernelNbd, NbdDevices
from checkpointd.devices.block.tracking import dm_era
from checkpointd.native.library import ffi, lib
from checkpointd.native.write_log import WriteLog, format_memory
from checkpointd.util import codec, proc
from checkpointd.util.closing import Closing
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import HypervisorError, NativeError
from checkpointd.util.fs import make_private_directory, open_fd, try_lock
from checkpointd.util.spawn import lock_memory

if TYPE_CHECKING:
    from checkpointd._native import CData

log = logging.getLogger(__name__)

_ROOT: Final = "write-log"  # below the run directory
_DISKS, _MEMORY, _HALF_FULL, _SERVER_LOCK = "disks.json", "memory", "half-full", "server.lock"
_SERVER, _ERROR, _SUPERVISOR, _CONTROL_LOCK = "server.json", "error", "supervisor.json", "control.lock"
_STARTING: Final = "starting"

# Bytes of records in the write log. A guest that writes 320 MB/s fills half of them in a tenth of a second.
RING_BYTES: Final = 64 << 20
# s that a write waits for space without backpressure. The kernel drops a server that does not reply within TIMEOUT.
RING_FULL_TIMEOUT: Final = TIMEOUT / 2
# s; the kernel notices a closed socket within milliseconds, unless it is very busy.
RECONNECT_TIMEOUT: Final = 5.0
# s; a server is ready within milliseconds. A slower one is connected anyway, and replaced if it does not serve.
READY_TIMEOUT: Final = 10.0
EXIT_TIMEOUT: Final = 0.1  # s; a server exits as soon as its devices are disconnected, unless it is stopped
LOCK_TIMEOUT: Final = 30.0  # s; longer than a start can take, and the kernel waits for I/O before it frees a device
RESTART_GRACE: Final = 3.0  # s; a working supervisor replaces a dead or stopped server in less
RETRY_INTERVAL: Final = 0.01  # s between two attempts within any of these timeouts


@codec.serializable
@dataclass(frozen=True, slots=True)
class ServerRecord:
    """The process and the NBD devices of a guest's NBD server, as stored in server.json."""

    process: HostIdentity
    devices: dict[str, tuple[int, int]]  # major and minor number of each disk's NBD device


class NbdServer:
    """Controls one guest's NBD server and write log, from any process. Methods raise OSError and HypervisorError."""

    def __init__(self, run_dir: Path, uuid: str, devices: NbdDevices | None = None) -> None:
        """Locate the guest's NBD server files in `run_dir`. `devices` replaces the kernel's in tests."""
        self.uuid = uuid
        self.directory = run_dir / _ROOT / uuid
        self._devices = devices or KernelNbd()
        self._prefix = f"checkpointd {uuid} "  # of the NBD devices' backend identifiers
        self._mapping: CData | None = None  # of the write log, in a supervisor

    # ------------------------------------------------------------ state

    @property
    def configured(self) -> bool:
        """Whether the write log exists."""
        return (self.directory / _DISKS).exists()

    def record(self) -> ServerRecord | None:
        """Return the process and the devices of the NBD server that was started last, which may have died since. None:
        there is none, or a new one is starting.
        """
        with suppress(FileNotFoundError, codec.CodecError):
            return codec.loads(ServerRecord, (self.directory / _SERVER).read_bytes(), lenient=True)
        return None

    def state(self) -> ServerState:
        try:
            with self.open_file(_SERVER_LOCK) as lock:
                if not _is_locked(lock):
                    return ServerState.ABSENT
        except FileNotFoundError:
            return ServerState.ABSENT
        record = self.record()
        return ServerState.STOPPED if record and proc.is_stopped(record.process.pid) else ServerState.RUNNING

    def is_served(self) -> bool:
        """Return whether a server is running. If the guest has a supervisor, give it time to restart the server."""
        grace = RESTART_GRACE if self.configured and self.is_superseded() else 0.0
        return _retry(lambda: self.state() is ServerState.RUNNING, grace)

    def is_supervisor_stopped(self) -> bool:
        """Return whether the guest's newest supervisor is stopped by a signal or a debugger."""
        pid = self._supervisor_pid()
        return pid is not None and proc.is_stopped(pid)

    def mirrors(self) -> list[str]:
        """Return the names of the guest's device-mapper devices that have a mirror table."""
        return [name for name in self._disk_devices() if dm.kind(name) == "mirror"]

    def mirror_failed(self) -> bool:
        """Return whether a mirror of the guest's disks has had an error, so that the kernel blocks writes."""
        return any(status and status.devices != HEALTHY for status in map(dm.mirror, self._disk_devices()))

    def has_io_error(self) -> bool:
        """Return whether the guest may have received an I/O error since its replica's epoch. Accesses no volume."""
        if any(status and status.volume_failed for status in map(dm.mirror, self._disk_devices())):
            return True
        failed: list[int] = []  # second: an error is in the write log before a table swap removes it from the status
        self._with_write_log(lambda write_log: failed.extend(write_log.failed))
        return bool(failed)

    # ------------------------------------------------------------ for any process

    def configure(self, disks: Mapping[str, int]) -> None:
        """Create the write log for `disks`, which maps names to sizes in bytes, unless it exists. An existing write log
        for other disks is removed first. Raises OSError, HypervisorError and NativeError.
        """
        description = codec.dumps(disks)
        with self._control_lock():
            (self.directory / _ERROR).unlink(missing_ok=True)
            complete = all((self.directory / name).exists() for name in (_DISKS, _MEMORY, _HALF_FULL, _SERVER_LOCK))
            if complete and (self.directory / _DISKS).read_bytes() == description:
                return
            self._remove()
            with self.open_file(_MEMORY, os.O_CREAT) as memory:
                format_memory(memory, list(disks.values()), RING_BYTES)
            os.mkfifo(self.directory / _HALF_FULL, 0o600)
            (self.directory / _SERVER_LOCK).touch(0o600)
            self._write(_DISKS, description)  # last: it marks the write log as complete

    def kill(self) -> None:
        """Send SIGKILL to the server, if there is one."""
        if record := self.record():
            proc.kill(record.process)

    def detach(self) -> list[str]:
        """Replace the mirror table of each of the guest's disks by a linear one, and return the names of the devices
        that were mirrored. The write log is marked as lost, because it misses later writes, so a resync follows.
        """
        mirrors = self.mirrors()
        if not mirrors:
            return []
        failure = None
        self._mark_lost()  # first: a running engine must not trust the write log any more
        for name in mirrors:
            try:
                if (status := dm.mirror(name)) and status.volume_failed:
                    self._mark_failed(name)  # first: the next table hides the error, and passes it to the guest
                if table := dm.read(name):
                    dm.exchange(name, dm.linear(table.sectors * dm.SECTOR, dm.volume_of(table)))
            except OSError as error:
                failure = error  # the other disks need not wait
        self._mark_lost()  # again: an engine may have started a session meanwhile
        if failure:
            raise HypervisorError(
                f"Cannot detach the replication mirror from a disk of guest {self.uuid}: {failure}. The guest's writes "
                "may be blocked. Check `dmsetup status` and the kernel log."
            ) from failure
        return mirrors

    @staticmethod
    def describe_detach(device: str) -> str:
        """Return the log message that the mirror of `device` was detached, because its NBD server has failed."""
        return (
            f"Detached the replication mirror from {device}: its NBD server failed. A disk resync follows. No action "
            "is needed unless this recurs."
        )

    def remove(self, *, unless_superseded: bool = False) -> None:
        """Detach the mirror, stop the server, free its devices, and delete the write log. Idempotent.

        `unless_superseded`: do nothing if a newer supervisor is running.
        """
        with self._control_lock():
            if not (unless_superseded and self.is_superseded()):  # checked again: a new engine may use the log by now
                self._remove()

    def _remove(self) -> None:
        self.detach()  # first: the guest's writes would wait for devices that are gone
        (self.directory / _DISKS).unlink(missing_ok=True)
        for index in self._devices.find(self._prefix).values():
            self._devices.disconnect(index)
        if not _retry(lambda: self.state() is ServerState.ABSENT, EXIT_TIMEOUT):
            self.kill()
        for name in (_MEMORY, _HALF_FULL, _SERVER_LOCK, _SERVER, _ERROR):
            (self.directory / name).unlink(missing_ok=True)

    def abandon(self) -> bool:
        """Defer the removal of an ended guest's devices if they still have requests in flight. Return whether they do.

        Once the storage responds, the kernel removes the disks' devices, and the supervisor the rest. Never blocks.
        """
        devices = self._disk_devices()
        if not any(map(dm.is_busy, devices)):
            return False
        for name in devices:
            dm.remove(name, deferred=True)
            dm_era.release(name)
        (self.directory / _DISKS).unlink(missing_ok=True)
        return True

    def _mark_lost(self) -> None:
        """Flag in the write log that writes are missing from it."""
        self._with_write_log(WriteLog.mark_lost)

    def _mark_failed(self, device: str) -> None:
        """Flag in the write log that the guest may have received an I/O error from this device."""

        def mark(write_log: WriteLog) -> None:
            for number, disk in enumerate(codec.loads(dict[str, int], (self.directory / _DISKS).read_bytes())):
                if dm.device_name(self.uuid, disk) == device:
                    write_log.mark_failed(number)

        self._with_write_log(mark)

    def _with_write_log(self, action: Callable[[WriteLog], None]) -> None:
        """Open the write log, and call `action` with it.

        Do nothing if it is missing or invalid: no engine uses it then.
        """
        with (
            suppress(FileNotFoundError, NativeError, codec.CodecError),
            self.open_file(_MEMORY) as memory,
            closing(WriteLog(memory)) as write_log,
        ):
            action(write_log)

    def _disk_devices(self) -> list[str]:
        return dm.names(dm.device_name(self.uuid, ""))

    def _supervisor_pid(self) -> int | None:
        """Return the pid of the guest's newest supervisor; None: it has exited, or there was none."""
        with suppress(FileNotFoundError, codec.CodecError):
            newest = codec.loads(HostIdentity, (self.directory / _SUPERVISOR).read_bytes(), lenient=True)
            return newest.pid if proc.start_time(newest.pid) == newest.start_time else None
        return None

    # ------------------------------------------------------------ for a supervisor

    def register_supervisor(self) -> None:
        """Make this process the guest's supervisor. Also locks an existing write log into memory."""
        make_private_directory(self.directory)
        self._write(_SUPERVISOR, codec.dumps(proc.identify()))
        with suppress(FileNotFoundError, NativeError):
            self._map(-1)

    def is_superseded(self) -> bool:
        """Return whether the guest's newest supervisor is another process, and is running."""
        return self._supervisor_pid() not in (None, os.getpid())

    def start(self, on_fork: Callable[[int], object]) -> None:
        """Start a server as a child of this process, unless there is one or the write log was removed. `on_fork` gets
        its pid, even if the start then fails. Also raises NativeError.
        """
        with ExitStack() as lock:
            try:
                lock.enter_context(self._killable())  # first: this process may be stopped at any instruction
                lock.enter_context(self._control_lock())
                if not self.configured or self.state() is not ServerState.ABSENT:
                    return
                if self.record():
                    log.warning(
                        "Restarting the NBD server of guest %s. Disk writes wait until it is ready. No action is "
                        "needed.",
                        self.uuid,
                    )
                for name in (_SERVER, _ERROR):
                    (self.directory / name).unlink(missing_ok=True)
                self._start(on_fork)
            except Exception as error:  # also a lock timeout: without an error, the engine assumes that this one hangs
                with suppress(OSError):
                    self._write(_ERROR, str(error).encode())
                raise

    def _start(self, on_fork: Callable[[int], object]) -> None:
        """Fork the NBD server, pass its pid to `on_fork`, and connect the NBD devices to it once it is ready.

        On an overloaded host, the server's start can take longer than the kernel would wait for a reply.
        """
        disks = codec.loads(dict[str, int], (self.directory / _DISKS).read_bytes())
        parent, child = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with parent, ExitStack() as stack:
            with child, self.open_file(_SERVER_LOCK) as lock, self.open_file(_HALF_FULL, os.O_NONBLOCK) as half_full:
                self._lock(lock, _SERVER_LOCK)
                pid = fork_server(self._map(half_full), child, [lock, half_full])
            on_fork(pid)
            process = proc.identify(pid)
            poll = select.poll()
            poll.register(parent, select.POLLIN)
            if poll.poll(READY_TIMEOUT * 1000):  # also if the server dies
                parent.recv(1)  # closing a socket with unread data would fail the server's receive with ECONNRESET
            indices, ends = self._devices.find(self._prefix), []
            new = [disk for disk in disks if disk not in indices]
            for disk, size in disks.items():
                indices[disk], end = self._connect(disk, size, indices.get(disk))
                ends.append(stack.enter_context(end))
            numbers = {disk: self._devices.number(indices[disk]) for disk in disks}
            self._write(_SERVER, codec.dumps(ServerRecord(process, numbers)))
            try:
                socket.send_fds(parent, [b"\0"], [end.fileno() for end in ends])
            except OSError:  # the server has died, and will be replaced
                return
        for disk in new:  # the others may have writes in flight, which can wait for replication
            try:
                self._devices.limit_requests(indices[disk])
            except OSError as error:
                log.warning(
                    "Cannot limit the size of the requests for disk %s: %s. On a slow link, its write log fills "
                    "sooner. Check that the primary's unit may write to that file.",
                    disk,
                    error,
                )

    def _connect(self, disk: str, size: int, index: int | None) -> tuple[int, socket.socket]:
        """Connect the NBD device `index`, or a free one if None, to a new socket pair for a disk of `size` bytes.

        Returns the device's index, and the socket on which the server is to receive its requests.
        """
        deadline = time.monotonic() + RECONNECT_TIMEOUT
        while time.monotonic() < deadline:
            server_end, kernel_end = socket.socketpair()
            with ExitStack() as unused:
                unused.enter_context(server_end)
                with kernel_end:  # the kernel keeps its own reference
                    if index is None:
                        index = self._devices.connect(kernel_end, size + 2 * MARGIN, self._prefix + disk)
                    else:
                        self._devices.reconnect(index, kernel_end, self._prefix + disk)
                poll = select.poll()
                poll.register(server_end, 0)  # POLLHUP is always reported
                if not poll.poll(0):
                    unused.pop_all()
                    return index, server_end
            time.sleep(RETRY_INTERVAL)
        raise HypervisorError(
            f"/dev/nbd{index} (disk {disk}) is still connected to its previous server. The supervisor retries while "
            "the guest is protected. If this persists, check the kernel log."
        )

    def _map(self, half_full: int) -> CData:
        """Map and lock the write log. `half_full`: the FIFO to signal when it is half full. Raises NativeError."""
        out = ffi.new("struct ck_write_log **")
        with self.open_file(_MEMORY) as memory:
            if status := lib.ck_write_log_map(memory, half_full, out):
                raise NativeError(
                    f"Cannot map the write log {self.directory / _MEMORY}: {os.strerror(-status)}. The NBD server "
                    "cannot start. Check this host's free memory."
                )
        self._mapping = mapping = ffi.gc(out[0], lib.ck_write_log_free)
        lock_memory()
        return mapping

    # ------------------------------------------------------------ files

    @contextmanager
    def open_file(self, name: str, flags: int = 0) -> Iterator[int]:
        """Open a file in the guest's directory for a `with` block."""
        with open_fd(self.directory / name, os.O_RDWR | flags) as fd:
            yield fd

    def _write(self, name: str, content: bytes) -> None:
        temporary = self.directory / f"{name}.{os.getpid()}"
        temporary.write_bytes(content)
        temporary.replace(self.directory / name)

    @contextmanager
    def _killable(self) -> Iterator[None]:
        """Register this process for a `with` block as one that holds or awaits the control lock. If it is stopped by a
        signal meanwhile, another process that needs the lock may kill it.
        """
        marker = self.directory / f"{_STARTING}.{os.getpid()}"
        make_private_directory(self.directory)
        with suppress(OSError):  # the locks also work on a full file system
            marker.write_bytes(codec.dumps(proc.identify()))
        try:
            yield
        finally:
            marker.unlink(missing_ok=True)

    @contextmanager
    def _control_lock(self) -> Iterator[None]:
        make_private_directory(self.directory)
        with self.open_file(_CONTROL_LOCK, os.O_CREAT) as lock:
            self._lock(lock, _CONTROL_LOCK)
            try:
                yield
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # a child may not have closed its copy yet

    def _lock(self, fd: int, name: str) -> None:
        def attempt() -> bool:
            if try_lock(fd, fcntl.LOCK_EX):
                return True
            for marker in self.directory.glob(f"{_STARTING}.*"):
                with suppress(FileNotFoundError, codec.CodecError):  # that supervisor does not hold a lock
                    supervisor = codec.loads(HostIdentity, marker.read_bytes(), lenient=True)
                    if proc.is_stopped(supervisor.pid):
                        proc.kill(supervisor)
                        marker.unlink()
            return False

        if not _retry(attempt, LOCK_TIMEOUT):
            raise HypervisorError(
                f"Another process has locked the write log of guest {self.uuid} for {LOCK_TIMEOUT:g} s. "
                f"Find it with `fuser {self.directory / name}`, and kill it if it hangs."
            )


class WriteLogClient(Closing):
    """An engine's access to a guest's write log. After close(), the server continues to track the written regions."""

    def __init__(self, server: NbdServer, disks: Mapping[str, int]) -> None:
        """Open the write log of these disks (name: bytes), and create it if necessary. Raises OSError, HypervisorError
        and NativeError.
        """
        self._server = server
        server.configure(disks)
        with ExitStack() as files:
            self._memory = files.enter_context(server.open_file(_MEMORY))
            self._server_lock = files.enter_context(server.open_file(_SERVER_LOCK))
            self.half_full = files.enter_context(server.open_file(_HALF_FULL, os.O_NONBLOCK))  # a descriptor to poll
            self.write_log = files.enter_context(closing(WriteLog(self._memory)))
            self._files = files.pop_all()

    def is_orphaned(self) -> bool:
        """Return whether the write log was deleted and its server has exited, so no write will be recorded in it."""
        return not os.fstat(self._memory).st_nlink and not _is_locked(self._server_lock)

    def wait_for_server(self, timeout: float) -> ServerRecord | None:
        """Wait until the supervisor has started a server. None: `timeout` seconds have passed, or the write log is
        orphaned. Raises HypervisorError if the start fails.
        """
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline and not self.is_orphaned():
            if _is_locked(self._server_lock) and (record := self._server.record()):
                return record
            with suppress(FileNotFoundError):
                cause = (self._server.directory / _ERROR).read_text(encoding="utf-8", errors="replace")
                raise HypervisorError(
                    "Cannot replicate the guest's disks: the NBD server did not start. The supervisor retries; if "
                    f"this persists, fix the cause. {cause}"
                )
            time.sleep(RETRY_INTERVAL)
        return None

    def close(self) -> None:
        self._files.close()


def fork_server(write_log: CData, parent: socket.socket, keep: list[int]) -> int:
    """Fork an NBD server that records writes in `write_log`, and return its pid. Raises HypervisorError.

    It receives its connections over `parent`, and closes all other descriptors except `keep` (csrc/nbd_server.h).
    """
    timeout_ns = round(RING_FULL_TIMEOUT * 1e9)
    pid: int = lib.ck_nbd_server_start(write_log, parent.fileno(), keep, len(keep), MARGIN, timeout_ns)
    if pid < 0:
        raise HypervisorError(
            f"Cannot fork the NBD server: {os.strerror(-pid)}. Disk writes are not replicated until it runs. Check "
            "this host's free memory and process limits."
        )
    return pid


def detach_unserved(run_dir: Path) -> list[str]:
    """Detach the mirrors of all guests whose NBD server is dead or stopped, and is not restarted by a supervisor.
    Returns a message for each device. Raises HypervisorError.
    """
    servers = [NbdServer(run_dir, directory.name) for directory in sorted((run_dir / _ROOT).glob("*"))]
    unserved = (server for server in servers if not server.is_served())
    return [server.describe_detach(device) for server in unserved for device in server.detach()]


def _is_locked(fd: int) -> bool:
    """Return whether an NBD server has locked the file `fd`. Concurrent calls do not affect each other's result."""
    if not try_lock(fd, fcntl.LOCK_SH):
        return True
    fcntl.flock(fd, fcntl.LOCK_UN)
    return False


def _retry(attempt: Callable[[], bool], timeout: float) -> bool:
    """Call `attempt` until it returns True, for at most `timeout` seconds. Returns its last result."""
    deadline = time.monotonic() + timeout
    while not (done := attempt()) and time.monotonic() < deadline:
        time.sleep(RETRY_INTERVAL)
    return done
