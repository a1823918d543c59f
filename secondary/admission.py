"""Decides which guests this secondary takes in, and how it refuses the others."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NoReturn

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.util.errors import CheckpointdError, HypervisorError, StateError
from checkpointd.util.proc import is_this_boot

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import DomainInfo, Hypervisor

# Bytes of memory that this machine must have for each pfn of a guest. Many pfns have no page (the p2m of a small PVH
# guest covers 4 GiB), and take only a bit in each bitmap: six bitmaps then take a sixteenth of the memory at most.
MEMORY_PER_PFN = 12


class Admission:
    """Refuses guests that could not be started here, and those whose replica has no room."""

    def __init__(self, hypervisor: Hypervisor, *, in_memory: bool) -> None:
        """`in_memory`: replicas are kept in memory, not on disk."""
        self._hypervisor = hypervisor
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        self._most_pfns = memory // MEMORY_PER_PFN
        self._most_pages = memory // PAGE_SIZE if in_memory else None  # of all replicas; None: any number

    def require(self, info: DomainInfo, others: int) -> None:
        """Raise CheckpointdError if the guest cannot be taken in beside replicas of `others` pages."""
        if info.hypervisor != self._hypervisor.name:
            raise HypervisorError(
                f"a guest of {info.hypervisor} cannot run here, where the hypervisor is {self._hypervisor.name}: "
                "pair hosts of one kind, or say --hypervisor"
            )
        if info.host.is_machine and is_this_boot(info.host.boot_id):
            raise HypervisorError(
                f"{info.name} lives on the machine of this secondary, which cannot stand by for itself: name a "
                "secondary on another host (--secondary)"
            )
        if info.p2m_problem:
            raise CheckpointdError(f"{info.name} is refused: {info.p2m_problem}. Restart the guest")
        self._hypervisor.require_allowed(info)
        too_many = self._most_pages is not None and others + info.ram_pages > self._most_pages
        if info.nr_pfns > self._most_pfns or too_many:
            raise CheckpointdError(
                f"a guest of {info.ram_pages} pages among {info.nr_pfns} is too large for this machine, whose replicas "
                f"take {others} already: give it more memory, or use --image disk"
            )

    def refuse_copy(self, info: DomainInfo) -> NoReturn:
        """Raise HypervisorError, because a domain of this host has the guest's UUID, and no takeover has made it: one
        of the two is a copy, and could not be started beside the other.
        """
        raise HypervisorError(
            f"a guest with the UUID of {info.name} lives on the secondary's host already. If yours is a copy, give it "
            "a UUID of its own; if that one is no longer wanted, destroy it there first"
        )


def refusal_code(error: CheckpointdError) -> str:
    """Return the code of the REFUSED message that tells this error to the engine (docs/wire-protocol.md)."""
    match error:
        case StateError():
            return "state"
        case HypervisorError():
            return "hypervisor"
        case _:
            return "memory"
