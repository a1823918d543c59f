"""The files of a release agree on its version."""

from __future__ import annotations

import re

import pytest

from checkpointd import __version__
from checkpointd.util import state_file
from checkpointd.wire.versions import SUPPORTED
from tests.support import ROOT


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("pyproject.toml", r'^version = "(.*)"'),
        ("CHANGELOG.md", r"^## (\d\S*)"),
        ("deploy/debian/changelog", r"^checkpointd \((.*)\)"),
    ],
)
def test_first_version_in_file_is_that_of_the_package(name: str, pattern: str) -> None:
    assert re.findall(pattern, (ROOT / name).read_text(), re.MULTILINE)[0] == __version__


def test_latest_release_notes_name_the_state_and_protocol_versions() -> None:
    notes = " ".join((ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split())
    assert f"state version {state_file.VERSION} and wire protocol {SUPPORTED.newest}." in notes
