"""Identifies, monitors and kills processes, without being misled by reused pids."""

from __future__ import annotations

import errno
import os
import select
import signal
import time
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

from checkpointd.util import syscalls
from checkpointd.util.domain_info import HostIdentity as HostIdentity
from checkpointd.util.fs import read_attribute

# Inodes of the PID and time namespaces outside all containers: Linux, PROC_PID_INIT_INO and PROC_TIME_INIT_INO.
INIT_PIDS = 0xEFFFFFFC
INIT_TIME = 0xEFFFFFFA

# Flags of a process (Linux, <linux/sched.h>): it is exiting; a signal has killed it, and a core dump may come first.
PF_EXITING, PF_SIGNALED = 0x4, 0x400


def machine_boot() -> str:
    """Return the kernel's boot ID, which is the same in all containers. See proc(5)."""
    return read_attribute("/proc/sys/kernel/random/boot_id").decode("ascii").strip()


def uptime_ns() -> int:
    """Return the time since this host booted, including time in suspend, which the monotonic clock omits."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def boot_id() -> str:
    """Return an ID of this boot and this container. Processes with the same ID can compare pids and start times.

    Outside containers it is machine_boot(). In a container the PID namespace is appended, because pids are local to it,
    and so is a time namespace, because it shifts start times. A process with another boot_id() is not visible, which
    does not mean that it has exited.
    """
    boot = machine_boot()
    pids = Path("/proc/self/ns/pid").stat().st_ino
    try:
        time = Path("/proc/self/ns/time").stat().st_ino
    except FileNotFoundError:  # a kernel before 5.6
        time = INIT_TIME
    if time != INIT_TIME:
        return f"{boot}/{pids}/{time}"
    return boot if pids == INIT_PIDS else f"{boot}/{pids}"


def is_this_boot(boot: str) -> bool:
    """Return whether `boot`, a boot_id() from any container, belongs to this machine's current boot."""
    return boot.partition("/")[0] == machine_boot()


@cache
def proc_shows_own_namespace() -> bool:
    """Return whether /proc shows the processes of this PID namespace. If not, /proc was mounted outside, as after
    `unshare --pid` alone, and its pids refer to other processes.
    """
    status = Path("/proc/self/status").read_text(encoding="utf-8", errors="replace")
    return all(len(line.split()) == 2 for line in status.splitlines() if line.startswith("NSpid:"))


def start_time(pid: int) -> int | None:
    """Return the clock ticks from boot to the start of process `pid`; None: it has exited, or is not visible."""
    if pid != os.getpid() and not proc_shows_own_namespace():
        return None
    try:
        fields = _stat("self" if pid == os.getpid() else pid)
    except ProcessLookupError:
        return None
    return None if fields[0] in (b"Z", b"X") else int(fields[19])


def is_trusted(process: Path) -> bool:
    """Return whether root or the caller's own user runs the process whose directory in /proc is `process`.

    The command line of any other process proves nothing. The real, effective, saved and file system user IDs must all
    qualify, so a set-user-ID program does not. Raises OSError if the process has ended.
    """
    for line in (process / "status").read_bytes().split(b"\n"):
        if line.startswith(b"Uid:"):
            return {int(uid) for uid in line.split()[1:]} <= {0, os.geteuid()}
    return False


def anonymous_memory(pid: int) -> int:
    """Return the bytes of a process's anonymous memory, resident or swapped. Raises OSError if it has ended."""
    lines = read_attribute(f"/proc/{pid}/status").split(b"\n")
    return sum(int(line.split()[1]) << 10 for line in lines if line.startswith((b"RssAnon:", b"VmSwap:")))


def cpu_time(pid: int) -> float:
    """Return the CPU seconds that process `pid` has used, even if it is a zombie. Raises ProcessLookupError."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def is_exiting(pid: int) -> bool:
    """Return whether process `pid` has exited or is exiting. With large mappings an exit may take seconds."""
    try:
        return bool(int(_stat(pid)[6]) & (PF_EXITING | PF_SIGNALED))
    except ProcessLookupError:
        return True


def is_stopped(pid: int) -> bool:
    """Return whether process `pid` is stopped by a signal or a debugger."""
    try:
        return _stat(pid)[0] in (b"T", b"t")
    except ProcessLookupError:
        return False


def with_environment(assignment: str) -> list[int]:
    """Return the running processes, except this one, whose environment contains `assignment` (NAME=VALUE)."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):  # a deeper pattern raises ProcessLookupError if a process exits
        pid = int(process.name)
        with suppress(OSError):  # it has exited, or belongs to another user
            assignments = (process / "environ").read_bytes().split(b"\0")
            if os.fsencode(assignment) in assignments and pid != os.getpid() and _stat(pid)[0] != b"Z":
                found.append(pid)
    return found


