"""Helpers for refusing a HELLO before its session starts, and for finding the guests that run on this host."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from typing import NoReturn

from checkpointd.ha.ownership import Copy
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import CheckpointdError, HypervisorError, StateError
from checkpointd.util.problem import Problem, ProblemCode

log = logging.getLogger(__name__)


DOMAIN_CACHE_NS = 500_000_000  # one listing of the domains serves all guests for this long


class AdmissionError(CheckpointdError):
    """The readiness check or the arbiter has refused a guest."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(str(problem))
        self.problem = problem


def refuse_clone(info: DomainInfo) -> NoReturn:
    """Raise the HypervisorError that refuses a guest because another one with its UUID already runs on this host."""
    raise HypervisorError(
        f"A guest with the UUID of {info.name} already runs on the secondary's host. If {info.name} is a clone, "
        "give it a new UUID. Otherwise destroy the other guest first."
    )


def refusal_code(error: CheckpointdError) -> ProblemCode:
    """Return the code of the REFUSED message for this error (docs/reference/wire-protocol.md)."""
    match error:
        case AdmissionError():
            return error.problem.code
        case StateError():
            return "state"
        case HypervisorError():
            return "hypervisor"
        case _:
            return "memory"


class LocalDomains:
    """Queries the hypervisor for the guests on this host. Thread-safe."""

    def __init__(self, hypervisor: Hypervisor, clock: Callable[[], int]) -> None:
        self._hypervisor = hypervisor
        self._clock = clock
        self._lock = threading.Lock()
        self._domains: list[DomainInfo] = []
        self._listed_ns: int | None = None
        self._failing = False  # the last listing has failed, and that was logged

    def runs_promoted(self, uuid: str) -> bool | None:
        """Return whether a promoted guest still runs on this host; None: unknown at the moment."""
        try:
            with self._lock:
                if self._listed_ns is None or self._clock() - self._listed_ns > DOMAIN_CACHE_NS:
                    self._domains = self._hypervisor.domains()
                    self._listed_ns = self._clock()
                    self._failing = False
            return self._contains(self._domains, uuid, promoted=True)
        except CheckpointdError as error:
            if not self._failing:
                log.warning(
                    "Cannot list the guests on this host, retrying: %s. If this persists, check that `xl list` works.",
                    str(error).rstrip("."),
                )
            self._failing = True
            return None

    def has_crashed(self, records: OwnershipStore, uuid: str) -> bool:
        """Return whether a promoted guest that no longer runs is known to have crashed."""
        try:
            record = records.load(uuid)
            return record.copy is Copy.CURRENT and self._hypervisor.has_crashed(uuid, record.name, record.since)
        except CheckpointdError:
            return False

    def runs_other_domain(
        self, uuid: str, requester: str, *, promoted: bool, quiet: bool = False, ignored: str = ""
    ) -> bool | None:
        """Return whether the guest runs on this host in a domain other than `requester`, the identity_of() of the
        domain that asks for protection. Return None if the hypervisor cannot be queried now, and log that unless
        `quiet`. `promoted`: this secondary has started the guest. `ignored`: a domain that never counts.

        On Xen, `requester` itself counts too, because a machine cannot be its own standby.
        """
        try:
            domains = [info for info in self._hypervisor.domains() if identity_of(info) != ignored]
            others = [info for info in domains if info.host.is_machine or identity_of(info) != requester]
            return self._contains(others, uuid, promoted=promoted)
        except CheckpointdError as error:
            if not quiet:
                log.warning(
                    "Cannot determine whether %s runs on this host, retrying: %s. If this persists, check that `xl "
                    "list` works.",
                    uuid,
                    str(error).rstrip("."),
                )
            return None

    def names(self) -> dict[str, str]:
        """Return the names of the guests on this host by UUID, or nothing if they cannot be listed."""
        try:
            return {info.uuid: info.name for info in self._hypervisor.domains()}
        except CheckpointdError as error:
            log.warning(
                "Cannot list the guests on this host, so status shows their UUIDs: %s. Check that `xl list` works.",
                str(error).rstrip("."),
            )
            return {}

    def _contains(self, domains: Iterable[DomainInfo], uuid: str, *, promoted: bool) -> bool:
        """Return whether one of `domains` is the running guest `uuid`. Raises HypervisorError while any domain of this
        guest is being created or destroyed.
        """
        matches = [self._hypervisor.is_guest(info, promoted=promoted) for info in domains if info.uuid == uuid]
        return any(matches)
