"""Executes the requests of the control socket that change a guest (ha/requests.py).

The control thread queues each request as an event, and waits for the reply of the server thread.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from typing import Any, assert_never

from checkpointd.daemon.dispatch import Handlers
from checkpointd.daemon.drill import DrillSettings
from checkpointd.daemon.states import CLAIMS, SecondaryState
from checkpointd.ha import permits, requests
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.term import TermRecord
from checkpointd.secondary.disk import quiesce
from checkpointd.secondary.drill.driver import DrillDriver
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.guest.event_queue import EventQueue
from checkpointd.secondary.guest.host import Host
from checkpointd.secondary.guests import GuestTable
from checkpointd.secondary.learners import Learners
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.domain_info import ArbiterKind, HostIdentity
from checkpointd.util.errors import (
    CheckpointdError,
    DaemonError,
    DrillAbortedError,
    OwnershipError,
    StateError,
    VolumeError,
)
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import sentence

EVICT_TIMEOUT = 4.0  # s; closing volumes is quick, and the operator's command times out after 5 s
DROP_TIMEOUT = 1.0  # s that a command waits for a dropped replica's volumes to be closed; it succeeds regardless
COMMAND_TIMEOUT = 3.0  # s for the server thread to run a command; with DROP_TIMEOUT, also less than those 5 s

GuestRequest = (
    requests.Failover
    | requests.Evict
    | requests.Claim
    | requests.Promote
    | requests.CancelPromotion
    | requests.DropReplica
    | requests.Quiesce
    | requests.RenewQuiesce
    | requests.Unquiesce
    | requests.StartDrill
)
# These requests are cancelled at their timeout. The others only end a lease, or are valid for an entire term.
_OperatorRequest = requests.Failover | requests.Evict | requests.Quiesce | requests.StartDrill


@dataclass(frozen=True, slots=True)
class Command:
    """A control socket request in the event queue. If it starts jobs that the caller should wait for, the result of
    `reply` is their Future.
    """

    request: GuestRequest
    reply: Future[Any] = field(default_factory=Future)
    stored: bool = False  # the record thread has written what the request changes in the record


class CommandHandler:
    """Handles the control socket's requests for guests, by passing them to the server thread. The public methods are
    for the control thread. They block, and raise DaemonError after COMMAND_TIMEOUT seconds.
    """

    def __init__(self, host: Host, guests: GuestTable, drills: DrillDriver, learners: Learners) -> None:
        self.busy = False  # the control thread waits for the server thread, which must not exit meanwhile
        self._records = host.records
        self._run_dir = host.options.run_dir
        self._retentions = host.retentions
        self._guests = guests
        self._drills = drills
        self._learners = learners
        self._events = EventQueue[Command](host.server, self._on_command)

    def handlers(self) -> Handlers:
        """Return the control socket's handlers by request type. An internal error in one raises its guest's alarm."""

        def reported(handler: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(handler)
            def run(guest: str, **arguments: Any) -> Any:
                try:
                    return handler(guest, **arguments)
                except Exception as error:
                    if not isinstance(error, CheckpointdError) and guest in self._guests.drivers:
                        self._guests.report_error(guest, error)
                    raise

            return run

        handlers: Handlers = {
            requests.Failover: self.failover,
            requests.Evict: self.evict,
            requests.Claim: self.claim,
            requests.Promote: self.promote,
            requests.CancelPromotion: self.cancel_promotion,
            requests.DropReplica: self.drop_replica,
            requests.FreeRetainedMemory: self.free_retained_memory,
            requests.Quiesce: self.quiesce,
            requests.RenewQuiesce: self.renew_quiesce,
            requests.Unquiesce: self.unquiesce,
            requests.StartDrill: self.start_drill,
        }
        return {requests.PollDrill: self._drills.poll, **{kind: reported(each) for kind, each in handlers.items()}}

    def failover(self, guest: str) -> None:
        """Promote `guest`, a UUID, without a fence, because an operator confirms that the primary is down. Raises
        CheckpointdError.
        """
        self._run(requests.Failover(guest))

    def evict(self, guest: str, reason: str, replica: bool) -> None:
        """Close the volumes of `guest`, a UUID, and free its memory, for `failover --force` and `discard`. Raises
        OwnershipError if they stay in use, as they do for a complete replica unless `replica` permits its loss.
        """
        with suppress(DaemonError):
            if self._drop(requests.Evict(guest, reason, replica), EVICT_TIMEOUT):
                self.free_retained_memory(guest)
                return
        driver = self._guests.drivers.get(guest)
        label, state = (driver.label, driver.state) if driver else (guest, SecondaryState.QUARANTINED)
        raise OwnershipError(
            f"The secondary still uses its copy of {label} (state {state}). Ownership is unchanged. Stop the guest's "
            "primary, check `checkpointd status`, and retry. If this host's storage hangs, repair that first."
        )

    def claim(self, guest: str, term: int) -> None:
        """Begin to claim `guest`, a UUID, whose primary is lost in `term`. The state is `claimed` once the claim is
        stored. Idempotent. Raises OwnershipError if this host has no such replica to claim.
        """
        self._run(requests.Claim(guest, term))

    def promote(self, guest: str, record: TermRecord) -> None:
        """Adopt `record`, which shows that this host's claim has won, and begin to start `guest`, a UUID."""
        self._run(requests.Promote(guest, record))

    def cancel_promotion(self, guest: str) -> None:
        """Make sure that `guest` is never started from its replica, and withdraw its permit. Idempotent. Raises
        OwnershipError if it may have run here, and StateError.
        """
        self._drop(requests.CancelPromotion(guest), DROP_TIMEOUT)

    def drop_replica(self, guest: str, arbiter: ArbiterKind, term: int) -> None:
        """Drop a replica of `guest` from before `term`. Raises OwnershipError if the guest's ownership record has the
        same `arbiter` and is still at an earlier term: this host may have won `term`, and then needs the replica.
        """
        record = self._records.load(guest)
        if not record.is_past(arbiter, term - 1):
            raise OwnershipError(
                f"The replica of {record.display_name} is not dropped, because this host has not adopted term {term}. "
                "Check `checkpointd status`."
            )
        if guest in self._guests.drivers:
            self._drop(requests.DropReplica(guest, arbiter, term), DROP_TIMEOUT)

    def free_retained_memory(self, guest: str) -> None:
        """Free the retained memory of `guest`, a UUID, and wait for that for at most DROP_TIMEOUT seconds."""
        self._retentions.free([guest], DROP_TIMEOUT)

    def quiesce(self, guest: str, timeout_ns: int) -> dict[str, Any]:
        """Keep the volumes of `guest`, a UUID, at one epoch for at most `timeout_ns`. Return the `token` for
        unquiesce(), and the `epoch` and `time` of the data. Raises StateError and UsageError.
        """
        quiesced: Future[dict[str, Any]] = self._run(requests.Quiesce(guest, timeout_ns))
        try:
            return quiesced.result(quiesce.START_TIMEOUT)
        except TimeoutError:
            quiesced.cancel()
            raise quiesce.timed_out() from None

    def renew_quiesce(self, guest: str, token: str) -> None:
        """Keep the quiesce that `token` identifies from expiring for another LEASE_NS. Does nothing if it has ended."""
        self._run(requests.RenewQuiesce(guest, token))

    def unquiesce(self, guest: str, token: str) -> None:
        """End the quiesce that `token` identifies, so that the volumes advance. See VolumeQuiescer.unquiesce()."""
        self._run(requests.Unquiesce(guest, token))

    def start_drill(self, guest: str, client: HostIdentity, settings: DrillSettings) -> None:
        """Start a drill of `guest`, a UUID. It lasts at most as long as `client`, the `checkpointd drill` process."""
        self._run(requests.StartDrill(guest, client, settings))

    def _drop(self, request: GuestRequest, timeout: float) -> bool:
        """Run a request that drops a guest's replica. Return whether its volumes are closed within `timeout` s."""
        self.busy = True  # the replica may have been all that delays the exit
        try:
            closed: Future[bool] | bool = self._run(request)
            return closed if isinstance(closed, bool) else closed.result(timeout)
        except TimeoutError:
            return False
        finally:
            self.busy = False

    def _run(self, request: GuestRequest) -> Any:
        self._events.put(command := Command(request))
        try:
            return command.reply.result(COMMAND_TIMEOUT)
        except TimeoutError:
            if isinstance(request, _OperatorRequest) and command.reply.cancel():
                raise DaemonError("The secondary is overloaded or exiting. Nothing was changed. Retry.") from None
            raise DaemonError(
                "The secondary is overloaded or exiting, and may still execute the command. Check `checkpointd "
                "status`, and retry."
            ) from None

    # ------------------------------------------------------------ on the server thread

    def _on_command(self, command: Command | Exception) -> None:
        assert isinstance(command, Command), "_store() passes its errors to the control thread"
        request = command.request
        if isinstance(request, _OperatorRequest) and not command.reply.set_running_or_notify_cancel():
            return  # its command has reported a failure
        with self._guests.isolating(request.guest):
            try:
                if isinstance(request, requests.Promote | requests.CancelPromotion) and not command.stored:
                    JobQueue(self._records.thread(request.guest), self._events).submit(self._store, command)
                else:
                    command.reply.set_result(self._execute(request))
            except CheckpointdError as error:
                command.reply.set_exception(error)
            return
        command.reply.set_exception(DaemonError(str(self._guests.quarantined[request.guest].reason)))

    def _execute(self, request: GuestRequest) -> object:
        """Execute a request on the server thread, and return its reply. Raises CheckpointdError to refuse it."""
        guest, quarantine = request.guest, self._guests.quarantined.get(request.guest)
        match request:
            case requests.Failover():
                _override(self._driver(guest, CheckpointdError))
            case requests.Evict():
                return quarantine.evict(replica=request.replica) if quarantine else self._evict(request)
            case requests.Claim():
                self._reload(guest)
                _claim(self._driver(guest, OwnershipError), request.term)
            case requests.Promote():
                self._reload(guest)
            case requests.CancelPromotion() | requests.DropReplica():
                if quarantine and quarantine.evict(replica=False):
                    return True  # the next driver reads the record
                driver = self._reload(guest)
                return driver.await_jobs() if driver else True
            case requests.Quiesce():
                return self._driver(guest, StateError).quiescer.quiesce(request.timeout_ns)
            case requests.RenewQuiesce():
                self._driver(guest, StateError).quiescer.renew(request.token)
            case requests.Unquiesce():
                self._driver(guest, StateError).quiescer.unquiesce(request.token)
            case requests.StartDrill():
                self._drills.start(self._driver(guest, DrillAbortedError), request.client, request.settings)
            case _:
                assert_never(request)
        return None

    def _driver(self, guest: str, error: type[CheckpointdError]) -> GuestDriver:
        if (driver := self._guests.drivers.get(guest)) is None:
            raise error(f"This secondary has no replica of {guest}. Run `checkpointd status`.")
        return driver

    def _reload(self, guest: str) -> GuestDriver | None:
        """Read the guest's ownership record, pass it to the guest's driver, and return that driver, if any. A driver is
        created if the record shows a failover. Raises CheckpointdError.
        """
        if quarantine := self._guests.quarantined.get(guest):
            raise DaemonError(str(quarantine.reason))
        record = self._records.load(guest)
        return self._guests.follow(record) or (self._guests.admit(record) if record.failover else None)

    def _evict(self, request: requests.Evict) -> Future[bool] | bool:
        if closed := self._learners.release(request.guest):
            return closed
        if (driver := self._guests.drivers.get(request.guest)) is None:
            return True
        if not driver.machine.evictable or (driver.machine.has_replica and not request.replica):
            return False
        driver.handle(ev.EvictionRequested(request.reason))
        return driver.await_jobs()

    # ------------------------------------------------------------ on the record thread

    def _store(self, command: Command) -> Command | None:
        """Store a Promote or CancelPromotion request in the ownership record, and return the command marked as stored.
        After an error, fail its reply and return None. This needs no driver, so it works in quarantine too.
        """
        update = partial(permits.update, self._records, self._run_dir, command.request.guest)
        try:
            if isinstance(command.request, requests.Promote):
                failpoints.point("secondary.before-promote")
                update(partial(_promoted, command.request.record))
                failpoints.point("secondary.after-term")
            else:
                update(Ownership.promotion_cancelled)
                failpoints.point("secondary.after-cancel")
        except Exception as error:  # noqa: BLE001 - raised on the control thread
            command.reply.set_exception(error)
            return None
        return replace(command, stored=True)


