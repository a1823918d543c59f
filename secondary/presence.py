"""Finds out which guests run on this host, from the hypervisor's list of domains."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from checkpointd.util.domain import identity_of
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from checkpointd.hypervisor.base import DomainInfo, Hypervisor

log = logging.getLogger(__name__)

# ns; one look at all domains serves every guest that asks within this time.
KEPT_NS = 500_000_000


class Presence:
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
        same = [self._hypervisor.is_guest(info, activated=activated) for info in domains if info.uuid == uuid]
        return any(same)
