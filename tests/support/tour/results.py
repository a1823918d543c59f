"""The last result of each step, and the tables that are generated from them."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests.support import ROOT
from tests.support.docs.evidence import NOT_RUN
from tests.support.docs.tables import table
from tests.support.tour.plan import Step, all_steps
from tests.support.tour.site import tour_name


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    passed: bool
    commit: str
    package: str  # identifies the product's sources
    seconds: int  # of the wall clock
    notes: list[str]
    runs: int = 1  # with this commit and package. The other fields describe the last one
    failures: int = 0  # among the earlier runs

    @property
    def passes(self) -> int:
        """How many of the runs have passed."""
        return self.runs - self.failures - (not self.passed)

    def after(self, earlier: Result | None) -> Result:
        """Return this result of one run, with the counts of the earlier runs of the same code."""
        if not earlier or (earlier.commit, earlier.package) != (self.commit, self.package):
            return self
        return replace(self, runs=earlier.runs + 1, failures=earlier.failures + (not earlier.passed))


def file_of(cpus: int) -> Path:
    return ROOT / f"docs/reports/{tour_name(cpus)}.json"


def load(file: Path) -> dict[str, Result]:
    return {name: Result(**fields) for name, fields in json.loads(file.read_text()).items()}


def store(results: Mapping[str, Result], steps: Sequence[Step], file: Path) -> None:
    """Replace the file atomically, with one line for each result of these steps."""
    lines = [f'"{each.name}": {json.dumps(asdict(results[each.name]))}' for each in steps if each.name in results]
    (new := file.with_suffix(".new")).write_text("{\n" + ",\n".join(lines) + "\n}\n")
    new.rename(file)


def reported(cpus: int) -> tuple[dict[str, Result], list[Step]]:
    """Return the results, and the steps to report. Only the default hosts are meant to run every step, so others omit
    those without a result.
    """
    results = load(file_of(cpus))
    return results, [each for each in all_steps(cpus) if cpus == 1 or each.name in results]


def step_table(results: Mapping[str, Result], steps: Sequence[Step]) -> str:
    """Return a row for each step, and the number of those that have passed."""
    rows = []
    for each in steps:
        cells = NOT_RUN, "", ""
        if result := results.get(each.name):
            words = ["passed", *result.notes] if result.passed else ["**failed**", each.defect]
            words += [f"{result.passes} of {result.runs} runs have passed"] * (result.runs > 1)
            cells = "; ".join(filter(None, words)), f"{result.seconds / 60:.0f}", result.commit
        rows.append((f"`{each.name}`", each.claim, *cells))
    passed = sum(results[each.name].passed for each in steps if each.name in results)
    summary = f"{passed} of {len(steps)} steps have passed."
    return table(("step", "claim", "result", "minutes", "commit"), rows) + f"\n{summary}\n"


def group_table(results: Mapping[str, Result], steps: Sequence[Step], cpus: int) -> str:
    """Return a row of the evidence report for each file of steps. Hosts that run only some steps name them."""
    rows = []
    for group in dict.fromkeys(each.group for each in steps):
        own = [each for each in steps if each.group == group]
        if cpus == 1:
            claim, arguments = own[0].group_claim, group
        else:
            claim = " ".join(each.claim for each in own)
            arguments = f"--cpus {cpus} {' '.join(each.name for each in own)}"
        rows.append((f"`{group}`", claim, len(own), _outcome(results, own), f"`deploy/lab tour {arguments}`"))
    return table(("group", "what it verifies", "steps", "result", "command"), rows)


def _outcome(results: Mapping[str, Result], steps: Sequence[Step]) -> str:
    """Return how many of the steps have passed, and name each that has failed in any run, or has not run."""
    words = []
    for each in steps:
        if not (result := results.get(each.name)):
            words.append(f"`{each.name}` has {NOT_RUN}")
        elif not result.passed:
            words.append(f"`{each.name}` has **failed**" + f" ({each.defect})" * bool(each.defect))
        elif result.failures:
            words.append(f"`{each.name}` has **failed** in {result.failures} of {result.runs} runs")
    passed = sum(results[each.name].passed for each in steps if each.name in results)
    return "; ".join([f"{passed} passed", *words]) if words else "passed"


def failover_table(results: Mapping[str, Result]) -> str:
    """Return a row of the performance report for each step that has noted the duration of a failover."""
    found = [(name, re.fullmatch(r"again after (.*)", note)) for name in results for note in results[name].notes]
    return table(("command", "duration"), [(f"`deploy/lab tour {name}`", time[1]) for name, time in found if time])


def evidence_sections(cpus: int) -> dict[str, str]:
    """Return the section of the evidence report for hosts with so many processors, by its name."""
    return {tour_name(cpus): group_table(*reported(cpus), cpus)}


def performance_sections() -> dict[str, str]:
    """Return the tour's section of the performance report, by its name. Only the default hosts have a steady clock."""
    return {"xen_failover": failover_table(load(file_of(1)))}
