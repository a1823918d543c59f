"""Parses and formats durations and sizes: ``1m30s`` (Go's syntax), ``256MiB``.

The unit is mandatory, because a bare ``100`` is ambiguous. Values are exact integers (nanoseconds, bytes); a value that
would need rounding is rejected.
"""

from __future__ import annotations

import argparse
import re

from checkpointd.util.errors import UsageError

NANOSECOND = 1
MICROSECOND = 1_000
MILLISECOND = 1_000_000
SECOND = 1_000_000_000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE

DURATION_UNITS = {
    "ns": NANOSECOND,
    "us": MICROSECOND,
    "µs": MICROSECOND,  # U+00B5, the micro sign
    "μs": MICROSECOND,  # U+03BC, the Greek letter: keyboards produce either
    "ms": MILLISECOND,
    "s": SECOND,
    "m": MINUTE,
    "h": HOUR,
}
SIZE_UNITS = {
    "B": 1,
    "kB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
}

_TERM = re.compile(r"(?P<whole>\d+)(?:\.(?P<part>\d+))?(?P<unit>[^\d.\s]+)", re.ASCII)
_LONGEST = 64  # characters; int() of a very long string is slow


class BadValueError(UsageError, argparse.ArgumentTypeError):
    """The text of an option's value is not valid.

    As an ArgumentTypeError it can be raised from an argparse ``type=`` function, and argparse adds the option's name.
    """


def parse_duration(text: str) -> int:
    """Parse a duration such as ``1m30s``, ``100ms`` or ``1.5h``, and return nanoseconds. Raises BadValueError.

    Go's syntax (time.ParseDuration) without signs: terms of number and unit, in any order.
    """
    example = "a duration with its unit, such as 100ms, 500us or 1m30s"
    return sum(_terms(text, DURATION_UNITS, example, "nanosecond"))


def parse_size(text: str) -> int:
    """Parse a size such as ``256MiB``, ``64kB`` or ``1.5GiB``, and return bytes. Raises BadValueError."""
    example = "a size with its unit, such as 64KiB, 256MiB or 1GB"
    terms = _terms(text, SIZE_UNITS, example, "byte")
    if len(terms) > 1:
        raise BadValueError(f"{text!r} is not {example}")
    return terms[0]


def _terms(text: str, units: dict[str, int], example: str, smallest: str) -> list[int]:
    terms = []
    position = 0
    while position < len(text) <= _LONGEST:
        term = _TERM.match(text, position)
        if term is None or term["unit"] not in units:
            break
        unit, part = units[term["unit"]], term["part"] or ""
        fraction, rest = divmod(int(part or 0) * unit, 10 ** len(part))
        if rest:
            raise BadValueError(f"{text!r} is not a whole number of {smallest}s")
        terms.append(int(term["whole"]) * unit + fraction)
        position = term.end()
    if not terms or position < len(text):
        raise BadValueError(f"{text[:_LONGEST]!r} is not {example}")
    return terms


def format_duration(nanoseconds: int) -> str:
    """Format a duration exactly, much as Go does: ``1.5ms``, ``100ms``, ``1m30s``. parse_duration() can read it."""
    if nanoseconds < 0:
        raise ValueError(f"negative duration: {nanoseconds}")
    if nanoseconds == 0:
        return "0s"
    if nanoseconds < SECOND:
        unit = next(unit for unit in ("ms", "us", "ns") if nanoseconds >= DURATION_UNITS[unit])
        return _decimal(nanoseconds, DURATION_UNITS[unit]) + unit
    hours, rest = divmod(nanoseconds, HOUR)
    minutes, rest = divmod(rest, MINUTE)
    return (
        (f"{hours}h" if hours else "")
        + (f"{minutes}m" if minutes else "")
        + (_decimal(rest, SECOND) + "s" if rest else "")
    )


def _decimal(value: int, unit: int) -> str:
    integer, part = divmod(value, unit)
    digits = f"{part:0{len(str(unit)) - 1}d}".rstrip("0") if part else ""
    return f"{integer}.{digits}" if digits else str(integer)


def format_size(size: int) -> str:
    """Format a size in the largest binary unit that is exact: ``256MiB``, ``1000B``. parse_size() can read it."""
    if size < 0:
        raise ValueError(f"negative size: {size}")
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % SIZE_UNITS[unit] == 0:
            return f"{size // SIZE_UNITS[unit]}{unit}"
    return f"{size}B"


def format_rate(bytes_per_s: float) -> str:
    return f"{bytes_per_s / 2**10:.0f}KiB/s" if bytes_per_s < 2**20 else f"{bytes_per_s / 2**20:.1f}MiB/s"


def format_share(share: float) -> str:
    """Format a measured fraction as a percentage. It is never rounded to 0% or up to 100%."""
    if 0 < share < 0.01:
        return "<1%"
    return ">99%" if 0.99 < share < 1 else f"{share:.0%}"
