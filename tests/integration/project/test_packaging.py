"""The sdist contains everything needed to build, and its wheel everything needed to run."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow

BUILD_TIMEOUT = 300  # s; a build takes about 10 s
# Calls the build backend as pip does (PEP 517), without build isolation.
BACKEND = "import sys; from setuptools import build_meta; getattr(build_meta, sys.argv[1])(sys.argv[2])"


def build(kind: str, source: Path, into: Path) -> Path:
    into.mkdir()
    built = subprocess.run(
        [sys.executable, "-c", BACKEND, kind, str(into)],
        cwd=source,
        capture_output=True,
        text=True,
        timeout=BUILD_TIMEOUT,
    )
    assert built.returncode == 0, built.stdout + built.stderr
    assert "DeprecationWarning" not in built.stderr, "a later setuptools would fail"
    (made,) = into.iterdir()
    return made


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build from a copy of the sources, so that the checkout is not modified."""
    tmp = tmp_path_factory.mktemp("sdist")
    source = tmp / "source"
    source.mkdir()
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    leave_out = shutil.ignore_patterns("__pycache__", "*.so", "*.o")
    for name in ("checkpointd", "primary", "secondary"):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=leave_out)
    (source / "docs/reference").mkdir(parents=True)
    shutil.copy(ROOT / "docs/reference/runbook.md", source / "docs/reference")
    return build("build_sdist", source, tmp / "out")


def wheel_of(sdist: Path, directory: Path) -> Path:
    """Build from the unpacked sdist, so that a file missing from it fails the build."""
    with tarfile.open(sdist) as archive:
        # Debian 12's Python (3.11.2) has no filters, and later ones warn if none is set.
        archive.extraction_filter = getattr(tarfile, "data_filter", lambda member, path: member)
        archive.extractall(directory / "source")
    (source,) = (directory / "source").iterdir()
    return build("build_wheel", source, directory / "out")


def sources(*kinds: str) -> set[str]:
    """Return the package's files that match the patterns `kinds`, relative to the checkout."""
    return {
        str(Path("checkpointd") / found.relative_to(ROOT / "checkpointd"))
        for kind in kinds
        for found in (ROOT / "checkpointd").rglob(kind)
        if not found.name.startswith("_") or found.suffix == ".pyi" or found.name == "__init__.py"
    }


def test_sdist_contains_sources_headers_and_licence(sdist: Path) -> None:
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
        links = [member.name for member in archive if member.issym() or member.islnk()]
    wanted = sources("*.c", "*.h", "*.py", "*.pyi") | {"LICENSE", "README.md", "setup.py"}
    assert "checkpointd/native/csrc/hypervisor.h" in wanted
    assert wanted - names == set()
    assert links == []


def test_wheel_without_checkout_is_complete_and_runs(sdist: Path, tmp_path: Path) -> None:
    """One test, because building the wheel takes 10 s of CPU time, and each worker would build its own."""
    wheel = wheel_of(sdist, tmp_path)
    assert wheel.name.split("-")[2:4] == ["cp311", "abi3"], "for every Python from 3.11 on"
    check_contents(wheel)
    check_runs(wheel, tmp_path / "site")


def check_contents(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if ".dist-info/" not in name}
        entry_points = next(name for name in archive.namelist() if name.endswith("entry_points.txt"))
        assert b"checkpointd = checkpointd.cli.main:main" in archive.read(entry_points)
        metadata = archive.read(entry_points.replace("entry_points.txt", "METADATA")).decode()
    assert re.search(
        r"^License(-Expression)?: LGPL-2.1-or-later\n(.+\n)*License-File: LICENSE$", metadata, re.MULTILINE
    )
    assert {"checkpointd/py.typed", "checkpointd/primary/service.py", "checkpointd/runbook.md"} <= names
    assert {name for name in names if name.endswith(".so")} == {
        "checkpointd/_native.abi3.so",
        "checkpointd/_embedded.abi3.so",
        "checkpointd/_xen.abi3.so",
        "checkpointd/qemu-interposer.so",
    }
    assert {
        name for name in names if not name.endswith((".py", ".pyi", ".so", "py.typed", "runbook.md", "setup-etcd.sh"))
    } == set()
    assert {name for name in names if not name.startswith("checkpointd/")} == set()
    assert {name for name in names if "/csrc/" in name} == set()


def check_runs(wheel: Path, site: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    code = (
        "from checkpointd import _embedded, native, primary, secondary\n"
        "native.self_test()\n"
        "print(native.__file__, _embedded.__file__, primary.__file__, secondary.__file__)\n"
    )
    environ = {**os.environ, "PYTHONPATH": str(site)}
    ran = subprocess.run(
        [sys.executable, "-c", code], cwd=site.parent, env=environ, capture_output=True, text=True, timeout=60
    )
    assert ran.returncode == 0, ran.stderr
    assert all(place.startswith(str(site)) for place in ran.stdout.split())
