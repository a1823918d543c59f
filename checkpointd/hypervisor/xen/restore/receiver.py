"""Runs one `xl migrate-receive -p` on a migration stream that has no pages.

libxl creates the domain NAME--incoming from the stream's headers, and then waits for further records without a timeout.
The caller writes the memory itself meanwhile. The rest of the stream makes libxl load the registers, start the device
model and connect the devices. If the input ends before that, libxl destroys the domain.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import select
import signal
import subprocess
import termios
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from checkpointd.hypervisor.xen.core.corrections import corrected
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl, DomainEntry
from checkpointd.hypervisor.xen.restore.viridian import preserving_vcpu_pages
from checkpointd.util import failpoints, syscalls
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity, identify
from checkpointd.wire.stream.records import TYPE_SHIFT, PageType
from checkpointd.wire.stream.remus import RemusStream

log = logging.getLogger(__name__)

COMMAND = ("xl", "migrate-receive", "-p")
# Follows the stream, and makes xl rename the domain (tools/xl/xl.h). With -p it does not unpause it.
PERMISSION = b"domain is yours, you are cleared to unpause\0"
NO_PAGE = (PageType.XTAB << TYPE_SHIFT).to_bytes(8, "little")  # a pfn word that libxc ignores

PIPE_SIZE = 1 << 20  # bytes; the maximum for an unprivileged process, and more than a device model's state
POLL = 0.02  # s; poll interval for an empty pipe and for interrupt()
LINES_KEPT = 20  # of xl's stderr, for error messages
LINE_MAX = 1000  # bytes per line
STDERR_TIMEOUT = 1.0  # s; how long to drain the stderr of a dead xl, which one of its helpers may keep open


@dataclass(frozen=True, slots=True)
class XlTimeouts:
    """Timeouts in seconds for a hung xl. Each adds to the worst-case failover time.

    xl normally responds within milliseconds, and ten times more slowly on a busy host.
    """

    domain: float = 60.0  # until xl has created the domain; it may have to wait for free memory
    # For finish(), until xl's exit. libxl connects the devices in this time. It waits up to 60 s for the device model,
    # 50 s for disks, and then 50 s for NICs (libxl_internal.h: 10 s for a backend, 40 s for its script).
    exit: float = 180.0
    destroy: float = 30.0  # for `xl destroy`
    kill: float = 5.0  # from SIGKILL to xl's exit; exceeded only if xl is stuck in the kernel


class XlReceiver:
    """Keeps the replica of an HVM or PVH guest in the domain of a waiting `xl migrate-receive`. Implements
    PausedDomain. xl never unpauses the domain (invariant 5).
    """

    rings = ()  # libxl introduces the domain to dom0's daemons in finish()

    def __init__(
        self,
        domains: DomainControl,
        uuid: str,
        *,
        limits: XlTimeouts | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.uuid = uuid
        self.domid: int | None = None
        self._domains = domains
        self._interrupted = False
        self._limits = limits or XlTimeouts()
        self._clock = clock
        self._process: subprocess.Popen[bytes] | None = None
        self._exited = -1  # pidfd of xl
        self._pipe = -1
        self._unsent = bytearray()
        self._stream = RemusStream(self._unsent.extend)
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._listener: threading.Thread | None = None

    def create(self, config: str, static_records: bytes, started: Callable[[HostIdentity | None], None]) -> None:
        self._stream.begin(config, static_records)
        # When xl has read this record, it has processed the earlier ones: the domain has its limits and CPU policy.
        self._stream.unpopulated(NO_PAGE)
        started(self._start())
        self._send_until(self._has_read_all, self._limits.domain, "created no domain")
        made = self._incoming()
        if len(made) != 1:
            raise self._failed(f"has read the stream's headers, but {len(made)} incoming domains have that UUID")
        self.domid = made[0].domid

    def check(self) -> None:
        assert self._process is not None, "create() was called"
        if (code := self._process.poll()) is not None:
            raise self._failed(_exit_reason(code))

    def finish(self, context: bytes, devices: bytes) -> None:
        process = self._process
        assert process is not None, "create() was called"
        assert self.domid is not None, "it has succeeded"
        self.check()
        refuse_others(self._domains, self.uuid, self.domid)
        self._stream.end(corrected(context), devices)
        self._unsent += PERMISSION
        with preserving_vcpu_pages(self._domains, self.domid, context):
            self._send()
            failpoints.point("xl.stream-ended")
            self._send_until(lambda: process.poll() is not None, self._limits.exit, "did not finish the domain")
        if process.returncode:
            raise self._failed(f"{_exit_reason(process.returncode)} instead of finishing the domain")
        found = self._held()
        if found is None or found.name.endswith(INCOMING):
            raise self._failed(f"exited successfully, but has not finished domain {self.domid}")
        self._close_descriptors(process)

    def interrupt(self) -> None:
        self._interrupted = True

    def abandon(self) -> None:
        """Kill xl, so that the domain outlasts this process. xl would destroy it at the end of its input."""
        process, self._process = self._process, None
        if process is not None:
            self._kill(process)

    def abort(self) -> None:
        """Kill xl and its helper process, and destroy the replica's domain. Each step has a timeout (XlTimeouts). Later
        calls do nothing. Raises HypervisorError if xl or the domain remains.
        """
        process, self._process = self._process, None
        if process is None:
            return
        dead = self._kill(process)
        # An xl that was killed in create() may have created a domain. Any other domain is kept: it may be the guest,
        # started manually or arriving by migration.
        held, left = self._held(), [] if self.domid is not None else self._incoming()
        self.domid = None
        for found in [held] if held else left:
            self._domains.destroy(found.domid, self._limits.destroy)
        if not dead:
            raise unkillable(process.pid, self._limits)

    # ------------------------------------------------------------ the process

    def _start(self) -> HostIdentity | None:
        """Start xl, and return its identity; None if it has already exited."""
        refuse_others(self._domains, self.uuid, self.domid)
        try:
            process = subprocess.Popen(
                COMMAND,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,  # with a pipe, xl would not finish the domain if this process died
                stderr=subprocess.PIPE,
                bufsize=0,
                cwd="/",
                # A separate process group shields xl from Ctrl-C, and lets abort() kill xl's helper too.
                start_new_session=True,
            )
        except OSError as error:
            raise HypervisorError(f"Cannot run xl: {error.strerror}. Install xen-utils.") from None
        self._process = process
        assert process.stdin is not None
        assert process.stderr is not None
        listener = threading.Thread(
            target=self._listen, args=(process.stderr,), name=f"xl-stderr-{self.uuid[:8]}", daemon=True
        )
        listener.start()
        self._listener = listener
        self._exited = syscalls.pidfd_open(process.pid)
        self._pipe = process.stdin.fileno()
        os.set_blocking(self._pipe, False)
        with contextlib.suppress(OSError):  # a smaller pipe only takes more writes
            fcntl.fcntl(self._pipe, fcntl.F_SETPIPE_SZ, PIPE_SIZE)
        with contextlib.suppress(OSError):  # xl has exited
            # xl inherits the OOM protection that this process has for its replicas. Drop it: xl can be restarted.
            Path(f"/proc/{process.pid}/oom_score_adj").write_text("0", encoding="ascii")
        with contextlib.suppress(ProcessLookupError):
            return identify(process.pid)
        return None

    def _kill(self, process: subprocess.Popen[bytes]) -> bool:
        """Kill xl and its helper, and return whether xl has exited."""
        if process.poll() is None or self._pipe >= 0:
            with contextlib.suppress(ProcessLookupError):
                # The helper may outlive xl. The process group exists as long as either does.
                os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(self._limits.kill)
        self._close_descriptors(process)
        return process.poll() is not None

    def _send_until(self, done: Callable[[], bool], limit: float, failure: str) -> None:
        """Write the queued migration stream to xl until `done` returns True. After `limit` seconds, raise
        HypervisorError with the text `failure`. `done` is called once more first, because this process may have been
        stopped meanwhile.
        """
        deadline = self._clock() + limit
        while not self._interrupted:
            last = self._clock() > deadline
            poll = select.poll()
            poll.register(self._exited, select.POLLIN)
            if not self._send():
                poll.register(self._pipe, select.POLLOUT)
            if done():
                return
            if last:
                raise self._failed(f"{failure} within {limit:g} s")
            poll.poll(POLL * 1000)
        raise HypervisorError("The wait for xl was interrupted, and its domain is discarded. No action is needed.")

    def _send(self) -> bool:
        """Write the queued part of the migration stream to xl without blocking. Returns False if its pipe is full."""
        try:
            while self._unsent:
                del self._unsent[: os.write(self._pipe, self._unsent)]
        except BlockingIOError:
            return False
        except BrokenPipeError:
            pass  # xl is about to exit, and its exit code and output show why
        return True

    def _has_read_all(self) -> bool:
        self.check()
        unread = bytearray(4)
        fcntl.ioctl(self._pipe, termios.FIONREAD, unread)
        return not (self._unsent or any(unread))

    def _close_descriptors(self, process: subprocess.Popen[bytes]) -> None:
        """Close the input pipe and pidfd of an xl that has exited, and wait briefly for the rest of its stderr."""
        assert process.stdin is not None, "it has a pipe"
        process.stdin.close()
        self._pipe = -1
        if self._listener is not None:
            # The thread closes stderr itself, even if a helper keeps it open for longer.
            self._listener.join(STDERR_TIMEOUT)
            self._listener = None
        if self._exited >= 0:
            os.close(self._exited)
            self._exited = -1

    # ------------------------------------------------------------ the domain

    def _incoming(self) -> list[DomainEntry]:
        """Return the guest's paused, unfinished domains, from this xl or an earlier one. That includes domains without
        a name, because a new domain briefly has none.
        """
        return [
            found
            for found in self._domains.all_of(self.uuid)
            if found.paused and (not found.name or found.name.endswith(INCOMING))
        ]

    def _held(self) -> DomainEntry | None:
        """Return the paused domain that xl has created for the replica; None if it no longer exists."""
        here = self._domains.all_of(self.uuid)
        return next((found for found in here if found.domid == self.domid), None)

    # ------------------------------------------------------------ xl's output

    def _listen(self, stderr: IO[bytes]) -> None:
        """Log xl's stderr until it is closed. Runs on a thread."""
        rest = b""
        with stderr:
            while some := os.read(stderr.fileno(), 4096):
                *lines, rest = (rest + some).split(b"\n")
                for line in lines:
                    self._log_line(line)
                if len(rest) > LINE_MAX:
                    self._log_line(rest)
                    rest = b""
        if rest:
            self._log_line(rest)

    def _log_line(self, line: bytes) -> None:
        """Log a line of xl's stderr, and keep it for the message of a later error."""
        text = line[:LINE_MAX].decode(errors="replace").strip()
        if text:
            self._lines.append(text)
            log.info("%s: xl: %s", self.uuid, text)

    def _failed(self, what: str) -> HypervisorError:
        """Return an error with xl's last output. `what`: how xl has failed, such as "exited with code 1"."""
        if self._listener is not None and self._process is not None and self._process.poll() is not None:
            self._listener.join(STDERR_TIMEOUT)
        output = f" Last output: {' | '.join(self._lines).removesuffix('.')}." if self._lines else ""
        return HypervisorError(
            f"The xl receiver for {self.uuid} {what}. If this recurs, check the logs in /var/log/xen, and the free "
            f"memory in `xl info`.{output}"
        )


def refuse_others(domains: DomainControl, uuid: str, domid: int | None) -> None:
    """Raise HypervisorError if a domain other than `domid` has this UUID."""
    for found in domains.all_of(uuid):
        if found.domid != domid:
            raise duplicate_uuid(found, uuid)


def duplicate_uuid(found: DomainEntry, uuid: str) -> HypervisorError:
    return HypervisorError(
        f"Domain {found.domid} ({found.name}) with UUID {uuid} already exists on this host. The guest cannot be "
        f"restored beside it. If that domain is not needed, run `xl destroy {found.domid}`."
    )


def unkillable(pid: int, limits: XlTimeouts) -> HypervisorError:
    return HypervisorError(
        f"xl (pid {pid}) is still running {limits.kill:g} s after SIGKILL: it hangs in the kernel. This host may have "
        "to be rebooted."
    )


def _exit_reason(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
