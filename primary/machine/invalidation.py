"""The requests that end a replica, until the secondary confirms them. Pure; times are nanoseconds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.primary.machine import events as e
    from checkpointd.primary.machine.exit_status import ExitStatus


@dataclass(slots=True)
class PendingInvalidation:
    """An unconfirmed INVALIDATE, after which buffering ends and a new session starts."""

    request: e.SendInvalidate
    next_reason: Problem  # the reason of the state `connecting` that follows
    began_ns: int = 0  # when it was requested, or the secondary has reconnected
    sent_ns: int = 0  # when the request was last sent


@dataclass(slots=True)
class PendingShutdown:
    """An unconfirmed final message (INVALIDATE or END), after which the engine exits."""

    request: e.SendInvalidate | e.SendEnd
    status: ExitStatus  # if the secondary confirms
    deadline: int  # when the engine exits without a confirmation
    sent_ns: int = 0  # when the request was last sent
    withheld: bool = False  # the request is INVALIDATE, and the guest was not alive at the last probe
