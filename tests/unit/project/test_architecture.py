"""Imports point one way, as docs/design/overview.md promises."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import checkpointd

PACKAGE = Path(checkpointd.__file__).parent
DEPLOY = PACKAGE.parent / "deploy"
# Each part imports only what stands in a line below its own: no cycles, and neither role knows the other.
LINES = (
    "cli",
    "bench",
    "admin snapshot preflight",
    "demo",
    "primary secondary",
    "hypervisor",
    "ha daemon",
    "net",
    "wire",
    "block stream",
    "native",
    "util",
)
BELOW = {part: " ".join(LINES[at + 1 :]).split() for at, line in enumerate(LINES) for part in line.split()}


def parts() -> Iterator[str]:
    for path in PACKAGE.iterdir():
        if path.suffix == ".py" and path.stem != "__init__":
            yield path.stem
        elif (path / "__init__.py").exists():
            yield path.name


def sources(part: str) -> list[Path]:
    module = PACKAGE / f"{part}.py"
    return [module] if module.exists() else [*(PACKAGE / part).rglob("*.py")]


def modules(source: Path) -> Iterator[str]:
    """The modules of checkpointd that a module imports, also those for types alone. Relative imports stay in their
    part.
    """
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            continue
        yield from (name for name in names if name.startswith("checkpointd."))


def imported(source: Path) -> Iterator[str]:
    """Parts that a module imports from."""
    return (name.split(".")[1] for name in modules(source))


def test_every_part_has_its_place() -> None:
    assert sorted(parts()) == sorted(BELOW)


@pytest.mark.parametrize("part", BELOW)
def test_imports_point_one_way(part: str) -> None:
    found = {name for source in sources(part) for name in imported(source)} & BELOW.keys()
    assert found <= {part, *BELOW[part]}


ROLES = ("primary", "secondary")
ADAPTERS = re.compile(r"checkpointd\.hypervisor\.(xen|embedded)\b")


@pytest.mark.parametrize("role", ROLES)
def test_no_role_knows_an_adapter(role: str) -> None:
    """A role asks the port for all that it has to know of a hypervisor."""
    known = {name for source in sources(role) for name in modules(source) if ADAPTERS.match(name)}
    assert known == set()
    named = [source.name for source in sources(role) if re.search(r"""["'](xen|embedded)["']""", code(source))]
    assert named == []


# What starts an interpreter. Only checkpointd.util.spawn may: it keeps the current directory out.
STARTS_PYTHON = re.compile(r"""sys\.executable|multiprocessing|ProcessPoolExecutor|(?<!\w)python3?['"]""")


def code(source: Path) -> str:
    """A module without comments and docstrings, which may tell people what to type."""
    tree = ast.parse(source.read_text(encoding="utf-8"))
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
            node.body[0] = ast.Pass()
    return ast.unparse(tree)


def test_one_place_starts_the_interpreter() -> None:
    found = [path.name for part in parts() for path in sources(part) if STARTS_PYTHON.search(code(path))]
    assert found == ["spawn.py"]


def test_scripts_import_nothing_from_the_current_directory() -> None:
    """Python looks there first for a module that it is to run (-m), except with -P."""
    scripts = [path.read_text(encoding="utf-8") for path in DEPLOY.rglob("*") if path.is_file()]
    started = [line for text in scripts for line in text.splitlines() if re.search(r"python\S* .*-m ", line)]
    assert len(started) > 1
    assert [line for line in started if " -P -m " not in line] == []
