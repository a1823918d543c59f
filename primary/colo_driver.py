"""The driver of the COLO policy: runs the packet feed, requests the secondary VM, and steers the scheduler."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from checkpointd.daemon.status import ColoStatus
from checkpointd.daemon.units import format_duration
from checkpointd.primary.colo import problems
from checkpointd.primary.colo.feed import FeedThread
from checkpointd.primary.colo.pending_output import Releases
from checkpointd.primary.colo.policy import ColoPolicy, colo_obstacle
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.peer import SecondaryLinks, SecondaryPeer
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.messages import ColoReport, ColoRequest

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.devices.net.base import OutputBuffer

log = logging.getLogger(__name__)

REQUEST_INTERVAL_NS: Final = 500_000_000  # between two ColoRequest, whose replies also repair a lost report


@dataclass(frozen=True, slots=True)
class ColoEvent:
    """An entry for the guest's history: the state of COLO has changed from `before` to `state`, for `reason`.

    Both states are in history.COLO_STATES.
    """

    before: str
    state: str
    reason: str
    code: str | None = None


def history_events(before: ColoStatus, after: ColoStatus) -> Iterator[ColoEvent]:
    """Yield the history's events for the changes between two consecutive COLO statuses."""
    if before.vm_lost_ns is None and after.vm_lost_ns is not None:
        text = "The secondary VM has ended after an output ack. The guest's memory is unprotected."
        yield ColoEvent(before.mode, "vm-lost", text, problems.VM_LOST.code)
    if after.mode == "colo" and before.mode != "colo":
        yield ColoEvent(before.mode, "colo", "COLO is in effect.")
    elif after.reason and (before.mode == "colo" or after.fallbacks > before.fallbacks):
        yield ColoEvent(before.mode, "remus", f"Remus is in effect. {after.reason.message}", after.reason.code)
    if before.vm_lost_ns is not None and after.vm_lost_ns is None:
        window = format_duration(round(after.last_vm_lost_ns or 0, -6))
        yield ColoEvent("vm-lost", after.mode, f"A checkpoint has restored protection after {window}.")


class EpochLoop(Protocol):
    """The methods of the engine's driver that ColoDriver calls, on the epoch loop's thread."""

    def handle(self, event: e.PrimaryEvent) -> None:
        """Pass an event to the state machine, and execute its instructions."""

    def record_colo_event(self, event: ColoEvent) -> None:
        """Publish the status, and add the event to the history."""


