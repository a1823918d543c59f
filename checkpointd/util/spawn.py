"""Starts checkpointd's modules as separate processes, and sets the title and memory policy of a process."""

from __future__ import annotations

import ctypes
import logging
import os
import select
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from checkpointd.util.fs import make_private_directory
from checkpointd.util.hardening import MCL_CURRENT, MCL_FUTURE, MCL_ONFAULT

log = logging.getLogger(__name__)

LOG_ROTATE = 1 << 20  # bytes; a longer log is renamed at the next start, so that a crash loop cannot fill the disk
LOG_TAIL = 2048  # bytes; enough for one error message


def module_command(name: str, *arguments: str) -> tuple[str, ...]:
    """Return the command line that runs module `name`. The module imports nothing from the current directory (-P).

    A daemon may be started in any directory, often as root. A `json.py` there is untrusted code, and a checkpointd
    source tree there may be another release than the installed one.
    """
    return (sys.executable, "-P", "-m", name, *arguments)


def start_detached(
    command: Sequence[str], log_file: Path, variables: Mapping[str, str], exited: Callable[[], object] = lambda: None
) -> subprocess.Popen[bytes]:
    """Start a process that outlives this one, with its output appended to `log_file`, and with `variables` added to its
    environment. The output is discarded if the log cannot be opened. A thread reaps the process, and then calls
    `exited`. Raises OSError.
    """
    inherited = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with _open_log(log_file) as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env={**inherited, **variables},
            process_group=0,  # Ctrl-C in this process's terminal must not reach it
        )

    def reap() -> None:
        process.wait()
        exited()

    threading.Thread(target=reap, name="reaper", daemon=True).start()
    return process


def _open_log(log_file: Path) -> BinaryIO:
    try:
        make_private_directory(log_file.parent)
        with suppress(FileNotFoundError):
            if log_file.stat().st_size > LOG_ROTATE:
                log_file.rename(f"{log_file}.old")
        return log_file.open("ab")
    except OSError as error:  # a guest's boot or its protection may depend on the process
        log.warning("Cannot open %s: %s. That log is discarded. Check its file system.", log_file, error.strerror)
        return open(os.devnull, "wb")


def last_message(log_file: Path) -> str:
    """Return the last line of a log, with its indented continuation lines; "": the log is empty or unreadable."""
    try:
        with log_file.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - LOG_TAIL))
            return file.read().decode(errors="replace").replace("\n  ", " ").strip().rpartition("\n")[2]
    except OSError:
        return ""


def wait_until_ready(process: subprocess.Popen[bytes], token: bytes, timeout: float) -> int | None:
    """Wait until a new process writes `token` to its standard output, an unbuffered pipe, and close that. Returns None
    on success. On other output or after `timeout` seconds, kills the process and returns its exit code.
    """
    assert process.stdout is not None, "it is a pipe"
    with process.stdout:
        poll = select.poll()
        poll.register(process.stdout, select.POLLIN)
        if poll.poll(timeout * 1000) and process.stdout.read(len(token)) == token:
            return None
    process.kill()
    return process.wait()


def set_process_title(*words: str) -> None:
    """Replace the command line that `ps`, `pgrep` and `pkill -f` see for this process.

    This overwrites the original arguments (proc(5), /proc/PID/cmdline), so a longer title is truncated. It does nothing
    without /proc.
    """
    try:
        stat = Path("/proc/self/stat").read_bytes()
    except OSError:
        return
    # arg_start and arg_end, fields 48 and 49. The command name (field 2) may contain anything, so count from its end.
    start, end = (int(field) for field in stat.rpartition(b")")[2].split()[45:47])
    if start and end > start:
        shown = "\0".join(words).encode()[: end - start - 1]
        ctypes.memmove(start, shown.ljust(end - start, b"\0"), end - start)


def lock_memory() -> None:
    """Lock this process's memory against swapping, and make it a last choice for the OOM killer."""
    libc = ctypes.CDLL(None, use_errno=True)
    for flags in (MCL_CURRENT, MCL_FUTURE | MCL_ONFAULT):
        if libc.mlockall(flags):
            log.warning(
                "Cannot lock memory: %s. This process may be swapped out. Run it as root, or raise its memlock limit.",
                os.strerror(ctypes.get_errno()),
            )
            break
    try:
        Path("/proc/self/oom_score_adj").write_text("-900", encoding="ascii")
    except OSError as error:
        log.warning(
            "Cannot set oom_score_adj: %s. The OOM killer may choose this process. Run it as root.", error.strerror
        )
