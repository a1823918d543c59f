"""Answers `checkpointd check` on a primary's machine, which asks what this standby could do for its guest (CHECK)."""

from __future__ import annotations

import logging
import shutil
import time
from typing import TYPE_CHECKING

import checkpointd
from checkpointd.block.superblock import journal_of
from checkpointd.daemon.background import BackgroundCall
from checkpointd.ha import arbiter
from checkpointd.ha.fencing.command import FenceCheck, check_executable, fence_environment
from checkpointd.ha.ownership import Lineage
from checkpointd.hypervisor.capacity import Capacity, available_memory, measure
from checkpointd.net import shared_link
from checkpointd.secondary.guest.fencer import FenceMethod, fence_method
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.replica import DISK_RESERVE
from checkpointd.util.domain import DomainInfo, HostIdentity
from checkpointd.util.errors import CheckpointdError, HypervisorError, SplitBrainError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckReply, FenceStatus, hex_words

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from checkpointd.daemon.config import SecondaryOptions
    from checkpointd.hypervisor.base import Hypervisor
    from checkpointd.secondary.guest.context import Link
    from checkpointd.wire.frames import Header
    from checkpointd.wire.messages import CheckRequest
    from checkpointd.wire.server import Peer

log = logging.getLogger(__name__)


class PreflightResponder:
    """Answers one preflight at a time, on a thread of its own, because a file system that hangs must not hold up the
    guests that are protected. Whoever asks meanwhile gets no answer.
    """

    def __init__(self, options: SecondaryOptions, hypervisor: Hypervisor, link: Link) -> None:
        self._options = options
        self._hypervisor = hypervisor
        self._link = link
        self._call = BackgroundCall("preflight")

    def take(
        self,
        peer: Peer,
        header: Header,
        check: CheckRequest,
        *,
        guest_here: bool,
        protected_from: str,
        replica: Lineage | None,
        held: Collection[Path],
        replica_problem: str,
    ) -> None:
        """Begin to answer `check`, unless another one is being answered. For the other arguments see answer()."""
        if self._call.running:
            return

        def make() -> None:
            checked = answer(
                check,
                self._options,
                self._hypervisor,
                peer.address,
                guest_here=guest_here,
                protected_from=protected_from,
                replica=replica,
                held=held,
                replica_problem=replica_problem,
            )
            self._link.post(lambda: send(checked))

        def send(checked: CheckReply) -> None:
            self._call.wait()  # its thread has only to end, and whoever is answered may ask again at once
            self._link.send(peer, checked, session=header.session, term=header.term)

        self._call.start(make)


def answer(
    check: CheckRequest,
    options: SecondaryOptions,
    hypervisor: Hypervisor,
    address: str,
    *,
    guest_here: bool,
    protected_from: str = "",
    replica: Lineage | None = None,
    held: Collection[Path] = (),
    replica_problem: str = "",
) -> CheckReply:
    """Try what a failover would need, with --fence-check, and return what was found. This takes seconds, and longer if
    something hangs.

    `address`: of the primary's machine. `guest_here`: a domain of this guest runs on this host already.
    `protected_from`: where another domain with the guest's UUID is protected from; "": nowhere. `replica`: the
    ancestry of the replica of the guest's memory here, if any. `held`: the volumes that this process has open for it.
    `replica_problem`: see Driver.replica_problem().
    """
    try:
        capacity = measure(hypervisor.name)
    except HypervisorError as error:
        log.warning("a preflight asks, and the hypervisor does not say what it has: %s", error)
        capacity = Capacity(available_memory(), 0)
    split_brain, volume_error = _overwrite(check, options, hypervisor, replica, held)
    fence, fence_detail = _fence(check, options, hypervisor, address)
    cannot_start = (
        hypervisor.check_can_restore(check.config)
        or _without_disks(check, options, hypervisor)
        or volume_error
        or replica_problem
    )
    return CheckReply(
        release=checkpointd.__version__,
        hypervisor=hypervisor.name,
        xen=capacity.xen,
        memory_free=capacity.memory_free,
        guest_memory_free=capacity.guest_memory_free,
        replica_storage=options.replica_storage,
        disk_free=max(0, _free(options.replica_dir) - DISK_RESERVE) if options.replica_dir else 0,
        receive_buffer=options.receive_buffer,
        cpu_features=hex_words(capacity.cpu.features),
        cpu_leaves=hex_words(capacity.cpu.leaves),
        fence=fence,
        fence_detail=fence_detail,
        guest_here=guest_here,
        starts_at_boot=hypervisor.starts_at_boot(check.uuid, check.name),
        start_problem=Problem("cannot-start", str(cannot_start)) if cannot_start else None,
        unverified="; ".join(hypervisor.unverified(check.config)),
        clock_ns=time.time_ns(),
        announce_problem=hypervisor.check_can_announce(check.config),
        protected_from=protected_from,
        split_brain=split_brain,
        emulator=capacity.emulator,
        shared_link=shared_link.describe(address),
    )


