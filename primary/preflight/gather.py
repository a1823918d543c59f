"""Gathers the facts for the preflight checks, in the order in which `checkpointd primary` would encounter them.

Nothing here changes the guest, attaches to it or opens a session. If a fact is unavailable, the error is stored in its
place, so that one run reports every problem.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import checkpointd
from checkpointd import native
from checkpointd.daemon import control, registry
from checkpointd.daemon.config import BASE_INTERVAL, PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.daemon.protection import MEMORY_MISSING
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.devices.net import host_only, shared_link
from checkpointd.ha import requests, start_gate
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.ha.ownership import Lineage, PeerAddress
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor, UnsafeOptions
from checkpointd.hypervisor.capacity import total_memory
from checkpointd.hypervisor.domain_facts import DomainFacts, EngineFacts
from checkpointd.hypervisor.factory import choose_backend
from checkpointd.hypervisor.lookup import locate_guest
from checkpointd.primary import main
from checkpointd.primary.preflight.client import TIMEOUT, query_secondary
from checkpointd.primary.preflight.facts import Facts, PeerFacts, PrimaryConfig
from checkpointd.util import codec
from checkpointd.util.check_result import failed
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckRequest
from checkpointd.wire.sockets import close_context, new_context


def gather(options: PrimaryOptions, timeout: float = TIMEOUT) -> Facts:
    """Gather the facts of this host, the guest and the secondary in `options`. `timeout`: s to connect to each port."""
    facts, lineage = gather_local(options)
    return _with_peer(facts, options, timeout, lineage)


def gather_for_standby(options: PrimaryOptions) -> Facts:
    """Gather the facts of this host, the guest and the standby that the cluster has chosen, if the guest has one."""
    facts, lineage = gather_local(options)
    facts = replace(facts, needs_fence=False)
    if not isinstance(facts.domain, DomainFacts) or not (peer := _standby(options, facts.domain.info.uuid)):
        return replace(facts, config=replace(facts.config, secondary=""))
    secondary = SecondaryAddress(peer.host, peer.port, peer.bulk_port, peer.fallbacks)
    facts = replace(facts, config=replace(facts.config, secondary=str(secondary)))
    return _with_peer(facts, replace(options, secondary=secondary), TIMEOUT, lineage, peer.key)


def _standby(options: PrimaryOptions, uuid: str) -> PeerAddress | None:
    """Return the standby that the cluster has chosen for a guest of this host. Raises StateError."""
    for records in OwnershipStore.all_in(options.state_dir):
        record = records.load(uuid)
        if record.arbiter is ArbiterKind.CLUSTER and record.is_owner and record.standby:
            return record.peer
    return None


def gather_local(options: PrimaryOptions) -> tuple[Facts, Lineage]:
    """Gather the facts of this host and the guest. Also returns the lineage that a primary would send."""
    backend = choose_backend(options.hypervisor)
    fences = options.on_peer_loss == "fence"
    facts = Facts(
        config=PrimaryConfig(
            buffer_memory=options.buffer_memory,
            mapping_budget=options.mapping_budget,
            secondary=str(options.secondary),
            has_peer_fence=fences,
            peer_fence_problem=_check_peer_fence(options) if fences else None,
            colo=options.mode == "colo",
            host_memory=total_memory(),
        ),
        release=checkpointd.__version__,
        host=tuple(backend.check_privilege()),
    )
    try:
        native.self_test()
    except CheckpointdError as error:
        facts = replace(facts, native_error=error)
    allow = UnsafeOptions(disk=options.unsafe_disk, output=options.unsafe_output, untested=options.unsafe_untested_xen)
    try:
        hypervisor = backend.connect(options.run_dir, options.namespace, allow)
        facts = replace(facts, capacity=hypervisor.capacity(), host=(*facts.host, hypervisor.check_release()))
    except CheckpointdError as error:
        return replace(facts, host=(*facts.host, failed("hypervisor", error))), Lineage(())
    domain = _domain(hypervisor, options)
    if isinstance(domain, CheckpointdError):
        return replace(facts, domain=domain), Lineage(())
    try:
        lineage = _lineage(hypervisor, options.state_dir, domain.info)
    except HypervisorError as error:
        return replace(facts, domain=error), Lineage(())
    with suppress(OSError):  # shared_link.check() reports that the interfaces cannot be read
        facts = replace(facts, host_only=host_only.check(hypervisor.attachments(domain.info)))
    colo_problem = hypervisor.check_colo(domain.info) if facts.config.colo else None
    config = replace(facts.config, mode=options.mode or (domain.engine.mode if domain.engine else None))
    return replace(facts, config=config, domain=domain, colo_problem=colo_problem), lineage


# -------------------------------------------------------------------- the guest


def _domain(hypervisor: Hypervisor, options: PrimaryOptions) -> DomainFacts | CheckpointdError:
    try:
        domid, uuid = locate_guest(hypervisor, options)
        info = hypervisor.with_requirements(hypervisor.find(domid=domid, uuid=uuid))
        primary = primary_status(info, options.run_dir)
        mode = options.mode or (primary[1].mode if primary else None)
        domain = hypervisor.inspect(info, options.interval or BASE_INTERVAL, memory=mode != "disks")
    except CheckpointdError as error:
        return error
    if domain.engine is None or not domain.engine.alive or primary is None:
        return domain
    return replace(domain, engine=_engine_facts(*primary))


def _engine_facts(pid: int, status: PrimaryStatus) -> EngineFacts:
    """Describe the guest's running primary. A guest below its chosen level has a problem."""
    is_below_level = status.replication_state is GuestState.MIRRORED and status.chosen_level is GuestState.PROTECTED
    problem = status.not_ready or (status.reason or MEMORY_MISSING if is_below_level else None)
    return EngineFacts(pid, True, status.secondary, problem, status.suspend_advice, status.mode)


