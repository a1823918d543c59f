"""The primary's process: runs one engine after another for a guest, across reboots, resizes and new terms."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd import native
from checkpointd.daemon import logs, malloc, requests, systemd
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.config import PRIMARY_METRICS_BASE, PrimaryOptions
from checkpointd.daemon.history import HistoryWriter, StateChange
from checkpointd.daemon.lifecycle import StopRequest, serve, stop_on_signal
from checkpointd.ha import permits, start_gate
from checkpointd.ha.fencing.process import ProcessFence
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.store import DaemonLock, EpochAllocator, LockedError, OwnershipStore
from checkpointd.hypervisor.base import Domain, DomainInfo, EndReason, Hypervisor, PeerEndpoint, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate_guest
from checkpointd.primary import managed
from checkpointd.primary.machine.exit_status import ExitStatus, NextAction
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import ArbiterKind, identity_of
from checkpointd.util.errors import (
    DomainBusyError,
    HypervisorError,
    KeyFileError,
    NoSuchDomainError,
    StateError,
    UnsupportedGuestError,
    UsageError,
)
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import Context, Endpoint, is_loopback, new_context

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.primary.service import PrimaryService

log = logging.getLogger(__name__)

REBOOT_TIMEOUT = 60.0  # s; time for the toolstack to create the new domain after a reboot
# s; the same if it is unknown whether the guest reboots. xl destroys the domain, sleeps for 2 s, and creates it again.
RECREATE_TIMEOUT = 10.0
REBOOT_POLL = 0.05  # s; there is no event to wait for
DESTROY_TIMEOUT = 10.0  # s; time for a destroyed domain to release its volumes

SHUTDOWN_EFFECT = "the secondary invalidates its replica, then the guest continues unprotected"  # logged on a signal


def run_primary(options: PrimaryOptions, on_progress: Callable[[int, int], None] | None = None) -> int:
    """Protect a guest, across reboots, until it ends or protection stops. Return the exit code."""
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
        stop = stack.enter_context(stop_on_signal(SHUTDOWN_EFFECT))
        info = _find(hypervisor, options, lambda: stop.requested)
        if options.mode == "colo" and (problem := hypervisor.check_colo(info)):
            raise UnsupportedGuestError(f"Cannot protect domain {info.domid} ({info.name}) in COLO mode. {problem}")
        stack.enter_context(lock_guest(options.state_dir, info))
        records = hypervisor.records(options.state_dir)
        first = records.load(info.uuid)
        options = managed.engine_options(options, first, info.name)
        options = _inherit_mode(options, hypervisor, info, records)
        context = new_context()
        stack.callback(context.term)
        unprotected = None
        while True:
            status = _protect(
                options, hypervisor, info, records, first, context, writer, stop, on_progress, unprotected
            )
            action, unprotected = status.next_action(stop_requested=stop.requested), status.unprotected
            if action is NextAction.RESIZE:
                log.info("Protection is paused to resize the guest's disks.")
            else:
                log.log(logging.ERROR if status.exit_code else logging.INFO, "%s", status.reason)
            stored = _store_exit(records, options.run_dir, info, status, managed.cluster_term(first))
            if status.failed_over or status.switched_over:  # skip the toolstack's actions: nothing may be started here
                return status.exit_code
            if first.arbiter is ArbiterKind.CLUSTER and (status.detached or action is NextAction.NEW_TERM):
                if stored and not status.detached:  # an operator has overridden the compare-and-swap
                    hypervisor.unblock_output(info)
                return status.exit_code
            if status.guest is EndReason.REBOOT:
                start_gate.wait(records, info.uuid, log.error, lambda: stop.requested, run_dir=options.run_dir)
                if (
                    first.arbiter is ArbiterKind.CLUSTER and stop.requested
                ):  # the gate has not opened, so the agent completes the reboot
                    return status.exit_code
            if action is not NextAction.RESIZE:
                hypervisor.handle_shutdown(info, status.guest)
            match action:
                case NextAction.EXIT:
                    return status.exit_code
                case NextAction.RESIZE:
                    info = _resize(hypervisor, options.run_dir, info)
                case NextAction.NEW_TERM:
                    log.info("Restarting protection in term %d.", status.later_term)
                case NextAction.AWAIT_REBOOT:
                    if (rebooted := _after_reboot(hypervisor, info, lambda: stop.requested)) is not None:
                        info = rebooted
                        log.info("The guest has rebooted. Protecting it as domain %d.", info.domid)
            if stop.requested:
                log.warning(
                    "Stopped by the operator. Domain %d (%s) is not protected. To protect it again, start "
                    "`checkpointd primary`.",
                    info.domid,
                    info.name,
                )
                return status.exit_code


def _inherit_mode(
    options: PrimaryOptions, hypervisor: Hypervisor, info: DomainInfo, records: OwnershipStore
) -> PrimaryOptions:
    """Return the options with the mode that a guest of a pair had on its other host, unless --mode replaces that mode
    for good. Raises StateError.
    """
    record = records.load(info.uuid)
    if not record.colo or record.arbiter is ArbiterKind.CLUSTER:
        return options
    if options.mode is not None:
        records.update(info.uuid, lambda old: replace(old, colo=False))
        return options
    inherited = replace(options, mode="colo")
    if obstacle := next((why for _, why in inherited.contradictions()), None) or hypervisor.check_colo(info):
        log.warning("The guest was in COLO mode on its other host, but is protected in Remus mode here: %s", obstacle)
        return options
    log.info("The guest keeps COLO mode from its other host. To change that, restart with --mode remus.")
    return inherited


def _resize(hypervisor: Hypervisor, run_dir: Path, info: DomainInfo) -> DomainInfo:
    """Grow a Xen guest's disks, and return its new description. After an error, a disk keeps its old size."""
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
    return hypervisor.find(domid=info.domid, uuid=info.uuid)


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
    _await_domain(
        hypervisor, uuid, stopped, RECREATE_TIMEOUT if left or record.replicated or record.has_replica else 0.0
    )
    return hypervisor.find(uuid=uuid)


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


