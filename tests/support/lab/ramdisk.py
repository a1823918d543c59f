"""Initial ramdisks for the lab's kernels, dom0's and the guest's: busybox, a first process, kernel modules.

The lab makes its own, because Debian's look for every possible device, which takes a minute in software emulation.
"""

from __future__ import annotations

import lzma
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.support.lab.requirements import run


def plant(tree: Path, root: Path, init: Path, modules: Sequence[str]) -> None:
    """Begin a tree of files for pack(), from the system in `root`. Its /modules has `modules` and all that they need,
    and `order`, their names as they are to be loaded.
    """
    (tree / "bin").mkdir(parents=True)
    shutil.copy2(root / "bin" / "busybox", tree / "bin")
    shutil.copy2(init, tree / "init")
    (tree / "init").chmod(0o755)
    into = tree / "modules"
    into.mkdir()
    (kernel,) = (root / "lib" / "modules").iterdir()
    found = run("chroot", root, "modprobe", "-S", kernel.name, "--show-depends", "-a", *modules)
    names = []
    for what, path, *_ in map(str.split, found.splitlines()):
        if what != "insmod":  # built in
            continue
        source = root / path.lstrip("/")
        content = source.read_bytes()
        if source.suffix == ".xz":
            content = lzma.decompress(content)
        name = source.name.removesuffix(".xz")
        (into / name).write_bytes(content)
        names.append(f"{name}\n")
    (into / "order").write_text("".join(dict.fromkeys(names)))


def pack(tree: Path) -> bytes:
    """Pack `tree` into an archive that a kernel can read. `tree` is gone afterwards."""
    archive = subprocess.run(
        "find . | LC_ALL=C sort | cpio --quiet -o -H newc | gzip -n",
        shell=True,
        cwd=tree,
        stdout=subprocess.PIPE,
        check=True,
    )
    shutil.rmtree(tree)
    return archive.stdout
