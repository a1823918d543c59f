"""The result of `checkpointd reload` for several primaries."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import reload
from checkpointd.cli.main import main
from checkpointd.daemon.status import OptionsStatus
from checkpointd.util.errors import StateError

PENDING, FAILED = OptionsStatus(pending_restart=("output-buffer",)), StateError("Cannot write.")


@pytest.mark.parametrize(
    ("outcomes", "code"),
    [([PENDING], "restart-pending"), ([PENDING, FAILED], "state-error"), ([FAILED, PENDING], "state-error")],
)
def test_pending_restart_does_not_hide_a_failure(
    outcomes: list[object],
    code: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(reload, "primaries", lambda *_: [Mock(domains=(), id="web")] * len(outcomes))
    monkeypatch.setattr(reload, "reload", Mock(side_effect=outcomes))
    assert main(["reload", "--json", f"--run-dir={tmp_path}", f"--state-dir={tmp_path}"]) == 1
    assert json.loads(capsys.readouterr().out)["error"]["code"] == code
