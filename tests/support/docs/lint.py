"""Checks what the documents cite, that their prose is wrapped, and that the reports are readable."""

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
FRONT_PAGE_WORDS = 1100  # as counted by `wc -w`; about five minutes of reading
LEAD_WORDS = 150  # before the first table of a report; it is then on the first screen
NOT_IN_A_REPORT = {
    r"\d+(?:\.\d+)?e[+-]\d+": "exponent notation",
    r"\((\d[\d.,]*) to \1\)": "a spread without a difference",
    r"\| (?:goal|target) \||\*\*missed\*\*": "an internal goal",
    r"Not run on this version": "a section without a result",
    r"(?m)^<!-- (.+): begin -->\s*<!-- \1: end -->": "an empty section",
}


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


def wrong_module_list(document: Path) -> Iterator[str]:
    """The design document of a role lists each module of that role."""
    rows = dict(re.findall(r"^\| `([\w/]+)/` \| (.*)$", read(document), re.MULTILINE))
    listed = {f"{directory}/{name}" for directory, row in rows.items() for name in re.findall(r"`(\w+\.py)`", row)}
    present = {str(path.relative_to(ROOT)) for path in (ROOT / document.stem).rglob("[!_]*.py")}
    for module in sorted(listed ^ present):
        yield f"{'no such module' if module in listed else 'unlisted module'}: {module}"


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


def report_findings(text: str) -> Iterator[str]:
    """Yield what makes the text of a report hard to read or incomplete."""
    text = re.sub(r"^```.*?^```$", "code", text, flags=re.MULTILINE | re.DOTALL)
    for pattern, what in NOT_IN_A_REPORT.items():
        yield from (f"{what}: {' '.join(found[0].split())}" for found in re.finditer(pattern, text))
    for level, title, following in re.findall(r"^(#+) (.*)\n\s*(?=(#+) |\Z)", text, re.MULTILINE):
        if len(following) <= len(level):
            yield f"an empty section: {title}"
    tables = re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE)
    if not tables or len(text[: text.index(tables[0])].split()) > LEAD_WORDS:
        yield f"no table within the first {LEAD_WORDS} words"
    for table in tables:
        for head, _, *cells in zip(*(line.split("|")[1:-1] for line in table.splitlines()), strict=False):
            if not "".join(cells).strip():
                yield f"an empty column: {head.strip()}"


def unreadable_report(document: Path) -> Iterator[str]:
    return report_findings(read(document))


CHECKS = [
    *((document, check) for document in DOCUMENTS for check in (broken_citations, broken_links, long_lines)),
    *((document, unreadable_report) for document in DOCUMENTS if document.parent == ROOT / "docs/reports"),
    (ROOT / "README.md", long_front_page),
    (ROOT / "SECURITY.md", untested_promises),
    (ROOT / "docs/README.md", unlisted_pages),
    (ROOT / "docs/design/primary.md", wrong_module_list),
    (ROOT / "docs/design/secondary.md", wrong_module_list),
    (ROOT / "docs/design/invariants.md", untested_irreversible_steps),
]

if __name__ == "__main__":
    findings = [f"{document.relative_to(ROOT)}: {found}" for document, check in CHECKS for found in check(document)]
    sys.exit("\n".join(findings) or 0)
