"""Checks and installs what this machine needs to run the lab."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.support.lab.paths import LabError

# Required programs, and their Debian packages.
PROGRAMS = {
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-img": "qemu-utils",
    "mmdebstrap": "mmdebstrap",
    "mke2fs": "e2fsprogs",
    "cpio": "cpio",
    "syslinux": "syslinux",
    "mcopy": "mtools",
    "ssh": "openssh-client",
    "gcc": "gcc",
    "xz": "xz-utils",
    "zstd": "zstd",
}
FAKETIME = Path("/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1")  # slows QEMU's clock
# Required files, and their Debian packages. The guest's programs are linked statically against libc.
FILES = {Path("/usr/include/stdio.h"): "libc6-dev", FAKETIME: "libfaketime"}
APT = ("apt-get", "-q", "-o", "DPkg::Lock::Timeout=600")  # s; deploy/setup may be installing packages too
MEMORY_MIB = 5120  # two hosts, including QEMU's overhead and some margin
# The sbin directories are not on every user's path.
PATH = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])


def missing() -> list[str]:
    """Return the Debian packages that the lab needs and that are not installed."""
    packages = [package for program, package in PROGRAMS.items() if not shutil.which(program, path=PATH)]
    return packages + [package for file, package in FILES.items() if not file.exists()]


def install(packages: Sequence[str] | None = None) -> None:
    """Install these packages, by default the missing ones. Without root, raise LabError with the command."""
    packages = missing() if packages is None else packages
    if not packages:
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise LabError(f"Debian packages are missing. Run: apt-get install {' '.join(packages)}")
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    for command in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
        done = subprocess.run([*APT, *command], env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise LabError(f"apt-get {' '.join(command)} failed:\n{done.stdout}{done.stderr}")


def unsupported_reason() -> str | None:
    """Return why this machine cannot run the lab, or None. Any other missing prerequisite is an error, not a skip."""
    if os.uname().machine != "x86_64":
        return f"this machine is {os.uname().machine}: the lab's hosts and guests are x86_64"
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
    if memory < MEMORY_MIB:
        return f"this machine has {memory} MiB of memory: two Xen hosts need {MEMORY_MIB} MiB"
    return None


def run(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(
        [str(word) for word in command],
        cwd=cwd,
        env={**os.environ, "PATH": PATH, "LC_ALL": "C.UTF-8"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        raise LabError(f"{' '.join(map(str, command))} failed ({done.returncode}):\n{done.stdout[-4000:]}")
    return done.stdout


def compile_static(source: Path, program: Path) -> None:
    """Compile a C file to a program that runs in any guest."""
    run("gcc", "-O2", "-Wall", "-Wextra", "-Werror", "-static", "-pthread", "-o", program, source)
