"""State files that record an engine's changes to a Xen domain, so that they can be undone after the engine dies.

RUN_DIR/xen has DOMID.json, DOMID.suspend and DOMID.lock for each domain. An engine holds the lock while it is attached,
and shares it with its supervisor. Any process that cleans up after a dead engine takes it too. The lock is a flock(2),
so the kernel releases it when its holders die.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.util import codec
from checkpointd.util.atomic import put_volatile
from checkpointd.util.closing import Closing
from checkpointd.util.errors import ENGINE_ATTACHED_HINT, DomainBusyError, HypervisorError
from checkpointd.util.fs import make_private_directory, open_fd, try_lock
from checkpointd.util.proc import HostIdentity, boot_id, is_this_boot, start_time

LOCK_TIMEOUT: Final = 2.0  # s; a process that only cleans up after a dead engine releases the lock sooner
LOCK_RETRY: Final = 0.02  # s between two attempts, because flock has no timeout


@codec.serializable
@dataclass(frozen=True, slots=True)
class SavedEngineState:
    """The state file from which an engine's changes to a domain are undone if the engine dies. It is written before the
    engine does anything that can block the guest, and removed once all is undone.
    """

    uuid: str  # of the guest
    domid: int
    engine: HostIdentity  # the engine's process
    ioreq_server: int | None = None  # id of the engine's ioreq server in Xen, while there is one
    supervisor_pid: int | None = None
    supervisor_started: int | None = (
        None  # its start time, as in HostIdentity: any user's process may get the pid later
    )
    # The engine died with a suspend request pending, while another tool was saving the guest. If the guest is still
    # suspended after that save, the owner of the suspend is unknown.
    contested: bool = False

    @property
    def supervisor(self) -> HostIdentity | None:
        """The supervisor's process; None if none was started."""
        if self.supervisor_pid is None or self.supervisor_started is None:
            return None
        return HostIdentity(self.engine.boot_id, self.supervisor_pid, self.supervisor_started)

    @property
    def supervisor_running(self) -> bool:
        return self.supervisor is not None and start_time(self.supervisor.pid) == self.supervisor.start_time

    @property
    def engine_running(self) -> bool:
        return is_running(self.engine)


def is_running(engine: HostIdentity) -> bool:
    """Return whether an engine is running. One in another container is not visible, and counts as running."""
    if engine.boot_id != boot_id():
        return is_this_boot(engine.boot_id)
    return start_time(engine.pid) == engine.start_time


def path_of(run_dir: Path, domid: int) -> Path:
    return run_dir / "xen" / f"{domid}.json"


def store(run_dir: Path, state: SavedEngineState) -> None:
    """Write the state file atomically. It need not survive a power failure, because the domain does not either."""
    path = path_of(run_dir, state.domid)
    try:
        put_volatile(path, codec.dumps(state) + b"\n")
    except OSError as error:
        raise HypervisorError(_write_failed(path, error)) from error


def _write_failed(path: Path, error: OSError) -> str:
    return (
        f"Cannot write {path}: {error.strerror}. Without this file, the guest could not be recovered after an engine "
        "crash. Free space there, or choose another --run-dir."
    )


def load(run_dir: Path, domid: int) -> SavedEngineState | None:
    """Read the state file that an engine has stored for a domain; None: there is no such file. Raises HypervisorError
    if the file is damaged.
    """
    path = path_of(run_dir, domid)
    try:
        return codec.loads(SavedEngineState, path.read_bytes(), lenient=True)
    except FileNotFoundError:
        return None
    except (OSError, codec.CodecError) as error:
        raise HypervisorError(
            f"Cannot read {path}: {error}. Check with `xl list {domid}` that the guest runs, then remove the file."
        ) from error


def find(run_dir: Path, *, uuid: str | None = None, domid: int | None = None) -> list[int]:
    """Return the domids that have an engine's state file: only `domid` if it is given, else those of guest `uuid`."""
    if domid is not None:
        return [domid] if path_of(run_dir, domid).exists() else []
    found = []
    for path in sorted((run_dir / "xen").glob("*.json")):
        state = load(run_dir, int(path.stem)) if path.stem.isdecimal() else None
        if state is not None and state.uuid == uuid:
            found.append(state.domid)
    return found


