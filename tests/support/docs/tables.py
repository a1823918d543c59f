"""Formats the numbers and the Markdown of the reports."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

SMALLEST = 0.001  # a smaller value would be mostly zeros
LARGER_UNITS = {"us": "ms", "µs": "ms", "ms": "s"}  # each is 1,000 times the smaller one


def number(value: float) -> str:
    """Format a value without an exponent: an integer from 10 on, and below that up to two significant digits."""
    if value == round(value) or abs(value) >= 9.95:
        return f"{value:,.0f}"
    if abs(value) < SMALLEST:
        return f"under {SMALLEST}"
    return f"{value:.1f}" if abs(value) >= 1 else f"{value:.2g}"


def quantity(value: float, unit: str, spread: Sequence[float] = ()) -> str:
    """Format a value with its unit, such as "1.4 s" for 1,430 ms. `spread`, two bounds, is added if they differ."""
    if unit in LARGER_UNITS and abs(value) >= 999.5:
        return quantity(value / 1000, LARGER_UNITS[unit], [bound / 1000 for bound in spread])
    bounds = _distinct(spread)
    return f"{number(value)} {unit}".replace(" /", "/").strip() + f" ({' to '.join(bounds)})" * (len(bounds) > 1)


def span(values: Sequence[float], unit: str) -> str:
    """Format the range of the values, such as "9 to 16 s"; "" if there are none."""
    return f"{' to '.join(_distinct([min(values), max(values)]))} {unit}" if values else ""


def named(name: str, value: object) -> str:
    """Format a test's recorded property, such as "sync: 152 s" for `sync_s`. The name's suffix may be a unit."""
    *words, last = ({"mib": "MiB", "gib": "GiB"}.get(word, word) for word in name.split("_"))
    words, unit = (words, last) if last in ("s", "ms", "MiB") else ([*words, last], "")
    return f"{' '.join(words)}: {quantity(value, unit) if isinstance(value, int | float) else value}"


def table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table without its empty columns; "" if it has no rows. Numbers are aligned right."""
    columns = [
        (head, "---:" if index and all(re.match(r"$|[\d+-]|under ", cell) for cell in cells) else "---", *cells)
        for index, (head, *cells) in enumerate(zip(heads, *(map(str, row) for row in rows), strict=True))
        if any(cells)
    ]
    return "".join(f"| {' | '.join(line)} |\n" for line in zip(*columns, strict=True))


def anchor(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def _distinct(values: Iterable[float]) -> list[str]:
    return list(dict.fromkeys(map(number, values)))
