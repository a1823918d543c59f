"""Writes results to the marked sections of the documents in docs/reports, and their origins to runs.json there.

Each report has an *index*: a section that is generated from runs.json, and names the commit and the machine.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from tests.support import ROOT
from tests.support.docs.tables import anchor, table
from tests.support.measurement.host_info import host_info, sources_at

DIRECTORY = ROOT / "docs/reports"
REPORTS = CAMPAIGNS, LAB, PERFORMANCE = "campaigns", "lab", "performance"
INDEX = "index"  # the name of that section


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a result was measured, and its row of the index."""

    commit: str
    sources: str  # equal for all commits with the same product sources
    machine: str = ""
    cells: Mapping[str, str] = field(default_factory=dict)  # by column

    @classmethod
    def here(cls, commit: str, **cells: str) -> Origin:
        """Describe a result of this machine. `commit`: that of the checkout at the start of the run."""
        this = host_info()
        processor = re.sub(r"\((?:R|TM)\)| Processor", "", this.processor)
        return cls(commit or "unknown", sources_at(commit), f"{processor}, {this.cores} cores", cells)


def attributed_table(origins: Sequence[Origin]) -> str:
    """Return a table of the origins' cells. The commit and the machine are columns only if they differ between rows.

    Otherwise a sentence names them. A table with a single column is omitted.
    """
    heads = list(dict.fromkeys(head for each in origins for head in each.cells))
    rows = [[each.cells.get(head, "") for head in heads] for each in origins]
    measured, sentences = [each for each in origins if each.commit], []
    if len({each.sources for each in measured}) == 1:
        commits = sorted((each.commit for each in measured), key=len)  # one without local changes comes first
        others = ", or from one with the same product sources" * (len(set(commits)) > 1)
        sentences.append(f"These results are from commit {commits[0]}{others}.")
    else:
        heads, rows = [*heads, "commit"], [[*row, each.commit] for row, each in zip(rows, origins, strict=True)]
    if len(machines := {each.machine for each in measured}) > 1:
        heads, rows = [*heads, "machine"], [[*row, each.machine] for row, each in zip(rows, origins, strict=True)]
    elif any(machines):
        sentences.append(f"Machine: {machines.pop()}.")
    parts = [table(heads, rows) * (len(heads) > 1), "".join(f"{sentence}\n" for sentence in sentences)]
    return "\n".join(filter(None, parts))


def sections(report: str) -> dict[str, str]:
    """Return the names of a report's marked sections, each with the heading above it."""
    found, heading = {}, ""
    for title, name in re.findall(r"^#+ (.*)$|^<!-- (.*): begin -->$", _read(report), re.MULTILINE):
        heading = title or heading
        if name:
            found[name] = heading
    return found


def read_section(report: str, name: str) -> str:
    """Return the text between the markers of a section."""
    return _split(report, name)[1]


def write_section(report: str, name: str, text: str) -> None:
    """Replace the content of a section that names its own origin."""
    with _locked():
        _write(report, name, text)


def record(report: str, name: str, origins: Sequence[Origin], text: str = "") -> None:
    """Replace the origins of the result `name`, and update the index. `text`, if any, replaces its section."""
    with _locked():
        if text:
            _write(report, name, text)
        stored = _load() | {f"{report}/{name}": list(origins)}
        lines = (f"{json.dumps(key)}: {json.dumps([asdict(each) for each in found])}" for key, found in stored.items())
        (DIRECTORY / "runs.json").write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
        _write(report, INDEX, index(report))


def index(report: str) -> str:
    """Return the index of a report. The first cell of a result that has a section links to it."""
    origins, marked = [], sections(report)
    for key, found in _load().items():
        document, _, name = key.partition("/")
        for each in found * (document == report):
            head, text = next(iter(each.cells.items()))
            cells = {**each.cells, head: f"[{text}](#{anchor(marked[name])})" if name in marked else text}
            origins.append(replace(each, cells=cells))
    return attributed_table(origins)


def with_index(report: str) -> str:
    """Return the whole report, with its index up to date."""
    before, _, after = _split(report, INDEX)
    return before + index(report) + after


@contextmanager
def _locked() -> Iterator[None]:
    """Exclude the other writers in this checkout."""
    directory = os.open(DIRECTORY, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def _load() -> dict[str, list[Origin]]:
    stored = json.loads((DIRECTORY / "runs.json").read_text(encoding="utf-8"))
    return {key: [Origin(**fields) for fields in found] for key, found in stored.items()}


def _path(report: str) -> Path:
    return DIRECTORY / f"{report}.md"


def _read(report: str) -> str:
    return _path(report).read_text(encoding="utf-8")


def _split(report: str, name: str) -> tuple[str, str, str]:
    """Return the text before a section, the section, and the text after it."""
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
    head, found, rest = _read(report).partition(begin)
    section, ends, tail = rest.partition(end)
    assert found, f"{_path(report)} has no section {name}"
    assert ends, f"the section {name} of {_path(report)} has no end"
    return head + begin, section, end + tail


def _write(report: str, name: str, text: str) -> None:
    before, _, after = _split(report, name)
    _path(report).write_text(before + text + after, encoding="utf-8")
