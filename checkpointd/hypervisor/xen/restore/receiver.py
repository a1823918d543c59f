"""Runs and feeds one `xl migrate-receive -r`, xl's receiver for Remus streams.

libxl builds the domain at the start of the stream and keeps it paused as NAME--incoming. It applies an epoch when it
has read its CHECKPOINT_END. It treats end of input at any point as the loss of the primary: it finishes the domain as
of the last complete epoch, renames it and unpauses it. This module relies on three facts, observed on Xen 4.17 and
4.20:

- xl unpauses only once, so an extra pause keeps the guest from running.
- If the input ends between CHECKPOINT and CHECKPOINT_END, xl spins indefinitely and leaks memory.
- libxl reads the next record header only after it has applied an epoch. While that header is in the pipe, the epoch
  has not been applied.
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
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Protocol, TypeVar

from checkpointd.hypervisor.xen.core.migration_detect import INCOMING, SHELLS
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity, identify
from checkpointd.wire.stream.records import BytesLike, RecordType, split_records
from checkpointd.wire.stream.writer import record

log = logging.getLogger(__name__)
T = TypeVar("T")

COMMAND = ("xl", "migrate-receive", "-r")
BANNER = b"xl migration receiver ready, send binary domain data.\n"

PIPE_SIZE = 1 << 20  # bytes; the maximum for an unprivileged process
POLL = 0.005  # s; poll interval for a new domain and for an empty pipe, neither of which raises an event
LINES_KEPT = 20  # of xl's stderr, for error messages
LINE_MAX = 1000  # bytes per line
# libxc logs these for every epoch (xc_sr_restore.c). They would flood the journal and displace the relevant lines.
EVERY_EPOCH = ("All records buffered", "All records processed")
STDERR_TIMEOUT = 1.0  # s; how long to drain the stderr of a dead xl, which one of its helpers may keep open


@dataclass(frozen=True, slots=True)
class XlTimeouts:
    """Timeouts in seconds for a hung xl. Each adds to the worst-case failover time.

    xl normally responds within milliseconds, and ten times more slowly on a busy host.
    """

    banner: float = 10.0  # from xl's start to its banner
    domain: float = 60.0  # until xl has created the domain; it may have to wait for free memory
    stall: float = 10.0  # while xl reads nothing from its pipe
    # From end of input to xl's exit. libxl connects the devices in this time. It waits up to 60 s for the device model,
    # 50 s for disks, and then 50 s for NICs (libxl_internal.h: 10 s for a backend, 40 s for its script).
    exit: float = 180.0
    destroy: float = 30.0  # for `xl destroy`
    kill: float = 5.0  # from SIGKILL to xl's exit; exceeded only if xl is stuck in the kernel


@dataclass(frozen=True, slots=True)
class DomainEntry:
    """A local domain."""

    domid: int
    name: str
    paused: bool  # its pause count is above zero

    @property
    def is_shell(self) -> bool:
        return self.name.endswith(SHELLS)

    @property
    def is_contained(self) -> bool:
        """Whether it can reach neither the network nor a volume now, so that it may be only a copy of the guest."""
        return self.paused or self.is_shell


class DomainControl(Protocol):
    """Operations on local domains. Implemented in domains.py, and by a fake in the tests."""

    def all_of(self, uuid: str) -> Sequence[DomainEntry]: ...
    def has_name(self, name: str) -> bool: ...
    def pause(self, domid: int) -> None: ...
    def unpause(self, domid: int) -> None: ...
    def drop_pages(self, domid: int, pfns: Sequence[int]) -> None: ...
    def lower_target(self, domid: int, pages: int) -> None: ...
    def destroy(self, domid: int, timeout: float) -> None: ...
    def interfaces(self, domid: int) -> Mapping[str, str]: ...


class InterruptedFeedError(HypervisorError):
    """A wait for xl was interrupted by the caller, which must then call abort()."""


class XlReceiver:
    """Feeds one xl, which builds one domain. Not thread-safe.

    The guest never runs by accident (invariant 5), because of this order: xl starts; the stream headers make it create
    the domain; hold() adds the extra pause; only then is the first CHECKPOINT_END written, without which xl starts
    nothing. If this process dies, the pipe closes and the domain stays paused.

    Complete epochs only (invariant 2): the records from CHECKPOINT to CHECKPOINT_END, which enclose the device model
    state, enter the pipe atomically, even if this process is killed (write_atomically()).
    """

    def __init__(
        self,
        domains: DomainControl,
        uuid: str,
        *,
        interrupt: int | None = None,
        limits: XlTimeouts | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`interrupt`: a descriptor that interrupts all waits when it becomes readable."""
        self.uuid = uuid
        self.domid: int | None = None  # set by hold()
        self.identity: HostIdentity | None = None  # of xl, so that a later process can find it
        self._domains = domains
        self._interrupt = interrupt
        self._limits = limits or XlTimeouts()
        self._clock = clock
        self._process: subprocess.Popen[bytes] | None = None
        self._exited = -1  # pidfd of xl
        self._pipe = -1
        self._probe_rest = b""  # the rest of the record whose header seal() has written
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._listener: threading.Thread | None = None

    # ------------------------------------------------------------ start

    def start(self) -> None:
        """Start xl and wait for its banner. Raises HypervisorError."""
        self._refuse_others()
        try:
            process = subprocess.Popen(
                COMMAND,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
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
        with contextlib.suppress(ProcessLookupError):  # xl has already exited; _await_banner() reports that
            self.identity = identify(process.pid)
        self._exited = os.pidfd_open(process.pid)
        self._pipe = process.stdin.fileno()
        os.set_blocking(self._pipe, False)
        enlarge(self._pipe)
        with contextlib.suppress(OSError):  # xl has exited
            # xl inherits the OOM protection that this process has for its replicas. Drop it: xl can be restarted.
            Path(f"/proc/{process.pid}/oom_score_adj").write_text("0", encoding="ascii")
        self._await_banner()

    def _await_banner(self) -> None:
        assert self._process is not None, "start() was called"
        assert self._process.stdout is not None
        descriptor = self._process.stdout.fileno()
        deadline = self._clock() + self._limits.banner
        banner = b""
        while len(banner) < len(BANNER):
            if not self._wait(descriptor, select.POLLIN, deadline - self._clock()):
                raise self._failed(f"did not become ready within {self._limits.banner:g} s")
            chunk = os.read(descriptor, len(BANNER) - len(banner))
            if not chunk:
                raise self._exiting("exited before it was ready")
            banner += chunk
        if banner != BANNER:
            raise self._failed(f"printed {banner!r} instead of the receiver's banner")

    def hold(self) -> None:
        """Wait for xl to create the domain from the stream headers, and add the extra pause. Raises HypervisorError."""
        # There is no event before the domain is introduced to xenstored, which libxl does last. Ignore a domain without
        # a name: libxl replaces it if its domid was used recently.
        made = self._poll_until(lambda: [found for found in self._incoming() if found.name], self._limits.domain)
        if not made:
            raise self._failed(f"created no domain within {self._limits.domain:g} s")
        self._domains.pause(made[0].domid)
        self.domid = made[0].domid

    def _incoming(self) -> list[DomainEntry]:
        """Return the guest's unfinished domains, from this xl or an earlier one. A new domain briefly has no name."""
        return [
            found
            for found in self._domains.all_of(self.uuid)
            if found.paused and (not found.name or found.name.endswith(INCOMING))
        ]

    def _refuse_others(self) -> None:
        """Raise HypervisorError if this host has a domain with the guest's UUID that hold() has not paused."""
        for found in self._domains.all_of(self.uuid):
            if found.domid != self.domid:
                raise duplicate_uuid(found, self.uuid)

    # ------------------------------------------------------------ feed

    def feed(self, data: BytesLike) -> None:
        """Write epoch data, excluding the seal, and block until it is all in the pipe. Raises HypervisorError if xl has
        died, or has read nothing for `stall` seconds.
        """
        rest, self._probe_rest = self._probe_rest, b""
        self._write(memoryview(rest))
        self._write(memoryview(data).cast("B"))

    def seal(self, ending: BytesLike, context: BytesLike = b"") -> None:
        """End the epoch with `ending`, the records from CHECKPOINT to CHECKPOINT_END. If its input ends after this, xl
        finishes the domain as of this epoch. `context`: the epoch's tail records, which supply the probe for
        wait_applied(). Raises HypervisorError.
        """
        assert self.domid is not None, "hold() must precede the first seal"
        self.feed(b"")
        self._await_empty()
        probe = _probe(context)
        try:
            write_atomically(self._pipe, b"".join((ending, probe[:8])))
        except BrokenPipeError:
            raise self._exiting("closed its pipe") from None
        self._probe_rest = probe[8:]

    @property
    def unread(self) -> int:
        """Bytes in the pipe that xl has not read. 0 after seal(): xl has applied the epoch."""
        unread = bytearray(4)
        fcntl.ioctl(self._pipe, termios.FIONREAD, unread)
        return int.from_bytes(unread, "little")

    def wait_applied(self, limit: float) -> None:
        """Wait at most `limit` seconds until xl has applied the last sealed epoch. Raises HypervisorError."""
        if not self._poll_until(lambda: not self.unread, limit):
            raise self._failed(f"has not applied an epoch within {limit:g} s")

    def wait(self, wake: int) -> None:
        """Wait until the descriptor `wake` is readable. Raises HypervisorError if xl dies first."""
        while not self._wait(wake, select.POLLIN, None):
            pass

    def _write(self, view: memoryview) -> None:
        while view:
            try:
                view = view[os.write(self._pipe, view) :]
            except BlockingIOError:
                self._await_writable()
            except BrokenPipeError:
                raise self._exiting("closed its pipe") from None

    def _await_writable(self) -> None:
        if not self._wait(self._pipe, select.POLLOUT, self._limits.stall):
            raise self._hangs()

    def _await_empty(self) -> None:
        """Wait until xl has read all that is in the pipe."""
        self._check()
        left, since = self.unread, self._clock()
        while left:
            self._wait(None, 0, POLL)
            if (now := self.unread) < left:
                left, since = now, self._clock()
            elif self._clock() - since > self._limits.stall:
                raise self._hangs()

    def _poll_until(self, probe: Callable[[], T], limit: float) -> T:
        """Call `probe` until its result is true or `limit` seconds have passed, and return the last result. The last
        call is made after the deadline, because this process may have been stopped while xl did its work.
        """
        deadline = self._clock() + limit
        while True:
            last = self._clock() > deadline
            if (found := probe()) or last:
                return found
            self._wait(None, 0, POLL)

    def _check(self) -> None:
        """Raise HypervisorError if xl has died."""
        self._wait(None, 0, 0)

    def _wait(self, descriptor: int | None, events: int, timeout: float | None) -> bool:
        """Return whether `descriptor` is ready for `events` within `timeout` seconds. Raises HypervisorError if xl has
        died, InterruptedFeedError if interrupted.
        """
        poll = select.poll()
        poll.register(self._exited, select.POLLIN)
        if self._interrupt is not None:
            poll.register(self._interrupt, select.POLLIN)
        if descriptor is not None:
            poll.register(descriptor, events)
        ready = dict(poll.poll(None if timeout is None else max(0.0, timeout) * 1000))
        if self._interrupt in ready:
            raise InterruptedFeedError(
                "The feed was interrupted. The secondary is discarding this warm domain. No action is needed."
            )
        if self._exited in ready:
            assert self._process is not None, "it has a pidfd"
            code = self._process.wait()
            raise self._failed(f"was killed by signal {-code}" if code < 0 else f"exited with code {code}")
        return descriptor in ready

    # ------------------------------------------------------------ finish

    def finish(self) -> int:
        """Close xl's input, so that it finishes the domain as of the last sealed epoch, and return the domid. The
        domain stays paused until unpause(). On HypervisorError, call abort().
        """
        assert self._process is not None, "start() was called"
        assert self.domid is not None, "hold() was called"
        self._check()
        self._refuse_others()
        self._close_pipe(self._process)
        try:
            code = self._process.wait(self._limits.exit)
        except subprocess.TimeoutExpired:
            raise self._failed(f"did not finish the domain within {self._limits.exit:g} s") from None
        if code:
            raise self._failed(f"exited with code {code} instead of finishing the domain")
        found = self._held()
        if found is None:
            raise self._failed(f"exited successfully, but domain {self.domid} does not exist")
        if not found.paused:
            log.warning(
                "Domain %d is already running: another process has unpaused it. The failover continues. Check on the "
                "guest's console that it works.",
                found.domid,
            )
        if found.name.endswith(INCOMING):
            log.warning(
                "xl could not rename domain %d (%s). The failover continues. Remove the name's suffix with `xl "
                "rename DOMID NAME`.",
                found.domid,
                found.name,
            )
        self._close_descriptors(self._process)
        return found.domid

    def _held(self) -> DomainEntry | None:
        """Return the domain that hold() has paused, if it still exists."""
        here = self._domains.all_of(self.uuid)
        return next((found for found in here if found.domid == self.domid), None)

    def shrink(self, gone: Iterable[Sequence[int]], left: int) -> None:
        """Free the pages that the guest has ballooned out. Call this between finish() and unpause().

        `gone`: batches of pfns that were ballooned out after they were sent. While they are allocated, the guest cannot
        grow again. `left`: the guest's current page count. xl takes the balloon target from the older configuration, so
        a guest that has shrunk since would otherwise grow back.
        """
        assert self.domid is not None, "hold() was called"
        try:
            self._domains.lower_target(self.domid, left)
            for pfns in gone:
                self._domains.drop_pages(self.domid, pfns)
        except HypervisorError as error:
            log.warning(
                "Could not shrink domain %d to its ballooned size. The failover continues, but the guest may be "
                "unable to balloon up until it is restarted. %s",
                self.domid,
                error,
            )

    def unpause(self) -> None:
        """Remove the extra pause. The guest runs unless another process has paused it too. Raises HypervisorError."""
        assert self.domid is not None, "hold() was called"
        self._refuse_others()
        try:
            self._domains.unpause(self.domid)
        except HypervisorError:
            # Xen refuses to unpause a domain that another process has already unpaused.
            found = self._held()
            if found is None or found.paused:
                raise

    def abort(self) -> None:
        """Kill xl and its helper, and destroy the domain, within the timeouts `kill` and `destroy`. Later calls do
        nothing. Raises HypervisorError if xl or the domain remains.
        """
        process, self._process = self._process, None
        if process is None:
            return
        if process.poll() is None or self._pipe >= 0:
            with contextlib.suppress(ProcessLookupError):
                # The helper may outlive xl. The process group exists as long as either does.
                os.killpg(process.pid, signal.SIGKILL)
        dead = True
        try:
            process.wait(self._limits.kill)
        except subprocess.TimeoutExpired:
            dead = False
        self._close_pipe(process)
        self._close_descriptors(process)
        # An xl that was killed before hold() may have created a domain. Any other domain is kept: it may be the guest,
        # started manually or arriving by migration.
        held, left = self._held(), [] if self.domid is not None else self._incoming()
        self.domid = None
        for found in [held] if held else left:
            self._domains.destroy(found.domid, self._limits.destroy)
        if not dead:
            raise unkillable(process.pid, self._limits)

    def _close_pipe(self, process: subprocess.Popen[bytes]) -> None:
        if self._pipe >= 0:
            assert process.stdin is not None, "it has a pipe"
            process.stdin.close()
            self._pipe = -1

    def _close_descriptors(self, process: subprocess.Popen[bytes]) -> None:
        """Close the descriptors of an xl that has exited. The monitor process that xl leaves has closed its stderr."""
        if self._listener is not None:
            self._listener.join(
                STDERR_TIMEOUT
            )  # the thread closes stderr itself, even if a helper keeps it open for longer
            self._listener = None
        if process.stdout is not None:
            process.stdout.close()
        if self._exited >= 0:
            os.close(self._exited)
            self._exited = -1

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
        """Log a line, and keep it for _failed(). Drops the per-epoch messages."""
        text = line[:LINE_MAX].decode(errors="replace").strip()
        if text and not text.endswith(EVERY_EPOCH):
            self._lines.append(text)
            log.info("%s: xl: %s", self.uuid, text)

    def _hangs(self) -> HypervisorError:
        return self._failed(f"hangs: it has read nothing for {self._limits.stall:g} s")

    def _exiting(self, what: str) -> HypervisorError:
        """Like _failed(), after xl has closed a pipe. That precedes its exit, and possibly its last output."""
        assert self._process is not None, "it had a pipe"
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(STDERR_TIMEOUT)
        return self._failed(what)

    def _failed(self, what: str) -> HypervisorError:
        """Build an error from the predicate `what` and xl's last output."""
        if self._listener is not None and self._process is not None and self._process.poll() is not None:
            self._listener.join(STDERR_TIMEOUT)
        output = f" Last output: {' | '.join(self._lines).removesuffix('.')}." if self._lines else ""
        return HypervisorError(
            f"The xl receiver for {self.uuid} {what}. If this recurs, check the logs in /var/log/xen, and the free "
            f"memory in `xl info`.{output}"
        )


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


def enlarge(pipe: int) -> None:
    """Grow the pipe to PIPE_SIZE. If the system refuses, it stays at 64 KiB, which is merely slower."""
    with contextlib.suppress(OSError):
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_SIZE)


