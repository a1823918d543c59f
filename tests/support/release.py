"""The previous release's source tree, from the git history."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support import ROOT
from tests.support.harness.prerequisites import missing

COMMIT = "d390a0b9"  # release 0.3.0

_GIT = ("git", f"--git-dir={ROOT / '.git'}")  # explicit, because an archive may be unpacked inside another repository


def unavailable() -> str:
    """Return a reason to skip if `extract()` cannot work here, and otherwise ""."""
    if not (ROOT / ".git").exists():
        return "the previous release is not in a source archive"
    if reason := missing("git"):
        return reason
    if subprocess.run([*_GIT, "cat-file", "-e", f"{COMMIT}^{{tree}}"], capture_output=True, check=False).returncode:
        return f"the previous release, {COMMIT}, is not in this clone: run `git fetch --unshallow`"
    return ""


def extract(directory: Path) -> None:
    """Write the previous release's tree into `directory`, which is created if necessary. Raises CalledProcessError."""
    archive = subprocess.run([*_GIT, "archive", COMMIT], stdout=subprocess.PIPE, check=True).stdout
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "--extract", "--no-same-owner", "--directory", directory], input=archive, check=True)