def _override(driver: GuestDriver) -> None:
    if not driver.machine.can_force:
        raise CheckpointdError(f"No failover of {driver.label} is waiting for a fence. Run `checkpointd status`.")
    if problem := driver.worker.disks.volume_problem or driver.worker.disks.stall:
        raise VolumeError(
            f"Cannot start the guest: {sentence(problem)} Restore access to the original volume and "
            f"retry. To start the guest on the other host instead, run `checkpointd discard {driver.uuid}` here."
        )
    driver.handle(ev.OverrideRequested())


def _claim(driver: GuestDriver, term: int) -> None:
    driver.handle(ev.ClaimRequested(term))
    machine = driver.machine
    if machine.term != term or machine.state not in CLAIMS:
        reason = machine.reason.for_guest(driver.name or driver.uuid) if machine.reason else "The primary is reachable."
        raise OwnershipError(
            f"{driver.label} is not claimed in term {term}: its replica is {machine.state} in term {machine.term}. "
            f"{reason}"
        )


def _promoted(won: TermRecord, old: Ownership) -> Ownership:
    if won.owner != old.host or not (old.has_claim or old.term_record == won):
        raise OwnershipError(
            f"This host has no claim to {old.display_name} that term {won.term} could follow from. Nothing was "
            "changed. Check `checkpointd status`."
        )
    return old.adopted(won)
