"""Tests replace a script while a daemon may start it at any moment."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.support.fakes.scripts import script


def test_script_replaces_a_running_program(tmp_path: Path) -> None:
    program = Path(shutil.copy("/bin/cat", tmp_path))
    with subprocess.Popen([program], stdin=subprocess.PIPE):  # a write to the file now fails with ETXTBSY
        script(program, "echo new")
    assert subprocess.check_output([program]) == b"new\n"


def test_shell_that_has_opened_a_script_reads_the_old_version(tmp_path: Path) -> None:
    program = Path(script(tmp_path / "program", "echo old"))
    with program.open() as opened:
        script(program, "echo new")
        assert opened.read() == "#!/bin/sh\necho old\n"
