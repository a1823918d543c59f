"""The result of one rule of `checkpointd check`, or of the secondary's readiness check."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from checkpointd.util.errors import CheckpointdError, problem_of
from checkpointd.util.problem import Problem, ProblemCode

MIB: Final = 1 << 20


class Verdict(StrEnum):
    OK = "ok"
    WARNING = "warning"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of `checkpointd check`. `code`, `message` and `hint` are as in a Problem; a passed check has "ok"."""

    name: str
    verdict: Verdict
    code: ProblemCode
    message: str
    hint: str = ""
    exit_code: int = 0  # of a refusal: the code with which `primary` would exit


def ok(name: str, message: str, hint: str = "") -> CheckResult:
    return CheckResult(name, Verdict.OK, "ok", message, hint)


def warning(name: str, code: ProblemCode, message: str, hint: str) -> CheckResult:
    return CheckResult(name, Verdict.WARNING, code, message, hint)


def unknown(name: str, code: ProblemCode, message: str, hint: str) -> CheckResult:
    return CheckResult(name, Verdict.UNKNOWN, code, message, hint)


def refused(
    name: str, code: ProblemCode, message: str, hint: str, error: type[CheckpointdError] = CheckpointdError
) -> CheckResult:
    """Return the result of the failed check `name`, with the exit code of `error`, the exception that the primary would
    raise for the same fault.
    """
    return CheckResult(name, Verdict.REFUSED, code, message, hint, error.exit_code)


def failed(name: str, error: CheckpointdError) -> CheckResult:
    """Return a failed result for the check `name`, which could not be completed because of `error`."""
    return refused(name, problem_of(error).code, str(error), "", type(error))


def without_memory(result: CheckResult) -> CheckResult:
    """Return the result of a check that only the memory's replication needs, as it applies to a mirrored guest."""
    if result.verdict not in (Verdict.REFUSED, Verdict.UNKNOWN):
        return result
    hint = f"In --mode disks this only prevents a live move. {result.hint}"
    return warning(result.name, result.code, result.message, hint)


def first_refusal(results: Iterable[CheckResult]) -> Problem | None:
    refusals = (each for each in results if each.verdict is Verdict.REFUSED)
    return next((Problem(each.code, each.message, each.hint) for each in refusals), None)


def mib(nbytes: int) -> str:
    """Format a size in MiB, rounded up."""
    return f"{-(-nbytes // MIB)} MiB"
