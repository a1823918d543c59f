"""Gathers the facts for the preflight checks, in the order in which `checkpointd primary` would encounter them.

Nothing here changes the guest, attaches to it or opens a session. If a fact is unavailable, the error is stored in its
place, so that one run reports every problem.
"""

from __future__ import annotations

import contextlib
import os
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import checkpointd
from checkpointd import native
from checkpointd.daemon import control, registry, requests
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.devices.net import shared_link
from checkpointd.ha import start_gate
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.ha.ownership import PeerAddress
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, EndReason, Hypervisor, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate_guest
from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.core import libraries, versions
from checkpointd.hypervisor.xen.devices.attached import devices_of
from checkpointd.primary import main
from checkpointd.primary.preflight.client import TIMEOUT, query_secondary
from checkpointd.primary.preflight.facts import DomainFacts, EngineFacts, Facts, PeerFacts, PrimaryConfig
from checkpointd.util import codec
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckRequest
from checkpointd.wire.sockets import new_context


def gather(options: PrimaryOptions, timeout: float = TIMEOUT) -> Facts:
    """Gather all available facts, for the secondary in `options`. `timeout`: see query_secondary()."""
    facts, generations = gather_local(options)
    return _with_peer(facts, options, timeout, generations)


def gather_for_standby(options: PrimaryOptions) -> Facts:
    """Like gather(), for the standby that the cluster has chosen. None is queried if the guest has none."""
    facts, generations = gather_local(options)
    facts = replace(facts, needs_fence=False)
    if not isinstance(facts.domain, DomainFacts) or not (peer := _standby(options, facts.domain.info.uuid)):
        return replace(facts, config=replace(facts.config, secondary=""))
    secondary = SecondaryAddress(peer.host, peer.port, peer.bulk_port)
    facts = replace(facts, config=replace(facts.config, secondary=str(secondary)))
    return _with_peer(facts, replace(options, secondary=secondary), TIMEOUT, generations, peer.key)


def _standby(options: PrimaryOptions, uuid: str) -> PeerAddress | None:
    """Return the standby that the cluster has chosen for a guest of this host. Raises StateError."""
    for records in OwnershipStore.all_in(options.state_dir):
        record = records.load(uuid)
        if record.arbiter is ArbiterKind.CLUSTER and record.is_owner and record.standby:
            return record.peer
    return None


def gather_local(options: PrimaryOptions) -> tuple[Facts, tuple[str, ...]]:
    """Gather the facts of this host and the guest. Also returns the generations that a primary would send."""
    kind = options.hypervisor
    if kind == "auto":
        kind = "xen" if versions.is_dom0() else "embedded"
    fences = options.on_peer_loss == "fence"
    facts = Facts(
        config=PrimaryConfig(
            checkpoint_buffer=options.checkpoint_buffer,
            mapping_budget=options.mapping_budget,
            delta_cache=options.delta_cache if options.compression != "off" else 0,
            unsafe_disk=options.unsafe_disk,
            unsafe_output=options.unsafe_output,
            unsafe_untested_xen=options.unsafe_untested_xen,
            secondary=str(options.secondary),
            has_peer_fence=fences,
            peer_fence_problem=_check_peer_fence(options) if fences else None,
            # --interval auto has no fixed value: assume a long one.
            interval=options.interval or options.effective_max_interval,
            colo=options.mode == "colo",
        ),
        hypervisor=kind,
        release=checkpointd.__version__,
        tested=tuple(f"{major}.{minor}" for major, minor in versions.TESTED),
    )
    if kind == "xen":
        facts = replace(facts, may_call_xen=os.access(inspection.PRIVCMD, os.R_OK | os.W_OK))
    try:
        native.self_test()
    except CheckpointdError as error:
        facts = replace(facts, native_error=error)
    generations: tuple[str, ...] = ()
    try:
        # Accept any Xen version here. The checks report the result of its self-test.
        allow = UnsafeOptions(disk=True, output=True, untested=True)
        hypervisor = choose_hypervisor(kind, options.run_dir, options.namespace, allow)
        facts = replace(facts, capacity=hypervisor.capacity())
    except CheckpointdError as error:
        facts = replace(facts, hypervisor_error=error)
    else:
        names = sorted(path.name for path in libraries.loaded()) if kind == "xen" else []
        facts = replace(facts, libraries=tuple(names), domain=_domain(hypervisor, options))
        if kind == "xen":
            facts = replace(facts, self_test_error=_self_test(options.run_dir))
        if isinstance(facts.domain, DomainFacts):
            try:
                generations = _generations(hypervisor, options.state_dir, facts.domain.info)
            except HypervisorError as error:
                facts = replace(facts, domain=error)
    return facts, generations


def _self_test(run_dir: Path) -> CheckpointdError | None:
    """Return why the running Xen is untested. May run the self-test."""
    from checkpointd.hypervisor.xen import tested_releases
    from checkpointd.hypervisor.xen.core import lib

    try:
        tested_releases.require(lib.open_libs(), versions.running(), run_dir)
    except CheckpointdError as error:
        return error
    return None


# -------------------------------------------------------------------- the guest


def _domain(hypervisor: Hypervisor, options: PrimaryOptions) -> DomainFacts | CheckpointdError:
    try:
        domid, uuid = locate_guest(hypervisor, options)
        info = hypervisor.with_requirements(hypervisor.find(domid=domid, uuid=uuid))
        domain = _xen_domain(info, options.run_dir) if info.hypervisor == "xen" else _embedded_domain(info)
    except CheckpointdError as error:
        return error
    if domain.engine is None or not domain.engine.alive:
        return domain
    return replace(domain, engine=_with_status(domain.engine, info, options.run_dir))


