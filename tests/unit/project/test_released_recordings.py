"""The recorded examples of a released state or protocol version never change."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from checkpointd.util import state_file
from checkpointd.wire import versions
from tests.support import DATA, ROOT, release
from tests.support.examples import protocol_frames, state_examples
from tests.support.examples.recordings import RELEASED
from tests.support.harness.prerequisites import skip_if


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.mark.parametrize("name", RELEASED)
def test_released_recording_is_unchanged(name: str) -> None:
    assert digest(DATA / name) == RELEASED[name], "restore the file, and record a new version (CONTRIBUTING.md)"


@pytest.mark.slow
def test_every_recording_of_the_previous_release_is_listed_with_its_digest(tmp_path: Path) -> None:
    skip_if(release.unavailable())
    release.extract(tmp_path)
    data = tmp_path / DATA.relative_to(ROOT)
    found = {
        str(path.relative_to(data)): digest(path) for kind in ("state", "protocol") for path in data.glob(f"{kind}/*")
    }
    assert found
    assert found.items() <= RELEASED.items()


def test_recorders_refuse_a_released_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_file, "VERSION", 1)
    monkeypatch.setattr(versions, "SUPPORTED", versions.VersionRange(17, 17))
    for recorder in (state_examples, protocol_frames):
        with pytest.raises(SystemExit, match="is released"):
            recorder.main()
