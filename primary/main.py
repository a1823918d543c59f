"""The primary's process: runs one engine after another for a guest, across reboots, changed devices and new terms."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, assert_never

from checkpointd import native
from checkpointd.daemon import failure, logs, malloc, stop_markers, systemd
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.config import PRIMARY_METRICS_BASE, PrimaryOptions
from checkpointd.daemon.history import HistoryWriter, StateChange
from checkpointd.daemon.lifecycle import StopRequest, serve, stop_on_signal
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.daemon.states import PrimaryState
from checkpointd.ha import requests, start_gate
from checkpointd.ha.handovers import HandoverFile
from checkpointd.ha.owner.arbiter import FailedOver, SwitchedOver
from checkpointd.ha.owner.factory import owner_arbiter
from checkpointd.ha.ownership import Copy, Ownership, PeerAddress
from checkpointd.ha.store import DaemonLock, EpochAllocator, LockedError, OwnershipStore
from checkpointd.hypervisor.base import Domain, DomainInfo, EndReason, Hypervisor, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate_guest
from checkpointd.primary.machine.exit_status import ExitStatus, FailedYield, NextAction
from checkpointd.primary.record import EngineRecord
from checkpointd.primary.reload import Reloader
from checkpointd.primary.switchover_client import retain_memory
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import (
    CheckpointdError,
    DomainBusyError,
    HypervisorError,
    KeyFileError,
    NoSuchDomainError,
    StateError,
    UsageError,
    problem_of,
)
from checkpointd.util.problem import Problem
from checkpointd.util.threads import Poller
from checkpointd.wire.keys import RECHECK_INTERVAL, KeyStore
from checkpointd.wire.sockets import Context, Endpoint, is_loopback, new_context

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.primary.service import PrimaryService

log = logging.getLogger(__name__)

REBOOT_TIMEOUT = 60.0  # s; time for the toolstack to create the new domain after a reboot
# s; the wait if it is unknown whether the guest reboots. xl destroys the domain, sleeps for 2 s, and creates it again.
RECREATE_TIMEOUT = 10.0
REBOOT_POLL = 0.05  # s; there is no event to wait for
DESTROY_TIMEOUT = 10.0  # s; time for a destroyed domain to release its volumes
ATTACH_TIMEOUT = 60.0  # s; libxl allows the hotplug script of a new disk 40 s, and then removes the disk
ATTACH_POLL = 0.5  # s; each poll starts xl

SHUTDOWN_EFFECT = "the secondary invalidates its replica, then the guest continues unprotected"  # logged on a signal


def run_primary(reloader: Reloader, on_progress: Callable[[int, int], None] | None = None) -> int:
    """Protect a guest, across reboots, until it ends or protection stops. Return the exit code."""
    options = reloader.current.options  # for those that are not reloadable
    with ExitStack() as stack:
        # Once per process, not per engine: systemd kills the process soon after this message.
        stack.callback(systemd.notify, systemd.STOPPING)
        stack.callback(wake_agent, options.run_dir)  # once the guest's lock is released
        writer = stack.enter_context(logs.started(options.log_level))
        native.self_test()
        malloc.retain_freed_memory()
        allow = UnsafeOptions(
            disk=options.unsafe_disk, output=options.unsafe_output, untested=options.unsafe_untested_xen
        )
        hypervisor = choose_hypervisor(options.hypervisor, options.run_dir, options.namespace, allow)
        stop = stack.enter_context(stop_on_signal(SHUTDOWN_EFFECT, reloader.on_hangup))
        info = _find(hypervisor, options, lambda: stop.requested)
        stack.enter_context(_reporting_state_error(options, info.uuid))
        stack.enter_context(lock_guest(options.state_dir, info))
        records = hypervisor.records(options.state_dir)
        first = records.load(info.uuid)
        problem = hypervisor.check_colo(info)
        obstacle = f"Cannot protect domain {info.domid} ({info.name}) in COLO mode. {problem}" if problem else None
        reloader.set_guest(records, info.uuid, obstacle)
        stop_markers.remove(options.run_dir, info.uuid)
        stack.callback(_keep_shutdown_actions, hypervisor, records, info.uuid)
        context = new_context()
        stack.callback(context.term)
        unprotected = failed_yield = None
        while True:
            arbiter = owner_arbiter(first.arbiter, first.term, reloader.current.options.effective_fence_delay)
            record = EngineRecord(records, info, arbiter)
            try:
                status = _protect(
                    reloader,
                    hypervisor,
                    info,
                    record,
                    context,
                    writer,
                    stop=stop,
                    on_progress=on_progress,
                    unprotected=unprotected,
                    failed_yield=failed_yield,
                )
            except CheckpointdError as error:
                failure.store_exit(options.run_dir, info.uuid, problem_of(error))
                raise
            if status.exit_code:  # without the hint, which is for a pair
                failure.store_exit(options.run_dir, info.uuid, replace(status.reason, hint=""))
            action, unprotected = status.next_action(stop_requested=stop.requested), status.unprotected
            failed_yield = status.failed_yield
            if action is NextAction.RESIZE:
                log.info("Protection is paused to resize the guest's disks.")
            else:
                log.log(logging.ERROR if status.exit_code else logging.INFO, "%s", status.reason)
            stored = record.store_exit(options.run_dir, status)
            if status.is_deliberate(stop_requested=stop.requested):
                stop_markers.create(options.run_dir, info.uuid)
            if action is NextAction.LEAVE:
                return status.exit_code
            term_ended = action is NextAction.NEW_TERM and arbiter.has_ended(records.load(info.uuid))
            if stored and unprotected and status.guest is None:  # a signal or an error can prevent the next engine
                follows = action is NextAction.NEW_TERM and not term_ended and not stop.requested
                _unblock_output(hypervisor, info, engine_follows=follows)
            if term_ended:
                return status.exit_code
            if status.guest is EndReason.REBOOT:
                start_gate.wait(records, info.uuid, log.error, lambda: stop.requested, run_dir=options.run_dir)
                if not arbiter.completes_reboot(stopping=stop.requested):
                    return status.exit_code
            if status.guest is EndReason.CRASH and not arbiter.handles_crash():
                return status.exit_code
            if status.guest is not None:
                hypervisor.handle_shutdown(info, status.guest)
            if status.guest is EndReason.CRASH and _await_domain(
                hypervisor, info.uuid, lambda: stop.requested, 0.0, other_than=info.domid
            ):
                action = NextAction.AWAIT_REBOOT  # on_crash has restarted it
            match action:
                case NextAction.EXIT | NextAction.LEAVE:
                    return status.exit_code
                case NextAction.RESIZE:
                    info = _resize(hypervisor, options.run_dir, info)
                case NextAction.REATTACH:
                    info = _await_disks(hypervisor, info, lambda: stop.requested)
                case NextAction.NEW_TERM:
                    log.info("Restarting protection in term %d.", records.load(info.uuid).term)
                case NextAction.AWAIT_REBOOT:
                    if (rebooted := _after_reboot(hypervisor, info, lambda: stop.requested)) is not None:
                        info = rebooted
                        log.info("The guest has rebooted. Protecting it as domain %d.", info.domid)
                case _:
                    assert_never(action)
            if stop.requested:
                stop_markers.create(options.run_dir, info.uuid)
                log.warning(
                    "Stopped by the operator. Domain %d (%s) is not protected. To protect it again, start "
                    "`checkpointd primary`.",
                    info.domid,
                    info.name,
                )
                return status.exit_code


@contextmanager
def _reporting_state_error(options: PrimaryOptions, uuid: str) -> Iterator[None]:
    """Re-raise a StateError from the `with` block, after storing it in the run directory for the supervisor.

    If the engine is dead, the supervisor then reports the guest as stranded, for a failover. Other errors are not
    stored, as a guest could cause them. Nothing is stored with --unsafe-disk or --unsafe-output, as the replica may
    be missing confirmed writes.
    """
    try:
        yield
    except StateError as error:
        if not (options.unsafe_disk or options.unsafe_output):
            failure.store_state_error(options.run_dir, uuid, problem_of(error))
        raise


def _unblock_output(hypervisor: Hypervisor, info: DomainInfo, *, engine_follows: bool) -> None:
    """Release the blocked output of a guest without a replica. A failure raises CheckpointdError, or is only logged if
    another engine follows, which retries.
    """
    try:
        hypervisor.unblock_output(info)
    except CheckpointdError as error:
        if not engine_follows:
            raise
        log.error("Cannot release the guest's output. Run `checkpointd status` to see if it stays blocked. %s", error)


def _resize(hypervisor: Hypervisor, run_dir: Path, info: DomainInfo) -> DomainInfo:
    """Grow a Xen guest's disks to their volumes' sizes, and return its new description. A failure is only logged."""
    from checkpointd.devices.block.capture import resize

    try:
        for disk, size in resize.grow(run_dir, info.uuid).items():
            log.info("Disk %s has grown from %d to %d bytes. Protection resumes.", disk, size.disk, size.volume)
    except HypervisorError as error:
        log.error(
            "Cannot grow the guest's disks. Protection resumes, and a disk that has not grown keeps its size. Fix "
            "the cause, and repeat `checkpointd disk resize`. %s",
            error,
        )
    info = hypervisor.find(domid=info.domid, uuid=info.uuid)
    try:
        hypervisor.report_disk_sizes(info)
    except HypervisorError as error:
        log.error("Protection resumes. %s", error)
    return info


def _await_disks(hypervisor: Hypervisor, old: DomainInfo, stopped: Callable[[], bool]) -> DomainInfo:
    """Wait until all volumes of a domain whose devices have changed can be opened, and return its new description.

    The toolstack lists a disk before it has attached the volume. Returns `old` once `stopped` returns True. Raises
    NoSuchDomainError, and HypervisorError after ATTACH_TIMEOUT seconds.
    """
    deadline = time.monotonic() + ATTACH_TIMEOUT
    while not stopped():
        try:
            info = hypervisor.find(domid=old.domid, uuid=old.uuid)
            with hypervisor.open_volumes(info):
                return info
        except HypervisorError as error:
            if isinstance(error, NoSuchDomainError) or time.monotonic() >= deadline:
                raise
        time.sleep(ATTACH_POLL)
    return old


def lock_guest(state_dir: Path, info: DomainInfo) -> DaemonLock:
    """Lock the guest against other primaries. Raises DomainBusyError, StateError."""
    try:
        return DaemonLock(state_dir, info.uuid)
    except LockedError as error:
        raise DomainBusyError(
            f"Another primary (pid {error.holder}) already protects {info.name}, or a guest with the same UUID. "
            "Check it with `checkpointd status`, and stop it before you start a new one."
        ) from error


def _find(hypervisor: Hypervisor, options: PrimaryOptions, stopped: Callable[[], bool]) -> DomainInfo:
    """Find the guest to protect. If it has ended without an engine, first perform the toolstack's shutdown action, and
    wait for its next domain. Raises NoSuchDomainError, HypervisorError.
    """
    domid, uuid = locate_guest(hypervisor, options)
    try:
        return hypervisor.find(domid=domid, uuid=uuid)
    except NoSuchDomainError:
        if uuid is None:
            raise  # a domid does not identify the guest across reboots
        record = hypervisor.records(options.state_dir).load(uuid)
        if not record.term:
            raise  # never protected here
    if (left := hypervisor.ended(uuid)) is not None:
        info, reason = left
        if reason is EndReason.CRASH and not owner_arbiter(record.arbiter, record.term).handles_crash():
            raise NoSuchDomainError(f"Domain {info.domid} ({info.name}) has crashed. See `checkpointd status`.")
        log.warning(
            "Domain %d (%s) ended while no primary was running: %s. The primary now completes that shutdown or "
            "reboot. Check the result with `xl list`.",
            info.domid,
            info.name,
            reason,
        )
        if reason is EndReason.REBOOT:
            start_gate.wait(hypervisor.records(options.state_dir), uuid, log.error, stopped, run_dir=options.run_dir)
        hypervisor.handle_shutdown(info, reason)
    # The toolstack may be recreating the domain. After a clean shutdown, the last engine has already waited for that.
    may_return = left or record.replicated or record.has_replica or record.crashed
    _await_domain(hypervisor, uuid, stopped, RECREATE_TIMEOUT if may_return else 0.0)
    return hypervisor.find(uuid=uuid)


def _keep_shutdown_actions(hypervisor: Hypervisor, records: OwnershipStore, uuid: str) -> None:
    """Leave a monitor process that restarts or destroys the domain after its shutdown, if this host still owns it.

    This runs however the primary exits. An error is only logged.
    """
    try:
        record = records.load(uuid)
        if record.needs_shutdown_monitor and record.copy is Copy.CURRENT:
            hypervisor.keep_shutdown_actions(uuid)
    except CheckpointdError as error:
        log.error("%s", error)


def _await_domain(
    hypervisor: Hypervisor, uuid: str, stopped: Callable[[], bool], timeout: float, *, other_than: int | None = None
) -> DomainInfo | None:
    """Wait for a domain with this UUID, ignoring domid `other_than`. Return None after `timeout` s, or if stopped."""
    deadline = time.monotonic() + timeout
    while not stopped():
        for found in hypervisor.domains():
            if found.uuid == uuid and found.domid != other_than:
                return found
        if time.monotonic() >= deadline:
            break
        time.sleep(REBOOT_POLL)
    return None


def _after_reboot(
    hypervisor: Hypervisor, old: DomainInfo, stopped: Callable[[], bool], timeout: float = REBOOT_TIMEOUT
) -> DomainInfo | None:
    """Wait for the guest's new domain after a reboot, and return it. Returns None once `stopped` returns True.

    The old domain may linger briefly, and then there is no domain for a while. Raises NoSuchDomainError after `timeout`
    s.
    """
    found = _await_domain(hypervisor, old.uuid, stopped, timeout, other_than=old.domid)
    if found is None and not stopped():
        raise NoSuchDomainError(
            f"Domain {old.domid} ({old.name}) shut down for a reboot, but no new domain with UUID {old.uuid} "
            f"appeared within {timeout:g} s. Check the toolstack's log, then start the guest and its primary again."
        )
    return found


def _protect(
    reloader: Reloader,
    hypervisor: Hypervisor,
    info: DomainInfo,
    record: EngineRecord,
    context: Context,
    writer: logs.LogWriter,
    stop: StopRequest,
    on_progress: Callable[[int, int], None] | None,
    unprotected: Problem | None,
    failed_yield: FailedYield | None = None,
) -> ExitStatus:
    """Attach to the domain, run one engine until it stops, and return its result.

    `unprotected`: why the guest is known to have no replica; None: one may exist. `failed_yield`: as in the previous
    engine's ExitStatus.
    """
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.primary.peer import SecondaryLinks
    from checkpointd.primary.service import PrimaryService

    configuration = reloader.current
    options = configuration.options
    standby = record.arbiter.standby(record.load(), info.name, unsafe=options.unsafe_disk or options.unsafe_output)
    if standby:
        options = replace(
            options, secondary=SecondaryAddress(standby.host, standby.port, standby.bulk_port, standby.fallbacks)
        )
    trust = KeyStore(options.state_dir / "keys")
    trust.withdrawn()  # reads the keys, so that a removal during the attachment counts
    keys, endpoint = client_keys(options.state_dir, options.secondary, standby.key if standby else "")
    secondary = standby or PeerAddress(
        endpoint.host, endpoint.control_port, endpoint.key.decode(), endpoint.bulk_port, endpoint.fallbacks
    )
    with ExitStack() as stack:
        domain: Domain = hypervisor.attach(
            info.domid, output_limit=options.output_buffer, memory=options.mode != "disks"
        )
        stack.callback(domain.close)
        before = record.load()
        replicated = before.replicated  # an earlier engine did not shut down cleanly
        handover = HandoverFile(record.store, options.run_dir, info.uuid).pending(before)
        handed_over = handover is not None and handover.domain == identity_of(info)
        if replicated and before.domain != identity_of(info):
            # This domain has bypassed the start gate, and the secondary may still promote an earlier one. Buffer output
            # until the secondary reports that it has no replica.
            domain.output.plug()
            record.update(lambda old: replace(old, ungated_domain=identity_of(info)))
        for risk in domain.unsafe:
            log.warning("Running with an --unsafe option: %s", risk)
        if replicated and before.peer is not None and not before.peer.is_same_secondary(secondary):
            raise UsageError(
                f"--secondary is {options.secondary}, but the secondary at {before.peer.host} may still have a replica "
                f"of {info.name} and could fail over. Either run the primary with the previous secondary and stop it "
                f"cleanly, or make sure that {before.peer.host} is powered off and run "
                f"`checkpointd standalone {info.name} --force`. Then retry."
            )
        opened = stack.enter_context(hypervisor.open_volumes(domain.info))
        volumes = start_gate.probe_open(before, opened)
        stored = before
        if not handed_over:  # otherwise the secondary may continue the record's generation, so it must not change
            stored = record.update(
                lambda old: start_gate.adopted(old, domain.info, volumes).protected_by(secondary, domain.info.disks)
            )
        if options.unsafe_output:
            stored = record.update(lambda old: replace(old, unbuffered=True))
        if unprotected:
            domain.output.unplug()
        metrics = PrimaryMetrics(info.name, info.uuid, list(PrimaryState))
        metrics.follow_logs(lambda: writer.lost)
        history = stack.enter_context(HistoryWriter(options.state_dir))
        service = PrimaryService(
            replace(configuration, options=options),
            domain,
            volumes=opened,
            attachments=hypervisor.attachments(domain.info),
            record=record,
            stored=stored,
            epochs=EpochAllocator(record.store, info.uuid),
            links=SecondaryLinks(context, endpoint, keys),
            observer=_Observer(options, domain, record.store, stored, history, on_progress),
            metrics=metrics,
            clock=Clock(),
            replicated=replicated,
            unprotected=unprotected,
            failed_yield=failed_yield,
        )
        key_check = Poller("keys", partial(_check_key, trust, endpoint, service))
        key_check.start()
        stack.callback(key_check.stop)
        status = _run_engine(stack, options, reloader, info, service, metrics, stop=stop, history=history)
        used = service.disks_accepted or status.replicated or status.split_brain
        if info.disks and secondary != before.peer and not used:
            # A new secondary has received nothing. It has no record of the guest, and would object to the next boot.
            with suppress(StateError):
                record.store.update(info.uuid, lambda old: replace(old, peer=before.peer))
        reuses_memory = reloader.current.options.mode != "disks"
        if isinstance(status.decision, SwitchedOver | FailedOver) and reuses_memory and not stop.requested:
            retain_memory(options.run_dir, domain.info, lambda: stop.requested)
        if isinstance(status.decision, SwitchedOver):
            _destroy_obsolete(hypervisor, domain)
        return status


def _check_key(trust: KeyStore, secondary: Endpoint, engine: PrimaryService) -> float:
    """Abort the engine if the secondary's key is no longer trusted. Return the s until the next check.

    This runs in its own thread, because the disk may hang.
    """
    if secondary.key in trust.withdrawn():
        message = f"This host no longer trusts the key of the secondary at {secondary.host}."
        engine.abort(Problem("key-denied", message, "Protect the guest with another host."))
    return RECHECK_INTERVAL


@dataclass
class _Observer:
    """Passes an engine's state changes and progress to the ownership record, history, systemd and progress bar."""

    options: PrimaryOptions
    domain: Domain
    records: OwnershipStore
    stored: Ownership  # at the engine's start, or at the last update here
    history: HistoryWriter
    progress: Callable[[int, int], None] | None
    has_bypassed: bool = False  # output may have left unbuffered during this engine

    def on_state(self, change: StateChange) -> None:
        self.has_bypassed |= self.options.unsafe_output or any(
            risk.code == "output-bypass" for risk in self.domain.unsafe
        )

        def updated(old: Ownership) -> Ownership:
            if change.state in (PrimaryState.MIRRORED, PrimaryState.PROTECTED):
                # A conflicting copy has been discarded, and the replica has all writes from before this engine.
                return replace(old, conflict=None, unbuffered=self.has_bypassed)
            return replace(old, unbuffered=old.unbuffered or self.has_bypassed)

        # Only for a change, because the epoch loop must not depend on the state directory while it could yield.
        if updated(self.stored) != self.stored:
            with suppress(StateError):
                self.stored = self.records.update(self.stored.uuid, updated)
        self.history.add(change)
        systemd.notify(systemd.status(change.state))

    def on_event(self, change: StateChange) -> None:
        self.history.add(change)

    def on_progress(self, copied: int, total: int) -> None:
        if self.progress:
            self.progress(copied, total)


