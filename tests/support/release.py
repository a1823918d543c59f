"""The previous release, from the git history: its source tree, and its compiled program."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT
from tests.support.harness.prerequisites import missing

COMMIT = "d390a0b9"  # release 0.3.0

_BUILDS = ROOT / ".state/releases"
_GIT = ("git", f"--git-dir={ROOT / '.git'}")  # explicit, because an archive may be unpacked inside another repository


def unavailable(commit: str = COMMIT) -> str:
    """Return a reason to skip if `extract()` cannot work here, and otherwise ""."""
    if not (ROOT / ".git").exists():
        return "a source archive has no earlier release"
    if reason := missing("git"):
        return reason
    if subprocess.run([*_GIT, "cat-file", "-e", f"{commit}^{{tree}}"], capture_output=True, check=False).returncode:
        return f"the commit {commit} is not in this clone: run `git fetch --unshallow`"
    return ""


def extract(directory: Path, commit: str = COMMIT) -> None:
    """Write a commit's tree into `directory`, which is created if necessary. Raises CalledProcessError."""
    archive = subprocess.run([*_GIT, "archive", commit], stdout=subprocess.PIPE, check=True).stdout
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "--extract", "--no-same-owner", "--directory", directory], input=archive, check=True)


def build(commit: str = COMMIT) -> Path:
    """Return a directory for PYTHONPATH with a commit's compiled program. Only the first call compiles, which takes
    about 15 s. Raises CalledProcessError.
    """
    _BUILDS.mkdir(parents=True, exist_ok=True)
    tree, unfinished = _BUILDS / commit, _BUILDS / f"{commit}.new"
    with (_BUILDS / f"{commit}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers of pytest wait for this build
        if not tree.exists():
            shutil.rmtree(unfinished, ignore_errors=True)
            extract(unfinished, commit)
            (unfinished / "pyproject.toml").unlink()  # not needed to compile, and a later setuptools may reject it
            subprocess.run(
                [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=unfinished, check=True
            )
            shutil.rmtree(unfinished / "build")
            unfinished.rename(tree)
    return tree