def write_atomically(pipe: int, data: BytesLike) -> None:
    """Write `data` to an empty pipe atomically, even if this process is killed. Raises HypervisorError if the pipe is
    too small, and BrokenPipeError if it has no reader; nothing is written then.

    A write of more than PIPE_BUF bytes may be cut short by a signal or a memory shortage. So the data is staged in a
    private pipe, and splice() moves its pages under the locks of both pipes. If the data fits, the kernel neither
    allocates memory nor checks for signals during the move.
    """
    source, sink = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        enlarge(sink)
        capacity = min(fcntl.fcntl(end, fcntl.F_GETPIPE_SZ) for end in (sink, pipe))
        if len(data) > capacity:
            raise HypervisorError(
                f"The final records of an epoch take {len(data)} bytes with the device model state, but a pipe "
                f"holds {capacity}. Run the secondary as root, or raise the sysctl fs.pipe-user-pages-soft."
            )
        if os.write(sink, data) < len(data):
            raise HypervisorError(
                f"The kernel has no memory to buffer the final {len(data)} bytes of an epoch. Free memory in this "
                "host's dom0."
            )
        moved = os.splice(source, pipe, len(data))
        assert moved == len(data), "the pipe is large enough"
    finally:
        os.close(source)
        os.close(sink)


def _probe(tail: BytesLike) -> bytes:
    """Return an idempotent record with which any epoch may start. Its header is written after a seal, and stays in the
    pipe until xl has applied the epoch.

    The record is a copy of the epoch's X86_TSC_INFO. Every epoch of every guest type has one, and the next replaces it.
    """
    for kind, body in split_records(tail):
        if kind == RecordType.X86_TSC_INFO:
            return record(kind, body)
    return b""
