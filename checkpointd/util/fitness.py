"""Recent evidence that a host can run one guest (docs/design/fitness.md). Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from checkpointd.util.codec import serializable
from checkpointd.util.problem import Problem


class Resource(StrEnum):
    """What a host needs to run a guest, in the order of the fields of Fitness."""

    STORAGE = "storage"
    STATE_DIRECTORY = "state-directory"
    CLIENT_NETWORK = "client-network"
    DEVICE_MODEL = "device-model"


class Condition(StrEnum):
    """Whether a resource of a host works. The members are ordered from the worst to the best."""

    FAILED = "failed"
    UNKNOWN = "unknown"  # never counts as healthy, and never moves a guest
    OK = "ok"


@serializable
@dataclass(frozen=True, slots=True)
class Evidence:
    """The latest test result for one resource of a host, such as its storage: its condition, and any problem."""

    condition: Condition = Condition.UNKNOWN  # `ok`, `failed`, or `unknown` without a recent result
    problem: Problem | None = None  # why it has failed, or why it cannot be tested; with `ok`, a warning

    @classmethod
    def of(cls, problem: Problem | None) -> Evidence:
        """Return the evidence from a completed test: failed with `problem`, or ok if that is None."""
        return cls(Condition.FAILED, problem) if problem else OK

    @classmethod
    def worst(cls, results: Iterable[Evidence]) -> Evidence:
        """Return the worst of several results, for a resource that needs all of its parts to work.

        Of equally bad ones, the first is returned. Without any result, the resource is ok.
        """
        return min(results, key=lambda each: _RANKS[each.condition], default=OK)

    @property
    def ok(self) -> bool:
        return self.condition is Condition.OK

    @property
    def failed(self) -> bool:
        return self.condition is Condition.FAILED

    @property
    def warning(self) -> Problem | None:
        """The problem that is reported for a resource that still works, if any. It affects no decision."""
        return self.problem if self.ok else None


_RESOURCES: Final = tuple(Resource)  # iterating an enum is slow
_RANKS: Final = {condition: rank for rank, condition in enumerate(Condition)}
OK: Final = Evidence(Condition.OK)
UNKNOWN: Final = Evidence()


@dataclass(frozen=True, slots=True)
class Fault:
    """A failed resource of a host, such as its storage, and the problem that describes the failure."""

    resource: Resource
    problem: Problem


@serializable
@dataclass(frozen=True, slots=True)
class Fitness:
    """The evidence for each resource that one host needs to run one guest.

    If it is not `ok` and has no `failure`, the condition of some resource is unknown.
    """

    storage: Evidence = UNKNOWN  # the guest's volumes
    state_directory: Evidence = UNKNOWN  # that directory, and the others to which a change of the owner writes
    client_network: Evidence = UNKNOWN  # the path between the guest and its clients
    device_model: Evidence = OK  # the guest's QEMU on the owner. A standby starts a new one

    def by_resource(self) -> dict[Resource, Evidence]:
        evidence = self.storage, self.state_directory, self.client_network, self.device_model
        return dict(zip(_RESOURCES, evidence, strict=True))

    @property
    def ok(self) -> bool:
        """Whether every resource that the guest needs is known to work."""
        return self.storage.ok and self.state_directory.ok and self.client_network.ok and self.device_model.ok

    @property
    def fault(self) -> Fault | None:
        """The first of the host's resources that has failed, with its problem; None: none has failed."""
        if self.ok:
            return None  # the usual case
        resources = self.by_resource().items()
        return next((Fault(name, each.problem) for name, each in resources if each.failed and each.problem), None)

    @property
    def failure(self) -> Problem | None:
        """The problem of the first resource that has failed; None: none has failed."""
        return fault.problem if (fault := self.fault) else None

    @property
    def unknown(self) -> tuple[Resource, ...]:
        """The resources that are known neither to work nor to have failed."""
        return tuple(name for name, each in self.by_resource().items() if each.condition is Condition.UNKNOWN)


FIT: Final = Fitness(OK, OK, OK)
NO_EVIDENCE: Final = Fitness()
