"""Draws the figures that depend on a size: checkpointd and what it is compared with, over that size.

Needs matplotlib, as nothing else does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from checkpointd.bench.interleave import Figure, Spread

SIZE = (7, 4.5)  # inches
DPI = 110
WIDE = 100  # the y axis is logarithmic if the largest median is more than so many times the smallest
# Labels of the x axis. The keys are the notes of a figure (Figure.notes) that may have its x.
AXES = {"pages": "dirty pages", "frames": "frames of the guest's map"}


def draw(directory: Path, results: Mapping[str, Sequence[Figure]]) -> list[Path]:
    """Draw DIRECTORY/SCENARIO.png for each scenario whose figures depend on a size: medians, with quartiles as bands.
    Returns the files.

    Raises UsageError without matplotlib.
    """
    try:
        import matplotlib as mpl
    except ImportError:
        raise UsageError("--plots needs matplotlib: pip install 'checkpointd[bench]'") from None
    mpl.use("Agg")  # no display
    directory.mkdir(parents=True, exist_ok=True)
    made = []
    for name, figures in results.items():
        for axis, label in AXES.items():
            lines = _lines(figures, axis)
            if lines:
                made.append(directory / f"{name}.png")
                _draw(made[-1], name, label, figures[0].unit, lines)
    return made


def _lines(figures: Iterable[Figure], axis: str) -> dict[str, list[tuple[int, Spread]]]:
    """Return the points (x, y) of each line, by the line's name. Lines with a single point are left out."""
    lines: dict[str, list[tuple[int, Spread]]] = {}
    for figure in figures:
        if axis not in figure.notes:
            continue
        kind = str(figure.notes.get("kind", ""))
        for line, y in ((f"checkpointd {kind}".strip(), figure.ours), (figure.against, figure.other)):
            points = lines.setdefault(line, [])
            if y is not None and figure.notes[axis] not in (x for x, _ in points):
                points.append((figure.notes[axis], y))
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
