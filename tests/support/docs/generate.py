"""Writes the generated documents (`deploy/docs`)."""

from __future__ import annotations

import re
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

from checkpointd.daemon import runbook
from checkpointd.util.problem_codes import CODES_BY_SECTION
from tests.support import ROOT
from tests.support.docs import evidence, report
from tests.support.tour import results
from tests.support.tour.site import HOST_CONFIGS


def from_reference(what: str) -> Callable[[], str]:
    def make() -> str:
        # command_line sets this process's environment, which the options read for their defaults on import.
        from tests.support.docs import command_line, reference  # noqa: F401

        return str(getattr(reference, what)())

    return make


def runbook_with_codes() -> str:
    """Return the runbook, with the catalogue's codes among the symptoms of each section."""
    text = runbook.FILE.read_text(encoding="utf-8")
    for title, section in runbook.sections().items():
        paragraph = section[section.index("Symptoms: ") :].partition("\n\n")[0]
        old = " ".join(paragraph.split())
        codes = ", ".join(f"`{code}`" for code in CODES_BY_SECTION.get(title, ()))
        new, found = re.subn(r"code `[^`]+`(, `[^`]+`)*", f"code {codes}" if codes else "", old)
        if codes and not found:
            new = old.replace("Symptoms: ", f"Symptoms: code {codes}; ")
        if new != old:
            text = text.replace(section, section.replace(paragraph, textwrap.fill(new, 100, break_on_hyphens=False)))
    return text


def evidence_report() -> str:
    """Return the evidence report, with its tables generated from the recorded runs and the tour's results."""
    tours = {name: text for cpus in HOST_CONFIGS for name, text in results.evidence_sections(cpus).items()}
    return report.with_sections(report.EVIDENCE, evidence.sections() | tours)


def performance_report() -> str:
    """Return the performance report, with the sections that the data files determine. A benchmark writes its own."""
    contents = results.performance_sections() | {report.INDEX: report.benchmark_index()}
    return report.with_sections(report.PERFORMANCE, contents)


GENERATORS: dict[str, Callable[[], str]] = {
    "docs/reference/commands.md": from_reference("page"),
    "deploy/checkpointd.toml": from_reference("example"),
    "docs/reference/runbook.md": runbook_with_codes,
    "docs/reports/evidence.md": evidence_report,
    "docs/reports/performance.md": performance_report,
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
