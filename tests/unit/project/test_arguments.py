"""Requires keywords where mypy would accept swapped arguments."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from itertools import pairwise, takewhile

import pytest

from tests.support import ROOT

MAX_POSITIONAL = 6
# Functions in C, and those with *args.
WITHOUT_KEYWORDS = re.compile(r"(lib|log)\.\w+|.*\.pack|run_program|set_process_title|check_up_to_date|_names")


def positional_types(node: ast.FunctionDef | ast.ClassDef) -> list[str]:
    """Return the annotations of the positional parameters of a function, a dataclass or a named tuple."""
    if isinstance(node, ast.FunctionDef):
        return [ast.unparse(each.annotation) for each in (*node.args.posonlyargs, *node.args.args) if each.annotation]
    header = " ".join(map(ast.unparse, (*node.decorator_list, *node.bases)))
    if "kw_only=True" in header or not re.search("dataclass|NamedTuple", header):
        return []
    fields = (ast.unparse(each.annotation) for each in node.body if isinstance(each, ast.AnnAssign))
    return list(takewhile(lambda annotation: annotation != "KW_ONLY", fields))


def violations(text: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Call):
            if len(node.args) > MAX_POSITIONAL and not WITHOUT_KEYWORDS.fullmatch(ast.unparse(node.func)):
                yield f"{node.lineno}: more than {MAX_POSITIONAL} positional arguments"
        elif isinstance(node, ast.FunctionDef | ast.ClassDef) and any(
            {*pair} <= {"bool", "bool | None"} for pair in pairwise(positional_types(node))
        ):
            yield f"{node.lineno}: adjacent booleans need `*`, `_: KW_ONLY` or `kw_only=True`"


def test_product_uses_keywords_for_adjacent_booleans_and_long_calls() -> None:
    sources = {path.resolve() for top in ("checkpointd", "primary", "secondary") for path in (ROOT / top).rglob("*.py")}
    assert [f"{path}:{found}" for path in sorted(sources) for found in violations(path.read_text("utf-8"))] == []


@pytest.mark.parametrize(
    "text",
    [
        "def f(a: bool, b: bool = False): ...",
        "class C(NamedTuple): a: bool; b: bool | None",
        "@dataclass\nclass C: a: bool; b: bool; _: KW_ONLY; c: int",
        "f(1, 2, 3, 4, 5, 6, 7)",
    ],
)
def test_planted_violation_is_found(text: str) -> None:
    assert list(violations(text))
