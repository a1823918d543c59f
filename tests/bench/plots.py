"""Plots size-dependent benchmark results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.bench.results import Measurement, Spread

SIZE = (7, 4.5)  # inches
DPI = 110
WIDE = 100  # the y axis is logarithmic if the largest median is more than so many times the smallest
# Labels of the x axis, by the key of Measurement.notes that has the x value.
AXES = {"pages": "dirty pages", "frames": "frames of the guest's map"}


def draw(directory: Path, results: Mapping[str, Sequence[Measurement]]) -> list[Path]:
    """Draw DIRECTORY/SCENARIO.png for each scenario whose results depend on a size: medians, with quartiles as bands.
    Returns the files.
    """
    import matplotlib as mpl

    mpl.use("Agg")  # no display
    directory.mkdir(parents=True, exist_ok=True)
    made = []
    for name, measurements in results.items():
        for axis, label in AXES.items():
            lines = _lines(measurements, axis)
            if lines:
                made.append(directory / f"{name}.png")
                _draw(made[-1], name, label, measurements[0].unit, lines)
    return made


def _lines(measurements: Iterable[Measurement], axis: str) -> dict[str, list[tuple[int, Spread]]]:
    """Return the points (x, y) of each line, by the line's name. Lines with a single point are left out."""
    lines: dict[str, list[tuple[int, Spread]]] = {}
    for measurement in measurements:
        if axis not in measurement.notes:
            continue
        kind = str(measurement.notes.get("kind", ""))
        for line, y in ((f"checkpointd {kind}".strip(), measurement.ours), (measurement.against, measurement.other)):
            points = lines.setdefault(line, [])
            if y is not None and measurement.notes[axis] not in (x for x, _ in points):
                points.append((measurement.notes[axis], y))
    return {name: sorted(points, key=lambda at: at[0]) for name, points in lines.items() if len(points) > 1}


def _draw(path: Path, name: str, label: str, unit: str, lines: Mapping[str, Sequence[tuple[int, Spread]]]) -> None:
    from matplotlib.figure import Figure as Canvas

    canvas = Canvas(figsize=SIZE, dpi=DPI, layout="constrained")
    axes = canvas.subplots()
    for line, points in lines.items():
        xs = [x for x, _ in points]
        axes.plot(xs, [y.median for _, y in points], marker="o", label=line)
        axes.fill_between(xs, [y.low for _, y in points], [y.high for _, y in points], alpha=0.2)
    axes.set(xscale="log", xlabel=label, ylabel=unit, title=name)
    medians = [y.median for points in lines.values() for _, y in points]
    if max(medians) > WIDE * min(medians) > 0:
        axes.set_yscale("log")
    else:
        axes.set_ylim(bottom=0)
    axes.grid(visible=True, alpha=0.3)
    axes.legend()
    canvas.savefig(path)
