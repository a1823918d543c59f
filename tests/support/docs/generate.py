"""Writes the generated documents (`deploy/docs`).

The HTML runbook is installed beside the dashboard, so that the Prometheus server that raises an alert also serves its
runbook section.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt

from tests.support import ROOT

PAGE = """\
<!DOCTYPE html>
<!-- Generated from docs/reference/runbook.md by deploy/docs. -->
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>checkpointd: runbook</title>
<style>
:root {{ color-scheme: light dark }}
body {{ max-width: 50em; margin: 0 auto; padding: 1em; font: 16px/1.45 system-ui, sans-serif }}
h3 {{ margin-top: 3em }}
td {{ padding: 2px 12px 2px 0; vertical-align: top }}
:target {{ background: #fc04 }}
</style>
</head>
<body>
{}</body>
</html>
"""


def anchor(heading: str) -> str:
    """Return GitHub's anchor for a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def runbook_page() -> str:
    markdown = MarkdownIt().enable("table")
    tokens = markdown.parse((ROOT / "docs/reference/runbook.md").read_text(encoding="utf-8"))
    for token, content in pairwise(tokens):
        if token.type == "heading_open":
            token.attrSet("id", anchor(content.content))
    html = markdown.renderer.render(tokens, markdown.options, {})
    # Other documents are not served there, so links to them become text.
    return PAGE.format(re.sub(r'<a href="[^#][^"]*">(.*?)</a>', r"\1", html))


def from_reference(what: str) -> Callable[[], str]:
    def make() -> str:
        # command_line sets this process's environment, which the options read for their defaults on import.
        from tests.support.docs import command_line, reference  # noqa: F401

        return str(getattr(reference, what)())

    return make


GENERATORS: dict[str, Callable[[], str]] = {
    "deploy/prometheus/consoles/checkpointd-runbook.html": runbook_page,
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