def _with_status(engine: EngineFacts, info: DomainInfo, run_dir: Path) -> EngineFacts:
    """Add what the guest's primary reports. Returns `engine` unchanged if no primary responds."""
    with suppress(CheckpointdError, codec.CodecError):
        for entry in registry.running(run_dir):
            if (entry.role, entry.id, entry.domid) == ("primary", info.uuid, info.domid):
                status = codec.decode(PrimaryStatus, control.send_command(entry, requests.Status()), lenient=True)
                return replace(engine, pid=entry.pid, secondary=status.secondary, problem=status.not_ready)
    return engine


def _generations(hypervisor: Hypervisor, state_dir: Path, info: DomainInfo) -> tuple[str, ...]:
    """Return the generations that a primary of this domain would send. Raises StateError and HypervisorError."""
    record = hypervisor.records(state_dir).load(info.uuid)
    with hypervisor.open_volumes(info) as volumes:
        return start_gate.adopted(record, info, start_gate.probe_open(record, volumes)).generations


def _embedded_domain(info: DomainInfo) -> DomainFacts:
    from checkpointd.hypervisor.embedded import toolstack

    view = toolstack.query(info)
    return DomainFacts(
        info, None, "paused" if view.paused else "running", EngineFacts(None, alive=True) if view.engine else None
    )


def _xen_domain(info: DomainInfo, run_dir: Path) -> DomainFacts:
    from checkpointd.devices.block.kernel_modules import missing_modules
    from checkpointd.hypervisor.xen.core import lib
    from checkpointd.hypervisor.xen.devices.vifs import obstacles_for, policers_for
    from checkpointd.hypervisor.xen.recovery import engine_state
    from checkpointd.hypervisor.xen.toolstack import autostart, xl

    libs = lib.open_libs()
    left = engine_state.load(run_dir, info.domid)
    engine = EngineFacts(left.engine.pid, left.engine_running) if left else None
    attached = engine is not None and engine.alive
    described = lib.ffi.new("struct xen_dominfo *")
    status = lib.lib.xen_domain_state(libs, info.domid, described)
    lib.check(status, f"Cannot query domain {info.domid}")
    inspected = inspection.inspect_domain(info.domid, engine_attached=attached)
    config = xl.configuration(info.domid)
    store = lib.Xenstore(libs)
    try:
        devices = devices_of(store, info.domid)
        suspend = store.read(f"/local/domain/{info.domid}/control/feature-suspend")
        drivers = f"/local/domain/{info.domid}/drivers"
        named = tuple(store.read(f"{drivers}/{number}") or "" for number in store.list(drivers))
    finally:
        store.close()
    return DomainFacts(
        info,
        config,
        _state(described.flags, attached=attached),
        engine,
        suspend == "1",
        inspected.dirty_log_problem,
        devices,
        inspected.pod_pages,
        obstacles_for(info.domid, devices),
        str(autostart.starts_at_boot(info.uuid, info.name) or ""),
        missing_modules(),
        named,
        policers=policers_for(info.domid, devices),
    )


def _state(flags: int, *, attached: bool) -> str:
    """Return DomainFacts.state for a Xen guest. One that an engine has suspended for a checkpoint counts as running."""
    from checkpointd.hypervisor.xen.core.lib import end_reason, lib

    end = end_reason(flags)
    if end is not None:
        return "crashed" if end is EndReason.CRASH else "ended"
    if flags & lib.XEN_STATE_SHUTDOWN:
        return "running" if attached else "suspended"
    return "paused" if flags & lib.XEN_STATE_PAUSED else "running"


# -------------------------------------------------------------------- the secondary


def _with_peer(
    facts: Facts, options: PrimaryOptions, timeout: float, generations: tuple[str, ...], key: str = ""
) -> Facts:
    try:
        keys, endpoint = main.client_keys(options, key)
    except CheckpointdError as error:
        return replace(facts, keys_error=error)
    # The guest controls `nr_pfns`, and the protocol has no encoding for an invalid value.
    if not isinstance(facts.domain, DomainFacts) or not 0 < facts.domain.info.nr_pfns <= facts.domain.info.max_pfns:
        return replace(facts, no_secondary=Problem("no-secondary", "Not queried, because of the refusal above."))
    check = CheckRequest(facts.domain.info, generations, facts.config.colo)
    context = new_context()
    try:
        found = query_secondary(context, endpoint, keys, check, timeout)
        peer: PeerFacts | CheckpointdError = replace(found, shared_link=shared_link.check(endpoint.host))
    except CheckpointdError as error:
        peer = error
    finally:
        context.term()
    default = PrimaryOptions.__dataclass_fields__["secondary"].default
    if isinstance(peer, CheckpointdError) and options.secondary == default:
        message = f"No secondary was specified, and none is running on this host: {peer}"
        return replace(facts, no_secondary=Problem("no-secondary", message, "Add --secondary HOST."))
    return replace(facts, peer=peer)


def _check_peer_fence(options: PrimaryOptions) -> Problem | None:
    """Test the fence of the secondary's host, without affecting that host. May take CHECK_TIMEOUT."""
    address = options.secondary.host
    with contextlib.suppress(OSError, UnicodeError):  # the check of the connection reports an unknown name
        address = str(socket.getaddrinfo(address, None, type=socket.SOCK_STREAM)[0][4][0])
    fence = host_fence(options, FenceTarget(options.uuid or "", options.guest or "", None, address, ""))
    return (fence.precheck() or fence.check()) if fence else no_fence(address)
