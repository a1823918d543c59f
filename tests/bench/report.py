"""Formats benchmark results as text, JSON and Markdown."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tests.bench.results import Measurement, Spread
from tests.support.docs.tables import quantity, table
from tests.support.measurement.host_info import HostInfo

SCHEMA = 1
NOTABLE_STEAL = 0.02  # of the CPU time; less is within the spread of the results


def spread(of: Spread, unit: str = "") -> str:
    """Format the median, with the quartiles if they differ."""
    return quantity(of.median, unit, (of.low, of.high))


def ratio(of: Spread) -> str:
    """Format the median of a ratio, with enough digits to show a difference of 1 %."""
    return f"{of.median:,.{2 if of.median < 10 else 0}f}"


def line(measurement: Measurement) -> str:
    """Format a measurement for a terminal."""
    text = f"  {measurement.what}: {spread(measurement.ours, measurement.unit)}"
    if measurement.other:
        text += f" | {measurement.against}: {spread(measurement.other, measurement.unit)}"
    if measurement.ratio:
        text += f" | ratio {ratio(measurement.ratio)}"
    if measurement.goal:
        text += f" | goal {measurement.goal}: {'met' if measurement.met else 'MISSED'}"
    if measurement.notes:
        text += " | " + ", ".join(f"{name} {value}" for name, value in measurement.notes.items())
    return text


def stolen_text(share: float) -> str:
    """Describe the share of CPU time that was stolen during a measurement."""
    return f"CPU steal time: {share:.1%}."


def as_json(
    results: Mapping[str, Sequence[Measurement]], host: HostInfo, stolen: Mapping[str, float]
) -> dict[str, Any]:
    """Return all results for JSON. `schema` is incremented when a field changes its meaning or is removed."""
    return {
        "schema": SCHEMA,
        "machine": asdict(host),
        "scenarios": {
            name: [measurement.as_dict() for measurement in measurements] for name, measurements in results.items()
        },
        "stolen": dict(stolen),  # share of the processors' time, by scenario
    }


def as_markdown(measurements: Sequence[Measurement], stolen: float) -> str:
    """Format the results of one scenario as a table, without their goals.

    If each is named "CASE: QUANTITY", and all cases have the same quantities, each case is a column.
    """
    cases: dict[str, dict[str, Measurement]] = {}
    for each in measurements:
        case, _, name = each.what.rpartition(": ")
        cases.setdefault(case, {})[name] = each
    regular = len({tuple(found) for found in cases.values()}) == 1 and sum(map(len, cases.values())) == len(
        measurements
    )
    text = _by_case(cases) if regular and len(cases) > 1 else _by_row(measurements)
    return text + f"\n{stolen_text(stolen)}\n" * (stolen >= NOTABLE_STEAL)


def _by_row(measurements: Sequence[Measurement]) -> str:
    rows = [
        [
            each.what,
            spread(each.ours, each.unit),
            f"{each.against}: {spread(each.other, each.unit)}" if each.other else "",
            ratio(each.ratio) if each.ratio else "",
        ]
        for each in measurements
    ]
    return table(["measurement", "checkpointd", "baseline", "ratio"], rows)


def _by_case(cases: Mapping[str, Mapping[str, Measurement]]) -> str:
    rows = []
    for name in next(iter(cases.values())):
        row = [found[name] for found in cases.values()]
        rows.append([name, *(spread(each.ours, each.unit) for each in row)])
        if row[0].ratio:
            rows.append([f'ratio to "{row[0].against}"', *(ratio(each.ratio) if each.ratio else "" for each in row)])
    return table(["measurement", *cases], rows)
