"""Builds the primary from its parts, runs it, and shuts it down."""

from __future__ import annotations

import logging
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from checkpointd import native
from checkpointd.daemon import logs, malloc, systemd
from checkpointd.daemon.config import PRIMARY_METRICS_BASE
from checkpointd.daemon.history import HistoryWriter, StateChange
from checkpointd.daemon.lifecycle import StopRequest, serve, stop_on_signal
from checkpointd.ha import start_gate
from checkpointd.ha.fencing.process import ProcessFence
from checkpointd.ha.ownership import Ownership, PeerAddress, Side
from checkpointd.ha.store import DaemonLock, EpochAllocator, LockedError
from checkpointd.hypervisor.base import EndReason, PeerEndpoint, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate_guest
from checkpointd.util.domain import identity_of
from checkpointd.util.errors import (
    DomainBusyError,
    HypervisorError,
    KeyFileError,
    NoSuchDomainError,
    StateError,
    UsageError,
)
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import LOOPBACK, KeyStore, loopback_pair
from checkpointd.wire.sockets import Endpoint, is_loopback, new_context

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.base import Domain, DomainInfo, Hypervisor
    from checkpointd.primary.service import ExitStatus, PrimaryService
    from checkpointd.wire.sockets import Context

log = logging.getLogger(__name__)

# s; longest time from the end of the old domain to the beginning of the new one, which a toolstack has to build.
REBOOT_TIMEOUT = 60.0
# s; the same time, if it is not known whether the guest reboots. xl destroys it, waits for 2 s, and creates it.
GAP = 10.0
REBOOT_LOOK = 0.05  # s; between two looks, for there is no event to wait for

SHUTDOWN_EFFECT = "the secondary invalidates its replica, then the guest continues unprotected"  # logged on a signal


def run_primary(options: PrimaryOptions, on_progress: Callable[[int, int], None] | None = None) -> int:
    """Protect a guest until it or its protection ends, through its reboots. Return the exit code."""
    with ExitStack() as stack:
        # Only at the very end, not after each engine: soon after this message systemd kills the process.
        stack.callback(systemd.notify, systemd.STOPPING)
        writer = stack.enter_context(logs.started(options.log_level, options.log_format))
        native.self_test()
        malloc.retain_freed_memory()
        allow = UnsafeOptions(
            disk=options.unsafe_disk, output=options.unsafe_output, untested=options.unsafe_untested_xen
        )
        hypervisor = choose_hypervisor(options.hypervisor, options.run_dir, options.namespace, allow)
        wish = stack.enter_context(stop_on_signal(SHUTDOWN_EFFECT))
        info = _find(hypervisor, options, lambda: wish.requested)
        stack.enter_context(lock_guest(options.state_dir, info))
        records = hypervisor.records(options.state_dir)
        context = new_context()
        stack.callback(context.term)
        alone = ""
        while True:
            ending = _protect(options, hypervisor, info, records, context, writer, wish, on_progress, alone=alone)
            resizing = ending.resize and not wish.requested
            if resizing:
                log.info("protection is paused to resize the guest's disks")
            else:
                _log_ending(ending)
            _store_ending(records, info, ending)
            if ending.taken_over:  # no toolstack action either: nothing may be started here
                return ending.exit_code
            if ending.guest is EndReason.REBOOT:
                start_gate.wait(records, info.uuid, log.error, lambda: wish.requested)
            if not resizing:
                hypervisor.handle_shutdown(info, ending.guest)
            alone = ending.text if ending.later_term is not None and not ending.replicated else ""
            if resizing:
                info = _resized(hypervisor, options.run_dir, info)
            elif ending.later_term is not None:
                log.info("protecting it in term %d", ending.later_term)
            elif ending.guest is not EndReason.REBOOT:
                return ending.exit_code
            elif (found := _after_reboot(hypervisor, info, lambda: wish.requested)) is not None:
                info = found
                log.info("the guest has rebooted: protecting it as domain %d", info.domid)
            if wish.requested:
                log.warning("stopped, as asked: domain %d (%s) is not protected", info.domid, info.name)
                return ending.exit_code


def _resized(hypervisor: Hypervisor, run_dir: Path, info: DomainInfo) -> DomainInfo:
    """Grow a Xen guest's disks between two engines, and return its new description. A disk that cannot grow is logged,
    and protected with its old size.
    """
    from checkpointd.block import resize

    try:
        for disk, size in resize.grow(run_dir, info.uuid).items():
            log.info("disk %s has grown from %d to %d bytes; protection resumes", disk, size.disk, size.volume)
    except HypervisorError as error:
        log.error("%s", error)
    return hypervisor.find(domid=info.domid, uuid=info.uuid)