class ColoDriver:
    """Runs COLO for one engine while its --mode is colo. Only the epoch loop may call it, except status()."""

    def __init__(
        self,
        machine: PrimaryMachine,
        output: OutputBuffer,
        control: ControlLink,
        peer: SecondaryPeer,
        metrics: PrimaryMetrics,
        *,
        links: SecondaryLinks,
        loop: EpochLoop,
        clock: Clock,
    ) -> None:
        """Prepare to run COLO for one engine. This only reads `machine`, and passes events to it through `loop`."""
        self._machine = machine
        self._output = output
        self._control = control
        self._peer = peer
        self._metrics = metrics
        self._links = links
        self._loop = loop
        self._clock = clock
        self._parameters = machine.policy  # as last passed to the COLO policy
        self._policy = ColoPolicy(machine.policy.interval.ns, machine.policy.max_output_delay_ns)
        self._feed: FeedThread | None = None
        self._counted = Releases()  # the feed's totals as last passed to the COLO policy
        self._attempt = 0  # the attempt at COLO for which the feed was started
        self._active = False  # as last reported by ColoChanged
        self._has_left = True  # as last reported by ColoUseChanged
        self._next_request_ns = 0
        self._closed = -1  # the last output epoch that a checkpoint has closed
        self._paused_at: dict[int, int] = {}  # when the pause of each unacked epoch began
        self._in_use = peer.settings.colo  # stays set after a change to Remus until both hosts have left COLO
        self._recorded = self._policy.status(clock())  # at the last change that the history and the log show
        self.deadline: int | None = None  # when to call update() at the latest, in ns

    def status(self) -> ColoStatus | None:
        """Return the state of COLO for `checkpointd status`, or None with --mode remus. Thread-safe."""
        return self._policy.status(self._clock()) if self._in_use else None

    @property
    def forwarding(self) -> bool:
        return self._feed is not None

    # ------------------------------------------------------------ results of the engine's instructions

    def staged(self, epoch: int, event: e.Staged) -> None:
        """Record the checkpoint of `epoch` in the COLO policy, and announce it in the packet feed."""
        now = self._clock()
        self._paused_at[epoch] = now - event.pause_ns
        if (length_ns := self._policy.staged(epoch, now)) is not None:
            self._metrics.colo_checkpoint(length_ns)
        if event.closed is not None:
            self._closed = event.closed
            if self._feed is not None:
                self._feed.checkpoint(epoch, event.closed)

    def released(self, closed: int) -> None:
        """Notify the packet feed's thread that a checkpoint's ack has released the output epochs up to `closed`."""
        if self._feed is not None:
            self._feed.acked(closed)

    def acked(self, epoch: int) -> None:
        now = self._clock()
        self._policy.acked(epoch, now - self._paused_at.get(epoch, now), now)
        self._paused_at = {later: at for later, at in self._paused_at.items() if later > epoch}

    # ------------------------------------------------------------ events

    def on_report(self, report: ColoReport) -> None:
        was_lost, rollbacks = self._policy.vm_lost, self._policy.rollback_count
        trigger = self._policy.reported(report, self._clock())
        if self._policy.rollback_count > rollbacks:
            self._metrics.colo_rollback(report.rollback_ns)
        if self._policy.vm_lost and not was_lost:
            log.error("%s", problems.VM_LOST.message)
            self._metrics.alarm()
            self._record_change()
        if trigger is not None:
            failpoints.point("primary.vm-lost" if trigger is Trigger.VM_LOST else "primary.diverged")
            self._loop.handle(e.CheckpointRequested(trigger))

    def on_output_read(self, waited_ns: int) -> None:
        """Request a checkpoint if the oldest frame in the output buffer, which has waited for `waited_ns`, is late.

        The packet feed's thread normally detects late frames, but not one that is missing from the feed.
        """
        now = self._clock()
        if self._policy.active and now >= self._policy.late_at(now - waited_ns) and not self._machine.in_flight:
            self._loop.handle(e.CheckpointRequested(Trigger.OUTPUT_LATE))

    def update(self) -> None:
        """Start or stop COLO as ColoPolicy decides, and request a checkpoint if output has waited for too long.

        Call this after each event of the epoch loop.
        """
        enabled = self._peer.settings.colo
        if not (enabled or self._in_use):
            return
        now, policy = self._clock(), self._policy
        self._count_releases()
        if self._feed is not None and self._feed.error is not None:
            policy.fail(problems.feed_failed(self._feed.error), now)
        if (parameters := self._machine.policy) is not self._parameters:
            self._parameters = parameters
            policy.reconfigure(parameters.interval.ns, parameters.max_output_delay_ns, now)
        if enabled:
            policy.tick(colo_obstacle(self._machine), now, self._machine.scheduler.share)
        else:
            policy.disable(now)
        self._in_use = enabled or policy.vm_lost or not policy.has_left
        while policy.attempt != self._attempt:  # twice if the feed cannot be opened
            self._restart_feed(now)
        if now >= self._next_request_ns and self._machine.peer_up:
            self._next_request_ns = now + REQUEST_INTERVAL_NS
            self._control.send(ColoRequest(policy.attempt))
        self._record_change()
        if policy.active != self._active:
            failpoints.point("primary.colo-started" if policy.active else "primary.colo-stopped")
            self._active = policy.active
            self._loop.handle(e.ColoChanged(policy.active))
        if policy.has_left != self._has_left:
            self._has_left = policy.has_left
            self._loop.handle(e.ColoUseChanged(in_use=not policy.has_left))
        self._check_oldest_frame(now)

    def close(self) -> None:
        """Stop the packet feed. Idempotent."""
        if self._feed is not None:
            self._feed.close()
            self._count_releases()
            self._feed = None
            with suppress(CheckpointdError):  # the guest's host may be gone, and its feed with it
                self._output.close_feed()

    def _check_oldest_frame(self, now: int) -> None:
        """In COLO, request a checkpoint if the oldest buffered packet has waited too long for an output ack. Set
        `deadline` to the time of the next such check.
        """
        self.deadline = None
        if self._feed is None or not self._policy.active:
            return
        self.deadline, oldest = now + self._parameters.interval.ns, self._feed.oldest
        if oldest is None or oldest.output_epoch <= self._closed:
            return
        if now < (late_at := self._policy.late_at(oldest.since)):
            self.deadline = min(self.deadline, late_at)
        else:
            self._loop.handle(e.CheckpointRequested(Trigger.OUTPUT_LATE))

    def _restart_feed(self, now: int) -> None:
        self.close()
        self._attempt, self._next_request_ns = self._policy.attempt, now
        if not self._attempt:
            return
        try:
            records = self._output.open_feed()
        except (CheckpointdError, OSError) as error:
            self._policy.fail(problems.feed_failed(str(error)), now)
            return
        connect = partial(self._links.feed, self._control, self._peer.session)
        self._feed = FeedThread(records, connect, self._output.release_frames, self._clock)
        self._counted = Releases()

    def _count_releases(self) -> None:
        if self._feed is not None and (totals := self._feed.releases) is not self._counted:
            self._policy.released(totals.since(self._counted))
            self._counted = totals

    def _record_change(self) -> None:
        before, policy = self._recorded, self._policy
        shown = before.reason, before.fallbacks, before.vm_lost_ns is not None
        if (policy.reason, policy.fallbacks, policy.vm_lost) == shown:
            return
        self._recorded = status = policy.status(self._clock())
        for event in history_events(before, status):
            self._loop.record_colo_event(event)
        if status.fallbacks > before.fallbacks:
            retry = format_duration(round(status.retry_in_ns or 0, -9))
            log.warning("Protection continues in Remus mode, and COLO is retried in %s. %s", retry, status.reason)
        elif status.reason != before.reason:
            log.info("The mode in effect is %s. %s", status.mode, status.reason or "The secondary VM is running.")