def _store_exit(
    records: OwnershipStore, run_dir: Path, info: DomainInfo, status: ExitStatus, cluster_term: int = 0
) -> bool:
    """Update the ownership record after an engine of this `cluster_term` has stopped. Return whether the result was
    stored. Raises StateError if a later term cannot be stored.
    """
    current = False

    def updated(record: Ownership) -> Ownership:
        # A failover within this host, the guest's next domain or the agent may have changed the record meanwhile.
        nonlocal current
        current = (record.domain, managed.cluster_term(record)) == (identity_of(info), cluster_term)
        return status.apply_to(record) if current else record

    try:
        permits.update(records, run_dir, info.uuid, updated)
    except StateError as error:
        if status.later_term is not None:
            raise
        # The next engine and the start gate then assume that a replica exists.
        log.warning("Cannot record the end of protection, so the guest's next start may need the secondary. %s", error)
        return False
    return current


def _after_reboot(
    hypervisor: Hypervisor, old: DomainInfo, stopped: Callable[[], bool], timeout: float = REBOOT_TIMEOUT
) -> DomainInfo | None:
    """Return the guest's new domain after a reboot, or None if stopped. The old domain may linger briefly, and then
    there is no domain for a while.
    """
    found = _await_domain(hypervisor, old.uuid, stopped, timeout, other_than=old.domid)
    if found is None and not stopped():
        raise NoSuchDomainError(
            f"Domain {old.domid} ({old.name}) shut down for a reboot, but no new domain with UUID {old.uuid} "
            f"appeared within {timeout:g} s. Check the toolstack's log, then start the guest and its primary again."
        )
    return found


