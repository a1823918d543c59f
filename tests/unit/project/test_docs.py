"""Documents name code, tests and each other: what they name has to be there. The tree names each module."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support import ROOT

CONTRIBUTING = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
XEN = (ROOT / "docs/design/xen.md").read_text(encoding="utf-8")
ARCHITECTURE = (ROOT / "docs/design/overview.md").read_text(encoding="utf-8")
TESTS = [*(ROOT / "tests").rglob("test_*.py")]
MISTAKES = 72


def rows() -> dict[int, str]:
    return {int(number): row for number, row in re.findall(r"^\| (\d+) \| (.*)$", XEN, re.MULTILINE)}


def named(pattern: str) -> list[tuple[str, str]]:
    return sorted(set(re.findall(pattern, XEN + ARCHITECTURE + CONTRIBUTING)))


def test_every_mistake_has_its_answer() -> None:
    assert list(rows()) == list(range(1, MISTAKES + 1))
    unanswered = [
        number
        for number, row in rows().items()
        if not re.search(r"`[\w/.]+:{1,2}\w+`|(PV|COLO|HVM) only|xl's|as \d+|`--|not called", row)
    ]
    assert unanswered == []


def test_every_word_that_cannot_be_taken_back_is_tried() -> None:
    section = ARCHITECTURE.partition("## Words that cannot be taken back")[2].partition("\n## ")[0]
    table = re.findall(r"^\| (?!word or step|---)(.*) \| (.*) \| (.*) \| (.*) \|$", section, re.MULTILINE)
    assert table
    assert [fact for _, fact, _, tried in table if not re.search(r"`test_\w+::test_\w+`", tried)] == []


@pytest.mark.parametrize(("module", "test"), named(r"`(test_\w+)::(test_\w+)`"))
def test_a_named_test_is_there(module: str, test: str) -> None:
    texts = [path.read_text(encoding="utf-8") for path in TESTS if path.stem == module]
    assert texts, f"there is no {module}.py below tests"
    assert any(re.search(rf"^def {test}\(", text, re.MULTILINE) for text in texts)


def test_every_path_that_newcomers_are_sent_to_is_there() -> None:
    paths = re.findall(r"(?:`|\]\()((?:[\w.-]+/)*[\w-]+\.(?:py|md)|(?:tests|deploy)/[\w/]+)(?=[`#) ])", CONTRIBUTING)
    assert len(paths) > 30
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.parametrize(("path", "symbol"), named(r"`([\w/]+\.(?:py|c|h)):(\w+)`"))
def test_named_code_is_there(path: str, symbol: str) -> None:
    base = ROOT if path.startswith(("primary/", "secondary/")) else ROOT / "checkpointd"
    assert re.search(rf"\b{symbol}\b", (base / path).read_text(encoding="utf-8"))


@pytest.mark.parametrize("folder", ["primary", "secondary"])
def test_the_tree_has_each_module(folder: str) -> None:
    tree = re.findall(r"\w+", ARCHITECTURE.partition("## Parts")[2].partition("### Imports")[0])
    assert [path.name for path in (ROOT / folder).rglob("[!_]*.py") if path.stem not in tree] == []


def anchors(text: str) -> set[str]:
    """The names that GitHub gives to headings."""
    return {
        re.sub(r"[^\w -]", "", line.lower()).replace(" ", "-") for line in re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    }


@pytest.mark.parametrize("document", [*ROOT.glob("*.md"), *ROOT.glob("docs/*/*.md")], ids=lambda path: path.name)
def test_links_lead_somewhere(document: Path) -> None:
    lost = []
    for link in re.findall(r"\]\((?!http)([^)\s]+)\)", document.read_text(encoding="utf-8")):
        name, _, anchor = link.partition("#")
        target = document.parent / name if name else document
        if not target.exists() or (anchor and anchor not in anchors(target.read_text(encoding="utf-8"))):
            lost.append(link)
    assert lost == []
