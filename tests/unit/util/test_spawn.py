"""Modules of ours run as processes of their own, whatever lies in the directory that they are started in."""

from __future__ import annotations

import subprocess
from pathlib import Path

from checkpointd import __version__
from checkpointd.util.spawn import module_command


def test_nothing_is_imported_from_the_current_directory(tmp_path: Path) -> None:
    strange = "raise SystemExit('a stranger runs')"
    (tmp_path / "argparse.py").write_text(strange, encoding="utf-8")
    (tmp_path / "checkpointd").mkdir()
    (tmp_path / "checkpointd" / "__init__.py").write_text(strange, encoding="utf-8")
    command = module_command("checkpointd.cli.main", "--version")
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == (f"checkpointd {__version__}\n", "")
