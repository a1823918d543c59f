"""Recommends a `--mode` for a guest, from the facts and the results of `checkpointd check`. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from checkpointd.hypervisor.domain_facts import DomainFacts
from checkpointd.util.check_result import CheckResult, ok
from checkpointd.util.errors import DOCS

_OTHER_HOST: Final = "The standby could not resume the guest, but can boot it."
_TOO_BUSY: Final = "The guest writes faster than checkpoints can be replicated."
# The problem codes that exclude checkpoints or make them too costly, each with the reason to give.
_AGAINST_CHECKPOINTS: Final = {
    **dict.fromkeys(("cpu-features-missing", "peer-version-older", "peer-machine-differs"), _OTHER_HOST),
    **dict.fromkeys(("guest-throttled", "replication-too-slow"), _TOO_BUSY),
}


class ModeAdvice(NamedTuple):
    """A recommended mode, and the reason for it."""

    mode: str
    reason: str

    @property
    def result(self) -> CheckResult:
        """The line that `check` prints."""
        return ok("best mode", f"{self.mode}. {self.reason}", f"The modes are compared in {DOCS}/guide/modes.md.")


def recommend_mode(domain: DomainFacts, results: Sequence[CheckResult]) -> ModeAdvice:
    """Return `disks` if anything excludes checkpoints or makes them too costly, and otherwise `remus`. COLO is never
    recommended, because only a trial with the guest's clients shows whether it helps.
    """
    if not (domain.info.disks or domain.write_log):
        return ModeAdvice("remus", "The guest has no replicated disk, which --mode disks needs.")
    if problem := domain.memory_problem:
        return ModeAdvice("disks", f"As the guest is now, a failover can only reboot it. {problem.message}")
    running = domain.engine.problem if domain.engine else None
    for code in (running and running.code, *(each.code for each in results)):
        if code in _AGAINST_CHECKPOINTS:
            return ModeAdvice("disks", _AGAINST_CHECKPOINTS[code])
    return ModeAdvice(
        "remus",
        "Nothing was found that excludes checkpoints, so a failover can keep the guest's memory and connections. If a "
        "reboot is acceptable then, --mode disks slows the guest less.",
    )
