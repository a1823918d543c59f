"""Writes the generated documents (`deploy/docs`)."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

from tests.support import ROOT


def from_reference(what: str) -> Callable[[], str]:
    def make() -> str:
        # command_line sets this process's environment, which the options read for their defaults on import.
        from tests.support.docs import command_line, reference  # noqa: F401

        return str(getattr(reference, what)())

    return make


GENERATORS: dict[str, Callable[[], str]] = {
    "docs/reference/commands.md": from_reference("page"),
    "deploy/checkpointd.toml": from_reference("example"),
}


def main(check: bool) -> int:
    outdated = [path for path, make in GENERATORS.items() if _read(ROOT / path) != make()]
    for path in outdated:
        print(f"{path}: {'is out of date; run deploy/docs' if check else 'written'}")
        if not check:
            (ROOT / path).write_text(GENERATORS[path](), encoding="utf-8")
    return int(check and bool(outdated))


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8") if path.exists() else ""


if __name__ == "__main__":
    sys.exit(main("--check" in sys.argv[1:]))