def remove(run_dir: Path, domid: int) -> None:
    path_of(run_dir, domid).unlink(missing_ok=True)
    _marker_path(run_dir, domid).unlink(missing_ok=True)


def _marker_path(run_dir: Path, domid: int) -> Path:
    return path_of(run_dir, domid).with_suffix(".suspend")


def pending_suspend(run_dir: Path, domid: int) -> float | None:
    """Return the seconds that the domain's engine has allowed the guest for obeying its suspend request. 0.0: no
    request is pending, and the guest is not suspended for an engine. None: the engine's marker file cannot be read.
    """
    try:
        return int.from_bytes(_marker_path(run_dir, domid).read_bytes(), "little") / 1e9
    except OSError:
        return None


class SuspendMarker:
    """The mapped file in which an engine records that it has a suspend request pending; pending_suspend() reads it. The
    C code (xen_domain_set_marker) writes to it twice per epoch without a system call, and it outlives the engine.
    """

    def __init__(self, run_dir: Path, domid: int, late: float = 0.0) -> None:
        """Create and map the file that records whether a request to suspend domain `domid` is pending.

        `late`: the seconds for which the guest may still obey the suspend request of an earlier, dead engine; 0: there
        is no such request. The file starts with this value, so that the request stays recorded. Raises HypervisorError.
        """
        path = _marker_path(run_dir, domid)
        try:
            make_private_directory(path.parent)
            with open_fd(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC) as fd:
                # Written before it is mapped: a full file system raises an error here, and would raise a SIGBUS later.
                os.write(fd, int(late * 1e9).to_bytes(8, "little"))
                self.memory = mmap.mmap(fd, 8)
        except OSError as error:
            raise HypervisorError(_write_failed(path, error)) from error

    def close(self) -> None:
        """Unmap the marker file, without deleting it. The C code must not write to `memory` afterwards."""
        self.memory.close()


class DomainLock(Closing):
    """The lock of one domain, held by its engine or by a process that cleans up after a dead one."""

    def __init__(self, run_dir: Path, domid: int, timeout: float | None = None, *, shared: int | None = None) -> None:
        """Take the domain's lock within `timeout` seconds (None: LOCK_TIMEOUT), or raise DomainBusyError. `shared`: a
        descriptor of the lock file to use instead of opening it. A supervisor passes the one that it has inherited, so
        that it need not wait until the kernel has closed the files of its dead engine.
        """
        path = path_of(run_dir, domid).with_suffix(".lock")
        try:
            make_private_directory(path.parent)
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            self._fd = os.open(path, flags, 0o600) if shared is None else os.dup(shared)
        except OSError as error:
            raise HypervisorError(_write_failed(path, error)) from error
        deadline = time.monotonic() + (LOCK_TIMEOUT if timeout is None else timeout)
        while not try_lock(self._fd):
            if time.monotonic() >= deadline:
                holder = os.pread(self._fd, 32, 0).decode("ascii", "replace").strip()
                self.close()
                if holder.isdecimal() and start_time(int(holder)) is None:
                    raise DomainBusyError(
                        f"Domain {domid} is locked: engine {holder} is dead, and its supervisor hangs. "
                        f"Run `checkpointd recover --domid {domid} --force` to kill the supervisor."
                    )
                raise DomainBusyError(
                    f"Domain {domid} is in use by another engine (pid {holder or 'unknown'}). {ENGINE_ATTACHED_HINT}"
                )
            time.sleep(LOCK_RETRY)
        if shared is not None:
            return
        with suppress(OSError):  # on a full file system the lock still holds, but has no pid
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def fileno(self) -> int:
        """The lock's descriptor; -1 once closed."""
        return self._fd

    def close(self) -> None:
        """Release the lock, also for the processes that share it. Idempotent."""
        if self._fd >= 0:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
            os.close(self._fd)
            self._fd = -1