def _protect(
    options: PrimaryOptions,
    hypervisor: Hypervisor,
    info: DomainInfo,
    records: OwnershipStore,
    first: Ownership,
    context: Context,
    writer: logs.LogWriter,
    stop: StopRequest,
    on_progress: Callable[[int, int], None] | None,
    unprotected: Problem | None,
) -> ExitStatus:
    """Run one engine. `first`: the ownership record at the start of this process. `unprotected`: why the guest is known
    to have no replica; None: one may exist.
    """
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.primary.disk.content import read_content
    from checkpointd.primary.machine import PrimaryState
    from checkpointd.primary.service import PrimaryService
    from checkpointd.wire.bulk_client import BulkLink
    from checkpointd.wire.control_client import ControlLink
    from checkpointd.wire.mirror_client import MirrorLink

    def update(change: Callable[[Ownership], Ownership]) -> Ownership:
        def in_term(old: Ownership) -> Ownership:
            managed.require_term(old, managed.cluster_term(first))
            return change(old)

        return records.update(info.uuid, in_term)

    standby = first.peer if first.arbiter is ArbiterKind.CLUSTER else None
    keys, endpoint = client_keys(options, standby.key if standby else "")
    with ExitStack() as stack:
        domain: Domain = hypervisor.attach(info.domid, output_limit=options.output_buffer)
        stack.callback(domain.close)
        before = records.load(info.uuid)
        managed.require_term(before, managed.cluster_term(first))
        replicated = before.replicated  # an earlier engine did not shut down cleanly
        handed_over = before.handed_over if before.domain == identity_of(info) else 0
        if replicated and before.domain != identity_of(info):
            # This domain has bypassed the start gate, and the secondary may still promote an earlier one. Buffer output
            # until the secondary reports that it has no replica.
            domain.output.plug()
        for risk in domain.unsafe:
            log.warning("Running with an --unsafe option: %s", risk)
        secondary = standby or PeerAddress(endpoint.host, endpoint.control_port, endpoint.key.decode())
        if replicated and not standby and before.peer is not None and before.peer != secondary:
            raise UsageError(
                f"--secondary is {options.secondary}, but the secondary at {before.peer.host} may still have a replica "
                f"of {info.name} and could fail over. Either run the primary with the previous secondary and stop it "
                f"cleanly, or make sure that {before.peer.host} is powered off and run "
                f"`checkpointd standalone {info.name} --force`. Then retry."
            )
        opened = stack.enter_context(hypervisor.open_volumes(domain.info))
        volumes = start_gate.probe_open(before, opened)
        record = before
        if not handed_over:  # otherwise the secondary may continue the record's generation, so it must not change
            record = update(
                lambda old: start_gate.adopted(old, domain.info, volumes).protected_by(secondary, domain.info.disks)
            )
        if options.unsafe_output:
            record = update(lambda old: replace(old, unbuffered=True))
        if unprotected:
            domain.output.unplug()
        epochs = EpochAllocator(records, info.uuid)
        metrics = PrimaryMetrics(info.name, info.uuid, list(PrimaryState))
        metrics.follow_logs(lambda: writer.lost)
        clock = Clock()
        service = PrimaryService(
            options,
            domain,
            volumes=opened,
            read_content=partial(read_content, records, domain, opened),
            term=record.term,
            first_epoch=epochs.first,
            replicated=replicated,
            unprotected=unprotected,
            generations=record.generations,
            managed=first.arbiter is ArbiterKind.CLUSTER,
            handed_over=handed_over,
            store_handover=lambda epoch: update(lambda old: replace(old, handed_over=epoch)),
            store_split_brain=lambda problem: update(lambda old: old.diverged(problem)),
            reserve=epochs.reserve,
            control=lambda deliver, fatal: ControlLink(
                context,
                endpoint,
                keys,
                heartbeat_s=options.heartbeat / 1e9,
                deliver=deliver,
                on_error=lambda error: metrics.alarm(),  # the link logs the error and continues
                on_fatal=fatal,
                clock=clock,
                on_rtt=metrics.heartbeat_rtt,
            ),
            bulk=lambda control: BulkLink(
                context, endpoint, keys, lambda: control.peer_address, lambda: control.version
            ),
            mirror=partial(MirrorLink.connect, context, endpoint, keys),
            watch=ProcessFence,
            metrics=metrics,
            clock=clock,
            introduce=lambda session: domain.supervisor.set_peer(PeerEndpoint(session, record.term, endpoint, keys)),
        )

        def changed(change: StateChange) -> None:
            with suppress(StateError):
                if any(risk.code == "output-bypass" for risk in domain.unsafe):
                    records.update(info.uuid, lambda old: replace(old, unbuffered=True))
                if change.state == PrimaryState.PROTECTED and (record.conflict or record.unbuffered):
                    # A conflicting copy has been discarded, and the replica has all writes from before this engine.
                    records.update(info.uuid, lambda old: replace(old, conflict=None, unbuffered=options.unsafe_output))

        service.on_progress = on_progress
        status = _run_engine(stack, options, info, service, metrics, stop, changed)
        if info.disks and not (service.disks_accepted or status.replicated or status.split_brain or standby):
            # A new secondary has received nothing. It has no record of the guest, and would object to the next boot.
            with suppress(StateError):
                records.update(info.uuid, lambda old: replace(old, peer=before.peer))
        if status.switched_over:
            _destroy_obsolete(hypervisor, domain)
        return status