def primary_status(info: DomainInfo, run_dir: Path) -> tuple[int, PrimaryStatus] | None:
    """Return the pid and the status of the guest's primary. None: no primary responds."""
    with suppress(CheckpointdError, codec.CodecError):
        for entry in registry.running(run_dir):
            if (entry.role, entry.id, entry.domid) == ("primary", info.uuid, info.domid):
                status = codec.decode(PrimaryStatus, control.send_command(entry, requests.Status()), lenient=True)
                return entry.pid, status
    return None


def _lineage(hypervisor: Hypervisor, state_dir: Path, info: DomainInfo) -> Lineage:
    """Return the lineage that a primary of this domain would send. Raises StateError and HypervisorError."""
    record = hypervisor.records(state_dir).load(info.uuid)
    with hypervisor.open_volumes(info) as volumes:
        return start_gate.adopted(record, info, start_gate.probe_open(record, volumes)).lineage


# -------------------------------------------------------------------- the secondary


def _with_peer(facts: Facts, options: PrimaryOptions, timeout: float, lineage: Lineage, key: str = "") -> Facts:
    try:
        keys, endpoint = main.client_keys(options.state_dir, options.secondary, key)
    except CheckpointdError as error:
        return replace(facts, keys_error=error)
    # The guest controls `nr_pfns`, and the protocol has no encoding for an invalid value.
    if not isinstance(facts.domain, DomainFacts) or not 0 < facts.domain.info.nr_pfns <= facts.domain.info.max_pfns:
        return replace(facts, no_secondary=Problem("no-secondary", "Not queried, because of the refusal above."))
    check = CheckRequest(
        facts.domain.info, lineage.generations, facts.config.colo, lineage.disks, facts.config.mode == "disks"
    )
    context = new_context()
    try:
        found = query_secondary(context, endpoint, keys, check, timeout)
        peer: PeerFacts | CheckpointdError = replace(found, shared_link=shared_link.check(endpoint.host))
    except CheckpointdError as error:
        peer = error
    finally:
        close_context(context)
    default = PrimaryOptions.__dataclass_fields__["secondary"].default
    if isinstance(peer, CheckpointdError) and options.secondary == default:
        message = f"No secondary was specified, and none is running on this host: {peer}"
        return replace(facts, no_secondary=Problem("no-secondary", message, "Add --secondary IP."))
    return replace(facts, peer=peer)


def _check_peer_fence(options: PrimaryOptions) -> Problem | None:
    """Test the fence of the secondary's host, without affecting that host. May take CHECK_TIMEOUT seconds."""
    address = options.secondary.host
    fence = host_fence(options, FenceTarget(options.uuid or "", options.guest or "", None, address, ""))
    return (fence.precheck() or fence.check()) if fence else no_fence(address)
