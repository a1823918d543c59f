"""The settings, progress and result of a drill, which `checkpointd drill` and the secondary exchange.

The comment on each field of DrillResult is its description in the reference manual.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from checkpointd.util.codec import serializable
from checkpointd.util.problem import Problem


class DrillPhase(StrEnum):
    """The steps of a drill, in order."""

    CHECKING = "checking"
    COPYING = "copying"
    RESUMING = "resuming"
    PROBING = "probing"
    CONFIRMING = "confirming"
    REMOVING = "removing"
    RECORDING = "recording"
    DONE = "done"


class DrillOutcome(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    ABORTED = "aborted"  # the drill is no evidence for or against the replica


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class DrillSettings:
    """The options of one drill."""

    timeout_ns: int  # for the copy to resume, and again for the probe
    buffer: int  # bytes for the snapshot, and again for the copy's disk writes
    probe: bool = False  # whether the command runs a probe
    probe_source: str = ""  # see DrillCopy.probe_access()


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class DrillResult:
    """The result of `checkpointd drill`."""

    outcome: DrillOutcome  # `passed`, `failed` or `aborted`
    time: float  # Unix time of its start
    duration_ns: int  # from its start until the copy was removed
    epoch: int | None = None  # the epoch of the replica that was copied
    evidence: str = ""  # what shows that the copy has run, as text
    probed: bool = False  # whether a probe has succeeded
    problem: Problem | None = None  # why the drill has not passed

    def __str__(self) -> str:
        if self.problem:
            return f"The drill {'has failed' if self.outcome is DrillOutcome.FAILED else 'was aborted'}. {self.problem}"
        probe = "The probe has succeeded" if self.probed else "No probe was run"
        return f"The drill has passed. A copy has started from epoch {self.epoch}: {self.evidence}. {probe}."


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class DrillProgress:
    """The state of a drill, for the command that has started it."""

    phase: DrillPhase
    copied_percent: int = 0  # of the guest's memory
    namespace: str = ""  # with `environment`, the ProbeAccess in the phase PROBING
    environment: Mapping[str, str] = field(default_factory=dict)
    result: DrillResult | None = None  # in the phase DONE
