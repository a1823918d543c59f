"""Suggests a correction for a mistyped command, option or variable."""

from __future__ import annotations

import difflib
from collections.abc import Iterable


def suggestion(word: str, known: Iterable[str]) -> str:
    """Return "; did you mean NAME?" for the known name nearest to `word` or ``word=value``; empty: none is near."""
    names = {name.lstrip("-"): name for name in known}  # the dashes would make any two short options similar
    near = difflib.get_close_matches(word.partition("=")[0].lstrip("-"), names, n=1)
    return f"; did you mean {names[near[0]]}?" if near else ""
