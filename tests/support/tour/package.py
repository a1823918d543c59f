"""Builds the Debian package of the working tree, and updates a host that has another build."""

from __future__ import annotations

import filecmp
import shlex
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.support import release
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ROOT, Place, digest
from tests.support.lab.requirements import run
from tests.support.measurement.host_info import HOST_SOURCES as SOURCES

FILE = "checkpointd.deb"


def ensure(place: Place, log: Callable[[str], None]) -> Path:
    """Return a directory with FILE, and its content in root/. The directory's name identifies the sources."""
    names = run("git", "ls-files", "--cached", "--others", "--exclude-standard", *SOURCES, cwd=ROOT).splitlines()
    path = place.path / "packages" / digest(ROOT / name for name in sorted(names) if not (ROOT / name).is_symlink())
    with place.locked("package"):
        if not (path / FILE).exists():
            log("building the package")
            _build(ROOT, path)
    return path


def ensure_released(place: Place) -> Path:
    """Like ensure(), for the previous release."""
    path = place.path / "packages" / release.COMMIT
    with place.locked("package"), tempfile.TemporaryDirectory() as tree:
        if not (path / FILE).exists():
            release.extract(Path(tree))
            _build(Path(tree), path, "DEBFULLNAME=The lab", "DEBEMAIL=lab@example.org")
    return path


def _build(tree: Path, path: Path, *environment: str) -> None:
    built = tree / run("env", *environment, tree / "deploy/package").split()[-1]
    path.mkdir(parents=True, exist_ok=True)
    run("dpkg-deb", "--extract", built, path / "root")
    shutil.move(built, path / FILE)


def commit() -> str:
    """Return the checkout's commit, marked if the product's sources differ from it."""
    changed = run("git", "status", "--porcelain", *SOURCES, cwd=ROOT)
    return run("git", "rev-parse", "--short=8", "HEAD", cwd=ROOT).strip() + ", modified" * bool(changed)


def update(host: Machine, installed: Path, wanted: Path) -> None:
    """Replace the files that differ between two results of ensure(). dpkg would compile all modules, for minutes."""
    old, new = ({str(file.relative_to(each / "root")) for file in _files(each)} for each in (installed, wanted))
    same = set(filecmp.cmpfiles(installed / "root", wanted / "root", old & new, shallow=False)[0])
    modules = shlex.join(name for name in new - same if name.endswith(".py"))
    script = f"cd / && rm -f {shlex.join(old - same)} && tar xm && python3 -m compileall -qf /dev/null {modules}"
    if any("systemd/system" in name for name in (old | new) - same):
        script += " && systemctl daemon-reload"
    with tempfile.NamedTemporaryFile() as archive:
        run("tar", "-cf", archive.name, "-C", wanted / "root", "--files-from=/dev/null", *(new - same))
        host.ssh(f"{script} && sync", stdin=archive)


def _files(package: Path) -> list[Path]:
    return [path for path in (package / "root").rglob("*") if path.is_file()]
