"""The result of one engine, and what follows from it for the process and for the ownership record. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto

from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.base import EndReason
from checkpointd.util.problem import Problem


class NextAction(Enum):
    """What the process does after an engine has stopped. All actions but EXIT start another engine."""

    EXIT = auto()
    RESIZE = auto()  # grow the guest's disks
    NEW_TERM = auto()  # protect the same domain in `later_term`
    AWAIT_REBOOT = auto()  # wait for the guest's next domain


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """Why and how an engine has stopped."""

    exit_code: int
    reason: Problem
    guest: EndReason | None = None  # why the guest has ended; None: it still exists. Set by the driver
    later_term: int | None = None  # the term in which another engine is to protect the guest
    replicated: bool = False  # a replica may still exist
    failed_over: bool = False  # the guest runs on the secondary, and stays paused here
    switched_over: bool = False  # the secondary has started the guest after a handover, so its domain here is obsolete
    pause_ns: int | None = None  # how long that switchover has stopped the guest; None: not known
    detached: bool = False  # the cluster's agent has ended the engine, and does all that follows
    resize: bool = False  # the engine was stopped in order to grow the guest's disks
    split_brain: Problem | None = None  # as described by the secondary

    def next_action(self, *, stop_requested: bool) -> NextAction:
        if self.failed_over or self.switched_over or self.detached:
            return NextAction.EXIT
        if self.later_term is not None:
            return NextAction.NEW_TERM
        # Exit code 1 only means that INVALIDATE got no reply.
        if self.resize and self.guest is None and self.exit_code <= 1 and not stop_requested:
            return NextAction.RESIZE
        return NextAction.AWAIT_REBOOT if self.guest is EndReason.REBOOT else NextAction.EXIT

    @property
    def unprotected(self) -> Problem | None:
        """Why the next engine starts in the state `unprotected`. None: it starts in `connecting`."""
        return self.reason if self.later_term is not None and not self.replicated else None

    def apply_to(self, record: Ownership) -> Ownership:
        """Return the guest's ownership record, updated with this result."""
        if self.switched_over:  # the secondary has every write
            return replace(record.superseded(), unbuffered=False)
        if self.failed_over:
            return record.superseded()
        record = replace(record, conflict=self.split_brain or record.conflict)
        if self.replicated:
            return record.in_term(self.later_term or 0)
        if self.later_term is not None:
            return record.standalone(self.later_term, inherit=True)
        return replace(record, replicated=False)
