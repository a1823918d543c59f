"""The primary's arbiter for a guest of a pair: it decides when to fence the secondary, and when a term ends. Pure."""

from __future__ import annotations

from typing import Final

from checkpointd.ha.owner.arbiter import FailedOver, HandedBack, LaterTerm, OwnerReport, SwitchedOver
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP, Ownership, PeerAddress
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError

STALL_NS: Final = 1_500_000_000  # an engine without a tick for this long was stopped, or its host was overloaded
STALL_COUNTED_NS: Final = 500_000_000  # of each repeated stall; two ticks of an engine without load
RETRY_NS: Final = 1_000_000_000  # between two attempts to fence, because a power switch accepts few sessions
# Reconnecting must fail for this long before a fence. Only the old connection may be dead, for example if a firewall
# has dropped its state. A running secondary then replies on a new one within a few round trips.
RECONNECT_NS: Final = 1_000_000_000


class PairOwnerArbiter:
    """Decides in a pair's primary which host continues the guest, on the proof of a fence or the secondary's reply."""

    can_drop_standby = False

    def __init__(self, fence_delay_ns: int | None = None) -> None:
        """`fence_delay_ns`: how long after its last message the secondary is fenced; None: never. Like Pacemaker's
        pcmk_delay_base, the delay lets the secondary fence first if only the link fails.
        """
        self._fence_delay_ns = fence_delay_ns
        self._fencing = False
        self._next_attempt_ns = 0
        self._tick_ns: int | None = None
        self._running_since_ns = 0  # stalls move it forward
        self._stalled_ns = -1  # the tick that has ended the last stall

    def set_fence_delay(self, fence_delay_ns: int | None) -> None:
        if fence_delay_ns != self._fence_delay_ns:
            self._fence_delay_ns, self._tick_ns = fence_delay_ns, None

    def standby(self, record: Ownership, name: str, *, unsafe: bool) -> PeerAddress | None:
        return None

    def has_ended(self, record: Ownership) -> bool:
        # A later term does not count: an outdated engine must reach its secondary, whose refusal pauses the guest.
        return record.arbiter is not ArbiterKind.PAIR

    def must_fence(self, report: OwnerReport, now: int) -> bool:
        if not self._tick(now, report.last_contact_ns):
            return False
        if self._fence_delay_ns is None or self._fencing or not report.blocked or report.lost_ns is None:
            return False
        delay_ends_ns = max(report.last_contact_ns, self._running_since_ns) + self._fence_delay_ns
        if now < max(delay_ends_ns, report.lost_ns + RECONNECT_NS, self._next_attempt_ns):
            return False
        self._fencing, self._next_attempt_ns = True, now + RETRY_NS
        return True

    def _tick(self, now: int, last_contact_ns: int) -> bool:
        """Return whether a fence may start at this timer tick, and extend the fence delay if this process has stalled.

        A stall is a gap of over STALL_NS between ticks. The result is False only after a stall that follows a normal
        tick, because the secondary's messages may still be unread. Only the first stall since the last contact restarts
        the entire delay, or an overloaded host would never fence.
        """
        previous, self._tick_ns = self._tick_ns, now
        if previous is None:
            self._running_since_ns = now
        elif now - previous > STALL_NS:
            last_stall, self._stalled_ns = self._stalled_ns, now
            credited_ns = self._running_since_ns + now - previous - STALL_COUNTED_NS
            self._running_since_ns = credited_ns if last_stall > last_contact_ns else now
            return last_stall == previous
        return True

    def on_fence_done(self, term: int, *, fenced: bool) -> LaterTerm | None:
        self._fencing = False
        return LaterTerm(term + OVERRIDE_TERM_STEP) if fenced else None

    def on_refused(self, term: int, code: str, peer_term: int) -> LaterTerm | FailedOver | None:
        if code == "returned":
            return LaterTerm(peer_term + 1)
        # Unless the secondary's term is later, this may be the only running copy.
        return FailedOver() if code in ("active", "term") and peer_term > term else None

    def on_handover_reply(self, *, started: bool) -> SwitchedOver | HandedBack | None:
        return SwitchedOver() if started else HandedBack()

    def check_detach(self, name: str) -> None:
        # The secondary would fence this host.
        raise OwnershipError(f"{name} is not in a cluster. Stop its primary with SIGTERM instead.")

    def handles_crash(self) -> bool:
        return True

    def completes_reboot(self, *, stopping: bool) -> bool:
        return True  # no other process would
