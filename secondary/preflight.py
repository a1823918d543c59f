"""Answers CHECK_REQUEST, with which `checkpointd check` on a primary's host tests this secondary."""

from __future__ import annotations

import logging
import shutil
import time
from pathlib import Path

import checkpointd
from checkpointd.daemon.background import BackgroundCall
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.net import shared_link
from checkpointd.ha import containment, start_rules
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.ha.ownership import Lineage
from checkpointd.hypervisor.base import Hypervisor
from checkpointd.hypervisor.capacity import Capacity, available_memory, measure
from checkpointd.secondary.guest.context import ReplicaFacts, ServerLink
from checkpointd.secondary.guest.fencer import FenceMethod, fence_method
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.replica import DISK_RESERVE
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import CheckpointdError, HypervisorError, SplitBrainError
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import Header
from checkpointd.wire.messages import CheckReply, CheckRequest, FenceStatus, hex_words
from checkpointd.wire.server import Peer

log = logging.getLogger(__name__)

NO_REPLICA = ReplicaFacts()


class PreflightResponder:
    """Answers one request at a time on a separate thread, so that a hung file system does not stall replication.
    Concurrent requests are dropped.
    """

    def __init__(self, options: SecondaryOptions, hypervisor: Hypervisor, link: ServerLink) -> None:
        self._options = options
        self._hypervisor = hypervisor
        self._link = link
        self._call = BackgroundCall("preflight")

    def respond(
        self, peer: Peer, header: Header, check: CheckRequest, *, guest_here: bool, facts: ReplicaFacts
    ) -> None:
        if self._call.running:
            return

        def run() -> None:
            reply = answer(check, self._options, self._hypervisor, peer.address, guest_here=guest_here, facts=facts)
            self._link.post(lambda: send(reply))

        def send(reply: CheckReply) -> None:
            self._call.wait()  # the thread is about to exit, and the next request may follow the reply immediately
            self._link.send(peer, reply, session=header.session, term=header.term)

        self._call.start(run)


def answer(
    check: CheckRequest,
    options: SecondaryOptions,
    hypervisor: Hypervisor,
    address: str,
    *,
    guest_here: bool,
    facts: ReplicaFacts = NO_REPLICA,
) -> CheckReply:
    """Test what a failover needs, including the fence device. This takes seconds, and may hang.

    `address`: of the primary's host. `guest_here`: a domain of this guest already runs on this host.
    """
    try:
        capacity = measure(hypervisor.name)
    except HypervisorError as error:
        log.warning(
            "The result of `checkpointd check` may be inaccurate: cannot query the hypervisor's capacity. %s", error
        )
        capacity = Capacity(available_memory(), 0)
    overwrite = _check_overwrite(check, options, hypervisor, facts)
    split_brain = overwrite if overwrite and overwrite.code == start_rules.RefusalCode.SPLIT_BRAIN else None
    fence, fence_detail = _check_fence(check, options, hypervisor, address)
    return CheckReply(
        release=checkpointd.__version__,
        hypervisor=hypervisor.name,
        xen=capacity.xen,
        memory_free=capacity.memory_free,
        guest_memory_free=capacity.guest_memory_free,
        replica_storage="disk" if options.replica_dir else "memory",
        disk_free=max(0, _free(options.replica_dir) - DISK_RESERVE) if options.replica_dir else 0,
        receive_buffer=options.receive_buffer,
        disk_journal=options.disk_journal,
        cpu_features=hex_words(capacity.cpu.features),
        cpu_leaves=hex_words(capacity.cpu.leaves),
        fence=fence,
        fence_detail=fence_detail,
        guest_here=guest_here,
        starts_at_boot=hypervisor.starts_at_boot(check.uuid, check.name),
        start_problem=hypervisor.check_can_restore(check.config)
        or check_disks(check, options, hypervisor)
        or (None if split_brain else overwrite)
        or facts.problem,
        unverified="; ".join(hypervisor.unverified(check.config)),
        clock_ns=time.time_ns(),
        announce_problem=hypervisor.check_can_announce(check.config),
        protected_from=facts.protected_from,
        split_brain=split_brain,
        emulator=capacity.emulator,
        shared_link=shared_link.check(address),
    )


def _check_overwrite(
    check: CheckRequest, options: SecondaryOptions, hypervisor: Hypervisor, facts: ReplicaFacts
) -> Problem | None:
    """Check that a session could overwrite this host's copy of the guest."""
    source = Lineage(check.generations, check.domain)
    if facts.lineage and (reason := containment.compare_memory(facts.lineage, source)):
        return start_rules.split_brain(check.name, reason, "its memory")
    host = HostIdentity(check.boot_id, 0, 0)
    info = DomainInfo(check.uuid, 0, check.name, 0, 0, hypervisor.name, host, {"xl": check.config or "{}"}, check.disks)
    records = hypervisor.records(options.state_dir)
    try:
        OverwriteCheck(records, hypervisor, check.uuid).check(info, source, facts.disks)
    except SplitBrainError as error:
        return Problem(start_rules.RefusalCode.SPLIT_BRAIN, str(error))
    except CheckpointdError as error:
        return Problem("disks-unusable", str(error))
    return None


def check_disks(check: CheckRequest, options: SecondaryOptions, hypervisor: Hypervisor) -> Problem | None:
    """Check that this host has volumes and journal space for the guest's replicated disks."""
    if not check.volumes:
        return None
    config = {"xl": check.config, "volumes": check.volumes}
    host = HostIdentity(check.boot_id, 0, 0)
    try:
        hypervisor.volumes(DomainInfo(check.uuid, 0, check.name, 0, 0, hypervisor.name, host, config))
    except HypervisorError as error:
        return Problem("disks-unusable", str(error))
    journal = journal_of(hypervisor.records(options.state_dir).host_dir, check.uuid)
    needed, free = 2 * options.disk_journal, _free(options.state_dir)
    if not journal.exists() and free < needed:
        return Problem(
            "no-journal-space",
            f"The guest's disk journal needs {needed >> 20} MiB in {journal.parent}; {free >> 20} MiB are free.",
            "Free some space there, or reduce --disk-journal.",
        )
    return None


def _free(directory: Path) -> int:
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return 0


def _check_fence(
    check: CheckRequest, options: SecondaryOptions, hypervisor: Hypervisor, address: str
) -> tuple[FenceStatus, str]:
    """Test the fence that a failover would use. Return its status and a description."""
    match fence_method(options, hypervisor, check.boot_id):
        case FenceMethod.DISABLED:
            return FenceStatus.DISABLED, "The old guest is not fenced (--unsafe-no-fencing), so both copies may run."
        case FenceMethod.PROCESS:
            return FenceStatus.READY, "Before a failover, the secondary kills the guest's process on this machine."
    fence = host_fence(options, FenceTarget(check.uuid, check.name, None, address, check.boot_id))
    if fence is None:
        return FenceStatus.UNAVAILABLE, no_fence(address).message
    if problem := fence.precheck() or fence.check():
        return FenceStatus.FAILING, str(problem)
    if not fence.testable:
        return FenceStatus.UNTESTED, f"The fence command {fence} is untested, because there is no --fence-check."
    return FenceStatus.READY, f"The secondary fences this host with {fence}. The check of the fence passed."
