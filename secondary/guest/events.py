"""The events that a guest's driver handles: its state machine's, its components', and the results of its jobs."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.secondary.disk.flusher import DisksSynced
from checkpointd.secondary.disk.monitor import VolumesVerified
from checkpointd.secondary.disk.quiesce import Quiesced
from checkpointd.secondary.guest.colo_driver import ColoEvent
from checkpointd.secondary.guest.failover_driver import WritePrepared
from checkpointd.secondary.guest.monitor import MonitorEvent
from checkpointd.secondary.guest.receiver import ReceiverEvent
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.replica.digests import DigestsComputed
from checkpointd.util.jobs import JobQueue
from checkpointd.wire import messages

if TYPE_CHECKING:
    pass


@dataclass(frozen=True, slots=True)
class ReplyReady:
    """A job has computed a message for the primary of `session`."""

    session: int
    message: messages.ContentRequest | messages.RegionsReply | messages.HolesReply


@dataclass(frozen=True, slots=True)
class ConflictStored:
    """A split brain has been stored in the ownership record, so `refusal` may now be sent to the primary. It is sent
    only now, so that `status` already shows the split brain when the refused engine exits.
    """

    refusal: ev.SendRefused


@dataclass(frozen=True, slots=True, kw_only=True)
class PollDone:
    running: bool | None  # see LocalDomains.runs_promoted()
    crashed: bool


@dataclass(frozen=True, slots=True)
class JobsDone:
    """One of a guest's threads has completed the jobs that were queued on it, for GuestDriver.await_jobs(). The driver
    next waits for the `remaining` threads in turn, and then completes the future `closed`.
    """

    closed: Future[bool]
    remaining: Sequence[JobQueue[JobsDone]]


GuestEvent = (
    ev.SecondaryEvent
    | ReceiverEvent
    | ColoEvent
    | MonitorEvent
    | DisksSynced
    | VolumesVerified
    | Quiesced
    | DigestsComputed
    | ReplyReady
    | WritePrepared
    | ConflictStored
    | PollDone
    | JobsDone
)
