"""Formats tables, notes and durations for a terminal."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from typing import Final

from checkpointd.cli.stdio import printable
from checkpointd.daemon.units import HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND

WIDTH: Final = 100  # columns
MIN_NAME_WIDTH: Final = 8  # columns
NAME_HEADS: Final = ("GUEST", "REPLICA", "PEER", "HOST", "STANDBY")  # columns that may be shortened
UNITS: Final = (("d", 24 * HOUR), ("h", HOUR), ("m", MINUTE), ("s", SECOND), ("ms", MILLISECOND), ("us", MICROSECOND))


def wrapped(note: str, indent: int = 2) -> list[str]:
    """Wrap a note at WIDTH, with a hanging indent."""
    return textwrap.wrap(printable(note), WIDTH, subsequent_indent=" " * indent, break_on_hyphens=False)


def duration(nanoseconds: float | None) -> str:
    """Format a duration with two significant digits, in at most six columns."""
    if not nanoseconds:
        return "-" if nanoseconds is None else "0s"
    name, size = next(((name, size) for name, size in UNITS if nanoseconds >= size), UNITS[-1])
    value = max(nanoseconds, 0) / size
    return f"{value:.1f}{name}" if value < 10 and name in ("ms", "s") and value % 1 else f"{int(value)}{name}"


def table(heads: Sequence[str], rows: Sequence[Mapping[str, str]], width: int) -> list[str]:
    """Align the columns `heads` of `rows` within `width`, shortening names and addresses if necessary."""
    cells = [heads, *([printable(row.get(head, "-")) for head in heads] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    names = [column for column, head in enumerate(heads) if head in NAME_HEADS]
    while sum(widths) + 2 * (len(widths) - 1) > width:
        widest = max(names, key=lambda column: widths[column])
        if widths[widest] <= MIN_NAME_WIDTH:
            break
        widths[widest] -= 1
    return [
        "  ".join(_shorten(cell, width).ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in cells
    ]


def _shorten(text: str, width: int) -> str:
    """Omit the middle of a long name, because names often differ at the end."""
    if len(text) <= width:
        return text
    end = (width - 2) // 2
    return f"{text[: width - 2 - end]}..{text[-end:]}"
