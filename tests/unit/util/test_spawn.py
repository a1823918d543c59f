"""Modules run as separate processes, regardless of the files in the current directory."""

from __future__ import annotations

import subprocess
from pathlib import Path

from checkpointd import __version__
from checkpointd.util.spawn import module_command


def test_module_command_ignores_current_directory(tmp_path: Path) -> None:
    untrusted = "raise SystemExit('untrusted code ran')"
    (tmp_path / "argparse.py").write_text(untrusted, encoding="utf-8")
    (tmp_path / "checkpointd").mkdir()
    (tmp_path / "checkpointd" / "__init__.py").write_text(untrusted, encoding="utf-8")
    command = ("env", *module_command("checkpointd.cli.main", "--version"))  # bypasses the fork server
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == (f"checkpointd {__version__}\n", "")
