"""Checks for the programs and privileges that a test needs.

A privilege is tried, not derived from the user ID: root in a container has few, and another user may have some.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest


def missing(*programs: str) -> str:
    """Return a reason to skip unless all of `programs` are installed, and otherwise ""."""
    return next((f"{program} is not installed" for program in programs if not shutil.which(program)), "")


def failure_of(program: str, *arguments: str | Path) -> str:
    """Run a command that needs a privilege. Return a reason to skip, with the command's error, or "" on success."""
    if reason := missing(program):
        return reason
    done = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
    if not done.returncode:
        return ""
    command = shlex.join([program, *(each for each in arguments if isinstance(each, str))])
    return f"`{command}` fails here: " + done.stderr.partition("\n")[0].rpartition(": ")[2]


def skip_if(reason: str | None) -> None:
    __tracebackhide__ = True  # pytest reports the caller's line
    if reason:
        pytest.skip(reason)
