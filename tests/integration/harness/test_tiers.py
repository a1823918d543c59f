"""pytest's arguments select the documented tiers, with the configuration of pyproject.toml."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

SUITE = """
from pytest import mark
def test_default(): ...
@mark.slow
def test_slow(): ...
@mark.slow
@mark.representative
@mark.parametrize("variant", "ab")
def test_variant(variant): ...
@mark.slow
@mark.campaign
def test_campaign(): ...
@mark.package
def test_package(): ...
@mark.uml
def test_uml(): ...
@mark.xen
def test_xen(): ...
@mark.xen
@mark.short
def test_short(): ...
"""
SELECTED = {
    "tests": "default variant[a]",
    "--slow": "slow variant[b]",
    "--all": "default slow variant[a] variant[b]",
    "tests/test_each.py": "default slow variant[a] variant[b]",
    "--slow tests/test_each.py::test_variant[b]": "variant[b]",
    "tests/test_each.py tests": "default slow variant[a] variant[b]",
    "-m not(xen)": "default variant[a]",
    "--lf": "slow",
    "-m campaign": "",
    "tests/test_each.py::test_package": "",
    "--campaign": "campaign",
    "--xen tests": "xen short",
    "--xen --short tests": "short",
}


def selected(directory: Path, arguments: str) -> str:
    shutil.copy(ROOT / "pyproject.toml", directory)
    (directory / "tests").mkdir()
    (directory / "tests/test_each.py").write_text(SUITE)
    (directory / ".pytest_cache/v/cache").mkdir(parents=True)
    (directory / ".pytest_cache/v/cache/lastfailed").write_text('{"tests/test_each.py::test_slow": true}')
    command = [sys.executable, "-P", "-m", "pytest", "--collect-only", "-q", "-o", "pythonpath=", *arguments.split()]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0 or "These options select another" in done.stdout, done
    return " ".join(re.findall(r"::test_(\S+)$", done.stdout, re.MULTILINE))


def test_pytest_alone_selects_the_default_tier(tmp_path: Path) -> None:
    assert selected(tmp_path, "") == "default variant[a]"


@pytest.mark.slow
@pytest.mark.parametrize("arguments", SELECTED)
def test_long_tiers_are_selected_only_by_their_options(tmp_path: Path, arguments: str) -> None:
    assert selected(tmp_path, arguments) == SELECTED[arguments]
