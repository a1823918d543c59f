"""What a backend reports about a running guest for `checkpointd check` (Hypervisor.inspect)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from checkpointd.util.check_result import CheckResult
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import DOCS
from checkpointd.util.problem import Problem

GUEST_TYPES_PAGE: Final = f"{DOCS}/guide/guest-types.md"


@dataclass(frozen=True, slots=True)
class EngineFacts:
    """The engine that is attached to a domain, or a dead one that has left its state file."""

    pid: int | None  # None: unknown
    alive: bool
    # From the status of a running primary: its --secondary (None: no primary in this run directory has the guest), and
    # why the guest is not protected.
    secondary: str | None = None
    problem: Problem | None = None
    suspend_advice: Problem | None = None  # as in PrimaryStatus
    mode: str | None = None  # its --mode

    @property
    def protects(self) -> bool:
        """Whether the engine reports that the guest is at its chosen level."""
        return self.alive and self.secondary is not None and not self.problem


@dataclass(frozen=True, slots=True)
class DomainFacts:
    """The state of a guest on the host that runs it, with the results of the backend's checks of it."""

    info: DomainInfo
    state: str  # "running", "paused", "suspended", "ended", "crashed"
    engine: EngineFacts | None
    eligibility: tuple[CheckResult, ...]  # whether a guest of this type can be protected at all
    resources: tuple[CheckResult, ...]  # of its drivers, dirty log, devices and memory
    write_log: int = 0  # bytes of this host's memory that the replication of its disks will take
    memory_problem: Problem | None = None  # why only its disks can be replicated, as in Domain
