"""Checks that the files, symbols, tests and anchors that the documents cite exist, and that their prose is wrapped."""

from __future__ import annotations

import os
import re
from functools import cache
from pathlib import Path

import pytest

from tests.support import ROOT

SOURCE_DIRS = ("checkpointd", "primary", "secondary", "tests", "deploy", "docs")
# os.walk() does not follow the symbolic links from checkpointd/ to the two roles.
PATHS = [
    *ROOT.glob("*"),
    *(
        Path(parent, name)
        for top in SOURCE_DIRS
        for parent, directories, files in os.walk(ROOT / top)
        for name in (*directories, *files)
    ),
]
DIRECTORY_NAMES = {path.name for path in PATHS if path.is_dir()}
DOCUMENTS = sorted(path for path in PATHS if path.suffix == ".md" and not path.is_symlink())
COLUMNS = 100
XEN_PITFALLS = 72
CLUSTER_COMMANDS = 30  # the most that the life cycle of a cluster may take, on all hosts together

each_document = pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))


@cache
def read(path: Path | str) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def handwritten(document: Path) -> str:
    """Return a document without its generated sections, which record results and names as of an earlier commit."""
    return re.sub(
        r"^<!-- ([^\n]+): begin -->$.*?^<!-- \1: end -->$", "", read(document), flags=re.MULTILINE | re.DOTALL
    )


def without_code_blocks(text: str) -> str:
    return re.sub(r"^ *```.*?^ *```$", "", text, flags=re.MULTILINE | re.DOTALL)


def resolve(cited: str) -> list[Path]:
    """Return the paths that a citation can denote. It may omit leading directories."""
    suffix = "/" + cited.rstrip("/")
    return [ROOT / cited] if (ROOT / cited).exists() else [path for path in PATHS if str(path).endswith(suffix)]


def is_repository_path(cited: str) -> bool:
    """Distinguish this repository's paths from those of Xen, Linux and an installed host."""
    first, slash, _ = cited.partition("/")
    if first == ".state" or cited.startswith("docs/specs/"):  # created by the tests; in Xen's tree
        return False
    if cited.endswith((".py", ".md")):
        return bool(first)
    if cited.endswith((".c", ".h", "/")):
        return bool(slash) and first in DIRECTORY_NAMES
    return bool(slash) and first in SOURCE_DIRS


def anchors(document: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings."""
    headings = re.findall(r"^#+ (.*)$", without_code_blocks(read(document)), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@each_document
def test_cited_paths_exist(document: Path) -> None:
    cited = re.findall(r"`([\w./-]+)[` :]", read(document))
    assert [path for path in cited if is_repository_path(path) and not resolve(path)] == []


@each_document
def test_cited_symbols_exist(document: Path) -> None:
    missing = [
        f"{path}:{symbol}"
        for path, symbol in re.findall(r"`([\w/]+\.(?:py|c|h))::?([A-Za-z_][\w.]*)`", handwritten(document))
        if not any(all(re.search(rf"\b{name}\b", read(file)) for name in symbol.split(".")) for file in resolve(path))
    ]
    assert missing == []


@each_document
def test_cited_tests_exist(document: Path) -> None:
    missing = [
        f"{module}::{test}"
        for module, test in re.findall(r"`((?:\w+/)*test_\w+)::(test_\w+)`", read(document))
        if not any(f"\ndef {test}(" in read(file) for file in resolve(f"{module}.py"))
    ]
    assert missing == []


@each_document
def test_links_resolve(document: Path) -> None:
    broken = []
    for link in re.findall(r"\]\((?!http)([^)\s]+)\)", read(document)):
        name, _, anchor = link.partition("#")
        target = document.parent / name if name else document
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


@each_document
def test_prose_fits_column_limit(document: Path) -> None:
    """Tables, code, generated sections and lines that cannot be broken are exempt."""
    if document == ROOT / "docs/reference/commands.md":  # generated entirely
        return
    too_long = [
        line
        for line in without_code_blocks(handwritten(document)).splitlines()
        if len(line) > COLUMNS and not line.lstrip().startswith("|") and " " in line.strip()
    ]
    assert too_long == []


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_design_page_lists_every_module(role: str) -> None:
    rows = dict(re.findall(r"^\| `([\w/]+)/` \| (.*)$", read(f"docs/design/{role}.md"), re.MULTILINE))
    listed = {f"{directory}/{name}" for directory, row in rows.items() for name in re.findall(r"`(\w+\.py)`", row)}
    assert listed == {str(path.relative_to(ROOT)) for path in (ROOT / role).rglob("[!_]*.py")}


def test_every_irreversible_step_cites_a_test() -> None:
    section = read("docs/design/invariants.md").partition("## Irreversible steps")[2].partition("\n## ")[0]
    rows = re.findall(r"^\|(?! Step |---).*$", section, re.MULTILINE)
    assert rows
    assert [row for row in rows if not re.search(r"`test_\w+::test_\w+` \|$", row)] == []


def test_every_xen_pitfall_has_an_answer() -> None:
    rows = dict(re.findall(r"^\| (\d+) \| (.*)$", read("docs/design/xen.md"), re.MULTILINE))  # the last table wins
    assert [int(number) for number in rows] == list(range(1, XEN_PITFALLS + 1))
    answer = re.compile(r"`[\w/.]+:{1,2}\w+`|(PV|HVM) only|Left to xl|as \d+|`--|not called")
    assert [number for number, row in rows.items() if not answer.search(row)] == []


def test_cluster_life_cycle_has_few_commands() -> None:
    commands = re.findall(r"^[a-z]+# +\S.*$", read("docs/guide/cluster.md"), re.MULTILINE)
    assert 0 < sum(1 + line.count("&&") for line in commands) <= CLUSTER_COMMANDS
