from __future__ import annotations

import os
from pathlib import Path

import pytest

from checkpointd.daemon import host_config, paths
from checkpointd.util.errors import StateError


@pytest.mark.parametrize(
    ("uid", "environ", "state", "run"),
    [
        (0, {}, "/var/lib/checkpointd", "/run/checkpointd"),
        (0, {"CHECKPOINTD_STATE_DIR": "/s", "CHECKPOINTD_RUN_DIR": "/r"}, "/s", "/r"),
        (
            1000,
            {"XDG_STATE_HOME": "/h/state", "XDG_RUNTIME_DIR": "/run/user/1000"},
            "/h/state/checkpointd",
            "/run/user/1000/checkpointd",
        ),
        (1000, {"HOME": "/h"}, "/h/.local/state/checkpointd", "/tmp/checkpointd-1000"),
    ],
)
def test_default_directories_depend_on_user_and_environment(
    monkeypatch: pytest.MonkeyPatch, uid: int, environ: dict[str, str], state: str, run: str
) -> None:
    for name in ("CHECKPOINTD_STATE_DIR", "CHECKPOINTD_RUN_DIR", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    assert host_config.state_dir() == Path(state)
    assert host_config.run_dir() == Path(run)


def test_private_creates_parents_with_mode_700(tmp_path: Path) -> None:
    """The umask must not apply, because a parent may be passed to private() next."""
    before = os.umask(0o002)
    try:
        made = paths.private(tmp_path / "a" / "b")
    finally:
        os.umask(before)
    assert made.stat().st_mode & 0o777 == 0o700
    assert paths.private(made) == made
    assert paths.private(made.parent) == made.parent


@pytest.mark.parametrize("mode", [0o770, 0o702, 0o1777])
def test_private_rejects_directory_writable_by_others(tmp_path: Path, mode: int) -> None:
    directory = tmp_path / "open"
    directory.mkdir()
    directory.chmod(mode)
    with pytest.raises(StateError, match="chmod 700"):
        paths.private(directory)


def test_private_rejects_directory_of_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(StateError, match="writable by other users"):
        paths.private(tmp_path)


def test_private_rejects_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="Cannot create"):
        paths.private(tmp_path / "file")
