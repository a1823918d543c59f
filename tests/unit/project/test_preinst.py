"""The package does not replace the modules of running daemons by those of another minor release."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.support import ROOT

UNITS = "checkpointd.service loaded active running agent\ncheckpointd-secondary.service loaded active running secondary"


@pytest.mark.parametrize(
    ("arguments", "units", "is_refused"),
    [
        ("upgrade 0.3.0~20270109 0.4.0", UNITS, True),
        ("upgrade 0.4.1 0.3.0", UNITS, True),
        ("upgrade 0.3.0 0.4.0", "", False),
        ("upgrade 0.4.0~20270109 0.4.1+20270301", UNITS, False),
        ("install", UNITS, False),
        ("abort-upgrade 0.5.0", UNITS, False),
    ],
)
def test_preinst_refuses_another_minor_release_while_daemons_run(
    tmp_path: Path, arguments: str, units: str, *, is_refused: bool
) -> None:
    script = (ROOT / "deploy/debian/checkpointd.preinst").read_text().replace("/run/systemd/system", str(tmp_path))
    command = ["sh", "-c", f'systemctl() {{ echo "$UNITS"; }}\n{script}', "preinst", *arguments.split()]
    result = subprocess.run(command, env={**os.environ, "UNITS": units}, capture_output=True, text=True, check=False)
    assert result.returncode == is_refused
    assert ("running: checkpointd.service checkpointd-secondary.service." in result.stderr) == is_refused
