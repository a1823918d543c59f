"""Formats the figures of a run as text, JSON and Markdown."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from checkpointd.bench.interleave import Figure, Spread
    from checkpointd.bench.machine import Machine

SCHEMA = 1


def spread(of: Spread, digits: int = 3) -> str:
    """Format median and quartiles."""
    return f"{of.median:.{digits}g} ({of.low:.{digits}g} to {of.high:.{digits}g})"


def line(figure: Figure) -> str:
    """Format a figure for a terminal."""
    text = f"  {figure.what}: {spread(figure.ours)} {figure.unit}"
    if figure.other and figure.ratio:
        text += f" | {figure.against}: {spread(figure.other)} | ratio {spread(figure.ratio)}"
    if figure.goal:
        text += f" | goal {figure.goal}: {'met' if figure.met else 'MISSED'}"
    if figure.notes:
        text += " | " + ", ".join(f"{name} {value}" for name, value in figure.notes.items())
    return text


def stolen_text(share: float) -> str:
    """Say which share of processor time this machine's own host took during the measurement."""
    return f"Its host took {share:.1%} of its processors' time meanwhile."


def as_json(results: Mapping[str, Sequence[Figure]], machine: Machine, stolen: Mapping[str, float]) -> dict[str, Any]:
    """Return all figures for JSON, which is an interface: `schema` grows when a field changes its meaning or is
    removed.
    """
    return {
        "schema": SCHEMA,
        "machine": asdict(machine),
        "scenarios": {name: [figure.as_dict() for figure in figures] for name, figures in results.items()},
        "stolen": dict(stolen),  # share of the processors' time, by scenario
    }


def as_markdown(figures: Sequence[Figure], machine: Machine, stolen: float) -> str:
    """Format the figures of one scenario as a table."""
    return "\n".join(
        [
            f"{machine}. Medians, with quartiles. {stolen_text(stolen)}",
            "",
            "| | ours | | the other | ratio | goal | |",
            "|---|---:|---|---:|---:|---:|---|",
            *(_row(figure) for figure in figures),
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
        raise UsageError(f"{path} has no lines `{begin.strip()}` and `{end}` to put a report between")
    path.write_text(before + begin + text + end + after, encoding="utf-8")


def _row(figure: Figure) -> str:
    met = {None: "", True: "met", False: "**missed**"}[figure.met]
    other = f"{spread(figure.other)} {figure.unit}" if figure.other else ""
    ratio = spread(figure.ratio) if figure.ratio else ""
    return (
        f"| {figure.what} | {spread(figure.ours)} {figure.unit} | {figure.against} | {other} | {ratio} "
        f"| {figure.goal or ''} | {met} |"
    )
