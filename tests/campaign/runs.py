"""One run of a campaign: its time limit, its counts, and its section of docs/reports/campaigns.md."""

from __future__ import annotations

import json
import os
import random
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Self, TypeVar

import pytest

from tests.support import ROOT
from tests.support.docs.report import commit, processor, write_section

OPTIONS_VARIABLE = "CAMPAIGN_OPTIONS"  # Options as JSON; unlike pytest's arguments, it reaches a test in a box
CLEAN_ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}  # with the product's timeouts
_Round = TypeVar("_Round")


@dataclass(frozen=True, slots=True)
class Options:
    minutes: float = 10.0
    seed: int = 1
    seeds: int = 1
    count: int = 0
    at_once: int = os.cpu_count() or 1
    only: str = ""


def heading(version: str, verdict: str, seconds: float) -> str:
    """Return the first line of a section. `version`: the commit at the start of the run."""
    return (
        f"Commit {version}, {time.strftime('%Y-%m-%d', time.gmtime())}: **{verdict}**, in {seconds:.0f} s. "
        f"{processor()}, {os.cpu_count()} cores, load average {os.getloadavg()[0]:.0f}.\n"
    )


def table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n" + "".join(f"| {' | '.join(map(str, row))} |\n" for row in (heads, ["---"] * len(heads), *rows))


class Run:
    """The `with` block of a campaign. Its end writes the section, also after an error, and fails for any violation."""

    def __init__(self, section: str) -> None:
        self.options = Options(**json.loads(os.environ[OPTIONS_VARIABLE]))
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)  # by line of the report
        self.details = ""  # Markdown after the counts
        self.violations: list[str] = []
        self._section, self._commit, self._began = section, commit(), time.monotonic()
        self._seeds = f"seed {self.options.seed}"

    @property
    def remaining(self) -> float:
        """The s until the time limit."""
        return self._began + 60 * self.options.minutes - time.monotonic()

    def rounds(self, candidates: Iterable[_Round]) -> Iterator[_Round]:
        """Yield the first candidate, and further ones until the time limit."""
        for each in candidates:
            yield each
            if self.remaining <= 0:
                return

    def seeds(self) -> range:
        """Return the seeds that run in parallel. Their counts add up."""
        seeds = range(self.options.seed, self.options.seed + self.options.seeds)
        if len(seeds) > 1:
            self._seeds = f"seeds {seeds[0]} to {seeds[-1]}"
        return seeds

    def require_count(self, reached: int) -> None:
        """Fail unless the operations or faults of all seeds amount to --count."""
        if reached < self.options.count:
            self.violations.append(f"the run has ended after {reached} of --count {self.options.count}")

    def shuffled(self, candidates: Iterable[_Round]) -> list[_Round]:
        """Return the candidates that --only selects, in an order of which each prefix is a fair sample."""
        selected = [each for each in candidates if self.options.only in str(each)]
        assert selected, "--only matches no round"
        return random.Random(self.options.seed).sample(selected, len(selected))

    def record(self, name: object, violations: Sequence[str]) -> None:
        """Count a completed round."""
        self.counts["Rounds"].update(passed=int(not violations), failed=int(bool(violations)))
        if violations:
            self.violations.append("\n".join([f"round {name}:", *violations]))

    @contextmanager
    def round(self, name: object) -> Iterator[None]:
        """Count the block as a round, which fails if it raises an exception."""
        try:
            yield
        except Exception:  # noqa: BLE001 - the other rounds continue
            self.record(name, [traceback.format_exc()])
        else:
            self.record(name, [])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        verdict = "failed" if error or self.violations else "passed"
        text = heading(self._commit, f"{self._seeds} {verdict}", time.monotonic() - self._began) + "\n"
        for line, counts in self.counts.items():
            text += f"- {line}: {'; '.join(f'{name} {count:,}' for name, count in counts.items()) or 'none'}.\n"
        sys.stdout.write(text + self.details)
        if not self.options.only and not isinstance(error, pytest.skip.Exception | KeyboardInterrupt):
            write_section(self._section, (text + self.details).replace("\n\n\n", "\n\n"))
        if self.violations:
            pytest.fail("\n\n".join(self.violations), pytrace=False)