def _overwrite(
    check: CheckRequest,
    options: SecondaryOptions,
    hypervisor: Hypervisor,
    replica: Lineage | None,
    held: Collection[Path],
) -> tuple[Problem | None, str]:
    """Return why a session could not overwrite this host's copy of the guest: a split brain, and any other cause."""
    source = Lineage(check.generations, check.domain)
    if replica and (relation := arbiter.ancestry(replica, source)) is not arbiter.Ancestry.ANCESTOR:
        return arbiter.split_brain(check.name, relation, "its memory"), ""
    host = HostIdentity(check.boot_id, 0, 0)
    info = DomainInfo(check.uuid, 0, check.name, 0, 0, hypervisor.name, host, {"xl": check.config or "{}"}, check.disks)
    try:
        OverwriteCheck(hypervisor.records(options.state_dir), hypervisor, check.uuid).check(info, source, held)
    except SplitBrainError as error:
        return Problem(arbiter.RefusalCode.SPLIT_BRAIN, str(error)), ""
    except CheckpointdError as error:
        return None, str(error)
    return None, ""


def _without_disks(check: CheckRequest, options: SecondaryOptions, hypervisor: Hypervisor) -> str:
    """Say why this host cannot keep the guest's disks; "": it can, or they are not part of its epochs."""
    if not check.volumes:
        return ""
    config = {"xl": check.config, "volumes": check.volumes}
    host = HostIdentity(check.boot_id, 0, 0)
    try:
        hypervisor.volumes(DomainInfo(check.uuid, 0, check.name, 0, 0, hypervisor.name, host, config))
    except HypervisorError as error:
        return str(error)
    journal = journal_of(hypervisor.records(options.state_dir).host_dir, check.uuid)
    needed, free = 2 * options.disk_journal, _free(options.state_dir)
    if not journal.exists() and free < needed:
        return (
            f"the journal of the guest's disks takes {needed >> 20} MiB in {journal.parent}, where {free >> 20} MiB "
            "are free: make room there, or set a smaller disk-journal"
        )
    return ""


def _free(directory: Path) -> int:
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return 0


def _fence(
    check: CheckRequest, options: SecondaryOptions, hypervisor: Hypervisor, address: str
) -> tuple[FenceStatus, str]:
    """Say what would stop the old guest, and whether that works; "": nothing would."""
    match fence_method(options, hypervisor, check.boot_id):
        case FenceMethod.NONE_WANTED:
            return FenceStatus.DISABLED, "nothing stops the old guest (--unsafe-no-fencing): both may run"
        case FenceMethod.PROCESS:
            return FenceStatus.READY, "the guest's process is stopped, on this machine"
        case FenceMethod.COMMAND:
            assert options.fence_command is not None, "it is the way"
            name = options.fence_command[0]
            if trouble := check_executable("--fence-command", options.fence_command):
                return FenceStatus.FAILING, str(trouble)
            if options.fence_check is None:
                return FenceStatus.UNTESTED, f"the command {name}, not tried: there is no --fence-check"
            environment = fence_environment(check.uuid, check.name, None, address, check.boot_id)
            if trouble := FenceCheck(options.fence_check, environment).run():
                return FenceStatus.FAILING, str(trouble)
            return FenceStatus.READY, f"the command {name}; {options.fence_check[0]} says that it would work"
        case FenceMethod.NO_WAY:
            return FenceStatus.UNAVAILABLE, ""
