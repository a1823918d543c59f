"""Decides which guests this secondary takes in, and how it refuses the others."""

from __future__ import annotations

import logging
import os
import threading
from typing import TYPE_CHECKING, NoReturn

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.util.domain import identity_of
from checkpointd.util.errors import CheckpointdError, HypervisorError, StateError
from checkpointd.util.proc import is_this_boot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from checkpointd.hypervisor.base import DomainInfo, Hypervisor

log = logging.getLogger(__name__)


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
            raise CheckpointdError(f"{info.name} is refused: {info.p2m_problem} Restart the guest")
        self._hypervisor.require_allowed(info)
        too_many = self._most_pages is not None and others + info.ram_pages > self._most_pages
        if info.nr_pfns > self._most_pfns or too_many:
            raise CheckpointdError(
                f"a guest of {info.ram_pages} pages among {info.nr_pfns} is too large for this machine, whose replicas "
                f"take {others} already: give it more memory, or use --replica-storage disk"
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
    """Return the code of the REFUSED message that tells this error to the engine (docs/reference/wire-protocol.md)."""
    match error:
        case StateError():
            return "state"
        case HypervisorError():
            return "hypervisor"
        case _:
            return "memory"


# -------------------------------------------------------------------- presence
# Finds out which guests run on this host, from the hypervisor's list of domains.


# ns; one look at all domains serves every guest that asks within this time.
KEPT_NS = 500_000_000


class LocalDomains:
    """Tells which guests run on this host. Any thread may ask."""

    def __init__(self, hypervisor: Hypervisor, clock: Callable[[], int]) -> None:
        self._hypervisor = hypervisor
        self._clock = clock
        self._lock = threading.Lock()
        self._domains: list[DomainInfo] = []
        self._seen_ns: int | None = None  # when `_domains` was read
        self._failing = False  # the last look for activated guests has failed, and that is logged

    def runs_here(self, uuid: str) -> bool | None:
        """Return whether a guest that was activated still runs on this host; None: the hypervisor cannot tell at the
        moment.

        Many threads ask, and one look at a time is made for all of them.
        """
        try:
            with self._lock:
                if self._seen_ns is None or self._clock() - self._seen_ns > KEPT_NS:
                    self._domains = self._hypervisor.domains()
                    self._seen_ns = self._clock()
                    self._failing = False
            return self._has(self._domains, uuid, activated=True)
        except CheckpointdError as error:
            if not self._failing:
                log.warning("cannot tell which guests still run here, and asks again: %s", error)
            self._failing = True
            return None

    def lives_beside(self, uuid: str, asks: str, *, activated: bool, told: bool = False) -> bool | None:
        """Return whether the guest `uuid` runs on this host in another domain than the one whose engine asks. None: the
        hypervisor cannot tell at the moment.

        `asks`: the domain of that engine, as identity_of() names it. `activated`: this secondary has started the guest.
        `told`: the log already says that the hypervisor cannot tell.

        Where a whole machine is the host, as with Xen, the domain that asks counts, too: no machine can stand by for
        itself.
        """
        try:
            domains = self._hypervisor.domains()
            others = [info for info in domains if info.host.is_machine or identity_of(info) != asks]
            return self._has(others, uuid, activated=activated)
        except CheckpointdError as error:
            if not told:
                log.warning("cannot tell whether %s runs here, and asks again: %s", uuid, error)
            return None

    def names(self) -> dict[str, str]:
        """Return the names of the guests that run on this host, by UUID. Empty if the hypervisor cannot tell."""
        try:
            return {info.uuid: info.name for info in self._hypervisor.domains()}
        except CheckpointdError as error:
            log.warning("guests that run here are shown by their UUID: %s", error)
            return {}

    def _has(self, domains: Iterable[DomainInfo], uuid: str, *, activated: bool) -> bool:
        """Return whether one of the domains is this guest. Raises HypervisorError while any domain of this guest is
        being created or destroyed.
        """
        same = [self._hypervisor.is_guest(info, promoted=activated) for info in domains if info.uuid == uuid]
        return any(same)