def all_threads_exited(pid: int) -> bool:
    """Return whether every thread of process `pid` has exited. With large mappings, its memory and its files may remain
    for seconds. False also for a process that is not visible.
    """
    before = _threads(pid)
    for thread in before:
        try:
            if not int(_stat(thread)[6]) & PF_EXITING:
                return False
        except ProcessLookupError:
            pass  # the thread has ended
    return bool(before) and _threads(pid) <= before  # otherwise a thread started another one before it exited


def _threads(pid: int) -> set[int]:
    try:
        return {int(name) for name in os.listdir(f"/proc/{pid}/task")}
    except (FileNotFoundError, ProcessLookupError):
        return set()


def _stat(pid: int | str) -> list[bytes]:
    """Return the third and all further fields of /proc/PID/stat, see proc(5); `pid` may be a thread's, or "self".
    Raises ProcessLookupError if there is no such process.
    """
    try:
        stat = read_attribute(f"/proc/{pid}/stat")
    except (FileNotFoundError, ProcessLookupError):  # the latter: the process ended during the read
        raise ProcessLookupError(f"no process {pid}") from None
    # The command's name (field 2) is in parentheses and may hold anything, so count from its end.
    return stat.rpartition(b")")[2].split()


def identify(pid: int | None = None, control: str = "") -> HostIdentity:
    """Return the identity of process `pid`, or of this one. `control`: the path of its control socket, if any. Raises
    ProcessLookupError if it has ended.
    """
    pid = os.getpid() if pid is None else pid
    started = start_time(pid)
    if started is None:
        raise ProcessLookupError(f"no process {pid}")
    return HostIdentity(boot_id(), pid, started, control)


def kill(identity: HostIdentity, number: int = signal.SIGKILL) -> None:
    """Send a signal to the process that `identity` names, if it exists. A later process with its pid is not
    affected.
    """
    pidfd = open_pidfd(identity) if identity.boot_id == boot_id() and proc_shows_own_namespace() else None
    if pidfd is None:
        return
    try:
        syscalls.pidfd_send_signal(pidfd, number)
    except ProcessLookupError:
        pass  # the process has ended meanwhile
    finally:
        os.close(pidfd)


def kill_and_wait(identity: HostIdentity, timeout: float, grace: float = 0.0) -> bool:
    """Give a process `grace` s to exit, and then kill it.

    Wait up to `timeout` s more, and return whether it has exited.
    """
    with closing(ProcessWatch(identity)) as watch:
        if watch.gone(grace):
            return True
        kill(identity)
        return bool(watch.gone(timeout))


def is_alive(identity: HostIdentity) -> bool:
    """Return whether the process that `identity` names is running in this container."""
    return start_time(identity.pid) == identity.start_time and identity.boot_id == boot_id()


def open_pidfd(identity: HostIdentity) -> int | None:
    """Return a pidfd of the process that `identity` names; None: it is gone, even if a later process has its pid. The
    process must be of this boot_id().

    A process whose start time is not visible (another user's with hidepid, or if /proc is from another namespace) does
    not count as gone. Its pidfd becomes readable once it has exited.
    """
    try:
        pidfd = syscalls.pidfd_open(identity.pid)
    except OSError as error:
        # Some kernels raise the other two if the number still names a group, or a thread of another process.
        if identity.pid > 0 and error.errno in (errno.ESRCH, errno.EINVAL, errno.ENOENT):
            return None
        raise
    if start_time(identity.pid) in (
        None,
        identity.start_time,
    ):  # after the open, so that both refer to the same process
        return pidfd
    os.close(pidfd)
    return None


class ProcessWatch:
    """Detects the exit of one process, even if its pid is reused. Does not affect the process."""

    def __init__(self, identity: HostIdentity) -> None:
        self._elsewhere = identity.boot_id != boot_id()
        self._pidfd = None if self._elsewhere else open_pidfd(identity)

    def gone(self, timeout: float) -> bool | None:
        """Wait at most `timeout` seconds for the process to exit, and return whether it has. None: it is not visible,
        because it is on another host or in another container.
        """
        if self._elsewhere:
            return None
        if self._pidfd is None:
            return True
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(max(0, round(timeout * 1000))))

    def close(self) -> None:
        if self._pidfd is not None:
            os.close(self._pidfd)
            self._pidfd = None
            self._elsewhere = True  # gone() returns None from now on