def lock_guest(state_dir: Path, info: DomainInfo) -> DaemonLock:
    """Keep other primaries from this guest. Raises DomainBusyError, StateError."""
    try:
        return DaemonLock(state_dir, info.uuid)
    except LockedError as error:
        raise DomainBusyError(
            f"an engine (pid {error.holder}) protects {info.name} already, or a copy of it with the same UUID. "
            "`checkpointd status` shows what it does; stop it first if another is to protect the guest"
        ) from error


def _find(hypervisor: Hypervisor, options: PrimaryOptions, stopped: Callable[[], bool]) -> DomainInfo:
    """Find the guest to protect. If it ended while it had no engine, do the toolstack's part of that end first, and
    wait for its next domain. Raises NoSuchDomainError, HypervisorError.
    """
    domid, uuid = locate_guest(hypervisor, options)
    try:
        return hypervisor.find(domid=domid, uuid=uuid)
    except NoSuchDomainError:
        if uuid is None:
            raise  # a domid alone does not say which guest to wait for
        record = hypervisor.records(options.state_dir).load(uuid)
        if not record.term:
            raise  # never protected here
    if (left := hypervisor.ended(uuid)) is not None:
        info, reason = left
        log.warning("domain %d (%s) has ended while it had no engine: %s", info.domid, info.name, reason)
        if reason is EndReason.REBOOT:
            start_gate.wait(hypervisor.records(options.state_dir), uuid, log.error, stopped)
        hypervisor.handle_shutdown(info, reason)
    # A toolstack may be creating the guest anew, and there is no domain for a while. Do not wait if the last engine has
    # ended in order: it has seen to that.
    _await_domain(hypervisor, uuid, stopped, GAP if left or record.secondary is not None else 0.0)
    return hypervisor.find(uuid=uuid)


def _await_domain(
    hypervisor: Hypervisor, uuid: str, stopped: Callable[[], bool], timeout: float, *, but: int | None = None
) -> DomainInfo | None:
    """Wait for a domain of this guest with another number than `but`. Return None after `timeout` s, or if stopped."""
    deadline = time.monotonic() + timeout
    while not stopped():
        for found in hypervisor.domains():
            if found.uuid == uuid and found.domid != but:
                return found
        if time.monotonic() >= deadline:
            break
        time.sleep(REBOOT_LOOK)
    return None


def _log_ending(ending: ExitStatus) -> None:
    log.log(logging.ERROR if ending.exit_code else logging.INFO, "%s", ending.text)


def _store_ending(records: OwnershipStore, info: DomainInfo, ending: ExitStatus) -> None:
    """Store in the ownership record how an engine has ended. Raises StateError if a later term cannot be stored."""

    def ended(record: Ownership) -> Ownership:
        if record.domain != identity_of(info):
            return record  # a failover within this host, or the guest's next domain, has changed it since
        if ending.taken_over:
            return record.superseded()
        record = replace(
            record, conflict=Problem("split-brain", ending.split_brain) if ending.split_brain else record.conflict
        )
        if ending.replicated:
            return record.in_term(ending.later_term or 0)
        if ending.later_term is not None:
            return record.standalone(ending.later_term, inherit=True)
        return replace(record, secondary=None)

    try:
        records.update(info.uuid, ended)
    except StateError as error:
        if ending.later_term is not None:
            raise
        log.warning("%s", error)  # the next engine and the start gate then assume that there is a replica


def _after_reboot(
    hypervisor: Hypervisor, old: DomainInfo, stopped: Callable[[], bool], timeout: float = REBOOT_TIMEOUT
) -> DomainInfo | None:
    """Wait for the guest's new domain after a reboot, and return it; None: stopped meanwhile. The old domain may still
    be seen for a moment, and then there is none for a while.
    """
    found = _await_domain(hypervisor, old.uuid, stopped, timeout, but=old.domid)
    if found is None and not stopped():
        raise NoSuchDomainError(
            f"domain {old.domid} ({old.name}) said that it reboots, but no new domain with its UUID {old.uuid} "
            f"appeared within {timeout:g} s"
        )
    return found


