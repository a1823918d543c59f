"""Formats tables, notes and durations for a terminal."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from typing import Final, TextIO

from checkpointd.cli.stdio import printable
from checkpointd.daemon.units import HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND

WIDTH: Final = 80  # columns
MIN_NAME_WIDTH: Final = 8  # columns
NAME_HEADS: Final = ("GUEST", "HOST", "STANDBY")  # columns that may be shortened
UNITS: Final = (("d", 24 * HOUR), ("h", HOUR), ("m", MINUTE), ("s", SECOND), ("ms", MILLISECOND), ("us", MICROSECOND))
_WORD: Final = re.compile(r"(?:`[^`]*`|\S)+")  # a command in backticks is one word


def wrapped(text: str, label: str = "", indent: int = 2) -> list[str]:
    """Wrap `label` and `text` at WIDTH, with a hanging indent. A command in backticks is split only with the shell's
    line continuation, so that it can still be pasted.
    """
    lines = [label]
    for number, word in enumerate(_WORD.findall(printable(text))):
        joined = lines[-1] + " " * bool(number) + word
        if len(joined) <= WIDTH:
            lines[-1] = joined
        elif "`" in word:
            lines += _continued(" " * indent + word)
        else:
            room = WIDTH - indent
            first, *rest = (word[start : start + room] for start in range(0, len(word), room))
            lines.append((" " * indent if number else lines.pop()) + first)
            lines += (" " * indent + part for part in rest)
    return [line.rstrip() for line in lines if line]


def fitted(text: str, file: TextIO) -> str:
    """Return `text` with its long lines wrapped if `file` is a terminal. A table row wraps within its last column."""
    try:
        columns = max(os.get_terminal_size(file.fileno()).columns, WIDTH)
    except OSError:  # scripts and logs get each message on one line
        return text
    lines = []
    for line in text.split("\n"):
        start = max((gap.end() for gap in re.finditer(r"  +", line[: WIDTH // 2])), default=0)
        has_long_path = any(len(word) > WIDTH - (start or 2) for word in line.split())
        # A command or a path must stay on one line, so that it can be copied.
        if len(line) <= columns or has_long_path or line.lstrip().startswith("checkpointd "):
            lines.append(line)
        else:
            lines += wrapped(line[start:], line[:start], start or 2)
    return "\n".join(lines)


def _continued(command: str) -> Iterator[str]:
    """Yield a long shell command as lines of at most WIDTH columns that are continued with a backslash."""
    room = WIDTH - 2  # a closing quote and the backslash
    while len(command) > WIDTH:
        end = command.rfind(" ", room // 4, room) + 1 or room
        quote = re.sub(r"""'[^']*'|"[^"]*"|[^'"]|(.).*""", r"\1", command[:end])  # the one that is still open
        yield f"{command[:end]}{quote}\\"
        command = quote + command[end:]
    yield command


def duration(nanoseconds: float | None) -> str:
    """Format a duration with two significant digits, in at most six columns."""
    if not nanoseconds:
        return "-" if nanoseconds is None else "0s"
    name, size = next(((name, size) for name, size in UNITS if nanoseconds >= size), UNITS[-1])
    value = max(nanoseconds, 0) / size
    return f"{value:.1f}{name}" if value < 10 and name in ("ms", "s") and value % 1 else f"{int(value)}{name}"


def table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Align `rows` below `heads` within WIDTH, shortening names and addresses if necessary."""
    cells = [heads, *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    names = [column for column, head in enumerate(heads) if head in NAME_HEADS]
    while sum(widths) + 2 * (len(widths) - 1) > WIDTH:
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
