"""A process of an unprivileged user is never identified by its command line."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from checkpointd.cli import diagnose
from checkpointd.daemon import registry
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core import migration_detect

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to start processes of another user")

UNPRIVILEGED = 65534
HELPER = "libxl-save-helper"
DOMID = 40_000 + os.getpid()  # no other test has it
SAVE = (HELPER, "--save-domain", "9", "-1", str(DOMID), "0")


@pytest.fixture(scope="module")
def program() -> Iterator[Path]:
    """A program that reports its start and waits, in a directory that every user can read."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chmod(directory, 0o755)
        source = b'#include <unistd.h>\nint main(void) { return write(1, "x", 1) + pause(); }'
        subprocess.run(["gcc", "-x", "c", "-", "-o", f"{directory}/idle"], input=source, check=True)
        yield Path(directory) / "idle"


@contextmanager
def running(program: Path, name: str, argv: tuple[str, ...], user: int, mode: int = 0o755) -> Iterator[int]:
    """Run a copy of `program` that is called `name`, and yield its pid."""
    copy = Path(shutil.copy(program, program.with_name(name)))
    copy.chmod(mode)
    with subprocess.Popen(argv, executable=copy, user=user, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.read(1)
            yield process.pid
        finally:
            process.kill()
            copy.unlink(missing_ok=True)


def detected() -> tuple[bool, bool]:
    """Return whether the Python and the C implementation find a save."""
    return migration_detect.helper_of(DOMID) is not None, bool(
        xen.lib.xen_save_running(xen.ffi.new("struct xen_save_scan *"), DOMID)
    )


@pytest.mark.parametrize(
    ("name", "user", "mode"),
    [(HELPER, UNPRIVILEGED, 0o755), (HELPER, UNPRIVILEGED, 0o4755), ("sudo", 0, 0o755)],
    ids=["unprivileged", "set-user-ID", "another program that has become root"],
)
def test_save_detection_with_forged_arguments_finds_nothing(program: Path, name: str, user: int, mode: int) -> None:
    with running(program, name, SAVE, user, mode):
        assert detected() == (False, False)


def test_save_detection_with_real_helper_finds_it_also_after_upgrade(program: Path) -> None:
    with running(program, HELPER, SAVE, 0):
        assert detected() == (True, True)
        program.with_name(HELPER).unlink()
        assert detected() == (True, True)


@pytest.mark.parametrize("user", [0, UNPRIVILEGED])
def test_daemon_search_with_forged_arguments_finds_only_root(program: Path, user: int) -> None:
    with running(program, "python3", ("python3", "checkpointd", "secondary"), user) as pid:
        assert (pid in [process.pid for process in registry.elsewhere()]) == (user == 0)
        assert (str(pid) in diagnose._related_pids()) == (user == 0)
