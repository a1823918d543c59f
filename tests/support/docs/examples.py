"""Reads the examples that tests run exactly as a page prints them."""

from __future__ import annotations

from tests.support import ROOT


def code_block(page: str, text: str) -> str:
    """Return the only code block of a page in docs/ that contains `text`."""
    (block,) = (each for each in (ROOT / "docs" / page).read_text().split("```")[1::2] if text in each)
    return block