def _destroy_obsolete(hypervisor: Hypervisor, domain: Domain) -> None:
    """Destroy the paused domain of a guest that runs on the secondary. The record changes only afterwards, so that the
    next engine repeats this if it is interrupted. Raises HypervisorError.
    """
    info = domain.info
    failpoints.point("primary.before-destroy")
    if domain.ended() is None:
        hypervisor.destroy(info)
    deadline = time.monotonic() + DESTROY_TIMEOUT
    while any(each.domid == info.domid for each in hypervisor.domains()) and time.monotonic() < deadline:
        time.sleep(REBOOT_POLL)
    failpoints.point("primary.after-destroy")


def _run_engine(
    stack: ExitStack,
    options: PrimaryOptions,
    info: DomainInfo,
    engine: PrimaryService,
    metrics: PrimaryMetrics,
    stop: StopRequest,
    on_state: Callable[[StateChange], None],
) -> ExitStatus:
    """Run an engine with its control socket, metrics and history. `on_state` is called with each state change."""
    history = stack.enter_context(HistoryWriter(options.state_dir))

    def publish(change: StateChange) -> None:
        on_state(change)
        history.add(change)
        systemd.notify(systemd.status(change.state))

    engine.on_state = publish
    engine.on_colo_event = history.add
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
            requests.Status: engine.status,
            requests.Standalone: engine.standalone,
            requests.Resize: engine.resize,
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


def client_keys(options: PrimaryOptions, standby_key: str = "") -> tuple[Any, Endpoint]:
    """Return this host's key pair, and the secondary's endpoint. `standby_key`: its public key, if a cluster's record
    names it. Raises KeyFileError.
    """
    address = options.secondary
    keys = KeyStore(options.state_dir / "keys")
    own, trusted = keys.own(), keys.trusted()
    if standby_key:
        public = standby_key.encode()
    elif address.host in trusted:
        public = trusted[address.host]
    elif is_loopback(address.host):
        public = own.public
    elif len(trusted) == 1:
        (public,) = trusted.values()
    else:
        raise KeyFileError(
            f"There is no trusted key for the secondary at {address.host}. On the secondary, run "
            f"`checkpointd keys show`. On this host, run `checkpointd keys trust {address.host} KEY`."
        )
    return own, Endpoint(address.host, public, address.control_port, address.bulk_port)
