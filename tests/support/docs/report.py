"""Stores the results of benchmarks and long tests in docs/reports/runs.json, and edits the reports' marked sections."""

from __future__ import annotations

import fcntl
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support import ROOT
from tests.support.docs.tables import anchor, table
from tests.support.measurement.host_info import host_info, sources_at

DIRECTORY = ROOT / "docs/reports"
EVIDENCE, PERFORMANCE = "evidence", "performance"  # the reports with marked sections
INDEX = "index"  # the section of the performance report that has the command and the machine of each table

Run = dict[str, Any]  # a JSON object


def origin(commit: str) -> Run:
    """Return the fields that attribute a result to this machine, and to the commit at the start of its run."""
    this = host_info()
    processor = re.sub(r"\((?:R|TM)\)| Processor", "", this.processor)
    return {"commit": commit or "unknown", "sources": sources_at(commit), "machine": f"{processor}, {this.cores} cores"}


def runs(kind: str) -> dict[str, Run]:
    """Return the latest run of each benchmark, campaign or test of one kind, by its name."""
    return {key.partition("/")[2]: run for key, run in _load().items() if key.startswith(f"{kind}/")}


def record(kind: str, name: str, run: Run, report: str, contents: Callable[[], Mapping[str, str]]) -> None:
    """Replace a run, and then the sections of `report` that `contents` returns. No other writer intervenes.

    Each run has one line of the file, so that the results of two branches merge.
    """
    with _locked():
        lines = (f"{json.dumps(key)}: {json.dumps(each)}" for key, each in (_load() | {f"{kind}/{name}": run}).items())
        (DIRECTORY / "runs.json").write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
        _write(report, contents())


def record_benchmark(name: str, text: str, command: str, commit: str) -> None:
    """Replace a table of the performance report with `text`, and store its origin."""
    run = {**origin(commit), "command": command}
    record(PERFORMANCE, name, run, PERFORMANCE, lambda: {name: text, INDEX: benchmark_index()})


def benchmark_index() -> str:
    """Return the command and the machine of each recorded table, in the order of the performance report."""
    found = runs(PERFORMANCE)
    rows = [
        (f"[{heading}](#{anchor(heading)})", f"`{found[name]['command']}`", found[name]["machine"])
        for name, heading in sections(PERFORMANCE).items()
        if name in found
    ]
    return table(("table", "command", "machine"), rows)


def sections(report: str) -> dict[str, str]:
    """Return the names of a report's marked sections, each with the heading above it."""
    found, heading = {}, ""
    for title, name in re.findall(r"^#+ (.*)$|^<!-- (.*): begin -->$", _read(report), re.MULTILINE):
        heading = title or heading
        if name:
            found[name] = heading
    return found


def with_sections(report: str, contents: Mapping[str, str]) -> str:
    """Return the whole report, with these contents between the markers of the named sections."""
    text = _read(report)
    for name, content in contents.items():
        begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
        head, found, rest = text.partition(begin)
        _, ends, tail = rest.partition(end)
        assert found, f"{_path(report)} has no section {name}"
        assert ends, f"the section {name} of {_path(report)} has no end"
        text = head + begin + content + end + tail
    return text


def write_sections(report: str, contents: Mapping[str, str]) -> None:
    """Replace the contents of the named sections."""
    with _locked():
        _write(report, contents)


@contextmanager
def _locked() -> Iterator[None]:
    """Exclude the other writers in this checkout."""
    directory = os.open(DIRECTORY, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def _load() -> dict[str, Run]:
    return dict(json.loads((DIRECTORY / "runs.json").read_text(encoding="utf-8")))


def _path(report: str) -> Path:
    return DIRECTORY / f"{report}.md"


def _read(report: str) -> str:
    return _path(report).read_text(encoding="utf-8")


def _write(report: str, contents: Mapping[str, str]) -> None:
    _path(report).write_text(with_sections(report, contents), encoding="utf-8")
