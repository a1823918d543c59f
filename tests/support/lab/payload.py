"""Builds the guest and checkpointd for the lab's hosts, and rebuilds them when their sources change.

Both are built natively on this machine, because the compiler and pip take minutes under emulation. checkpointd is built
in a chroot of the host's suite, with that suite's pip, setuptools and compiler.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from tests.support.lab import ramdisk
from tests.support.lab.guests import VIRTIO_MODULES
from tests.support.lab.image import VENV
from tests.support.lab.paths import GUEST_FILES, ROOT, digest
from tests.support.lab.requirements import compile_static, run

# The inputs of the installation. Symlinks in checkpointd/ point to the last three.
SOURCES = (
    *("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE"),
    *("checkpointd", "primary", "secondary", "docs/reference/runbook.md"),
)
MODULES = ("xen-netfront", "xen-blkfront", "8139cp", "ata_piix", "8021q", *VIRTIO_MODULES)
PACKAGES = "lib/python3*/site-packages"  # of VENV
DISK_BLOCKS = 2048  # of 4 KiB: 8 MiB, too much to stay in the guest's page cache


def guest(image: Path) -> Path:
    """Return a directory with initrd.gz and disk.img for the suite of `image`."""
    path = image / f"guest-{digest([GUEST_FILES])}"
    if path.exists():
        return path
    for old in image.glob("guest-*"):
        shutil.rmtree(old)
    root = image / "root"
    unfinished = image / "guest.unfinished"
    shutil.rmtree(unfinished, ignore_errors=True)
    tree = unfinished / "tree"
    ramdisk.plant(tree, root, GUEST_FILES / "init", MODULES)
    for source in GUEST_FILES.glob("*.c"):
        program = tree / "bin" / source.stem
        compile_static(source, program)
    run(tree / "bin" / "work", "make-disk", unfinished / "disk.img", str(DISK_BLOCKS))
    (unfinished / "initrd.gz").write_bytes(ramdisk.pack(tree))
    unfinished.rename(path)
    return path


def package(image: Path, log: Callable[[str], None], tree: Path = ROOT) -> Path:
    """Return an archive of what pip installs into VENV from `tree`, including uncommitted changes."""
    path = image / f"package-{tree.name}-{digest([tree / name for name in SOURCES])}.tar"
    if not path.exists():
        log("building and installing checkpointd")
        for old in image.glob(f"package-{tree.name}-*"):
            old.unlink()
        root = image / "root"
        source = root / "build" / "checkpointd"
        shutil.rmtree(source.parent, ignore_errors=True)
        source.mkdir(parents=True)
        ignore = shutil.ignore_patterns("*.so", "*.o", "__pycache__", "_*.c")
        for name in SOURCES:
            if (tree / name).is_dir():
                shutil.copytree(tree / name, source / name, symlinks=True, ignore=ignore)
            else:
                (source / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(tree / name, source / name)
        pip = ("chroot", root, f"{VENV}/bin/pip")
        run(*pip, "uninstall", "--quiet", "--yes", "checkpointd")  # left by an earlier build, if any
        # The manual's command. It fails if a dependency is missing from Debian.
        run(*pip, "install", "--quiet", "--no-index", "--no-build-isolation", "/build/checkpointd")
        shutil.rmtree(source.parent)
        venv = root / VENV.lstrip("/")
        installed = [file.relative_to(venv) for file in venv.glob(f"{PACKAGES}/checkpointd*")]
        unfinished = path.with_suffix(".unfinished")
        run("tar", "c", "-f", unfinished, "-C", venv, "bin/checkpointd", *installed)
        unfinished.rename(path)
    return path
