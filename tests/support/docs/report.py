"""Writes campaign results. Each campaign replaces its own marked section of a document in docs/reports."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support import ROOT
from tests.support.measurement.host_info import commit, host_info

__all__ = ["commit", "machine", "merge_rows", "processor", "read_section", "write_section"]

DOCUMENTS = [ROOT / "docs/reports" / name for name in ("campaigns.md", "lab.md", "performance.md", "status.md")]


def processor() -> str:
    """Return this machine's CPU model."""
    return host_info().processor


def machine() -> str:
    """Describe this machine in one line."""
    this = host_info()
    return f"{this.processor}, {this.cores} cores, {this.memory_gib:.0f} GiB; Linux {this.linux}, Python {this.python}"


@contextmanager
def _locked() -> Iterator[None]:
    """Exclude the other campaigns that run in this checkout."""
    directory = os.open(DOCUMENTS[0].parent, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def _split(name: str) -> tuple[Path, str, str, str]:
    """Return the document with section `name`, the text before the section, the section, and the text after it."""
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
    for path in DOCUMENTS:
        head, found, rest = path.read_text(encoding="utf-8").partition(begin)
        if found:
            section, ends, tail = rest.partition(end)
            assert ends, f"the section {name} of {path} has no end"
            return path, head + begin, section, end + tail
    raise AssertionError(f"no document has a section {name}")


@_locked()
def read_section(name: str) -> str:
    """Return the text between the markers of section `name`."""
    return _split(name)[2]


@_locked()
def write_section(name: str, text: str) -> None:
    """Replace the content of section `name`."""
    path, before, _, after = _split(name)
    path.write_text(before + text + after, encoding="utf-8")


def merge_rows(section: str, rows: dict[str, str]) -> list[str]:
    """Return the sorted lines of a table, in which `rows` (prefix: rest) replace the lines with the same prefix."""
    old = [line for line in section.splitlines() if line.startswith("| `")]
    kept = [line for line in old if not any(line.startswith(key) for key in rows)]
    return sorted(kept + [key + rest for key, rest in rows.items()])
