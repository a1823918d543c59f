"""Formats benchmark results as text, JSON and Markdown."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from checkpointd.util.errors import UsageError
from tests.bench.results import Measurement, Spread
from tests.support.measurement.host_info import HostInfo

SCHEMA = 1


def spread(of: Spread, digits: int = 3) -> str:
    """Format median and quartiles."""
    return f"{of.median:.{digits}g} ({of.low:.{digits}g} to {of.high:.{digits}g})"


def line(measurement: Measurement) -> str:
    """Format a measurement for a terminal."""
    text = f"  {measurement.what}: {spread(measurement.ours)} {measurement.unit}"
    if measurement.other:
        text += f" | {measurement.against}: {spread(measurement.other)}"
    if measurement.ratio:
        text += f" | ratio {spread(measurement.ratio)}"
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


def as_markdown(measurements: Sequence[Measurement], host: HostInfo, stolen: float) -> str:
    """Format the results of one scenario as a table."""
    return "\n".join(
        [
            f"{host}. Medians, with quartiles. {stolen_text(stolen)}",
            "",
            "| | checkpointd | baseline | | ratio | goal | |",
            "|---|---:|---|---:|---:|---:|---|",
            *(_row(measurement) for measurement in measurements),
            "",
        ]
    )


def put_section(path: Path, name: str, text: str) -> None:
    """Replace the text between the two comments of scenario `name` in a Markdown file.

    Raises UsageError if the file has no such comments.
    """
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
    before, found, rest = path.read_text(encoding="utf-8").partition(begin)
    _, ends, after = rest.partition(end)
    if not (found and ends):
        raise UsageError(f"{path} has no lines `{begin.strip()}` and `{end}`, so it is unchanged. Add them.")
    path.write_text(before + begin + text + end + after, encoding="utf-8")


def _row(measurement: Measurement) -> str:
    met = {None: "", True: "met", False: "**missed**"}[measurement.met]
    other = f"{spread(measurement.other)} {measurement.unit}" if measurement.other else ""
    ratio = spread(measurement.ratio) if measurement.ratio else ""
    return (
        f"| {measurement.what} | {spread(measurement.ours)} {measurement.unit} | {measurement.against} | {other} "
        f"| {ratio} | {measurement.goal or ''} | {met} |"
    )
