"""Starts, feeds and ends one `xl migrate-receive -r`, which is xl's own receiver of Remus streams.

Libxl builds the domain at the start of the stream and keeps it paused, under the name NAME--incoming. It applies an
epoch once it has read the epoch's CHECKPOINT_END. It takes the end of its input, wherever that comes, for the loss of
the primary. Then it finishes the domain as of the last whole epoch, gives it its own name and unpauses it. The code
below relies on three facts, each seen on Xen 4.17 and 4.20:

- Xl unpauses once. So a second pause, which we take, keeps the guest still.
- Input that ends between CHECKPOINT and CHECKPOINT_END makes xl spin for ever and take more and more memory.
- Libxl reads the header of the next record only after it has applied an epoch. So as long as bytes of that header are
  in the pipe, the epoch is not applied.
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
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Protocol, TypeVar

from checkpointd.hypervisor.xen.toolstack.migration_detect import INCOMING
from checkpointd.stream.records import RecordType, split_records
from checkpointd.stream.writer import record
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from checkpointd.stream.records import BytesLike
    from checkpointd.util.proc import HostIdentity

log = logging.getLogger(__name__)


# -------------------------------------------------------------------- pipe
# Writes to a pipe so that its reader gets all of it or nothing, whatever kills this process.


PIPE_SIZE = 1 << 20  # bytes: the most that an unprivileged process may have


def enlarge(pipe: int) -> None:
    """Let the pipe hold PIPE_SIZE bytes. If the system refuses that, it stays at 64 KiB, which is slower and works."""
    with suppress(OSError):
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_SIZE)


def write_whole(pipe: int, data: BytesLike) -> None:
    """Write `data` to an empty pipe in one step. Raises HypervisorError if the pipe is too small, and BrokenPipeError
    if nobody reads it any more; it gets nothing then.

    A write of more than PIPE_BUF bytes may end early, because of a signal or for want of memory. So the data goes into
    a pipe of our own first. From there splice() moves it, page by page, under the locks of both pipes. As long as there
    is room, the kernel allocates nothing meanwhile, and looks at no signal.
    """
    source, sink = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        enlarge(sink)
        room = min(fcntl.fcntl(end, fcntl.F_GETPIPE_SZ) for end in (sink, pipe))
        if len(data) > room:
            raise HypervisorError(
                f"the end of an epoch has {len(data)} bytes, with the state of the guest's device model, and a pipe "
                f"holds {room}: run the secondary as root, or raise the system's limit fs.pipe-user-pages-soft"
            )
        if os.write(sink, data) < len(data):
            raise HypervisorError(f"the kernel has no memory for the {len(data)} bytes that end an epoch")
        moved = os.splice(source, pipe, len(data))
        assert moved == len(data), "there was room"
    finally:
        os.close(source)
        os.close(sink)


T = TypeVar("T")

COMMAND = ("xl", "migrate-receive", "-r")
BANNER = b"xl migration receiver ready, send binary domain data.\n"

POLL = 0.005  # s between two looks for what no event announces: a new domain, an emptied pipe
LINES_KEPT = 20  # of xl's stderr, for the message that says why xl failed
LINE_MAX = 1000  # bytes of one such line
# Libxc says these of every epoch (xc_sr_restore.c). Ten times a second they would fill the journal, and push the one
# line that matters out of those kept.
EVERY_EPOCH = ("All records buffered", "All records processed")
LAST_WORDS = 1.0  # s; for the stderr of a dead xl to end, which a helper of xl's may keep open


@dataclass(frozen=True, slots=True)
class XlTimeouts:
    """How long to wait for an xl that hangs, in seconds. Each limit is a part of how long an activation may take.

    Xl answers within milliseconds, and within ten times that on a busy host.
    """

    banner: float = 10.0  # from xl's start to its first words
    domain: float = 60.0  # until xl has made the domain, for which it may wait for free memory
    stall: float = 10.0  # while xl reads nothing from its pipe
    # From the end of its input to xl's exit. Meanwhile libxl connects the devices: it gives up on a device model after
    # 60 s, on disks after 50, and then on network cards after 50 (libxl_internal.h: a backend 10, its script 40).
    exit: float = 180.0
    destroy: float = 30.0  # for `xl destroy`
    kill: float = 5.0  # from SIGKILL to xl's end, which only a call that hangs in the kernel delays


class DomainEntry(Protocol):
    """The part of domains.Found that this package needs."""

    @property
    def domid(self) -> int: ...
    @property
    def name(self) -> str: ...
    @property
    def paused(self) -> bool: ...


class DomainControl(Protocol):
    """The part of domains.Domains that this package needs, so that tests can do without Xen."""

    def all_of(self, uuid: str) -> Sequence[DomainEntry]: ...
    def has_name(self, name: str) -> bool: ...
    def pause(self, domid: int) -> None: ...
    def unpause(self, domid: int) -> None: ...
    def drop_pages(self, domid: int, pfns: Sequence[int]) -> None: ...
    def lower_target(self, domid: int, pages: int) -> None: ...
    def destroy(self, domid: int, timeout: float) -> None: ...
    def interfaces(self, domid: int) -> Mapping[str, str]: ...


class InterruptedFeedError(HypervisorError):
    """Ends a wait for xl, because the caller has interrupted this receiver. The caller then ends xl by abort()."""


class XlReceiver:
    """Feeds one xl, which builds one domain. One thread at a time uses a receiver.

    The guest never runs by accident (invariant 5), by this order: xl is started; the stream's headers make it create
    the domain; hold() takes a pause of our own; only then is the first CHECKPOINT_END written, without which xl lets
    nothing run. So the death of this process, which closes the pipe, leaves a paused domain behind.

    Whole epochs only (invariant 2): the records from CHECKPOINT to CHECKPOINT_END, with the state of the guest's device
    model between them, get into the pipe wholly or not at all, whatever kills this process (receiver.py).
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
        """`interrupt`: a descriptor that becomes readable once the caller wants this receiver to end."""
        self.uuid = uuid
        self.domid: int | None = None  # set by hold()
        self.identity: HostIdentity | None = None  # xl's, by which a later process finds it if this one dies
        self._domains = domains
        self._interrupt = interrupt
        self._limits = limits or XlTimeouts()
        self._clock = clock
        self._process: subprocess.Popen[bytes] | None = None
        self._exited = -1  # pidfd of xl
        self._pipe = -1
        self._owed = b""  # the rest of the record whose header seal() has written
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._listener: threading.Thread | None = None

    # ------------------------------------------------------------ begin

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
                # A signal to our process group, such as Ctrl-C, must not reach xl; and by xl's own group abort() finds
                # its helper.
                start_new_session=True,
            )
        except OSError as error:
            raise HypervisorError(f"cannot run xl ({error.strerror}): install xen-utils") from None
        self._process = process
        assert process.stdin is not None, "asked for"
        assert process.stderr is not None, "asked for"
        listener = threading.Thread(
            target=self._listen, args=(process.stderr,), name=f"xl-stderr-{self.uuid[:8]}", daemon=True
        )
        listener.start()
        self._listener = listener
        with contextlib.suppress(ProcessLookupError):  # xl has ended already: _await_banner() raises
            self.identity = identify(process.pid)
        self._exited = os.pidfd_open(process.pid)
        self._pipe = process.stdin.fileno()
        os.set_blocking(self._pipe, False)
        enlarge(self._pipe)
        with contextlib.suppress(OSError):  # xl has ended
            # When memory runs out the kernel spares this process, because it holds replicas. Xl has inherited that, and
            # can be started again.
            Path(f"/proc/{process.pid}/oom_score_adj").write_text("0", encoding="ascii")
        self._await_banner()

    def _await_banner(self) -> None:
        assert self._process is not None, "started"
        assert self._process.stdout is not None, "asked for"
        descriptor = self._process.stdout.fileno()
        deadline = self._clock() + self._limits.banner
        said = b""
        while len(said) < len(BANNER):
            if not self._wait(descriptor, select.POLLIN, deadline - self._clock()):
                raise self._failed(f"did not say that it is ready within {self._limits.banner:g} s")
            some = os.read(descriptor, len(BANNER) - len(said))
            if not some:
                raise self._failed("ended before it was ready")
            said += some
        if said != BANNER:
            raise self._failed(f"began with {said!r}, which is no receiver's banner")

    def hold(self) -> None:
        """Wait for the domain, which xl makes once the stream's headers are written, and keep it paused. Raises
        HypervisorError.
        """
        # No event tells of the domain before it is introduced to xenstored, which libxl does last. A domain without a
        # name does not count: libxl gives it up for another one if its domid was in use lately.
        made = self._look_for(lambda: [found for found in self._incoming() if found.name], self._limits.domain)
        if not made:
            raise self._failed(f"made no domain within {self._limits.domain:g} s")
        self._domains.pause(made[0].domid)
        self.domid = made[0].domid

    def _incoming(self) -> list[DomainEntry]:
        """Return the guest's domains that xl has made and not finished, be it this xl or an earlier one. Some have no
        name yet, because xl names a domain a moment after it has made it.
        """
        return [
            found
            for found in self._domains.all_of(self.uuid)
            if found.paused and (not found.name or found.name.endswith(INCOMING))
        ]

    def _refuse_others(self) -> None:
        """Raise HypervisorError if this host has a domain with the guest's UUID that hold() has not paused."""
        for found in self._domains.all_of(self.uuid):
            if found.domid != self.domid:
                raise HypervisorError(lives_here(found, self.uuid))

    # ------------------------------------------------------------ feed

    def feed(self, data: BytesLike) -> None:
        """Write a part of an epoch to xl, without the seal that ends the epoch, and return once all of it is in the
        pipe. Raises HypervisorError if xl has died, or has read nothing for as long as `stall`.
        """
        owed, self._owed = self._owed, b""
        self._write(memoryview(owed))
        self._write(memoryview(data).cast("B"))

    def seal(self, ending: BytesLike, context: BytesLike = b"") -> None:
        """End the epoch, all of which was fed, by the records from CHECKPOINT to CHECKPOINT_END (`ending`). If xl's
        input ends from here on, xl finishes the domain as of this epoch. `context`: the epoch's tail records, by which
        wait_applied() learns that xl has applied the epoch. Raises HypervisorError.
        """
        assert self.domid is not None, "an epoch that counts, and nothing that holds the guest"
        self.feed(b"")
        self._await_empty()
        probe = _probe(context)
        try:
            write_whole(self._pipe, b"".join((ending, probe[:8])))
        except BrokenPipeError:
            raise self._failed("closed its pipe") from None
        self._owed = probe[8:]

    @property
    def unread(self) -> int:
        """Bytes in the pipe that xl has not read. 0 after seal(): xl has applied the epoch."""
        unread = bytearray(4)
        fcntl.ioctl(self._pipe, termios.FIONREAD, unread)
        return int.from_bytes(unread, "little")

    def wait_applied(self, limit: float) -> None:
        """Wait until xl has applied the epoch that was sealed last, `limit` seconds at most. Raises HypervisorError."""
        if not self._look_for(lambda: not self.unread, limit):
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
                self._await_room()
            except BrokenPipeError:
                raise self._failed("closed its pipe") from None

    def _await_room(self) -> None:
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

    def _look_for(self, look: Callable[[], T], limit: float) -> T:
        """Call `look` until it finds something or `limit` seconds are over, and return its last result. The last look
        comes after the limit, because this process may have been stopped while xl did its work.
        """
        deadline = self._clock() + limit
        while True:
            last = self._clock() > deadline
            if (found := look()) or last:
                return found
            self._wait(None, 0, POLL)

    def _check(self) -> None:
        """Raise HypervisorError if xl has died."""
        self._wait(None, 0, 0)

    def _wait(self, descriptor: int | None, events: int, timeout: float | None) -> bool:
        """Return whether `descriptor` is ready for `events` within `timeout` seconds. Raises HypervisorError if xl has
        died, InterruptedFeedError if the caller wants this receiver to end.
        """
        poll = select.poll()
        poll.register(self._exited, select.POLLIN)
        if self._interrupt is not None:
            poll.register(self._interrupt, select.POLLIN)
        if descriptor is not None:
            poll.register(descriptor, events)
        ready = dict(poll.poll(None if timeout is None else max(0.0, timeout) * 1000))
        if self._interrupt in ready:
            raise InterruptedFeedError("given up")
        if self._exited in ready:
            assert self._process is not None, "it has a pidfd"
            code = self._process.wait()
            raise self._failed(f"was killed by signal {-code}" if code < 0 else f"ended with code {code}")
        return descriptor in ready

    # ------------------------------------------------------------ end

    def finish(self) -> int:
        """Close xl's input, so that xl finishes the domain as of the last epoch that seal() has ended. Return the
        domid. The domain stays paused until release(). Raises HypervisorError; call abort() then.
        """
        assert self._process is not None, "started"
        assert self.domid is not None, "held"
        self._check()
        self._refuse_others()
        self._close_pipe(self._process)
        try:
            code = self._process.wait(self._limits.exit)
        except subprocess.TimeoutExpired:
            raise self._failed(f"did not finish the domain within {self._limits.exit:g} s") from None
        if code:
            raise self._failed(f"ended with code {code} instead of finishing the domain")
        found = self._held()
        if found is None:
            raise self._failed(f"has ended well, but domain {self.domid} is not here")
        if not found.paused:
            log.warning("domain %d runs already: somebody has unpaused it", found.domid)
        if found.name.endswith(INCOMING):
            log.warning(
                "domain %d keeps the name %s, for xl could not change it; `xl rename` does", found.domid, found.name
            )
        self._let_go(self._process)
        return found.domid

    def _held(self) -> DomainEntry | None:
        """Return the domain that hold() has paused. None: it is not here any more."""
        here = self._domains.all_of(self.uuid)
        return next((found for found in here if found.domid == self.domid), None)

    def shrink(self, gone: Iterable[Sequence[int]], left: int) -> None:
        """Take away the memory that the guest had given up. Call this between finish() and release().

        `gone`: pfns, some at a time, that the guest has given up since they were sent. Xl still has memory for them,
        and as long as it does, the guest cannot grow again. `left`: how many pages the guest has. Xl sets the balloon's
        target by the configuration, which is older, and a guest that was made smaller since would take all that memory
        again.
        """
        assert self.domid is not None, "held"
        try:
            self._domains.lower_target(self.domid, left)
            for pfns in gone:
                self._domains.drop_pages(self.domid, pfns)
        except HypervisorError as error:
            log.warning("domain %d has memory that the guest had given up, or takes it again: %s", self.domid, error)

    def release(self) -> None:
        """Let the guest run, by taking back the pause of hold(). It stays still if somebody else has paused it, too.
        Raises HypervisorError.
        """
        assert self.domid is not None, "held"
        self._refuse_others()
        try:
            self._domains.unpause(self.domid)
        except HypervisorError:
            # Xen refuses to unpause a domain that runs, because somebody has unpaused it already.
            found = self._held()
            if found is None or found.paused:
                raise

    def abort(self) -> None:
        """Kill xl and its helper, and destroy the domain. Tries that once, within the limits `kill` and `destroy`, and
        does nothing when called again. Raises HypervisorError if xl or the domain is still there.
        """
        process, self._process = self._process, None
        if process is None:
            return
        if process.poll() is None or self._pipe >= 0:
            with contextlib.suppress(ProcessLookupError):
                # Xl may be dead and its helper alive: the group exists as long as either does.
                os.killpg(process.pid, signal.SIGKILL)
        dead = True
        try:
            process.wait(self._limits.kill)
        except subprocess.TimeoutExpired:
            dead = False
        self._close_pipe(process)
        self._let_go(process)
        # An xl that was killed before hold() may have made a domain. No other domain is destroyed, because it may be
        # the guest: somebody may have started it by hand, or be migrating it here.
        held, left = self._held(), [] if self.domid is not None else self._incoming()
        self.domid = None
        for found in [held] if held else left:
            self._domains.destroy(found.domid, self._limits.destroy)
        if not dead:
            raise HypervisorError(hangs(process.pid, self._limits))

    def _close_pipe(self, process: subprocess.Popen[bytes]) -> None:
        if self._pipe >= 0:
            assert process.stdin is not None, "it has a pipe"
            process.stdin.close()
            self._pipe = -1

    def _let_go(self, process: subprocess.Popen[bytes]) -> None:
        """Close our ends of the pipes to an xl that has ended. (The process that xl leaves to look after the guest has
        closed our end of its stderr.)
        """
        if self._listener is not None:
            self._listener.join(LAST_WORDS)  # the thread closes the stderr, even if a helper keeps that open for longer
            self._listener = None
        if process.stdout is not None:
            process.stdout.close()
        if self._exited >= 0:
            os.close(self._exited)
            self._exited = -1

    # ------------------------------------------------------------ what it says

    def _listen(self, stderr: IO[bytes]) -> None:
        """Pass each line of xl's stderr to _said(), until the stderr ends. Runs on a thread."""
        rest = b""
        with stderr:
            while some := os.read(stderr.fileno(), 4096):
                *lines, rest = (rest + some).split(b"\n")
                for line in lines:
                    self._said(line)
                if len(rest) > LINE_MAX:
                    self._said(rest)
                    rest = b""
        if rest:
            self._said(rest)

    def _said(self, line: bytes) -> None:
        """Log a line of xl's, and keep it for the message of _failed(). Drops what xl says of every epoch."""
        text = line[:LINE_MAX].decode(errors="replace").strip()
        if text and not text.endswith(EVERY_EPOCH):
            self._lines.append(text)
            log.info("%s: xl: %s", self.uuid, text)

    def _hangs(self) -> HypervisorError:
        return self._failed(f"hangs: it has read nothing for {self._limits.stall:g} s")

    def _failed(self, what: str) -> HypervisorError:
        """Make the error that says what xl did (`what`, a predicate) and what it said last."""
        if self._listener is not None and self._process is not None and self._process.poll() is not None:
            self._listener.join(LAST_WORDS)
        said = "; it said: " + " | ".join(self._lines) if self._lines else ""
        return HypervisorError(f"xl, which was to take in {self.uuid}, {what}{said}")


def lives_here(found: DomainEntry, uuid: str) -> str:
    """Return the message that somebody else's domain with the guest's UUID is on this host."""
    return (
        f"domain {found.domid} ({found.name}) with UUID {uuid} lives here, and two of them cannot: "
        f"if it is not needed, `xl destroy {found.domid}`"
    )


def hangs(pid: int, limits: XlTimeouts) -> str:
    """Return the message that an xl was killed and is still there."""
    return (
        f"xl (pid {pid}) is not dead {limits.kill:g} s after SIGKILL: it hangs in the kernel, and this host may have "
        "to be started anew"
    )


def _probe(tail: BytesLike) -> bytes:
    """Return a record that may begin any epoch and changes nothing. Its header, written behind a seal, stays in the
    pipe until xl has applied the epoch.

    The record is the epoch's own X86_TSC_INFO once more. Every epoch of every kind of guest has one, and that of the
    next epoch replaces it.
    """
    for kind, body in split_records(tail):
        if kind == RecordType.X86_TSC_INFO:
            return record(kind, body)
    return b""
