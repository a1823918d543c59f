"""The result of one engine, and what follows from it for the process and for the ownership record. Pure."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from checkpointd.ha.owner.arbiter import FailedOver, LaterTerm, SwitchedOver
from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.base import EndReason
from checkpointd.util.problem import Problem


class NextAction(Enum):
    """What the process does after an engine has stopped. All actions but LEAVE and EXIT start another engine."""

    LEAVE = auto()  # exit without the toolstack's shutdown actions, because nothing may be started here
    EXIT = auto()
    RESIZE = auto()  # grow the guest's disks
    REATTACH = auto()  # protect the same domain with its new devices
    NEW_TERM = auto()  # protect the same domain in a later term
    AWAIT_REBOOT = auto()  # wait for the guest's next domain


class FailedYield(NamedTuple):
    """The cause and time of the last failed switchover or yield, and the backoff before the next yield."""

    cause: Problem
    at_ns: int
    backoff_ns: int  # until the next yield


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """Why and how an engine has stopped."""

    exit_code: int
    reason: Problem
    guest: EndReason | None = None  # why the guest has ended; None: it still exists. Set by the driver
    decision: LaterTerm | FailedOver | SwitchedOver | None = None  # what has ended the term; None: it continues
    replicated: bool = False  # a replica may still exist
    pause_ns: int | None = None  # how long a switchover has stopped the guest; None: not known
    _: KW_ONLY
    yielded: bool = False  # the switchover took no last checkpoint, so this host's volumes may have later writes
    sent_end: bool = False  # the standby may have received END with all writes, and then stays up to date
    detached: bool = False  # the cluster's agent has ended the engine, and does all that follows
    resize: bool = False  # the engine was stopped in order to grow the guest's disks
    devices_changed: bool = False  # the engine was aborted because a device was attached or detached
    split_brain: Problem | None = None  # as described by the secondary
    failed_yield: FailedYield | None = None  # for the engine of a later term, which continues the backoff

    @property
    def keeps_backoff(self) -> bool:
        """Whether the backoff after --max-output-delay applies to the next engine. An operator's stop ends it."""
        return self.detached or self.resize or self.decision is not None or self.exit_code > 1

    def next_action(self, *, stop_requested: bool) -> NextAction:
        if isinstance(self.decision, FailedOver | SwitchedOver) or self.detached:
            return NextAction.LEAVE
        if isinstance(self.decision, LaterTerm):
            return NextAction.NEW_TERM
        guest_exists = self.guest is None and self.reason.code != "host-lost"
        # With a guest, exit code 1 only means that INVALIDATE got no reply.
        if self.resize and guest_exists and self.exit_code <= 1 and not stop_requested:
            return NextAction.RESIZE
        if self.devices_changed and guest_exists and not stop_requested:
            return NextAction.REATTACH
        return NextAction.AWAIT_REBOOT if self.guest is EndReason.REBOOT else NextAction.EXIT

    def is_deliberate(self, *, stop_requested: bool) -> bool:
        """Return whether the primary exits on purpose: the operator has stopped it (`stop_requested`), or the guest was
        powered off, destroyed or moved.
        """
        by_operator = stop_requested or self.guest in (EndReason.POWEROFF, EndReason.DESTROYED, EndReason.MOVED)
        return by_operator and self.next_action(stop_requested=stop_requested) is NextAction.EXIT

    @property
    def unprotected(self) -> Problem | None:
        """The reason with which the next engine starts in the state `unprotected`. None: it starts in `connecting`."""
        return self.reason if isinstance(self.decision, LaterTerm) and not self.replicated else None

    def apply_to(self, record: Ownership) -> Ownership:
        """Return the guest's ownership record, updated with this result."""
        record = replace(record, conflict=self.split_brain or record.conflict, crashed=self.guest is EndReason.CRASH)
        match self.decision:
            case SwitchedOver() if not self.yielded:  # the secondary has every write
                return replace(record.superseded(), unbuffered=False)
            case SwitchedOver() | FailedOver():
                return record.superseded()
            case LaterTerm(term):
                return record.in_term(term) if self.replicated else record.standalone(term, inherit=True)
        may_take_over = self.replicated or (self.sent_end and record.standby_may_boot)
        return record if may_take_over else replace(record, replicated=False)
