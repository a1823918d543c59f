"""Prints the runbook as HTML. The package has it beside the dashboard, so that the Prometheus server that raises an
alert also serves its runbook section.
"""

from __future__ import annotations

import re
import sys
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt

RUNBOOK = Path(__file__).resolve().parents[1] / "docs/reference/runbook.md"
PAGE = """\
<!DOCTYPE html>
<!-- Generated from docs/reference/runbook.md. -->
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
:target, h3:has(:target) {{ background: #fc04 }}
</style>
</head>
<body>
{}</body>
</html>
"""


def anchor(heading: str) -> str:
    """Return GitHub's anchor for a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def _with_symptom_anchors(html: str) -> str:
    """Add an anchor for each state, problem code and alert, at the heading of the first section that lists it."""
    taken = set(re.findall(r' id="(.*?)"', html))

    def anchored(section: re.Match[str]) -> str:
        names = [name for name in dict.fromkeys(re.findall("<code>(.*?)</code>", section[2])) if name not in taken]
        taken.update(names)
        return section[1] + "".join(f'<a id="{name}"></a>' for name in names) + section[2]

    return re.sub(r"(<h3 [^>]*>)([^\n]*\n<p>Symptoms: .*?</p>)", anchored, html, flags=re.DOTALL)


def page() -> str:
    markdown = MarkdownIt().enable("table")
    tokens = markdown.parse(RUNBOOK.read_text(encoding="utf-8"))
    for token, content in pairwise(tokens):
        if token.type == "heading_open":
            token.attrSet("id", anchor(content.content))
    html = markdown.renderer.render(tokens, markdown.options, {})
    html = _with_symptom_anchors(html)
    # Other documents are not served there, so links to them become text.
    return PAGE.format(re.sub(r'<a href="[^#][^"]*">(.*?)</a>', r"\1", html))


if __name__ == "__main__":
    sys.stdout.buffer.write(page().encode())
