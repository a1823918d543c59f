"""What people are told of one guest on its standby: its name, its state, since when and why, and where it came from."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any

from checkpointd.daemon import runbook
from checkpointd.daemon.crash_report import EventTrace
from checkpointd.daemon.history import StateChange, utc
from checkpointd.secondary.machine import PROMOTED, SecondaryState

if TYPE_CHECKING:
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.secondary.machine import SecondaryMachine
    from checkpointd.secondary.machine.failure_detector import FailureDetector
    from checkpointd.wire.messages import Hello

log = logging.getLogger(__name__)

# s; the log has the failures of a takeover no more often than this. A fence that fails is tried again each second, for
# days if nobody comes, and its message may differ each time, such as by the time of day.
FAILED_EVERY = 60.0
# States through which a failover goes again and again while it fails.
_TRYING = (SecondaryState.FENCING, SecondaryState.PROMOTING, SecondaryState.FAILED)


class GuestReporter:
    """Keeps what the log and status say of one guest. Its driver writes this, and any thread may read it."""

    def __init__(
        self,
        uuid: str,
        machine: SecondaryMachine,
        name: str = "",
        left: FailoverRecord | None = None,
        last: StateChange | None = None,
    ) -> None:
        """`left`: an activation that an earlier process did not finish. `last`: the guest's last change of state in
        that process.
        """
        self.uuid = uuid
        self.name = name or (last.guest if last else "")
        self.address = left.address if left else ""  # of the last primary
        self.since = time.time()  # s; when the guest came to its state
        self._announced = machine.state  # the state that `since` is about; set by changed()
        self.acked_ns: int | None = None  # when the last epoch was acked, by the driver's clock
        self.trail = EventTrace()
        self._machine = machine
        self._epoch = left.epoch if left else None
        self._activation = ""  # a sentence on how the guest was taken over, as long as it runs here
        self._failed_by = ""  # why the last fence or activation failed, while they are tried again
        self._failed_at: float | None = None  # s, monotonic; when the log got that. None: nothing has failed
        self._last = last  # changed() clears it
        if last is not None and last.state == machine.state is SecondaryState.ACTIVE:
            self._activation, self.since = last.reason, last.time

    @property
    def called(self) -> str:
        """The guest's name and UUID, for the log."""
        return f"{self.name} ({self.uuid})" if self.name else self.uuid

    @property
    def fails(self) -> bool:
        """Whether a failover has failed, and is being tried again."""
        return self._failed_at is not None

    @property
    def reason(self) -> str:
        """Why the guest is in its state, or how it was taken over."""
        return self._activation or self._machine.reason

    def status(self, hello: Hello | None, detector: FailureDetector | None, now: int) -> dict[str, Any]:
        """Return what `checkpointd status` shows of this guest. `hello` and `detector` are the session's, `now` the
        driver's time.
        """
        machine, info = self._machine, hello.info if hello else None
        state = machine.state  # read once: another thread changes it
        over = state in (*PROMOTED, SecondaryState.INVALIDATED)
        idle_ns = detector.idle_for(now) if detector else 0
        idle = f"its primary is heard, and has done nothing for {idle_ns // 1_000_000_000} s" if idle_ns else ""
        return {
            "uuid": self.uuid,
            "domain": self.name or None,
            "domid": info.domid if info else None,
            "state": str(state),
            "since": self.since if self._announced is state else time.time(),
            "reason": self.reason or idle,
            "peer": self.address or None,
            "epoch_age_ns": now - self.acked_ns if self.acked_ns and machine.committed and not over else None,
            "interval_ns": hello.interval_ns if hello and not over else None,
            "term": machine.term,
            "session": f"{machine.session.number:#x}" if machine.session.number else None,
            "acked_epoch": machine.session.acked or None,
            "committed_epoch": machine.committed,
            "uncommitted": len(machine.pending),
            "ram_pages": info.ram_pages if info else None,
            "silent_ns": detector.silent_for(now) if detector else None,
            "stalls": detector.stalls if detector else 0,
        }

    def begin(self, name: str, address: str) -> None:
        """Note the guest's name and the address of its primary, which begins a session."""
        self.name, self.address = name, address

    def changed(self, before: SecondaryState, heard: float | None) -> StateChange:
        """Log that the state has changed from `before`, and return the change. If a takeover fails again and again,
        only the first time is news. `heard`: when the primary was heard last, in s since 1970; None: no session has
        begun.
        """
        state, reason = self._machine.state, self._machine.reason
        again = self._fails_again(state, reason)
        last, self._last = self._last, None
        if last is not None and last.state == state:  # an earlier process has told it
            self.since, again = last.time, True
        elif not again:
            self.since = time.time()
        self._announced = state
        self._activation = ""
        if before is SecondaryState.PROMOTING and state is SecondaryState.ACTIVE:
            self._activation = reason = self._activated(heard)
            log.warning("%s: %s. It is not protected now%s", self.called, reason, runbook.advice(state))
        else:
            level = logging.DEBUG if again else logging.INFO
            why = reason and f": {reason}"
            log.log(level, "%s: %s -> %s%s%s", self.called, before, state, why, runbook.advice(state))
        return StateChange("secondary", self.name, self.uuid, before, state, reason, self.since, news=not again)

    def _fails_again(self, state: SecondaryState, reason: str) -> bool:
        again = state in _TRYING and self._failed_at is not None and reason == self._failed_by
        if state is SecondaryState.FAILED:
            now = time.monotonic()
            again = again or (self._failed_at is not None and now - self._failed_at < FAILED_EVERY)
            self._failed_by = reason
            self._failed_at = self._failed_at if again else now
        elif state not in _TRYING:
            self._failed_by, self._failed_at = "", None
        return again

    def _activated(self, heard: float | None) -> str:
        epoch = self._machine.committed or self._epoch
        last_heard = "" if heard is None else f", which was last heard at {utc(heard)}"
        return (
            f"{self._machine.reason} at {utc(self.since)}, from epoch {epoch} of {self.address or 'its old host'}"
            f"{last_heard}"
        )
