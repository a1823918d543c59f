"""The last result of each step, and the table that is generated from them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests.support import ROOT
from tests.support.docs.report import Origin, attributed_table
from tests.support.tour.plan import Step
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


def section(cpus: int, steps: Sequence[Step]) -> str:
    """Return the report's table. Only the default hosts are meant to run every step, so others omit the rest."""
    results = load(file_of(cpus))
    return table(results, [each for each in steps if cpus == 1 or each.name in results])


def table(results: Mapping[str, Result], steps: Sequence[Step]) -> str:
    """Return the number of steps that have passed, and a row for each step, in Markdown."""
    rows = []
    for each in steps:
        cells = {"step": f"`{each.name}`", "claim": each.claim, "result": "**not run**"}
        if result := results.get(each.name):
            words = ["passed", *result.notes] if result.passed else ["**failed**", each.defect]
            if result.runs > 1:
                words.append(f"{result.runs - result.failures - (not result.passed)} of {result.runs} runs have passed")
            cells |= {"result": "; ".join(filter(None, words)), "minutes": f"{result.seconds / 60:.0f}"}
        rows.append(Origin(result.commit, result.package, cells=cells) if result else Origin("", "", cells=cells))
    passed = sum(results[each.name].passed for each in steps if each.name in results)
    return f"**{passed} of {len(steps)} steps have passed.**\n\n{attributed_table(rows)}"
