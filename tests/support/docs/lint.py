"""Checks the paths, symbols, tests and links that the documents cite, and that their prose is wrapped."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.support import ROOT
from tests.support.docs.tables import anchor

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
FRONT_PAGE_WORDS = 900  # as counted by `wc -w`; about four minutes of reading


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
    return set(map(anchor, headings))


def broken_citations(document: Path) -> Iterator[str]:
    for path in re.findall(r"`([\w./-]+)[` :]", read(document)):
        if is_repository_path(path) and not resolve(path):
            yield f"no such path: {path}"
    for path, symbol in re.findall(r"`([\w/]+\.(?:py|c|h))::?([A-Za-z_][\w.]*)`", handwritten(document)):
        if not any(all(re.search(rf"\b{name}\b", read(file)) for name in symbol.split(".")) for file in resolve(path)):
            yield f"no such symbol: {path}:{symbol}"
    for module, test in re.findall(r"`((?:\w+/)*test_\w+)::(test_\w+)`", read(document)):
        if not any(f"\ndef {test}(" in read(file) for file in resolve(f"{module}.py")):
            yield f"no such test: {module}::{test}"


def broken_links(document: Path) -> Iterator[str]:
    for link in re.findall(r"\]\((?!http)([^)\s]+)\)", read(document)):
        name, _, anchor = link.partition("#")
        target = document.parent / name if name else document
        if not target.exists() or (anchor and anchor not in anchors(target)):
            yield f"broken link: {link}"


def long_lines(document: Path) -> Iterator[str]:
    """Tables, code, generated sections and lines that cannot be broken are exempt."""
    if document == ROOT / "docs/reference/commands.md":  # generated entirely
        return
    for line in without_code_blocks(handwritten(document)).splitlines():
        if len(line) > COLUMNS and not line.lstrip().startswith("|") and " " in line.strip():
            yield f"longer than {COLUMNS} columns: {line}"


def untested_irreversible_steps(document: Path) -> Iterator[str]:
    section = read(document).partition("## Irreversible steps")[2].partition("\n## ")[0]
    rows = re.findall(r"^\|(?! Step |---).*$", section, re.MULTILINE)
    if not rows:
        yield "no table of irreversible steps"
    for row in rows:
        if not re.search(r"`test_\w+::test_\w+` \|$", row):
            yield f"irreversible step without a test: {row}"


def untested_promises(document: Path) -> Iterator[str]:
    tables = re.findall(r"Promise \|.*\n.*\n((?:\|.*\n)+)", read(document))
    for row in "".join(tables).splitlines() or ["(no table)"]:
        tests = re.findall(r"\[`?(\w+)`?\]\((tests/\S+\.py)\)", row)
        if not tests or not all((ROOT / file).exists() and f"\ndef {name}(" in read(file) for name, file in tests):
            yield f"promise without a link to an existing test: {row}"


def unlisted_pages(index: Path) -> Iterator[str]:
    for page in DOCUMENTS:
        below = page != index and page.is_relative_to(index.parent)
        if below and f"]({page.relative_to(index.parent)})" not in read(index):
            yield f"unlisted page: {page.relative_to(ROOT)}"


def long_front_page(document: Path) -> Iterator[str]:
    if (words := len(read(document).split())) > FRONT_PAGE_WORDS:
        yield f"{words} words, more than {FRONT_PAGE_WORDS}: move details to docs/"


CHECKS = [
    *((document, check) for document in DOCUMENTS for check in (broken_citations, broken_links, long_lines)),
    (ROOT / "README.md", long_front_page),
    (ROOT / "SECURITY.md", untested_promises),
    (ROOT / "docs/README.md", unlisted_pages),
    (ROOT / "docs/design/invariants.md", untested_irreversible_steps),
]

if __name__ == "__main__":
    findings = [f"{document.relative_to(ROOT)}: {found}" for document, check in CHECKS for found in check(document)]
    sys.exit("\n".join(findings) or 0)
