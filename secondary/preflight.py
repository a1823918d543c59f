"""Answers CHECK_REQUEST, with which `checkpointd check` on a primary's host tests this secondary."""

from __future__ import annotations

import time
from contextlib import suppress

import checkpointd
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.devices.net import host_only, shared_link
from checkpointd.ha import containment, start_rules
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.ha.ownership import Lineage
from checkpointd.hypervisor.base import Hypervisor
from checkpointd.secondary.guest.fencer import FenceMethod, fence_method
from checkpointd.secondary.guest.host import ReplicaFacts
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.readiness import ReadinessCheck
from checkpointd.util.check_result import first_refusal, refused, warning
from checkpointd.util.domain_info import DomainInfo, identity_of
from checkpointd.util.errors import CheckpointdError, RefusedError, SplitBrainError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckReply, CheckRequest, FenceStatus

NO_REPLICA = ReplicaFacts()


def answer(
    check: CheckRequest,
    options: SecondaryOptions,
    hypervisor: Hypervisor,
    readiness: ReadinessCheck,
    address: str,
    *,
    guest_here: bool,
    facts: ReplicaFacts = NO_REPLICA,
) -> CheckReply:
    """Test what a failover to this host needs, including the fence device, and return the reply to `check`. This takes
    seconds, and may hang.

    `address` is that of the primary's host. `guest_here`: a domain of this guest already runs on this host. `facts`:
    the state of any replica of it that this host already has.
    """
    info = check.info
    results = readiness.results(info, colo=check.colo, memory=not check.disks_only)
    overwrite = _check_overwrite(check, options, hypervisor, facts)
    split_brain = overwrite if overwrite and overwrite.code == start_rules.RefusalCode.SPLIT_BRAIN else None
    if not first_refusal(results) and (problem := (None if split_brain else overwrite) or facts.problem):
        results.append(refused("peer restore", problem.code, problem.message, problem.hint, RefusedError))
    with suppress(OSError):  # shared_link.check() reports that the interfaces cannot be read
        if bridge := host_only.check(hypervisor.attachments(info)):
            results.append(warning("peer bridge", bridge.code, f"On the secondary: {bridge.message}", bridge.hint))
    fence, fence_detail = _check_fence(info, options, hypervisor, address)
    return CheckReply(
        release=checkpointd.__version__,
        readiness=tuple(results),
        fence=fence,
        fence_detail=fence_detail,
        guest_here=guest_here,
        starts_at_boot=hypervisor.starts_at_boot(info.uuid, info.name),
        unverified="; ".join(hypervisor.unverified(info.restore_config)),
        clock_ns=time.time_ns(),
        announce_problem=hypervisor.check_can_announce(info.restore_config),
        protected_from=facts.protected_from,
        split_brain=split_brain,
        shared_link=shared_link.check(address),
    )


def _check_overwrite(
    check: CheckRequest, options: SecondaryOptions, hypervisor: Hypervisor, facts: ReplicaFacts
) -> Problem | None:
    """Check that a session could overwrite this host's copy of the guest."""
    info = check.info
    if info.hypervisor != hypervisor.name:
        return None  # its volumes have no paths here
    source = Lineage(check.generations, identity_of(info), check.disks)
    if facts.lineage and (reason := containment.compare_memory(facts.lineage, source)):
        return start_rules.split_brain(info.name, reason, "its memory")
    records = hypervisor.records(options.state_dir)
    try:
        OverwriteCheck(records, hypervisor, info.uuid).check(info, source, facts.disks)
    except SplitBrainError as error:
        return Problem(start_rules.RefusalCode.SPLIT_BRAIN, str(error))
    except CheckpointdError as error:
        return Problem("disks-unusable", str(error))
    return None


def _check_fence(
    info: DomainInfo, options: SecondaryOptions, hypervisor: Hypervisor, address: str
) -> tuple[FenceStatus, str]:
    """Test the fence that a failover would use. Return its status and a description."""
    match fence_method(options, hypervisor, info.host.boot_id):
        case FenceMethod.DISABLED:
            return FenceStatus.DISABLED, "The old guest is not fenced (--unsafe-no-fencing), so both copies may run."
        case FenceMethod.PROCESS:
            return FenceStatus.READY, "Before a failover, the secondary kills the guest's process on this machine."
    fence = host_fence(options, FenceTarget(info.uuid, info.name, None, address, info.host.boot_id))
    if fence is None:
        return FenceStatus.UNAVAILABLE, no_fence(address).message
    if problem := fence.precheck() or fence.check():
        return FenceStatus.FAILING, str(problem)
    if not fence.testable:
        return FenceStatus.UNTESTED, f"The fence command {fence} is untested, because there is no --fence-check."
    return FenceStatus.READY, f"The secondary fences this host with {fence}. The check of the fence passed."
