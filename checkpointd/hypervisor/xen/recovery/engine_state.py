"""Files that say what an engine has done to a Xen domain, so that it can be undone after the engine's death.

In RUN_DIR/xen there are, for each domain, DOMID.json, DOMID.asked and DOMID.lock. An engine holds the lock
as long as it lives, and shares it with its watcher. Whoever undoes the work of a dead engine takes it, too. The lock is
a flock(2), which ends with its holders, however they end.
"""

from __future__ import annotations

import fcntl
import json
import mmap
import os
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from checkpointd.util.closing import Closing
from checkpointd.util.errors import DomainBusyError, HypervisorError
from checkpointd.util.fs import make_private_directory
from checkpointd.util.proc import HostIdentity, boot_id, is_this_boot, start_time

if TYPE_CHECKING:
    from pathlib import Path

# s; whoever only undoes the work of a dead engine has let the lock go by then.
LOCK_TIMEOUT: Final = 2.0
LOCK_LOOK: Final = 0.02  # s; between two tries: flock has no timeout of its own


@dataclass(frozen=True, slots=True)
class EngineState:
    """What one engine has done to one domain. Written before the engine does anything that can block the guest, and
    removed once all is undone.
    """

    uuid: str  # of the guest
    domid: int
    engine: HostIdentity  # the engine's process
    ioreq_server: int | None = None  # id of the engine's ioreq server in Xen, while there is one
    supervisor_pid: int | None = None
    supervisor_started: int | None = (
        None  # its start time, as in HostIdentity: any user's process may get the pid later
    )
    # The engine died with a request to suspend under way, while somebody else was saving the guest. If the guest is
    # found suspended once that save has ended, nobody can tell for whom.
    contested: bool = False

    @property
    def watcher(self) -> HostIdentity | None:
        """The watcher's process; None if none was started."""
        if self.supervisor_pid is None or self.supervisor_started is None:
            return None
        return HostIdentity(self.engine.boot_id, self.supervisor_pid, self.supervisor_started)

    @property
    def supervisor_running(self) -> bool:
        return self.watcher is not None and start_time(self.watcher.pid) == self.watcher.start_time

    @property
    def engine_running(self) -> bool:
        return is_running(self.engine)


def is_running(engine: HostIdentity) -> bool:
    """Return whether an engine lives. One in another container cannot be seen from here, and counts as living."""
    if engine.boot_id != boot_id():
        return is_this_boot(engine.boot_id)
    return start_time(engine.pid) == engine.start_time


def path_of(run_dir: Path, domid: int) -> Path:
    return run_dir / "xen" / f"{domid}.json"


def store(run_dir: Path, state: EngineState) -> None:
    """Write the state to its file, all of it or nothing. The file need not survive a power cut, because the domain does
    not either.
    """
    path = path_of(run_dir, state.domid)
    make_private_directory(path.parent)
    temporary = path.with_suffix(".new")
    try:
        temporary.write_text(json.dumps(asdict(state)) + "\n", encoding="ascii")
        os.replace(temporary, path)
    except OSError as error:
        raise HypervisorError(_no_room(path, error)) from error


def _no_room(path: Path, error: OSError) -> str:
    return (
        f"{path} cannot be written ({error.strerror}), and without it nobody could release the guest after a crash: "
        "make room there, or choose another --run-dir"
    )


def load(run_dir: Path, domid: int) -> EngineState | None:
    """Read the state of a domain. None: no engine has left anything behind. Raises HypervisorError if the file is
    damaged.
    """
    path = path_of(run_dir, domid)
    try:
        fields = json.loads(path.read_text(encoding="ascii"))
        return EngineState(**{**fields, "engine": HostIdentity(**fields["engine"])})
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise HypervisorError(
            f"{path} cannot be read ({error}): look whether domain {domid} runs, then remove it"
        ) from error


def find(run_dir: Path, *, uuid: str | None = None, domid: int | None = None) -> list[int]:
    """Return the domids of the domains that have a state in `run_dir`: `domid` itself, or all with this UUID."""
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
    _asked_path(run_dir, domid).unlink(missing_ok=True)


def _asked_path(run_dir: Path, domid: int) -> Path:
    return path_of(run_dir, domid).with_suffix(".asked")


def pending_suspend(run_dir: Path, domid: int) -> float | None:
    """Return within how many seconds the guest should suspend, because an engine has asked it to. 0.0: no request is
    under way, and the guest is not suspended for an engine. None: nobody knows.
    """
    try:
        return int.from_bytes(_asked_path(run_dir, domid).read_bytes(), "little") / 1e9
    except OSError:
        return None


class SuspendMarker:
    """Maps the file that pending_suspend() reads into memory, for the engine's native half (xen_domain_set_marker). The
    engine writes to it twice an epoch, without a system call, and the file outlives the engine.
    """

    def __init__(self, run_dir: Path, domid: int, late: float = 0.0) -> None:
        """Make the file and map it. `late`: the seconds to begin with, if the guest may still obey a dead engine's
        request.
        """
        path = _asked_path(run_dir, domid)
        try:
            make_private_directory(path.parent)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                # Written before it is mapped: a full file system raises an error here, and would raise a SIGBUS later.
                os.write(fd, int(late * 1e9).to_bytes(8, "little"))
                self.memory = mmap.mmap(fd, 8)
            finally:
                os.close(fd)
        except OSError as error:
            raise HypervisorError(_no_room(path, error)) from error

    def close(self) -> None:
        """Unmap the file, which stays. Nobody may write to the memory any more."""
        self.memory.close()


class DomainLock(Closing):
    """The lock of one domain, for its engine or for whoever undoes the work of a dead one. Close it, or use it as a
    context manager.
    """

    def __init__(self, run_dir: Path, domid: int, timeout: float = LOCK_TIMEOUT, *, shared: int | None = None) -> None:
        """Take the lock within `timeout` seconds, or raise DomainBusyError. `shared`: a dead engine's descriptor of the
        lock. With it a watcher need not wait until the kernel has closed the engine's own.
        """
        path = path_of(run_dir, domid).with_suffix(".lock")
        try:
            make_private_directory(path.parent)
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            self._fd = os.open(path, flags, 0o600) if shared is None else os.dup(shared)
        except OSError as error:
            raise HypervisorError(_no_room(path, error)) from error
        deadline = time.monotonic() + timeout
        while not self._try():
            if time.monotonic() >= deadline:
                holder = os.pread(self._fd, 32, 0).decode("ascii", "replace").strip()
                self.close()
                if holder.isdecimal() and start_time(int(holder)) is None:
                    raise DomainBusyError(
                        f"engine {holder} is dead, and its watcher, which hangs, does not let domain {domid} go: "
                        f"`checkpointd recover --domid {domid} --force` ends it"
                    )
                raise DomainBusyError(
                    f"an engine (pid {holder or 'unknown'}) protects domain {domid} already: stop that one first"
                )
            time.sleep(LOCK_LOOK)
        if shared is not None:
            return
        with suppress(OSError):  # a full file system: the lock holds, and nobody can read whose it is
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def _try(self) -> bool:
        """Try once to take the lock. Returns False if somebody else has it."""
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def fileno(self) -> int:
        """The lock's descriptor; -1 once closed."""
        return self._fd

    def close(self) -> None:
        """Release the lock, also for those who share it. Idempotent."""
        if self._fd >= 0:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
            os.close(self._fd)
            self._fd = -1
