"""The reports of campaigns: each replaces its own section of the document that has it."""

from __future__ import annotations

from pathlib import Path

from checkpointd.bench.host_info import commit, host_info
from tests.support import ROOT

__all__ = ["commit", "machine", "merge_rows", "processor", "read_section", "write_section"]

DOCUMENTS = [ROOT / "docs/reports" / name for name in ("campaigns.md", "lab.md", "performance.md")]


def processor() -> str:
    """The name of this machine's processor."""
    return host_info().processor


def machine() -> str:
    """This machine in a line, for a report."""
    this = host_info()
    return f"{this.processor}, {this.cores} cores, {this.memory_gib:.0f} GiB; Linux {this.linux}, Python {this.python}"


def _split(name: str) -> tuple[Path, str, str, str]:
    """(document, what is before section `name`, the section, what is after it); the section must be there."""
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
    for path in DOCUMENTS:
        head, found, rest = path.read_text(encoding="utf-8").partition(begin)
        if found:
            section, ends, tail = rest.partition(end)
            assert ends, f"the section {name} of {path} has no end"
            return path, head + begin, section, end + tail
    raise AssertionError(f"no document has a section {name}")


def read_section(name: str) -> str:
    """The text between the markers of section `name`."""
    return _split(name)[2]


def write_section(name: str, text: str) -> None:
    """Put `text` there."""
    path, before, _, after = _split(name)
    path.write_text(before + text + after, encoding="utf-8")


def merge_rows(section: str, rows: dict[str, str]) -> list[str]:
    """Return the sorted lines of a table, in which `rows` (prefix: rest) replace the lines with the same prefix."""
    old = [line for line in section.splitlines() if line.startswith("| `")]
    kept = [line for line in old if not any(line.startswith(key) for key in rows)]
    return sorted(kept + [key + rest for key, rest in rows.items()])
