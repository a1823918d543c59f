"""Runs benchmark scenarios, and prints their results."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto

from checkpointd.util.errors import UsageError
from tests.bench import report
from tests.bench.results import Measurement
from tests.support.docs import report as reports
from tests.support.measurement.host_info import HostInfo, StealTime, host_info


class Size(Enum):
    SMALL = auto()  # takes seconds, and only shows that the scenario runs
    FULL = auto()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that run() reads, and `scenarios`."""
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--smallest", action="store_true", help="run for seconds only; the results are not meaningful")
    only.add_argument(
        "--record", action="store_true", help="update docs/reports/performance.md; accepts only its scenarios"
    )


def require_known(names: Iterable[str], known: Collection[str]) -> None:
    """Raise UsageError if a scenario does not exist."""
    if unknown := [name for name in names if name not in known]:
        raise UsageError(f"Unknown scenario: {', '.join(unknown)}. Choose from: {', '.join(known)}.")


def run(
    scenarios: Mapping[str, Callable[[Size, HostInfo], Iterable[Measurement]]],
    args: argparse.Namespace,
    output: Callable[[str], object],
) -> None:
    """Run these scenarios in order, and pass each line of the results to `output` as soon as it is known.

    With `args.record`, each replaces its table in the performance report. Raises BenchError.
    """
    host, size = host_info(), Size.SMALL if args.smallest else Size.FULL
    progress: Callable[[str], object] = (lambda _: None) if args.json else output
    results: dict[str, list[Measurement]] = {}
    stolen: dict[str, float] = {}
    progress(str(host))
    for name, scenario in scenarios.items():
        progress(f"{name}:")
        results[name], steal_time = [], StealTime()
        for measurement in scenario(size, host):
            results[name].append(measurement)
            progress(report.line(measurement))
        stolen[name] = steal_time.share
        progress(f"  {report.stolen_text(stolen[name])}")
        if args.record:
            text = report.as_markdown(results[name], stolen[name])
            reports.record_benchmark(name, text, f"deploy/bench {name}", host.commit)
    if args.json:
        output(json.dumps(report.as_json(results, host, stolen)))
