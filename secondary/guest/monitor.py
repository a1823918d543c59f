"""Tries, while the primary is heard, whether a failover would succeed."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.background import BackgroundCall

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.guest.fencer import Fencer
    from checkpointd.secondary.guest.jobs import JobThread
    from checkpointd.secondary.replica.worker import ReplicaWorker
    from checkpointd.util.domain import DomainInfo

log = logging.getLogger(__name__)

# ns; so often a standby tries what a failover needs. Otherwise a fence command that was removed, or a full disk, would
# be noticed only in the failover.
CHECK_INTERVAL_NS: Final = 60_000_000_000
# ns; a look that takes longer is reported. This is more than all its limits together (30 s for a fence check, as much
# until its turn comes, 20 s for xl), so a file system does not answer, or many slow checks come first.
CHECK_HUNG_NS: Final = 90_000_000_000
LAST: Final = 2.0  # s; close() waits for a look no longer than this. One that hangs is left alone
NOT_YET: Final = "what a failover needs here is still being looked at"


class BackgroundCheck:
    """Calls `look` for one guest, and keeps what it found. Each call has a new thread, because it may hang. There are
    never two at a time.
    """

    def __init__(self, name: str, look: Callable[[], str], seen: Callable[[], None]) -> None:
        """`look` returns why a failover would fail, or "". `seen` is called on the same thread each time that the
        answer is a new one.
        """
        self._call = BackgroundCall(name)
        self._look = look
        self._seen = seen
        self._began_ns = 0
        self._found = NOT_YET

    def begin(self, now_ns: int) -> None:
        """Call `look` in the background, unless a call is under way. Does not wait."""
        if not self._call.running:
            self._began_ns = now_ns
            self._call.start(self._run)

    def trouble(self, now_ns: int) -> str:
        """Return why a failover would fail, as the last look found; "": nothing is missing. A look that hangs is a
        reason, too.
        """
        took_ns = now_ns - self._began_ns
        if self._call.running and took_ns > CHECK_HUNG_NS:
            return (
                f"a look at what a failover needs has not ended for {took_ns // 1_000_000_000} s: a file system here "
                "or --fence-check does not answer, and a failover would hang as well"
            )
        return self._found

    def close(self) -> None:
        self._call.wait(LAST)

    def _run(self) -> None:
        try:
            found = self._look()
        except Exception as error:  # a mistake of ours; guests are protected here, and nothing else is wrong with them
            log.exception("a look at what a failover needs")
            found = f"whether a failover would succeed could not be looked at: {error!r}"
        if found != self._found:
            self._found = found
            self._seen()


class FailoverMonitor:
    """Tries each minute, while the primary is heard, whether one guest's host has all that its failover needs."""

    def __init__(
        self,
        name: str,
        authority: Fencer,
        worker: ReplicaWorker,
        *,
        authority_jobs: JobThread,
        post: Callable[[Callable[[], None]], None],
        clock: Callable[[], int],
        tell: Callable[[str], None],
    ) -> None:
        """`post` makes a call on the acceptor's thread, where all of this class runs except _look(). `tell` is called
        with what is missing, and with "" once nothing is.
        """
        self.no_fence = ""  # why a failover could not begin, as Authority says; "": nothing is known
        self.due_ns: int | None = None  # when the next look is due; None: one is under way, or no session has begun
        self._authority = authority
        self._worker = worker
        self._authority_jobs = authority_jobs
        self._clock = clock
        self._tell = tell
        self._lookout = BackgroundCheck(name, self._look, lambda: post(lambda: tell(self._lookout.trouble(clock()))))
        self._info: DomainInfo | None = None

    def begin(self, info: DomainInfo, address: str) -> None:
        """Make the fence for a session that begins. `address`: where its primary is."""
        self._info = info
        self._authority_jobs.do(lambda: self._authority.begin(info, address), self._made)

    def look(self, now_ns: int) -> bool:
        """Begin a look if one is due. Return whether one was."""
        if self.due_ns is None or now_ns < self.due_ns:
            return False
        self.due_ns = None
        self._authority_jobs.do(self._authority.trouble, self._seen)
        self._lookout.begin(now_ns)
        return True

    def hurry(self) -> None:
        """Make the next look due at once, unless one is under way. A fence may have cut the last look short."""
        if self.due_ns is not None:
            self.due_ns = self._clock()

    def trouble(self) -> str:
        """Return why a failover would fail now; "": nothing is known."""
        return self.no_fence or self._lookout.trouble(self._clock()) or self._worker.trouble()

    def close(self) -> None:
        self._lookout.close()

    def _made(self, why: str) -> None:
        self.no_fence = ""  # it was about the session before
        self._seen(why)
        self.hurry()  # a new session does not wait a minute for its first look

    def _seen(self, why: str) -> None:
        self.due_ns = self._clock() + CHECK_INTERVAL_NS
        if why and why != self.no_fence:
            self._tell(why)
        self.no_fence = why

    def _look(self) -> str:
        """Try the fence, and what else a failover needs on this host. Returns what would fail, or "". Lookout calls
        this on a thread of its own, because it may hang.
        """
        assert self._info is not None, "a session has begun"
        found = (self._authority.check_fence(), self._worker.look(self._info))
        return "; ".join(text for text in found if text)