def _protect(
    options: PrimaryOptions,
    hypervisor: Hypervisor,
    info: DomainInfo,
    records: OwnershipStore,
    context: Context,
    writer: logs.LogWriter,
    wish: StopRequest,
    on_progress: Callable[[int, int], None] | None,
    *,
    alone: str,
) -> ExitStatus:
    """Protect the guest by one engine until that ends. `alone`: why no standby has a replica of the guest; "": one may
    have.
    """
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.primary.machine import PrimaryState
    from checkpointd.primary.service import PrimaryService
    from checkpointd.wire.bulk_client import BulkLink
    from checkpointd.wire.control_client import ControlLink

    keys, endpoint = client_keys(options)
    with ExitStack() as stack:
        domain: Domain = hypervisor.attach(info.domid, output_limit=options.output_buffer)
        stack.callback(domain.close)
        before = records.load(info.uuid)
        left = before.secondary is Side.PEER  # an earlier engine did not shut down cleanly
        if left and before.domain != identity_of(info):
            # This domain has bypassed the start gate, and a standby may still start an earlier one.
            # So nothing leaves until the standby reports that it has no replica.
            domain.output.plug()
        for risk in domain.unsafe:
            log.warning("%s", risk)
        standby = PeerAddress(endpoint.host, endpoint.control_port, endpoint.key.decode())
        if left and before.peer is not None and before.peer != standby:
            raise UsageError(
                f"the secondary at {before.peer.host} may have a replica of this guest and would start it, "
                f"but --secondary names {options.secondary}. Name the old one again and stop this primary; or make "
                f"sure that the old one's host is off, run `checkpointd standalone {info.name} --force`, and retry"
            )
        volumes = start_gate.probe_running(hypervisor.volume_paths(domain.info))
        record = records.update(
            info.uuid,
            lambda old: start_gate.adopted(old, domain.info, volumes).protected_by(standby, domain.info.disks),
        )
        if alone:
            domain.output.unplug()
        epochs = EpochAllocator(records, info.uuid)
        metrics = PrimaryMetrics(info.name, info.uuid, list(PrimaryState))
        metrics.follow_logs(lambda: writer.lost)
        service = PrimaryService(
            options,
            domain,
            term=record.term,
            first_epoch=epochs.first,
            replicated=left,
            alone=alone,
            generations=record.generations,
            reserve=epochs.reserve,
            control=lambda deliver, fatal: ControlLink(
                context,
                endpoint,
                keys,
                heartbeat_s=options.heartbeat / 1e9,
                deliver=deliver,
                on_error=lambda error: metrics.alarm(),  # logged by the link, which goes on
                on_fatal=fatal,
                on_rtt=metrics.heartbeat_rtt,
            ),
            bulk=lambda control: BulkLink(context, endpoint, keys, lambda: control.peer_address),
            watch=ProcessFence,
            metrics=metrics,
            introduce=lambda session: domain.supervisor.set_peer(PeerEndpoint(session, record.term, endpoint, keys)),
        )

        def changed(change: StateChange) -> None:
            if change.state == PrimaryState.PROTECTED and record.conflict:  # the peer's copy was discarded
                with suppress(StateError):
                    records.update(info.uuid, lambda old: replace(old, conflict=None))

        orders: dict[str, Callable[..., Any]] = {"standalone": service.standalone, "resize": service.resize}
        return _run_engine(stack, options, info, service, metrics, wish, on_progress, orders=orders, on_state=changed)


def _run_engine(
    stack: ExitStack,
    options: PrimaryOptions,
    info: DomainInfo,
    engine: PrimaryService,
    metrics: PrimaryMetrics,
    wish: StopRequest,
    on_progress: Callable[[int, int], None] | None,
    *,
    orders: dict[str, Callable[..., Any]],
    on_state: Callable[[StateChange], None],
) -> ExitStatus:
    """Run an engine until it ends. Meanwhile take orders, serve metrics, and write each change of its state to the
    history. `orders`: those beside `status`. `on_state` gets each change, too.
    """
    engine.on_progress = on_progress
    history = stack.enter_context(HistoryWriter(options.state_dir))

    def tell(change: StateChange) -> None:
        history.add(change)
        systemd.notify(systemd.status(change.state))
        on_state(change)

    engine.on_state = tell
    port = options.metrics.port
    serve(
        stack,
        options,
        info.uuid,  # guests of two namespaces may have the same domid
        (options.metrics.host, port if port is not None else PRIMARY_METRICS_BASE + info.domid),
        role="primary",
        domid=info.domid,
        metrics=metrics.text,
        ready=engine.not_ready,
        commands={"status": engine.status, **orders},
    )
    wish.serving(engine.stop)
    systemd.notify(systemd.READY, systemd.status("connecting"))
    try:
        return engine.run()
    except Exception as error:
        history.add(StateChange("primary", info.name, info.uuid, engine.status()["state"], "failed", str(error)))
        raise


def client_keys(options: PrimaryOptions) -> tuple[Any, Endpoint]:
    address = options.secondary
    directory = options.state_dir / "keys"
    if is_loopback(address.host):
        own, peer = loopback_pair(directory)
        public = peer.own().public
    else:
        own = KeyStore(directory / "primary")
        trusted = {name: key for name, key in own.trusted().items() if name != LOOPBACK}
        if address.host not in trusted and len(trusted) != 1:
            raise KeyFileError(
                f"which key does the secondary at {address.host} have? Run there "
                "`checkpointd keys show --role secondary`, and "
                f"here `checkpointd keys trust --role primary {address.host} KEY`"
            )
        public = trusted.get(address.host) or next(iter(trusted.values()))
    return own.own(), Endpoint(address.host, public, address.control_port, address.bulk_port)
