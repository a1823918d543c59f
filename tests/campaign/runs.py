"""One run of a campaign: its time limit, its counts, and its row of docs/reports/evidence.md."""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

import pytest

from tests.support import ROOT
from tests.support.docs import evidence, report
from tests.support.docs.tables import number
from tests.support.measurement.host_info import commit
from tests.support.rigs.machines import WITH_PARENT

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


def record(name: str, version: str, seconds: float, *, result: str, rounds: str, **more: object) -> None:
    """Replace a campaign's latest run, and its row of the report. `version`: commit() at its start."""
    usage = {"minutes": number(seconds / 60), "load": f"{os.getloadavg()[0]:.0f}"}
    run = {**report.origin(version), "result": result, "rounds": rounds, **usage, "counts": {}, **more}
    evidence.record(evidence.CAMPAIGNS, name, run)


def count_lines(lines: Mapping[str, Counter[str]]) -> str:
    """Return a Markdown list with the counts of each line."""
    words = {line: "; ".join(f"{name} {count:,}" for name, count in counts.items()) for line, counts in lines.items()}
    return "".join(f"- {line}: {text or 'none'}.\n" for line, text in words.items())


class Run:
    """The `with` block of a campaign. Its end records the run, also after an error, and fails for any violation."""

    def __init__(self, name: str) -> None:
        assert name in evidence.CATALOGUE, "Describe the campaign in tests/support/docs/evidence.py."
        self.options = Options(**json.loads(os.environ[OPTIONS_VARIABLE]))
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)  # by line of the output
        self.details = ""  # Markdown after the counts
        self.violations: list[str] = []
        self._name, self._commit, self._began = name, commit(), time.monotonic()
        self._seeds = str(self.options.seed)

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
            self._seeds = f"{seeds[0]} to {seeds[-1]}"
        return seeds

    def module(self, name: str, *arguments: str) -> dict[str, Any]:
        """Run a module with a new directory, these arguments and --minutes. Add the `violations` of the JSON object
        that it prints, and return that object. The directory is kept after a violation. Thread-safe.
        """
        directory = Path(tempfile.mkdtemp(prefix="campaign", dir="/tmp"))  # it must outlast deploy/test
        words = name, str(directory), *arguments, f"--minutes={self.options.minutes}"
        with (directory / "faults.log").open("w") as log:
            command = [*WITH_PARENT, sys.executable, "-m", *words]
            done = subprocess.run(command, env=CLEAN_ENVIRONMENT, stdout=subprocess.PIPE, stderr=log, check=False)
        result: dict[str, Any] = {} if done.returncode else json.loads(done.stdout)
        if violations := result.get("violations", [(directory / "faults.log").read_text()[-4000:]]):
            self.violations.append("\n".join([f"{' '.join(arguments)}, with its logs in {directory}:", *violations]))
        else:
            shutil.rmtree(directory)
        return result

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
        sys.stdout.write(count_lines(self.counts) + self.details)
        if not self.options.only and not isinstance(error, pytest.skip.Exception | KeyboardInterrupt):
            self._report(failed=bool(error or self.violations))
        if self.violations:
            pytest.fail("\n\n".join(self.violations), pytrace=False)

    def _report(self, *, failed: bool) -> None:
        lines = dict(self.counts)
        rounds = lines.pop("Rounds", Counter())
        result = "**failed**" + f" in {rounds['failed']:,}" * bool(rounds["failed"]) if failed else "passed"
        reached = f"{rounds['passed'] + rounds['failed']:,}" + f" of {rounds.total():,}" * bool(rounds["not run"])
        record(
            self._name,
            self._commit,
            time.monotonic() - self._began,
            result=result,
            rounds=reached if rounds else "",
            seeds=self._seeds,
            counts=lines,
            details=self.details,
        )