def _destroy_obsolete(hypervisor: Hypervisor, domain: Domain) -> None:
    """Destroy the paused domain that a switchover has left on this host. Raises HypervisorError.

    Update the ownership record only afterwards, so that the next engine repeats an interrupted call.
    """
    info = domain.info
    failpoints.point("primary.before-destroy")
    if domain.ended() is None or hypervisor.ended(info.uuid):  # a domain that has crashed still holds its volumes
        try:
            hypervisor.destroy(info)
        except HypervisorError as error:
            if domain.ended() is None:
                raise
            log.warning(
                "The obsolete domain is destroyed, but may still hold its volumes. Check this host's storage. %s", error
            )
    deadline = time.monotonic() + DESTROY_TIMEOUT
    while any(each.domid == info.domid for each in hypervisor.domains()) and time.monotonic() < deadline:
        time.sleep(REBOOT_POLL)
    failpoints.point("primary.after-destroy")


def _run_engine(
    stack: ExitStack,
    options: PrimaryOptions,
    reloader: Reloader,
    info: DomainInfo,
    engine: PrimaryService,
    metrics: PrimaryMetrics,
    stop: StopRequest,
    history: HistoryWriter,
) -> ExitStatus:
    """Run an engine with its control socket and metrics. A failure is added to the history."""
    stack.enter_context(reloader.serving(engine))
    port = options.metrics.port
    serve(
        stack,
        options,
        info.uuid,  # guests in different namespaces can have the same domid
        (options.metrics.host, port if port is not None else PRIMARY_METRICS_BASE + info.domid),
        role="primary",
        domid=info.domid,
        metrics=metrics.text,
        ready=engine.not_ready,
        commands={
            requests.Metrics: metrics.text,
            requests.Status: engine.status,
            requests.Standalone: engine.standalone,
            requests.Reload: reloader.reload,
            requests.CheckReload: reloader.check,
            requests.Resize: engine.resize,
            requests.SetLearner: engine.set_learner,
            requests.Detach: engine.detach,
            requests.Switchover: engine.switchover,
        },
    )
    stop.serving(engine.stop)
    systemd.notify(systemd.READY, systemd.status(engine.status().state))
    wake_agent(options.run_dir)
    try:
        return engine.run()
    except Exception as error:
        history.add(StateChange("primary", info.name, info.uuid, engine.status().state, "failed", str(error)))
        raise


def client_keys(state_dir: Path, address: SecondaryAddress, standby_key: str = "") -> tuple[Any, Endpoint]:
    """Return this host's key pair, and the endpoint of the secondary at `address`. `standby_key`: its public key, if
    the guest's record names it. Raises KeyFileError.
    """
    keys = KeyStore(state_dir / "keys")
    own, trusted = keys.own(), keys.trusted()
    if standby_key:
        public = standby_key.encode()
    elif names := [each for each in address.addresses if each in trusted]:
        public = trusted[names[0]]
    elif is_loopback(address.host):
        public = own.public
    elif len(trusted) == 1:
        (public,) = trusted.values()
    else:
        raise KeyFileError(
            f"There is no trusted key for the secondary at {address.host}. On the secondary, run "
            f"`checkpointd keys show`. On this host, run `checkpointd keys trust {address.host} KEY`."
        )
    return own, Endpoint(address.host, public, address.control_port, address.bulk_port, address.fallbacks)
