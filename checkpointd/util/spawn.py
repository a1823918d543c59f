"""Says how modules of checkpointd are run as processes of their own, and how `ps` shows them."""

from __future__ import annotations

import ctypes
import logging
import os
import select
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import subprocess

log = logging.getLogger(__name__)


def module_command(name: str, *arguments: str) -> tuple[str, ...]:
    """Return the command line that runs module `name`. The module imports nothing from the current directory (-P).

    A daemon is started wherever its operator stands, often as root. A `json.py` in that directory is a stranger's code,
    and a source tree of checkpointd there is another release than the one installed.
    """
    return (sys.executable, "-P", "-m", name, *arguments)


def wait_until_ready(process: subprocess.Popen[bytes], word: bytes, timeout: float) -> int | None:
    """Wait until a process that was just started says `word` on its standard output, a pipe without a buffer, and close
    that. None: it has said so. Otherwise, and after `timeout` seconds, kill the process and return its exit code.
    """
    assert process.stdout is not None, "it is a pipe"
    with process.stdout:
        poll = select.poll()
        poll.register(process.stdout, select.POLLIN)
        if poll.poll(timeout * 1000) and process.stdout.read(len(word)) == word:
            return None
    process.kill()
    return process.wait()


def set_process_title(*words: str) -> None:
    """Let `ps`, `pgrep` and `pkill -f` show these words for this process, in place of how it was started.

    The kernel shows the memory that the arguments were passed in (proc(5), /proc/PID/cmdline), so they are written
    over, and what finds no room there is cut off. Without /proc nothing happens.
    """
    try:
        stat = Path("/proc/self/stat").read_bytes()
    except OSError:
        return
    # arg_start and arg_end, fields 48 and 49; the command's name (field 2) may hold anything but its end.
    start, end = (int(field) for field in stat.rpartition(b")")[2].split()[45:47])
    if start and end > start:
        shown = "\0".join(words).encode()[: end - start - 1]
        ctypes.memmove(start, shown.ljust(end - start, b"\0"), end - start)


# mlockall(2), of <sys/mman.h> on x86 and Arm.
_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4


def lock_memory() -> None:
    """Keep this process's memory from being swapped out, and let the kernel kill others first when memory runs out."""
    libc = ctypes.CDLL(None, use_errno=True)
    for flags in (_MCL_CURRENT, _MCL_FUTURE | _MCL_ONFAULT):
        if libc.mlockall(flags):
            log.warning("memory is not locked: %s", os.strerror(ctypes.get_errno()))
            break
    try:
        Path("/proc/self/oom_score_adj").write_text("-900", encoding="ascii")
    except OSError as error:
        log.warning("this process is not spared when memory runs out: %s", error.strerror)
