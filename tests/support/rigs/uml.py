"""Boots a separate Linux kernel as a process in a few seconds, and runs a command in it.

The kernel is Debian's user-mode Linux. It has the modules that disks need, such as device-mapper and nbd, and neither
root nor Xen is needed.

The command sees this machine's files read-only, and can write to $TMPDIR. To run one manually:

    python tests/support/rigs/uml.py dmsetup targets
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

KERNEL = "linux.uml"  # of the package user-mode-linux
MODULES = Path("/usr/lib/uml/modules")
INIT = Path(__file__).with_name("uml_init.sh")
MEMORY = 1024  # MiB, allocated on demand; all files are on tmpfs, and each write log takes 64 MiB
LIMIT = 3000.0  # s; only ends a command that hangs


class Result(NamedTuple):
    code: int | None  # None: the command did not end in time, or the kernel died
    output: str  # of the command
    kernel: str  # the kernel's messages


def missing() -> str | None:
    """Return why this machine cannot run user-mode Linux; None: it can."""
    if not (shutil.which(KERNEL) and MODULES.is_dir()):
        return "no user-mode Linux here: apt install user-mode-linux"
    if not shutil.which("modprobe", path=os.environ.get("PATH", "") + ":/usr/sbin:/sbin"):
        return "user-mode Linux finds no modprobe here: apt install kmod"
    return None


def run(*command: str) -> Result:
    """Run a command in a new kernel, as root, in this process's working directory and with its environment."""
    with tempfile.TemporaryDirectory(prefix="uml.") as name:
        directory = Path(name)
        here = directory / "here"  # the only directory of this machine that the kernel can write to
        here.mkdir()
        settings = "".join(
            f"export {key}={shlex.quote(value)}\n"
            for key, value in os.environ.items()
            if key.isidentifier() and key not in {"PWD", "TMPDIR", "CHECKPOINTD_RUN_DIR", "CHECKPOINTD_STATE_DIR"}
        )
        words = shlex.join(command)
        (here / "command").write_text(f"{settings}cd {shlex.quote(os.getcwd())} && exec {words}\n")
        # Each system call switches between two host processes, which is faster if they share a CPU.
        cpu = max(os.sched_getaffinity(0))
        kernel = [
            *("taskset", "--cpu-list", str(cpu)),
            *(KERNEL, f"mem={MEMORY}M", f"uml_dir={directory}", "umid=kernel"),
            *("rootfstype=hostfs", "ro", f"init={INIT}", f"HERE={here}"),
            *("con=null", "con0=null,fd:1", "con1=null,fd:2", "quiet"),
        ]
        with (directory / "kernel.log").open("w+b") as log, (directory / "output").open("w+b") as output:
            process = subprocess.Popen(
                kernel, stdin=subprocess.DEVNULL, stdout=log, stderr=output, start_new_session=True
            )
            try:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(LIMIT)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # the kernel, and the host processes behind its own
                process.wait()
            texts = [(directory / name).read_text(errors="replace") for name in ("output", "kernel.log")]
        code = here / "code"
        return Result(int(code.read_text()) if code.exists() else None, *texts)


if __name__ == "__main__":
    if reason := missing():
        sys.exit(reason)
    result = run(*sys.argv[1:])
    sys.stdout.write(result.output)
    sys.stderr.write(result.kernel)
    sys.exit(result.code if result.code is not None else "the command did not end")
