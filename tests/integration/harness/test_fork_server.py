"""Most tests with processes depend on the fork server, so a forked process must behave like an executed one."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

from checkpointd.util.spawn import module_command
from tests.support.harness.processes import TIMEOUT
from tests.support.rigs.fork_server import MODULE_VARIABLE, running

MODULE = "tests.integration.harness.test_fork_server"


def main() -> int:
    """Print what this process has inherited."""
    signal.signal(signal.SIGUSR1, lambda *_: None)
    thread = threading.Thread(target=signal.pthread_kill, args=(threading.get_ident(), signal.SIGUSR1))
    thread.start()  # prints an error if glibc has the server's thread ID
    thread.join()
    open_files = (os.path.realpath(path) for path in Path("/proc/self/fd").iterdir())
    facts = {
        "parent": os.getppid(),
        "leads session": os.getsid(0) == os.getpid(),
        "arguments": [sys.argv[1:], Path("/proc/self/cmdline").read_text()],
        "variable": [os.environ["WORD"], "WORD=one=two\0" in Path("/proc/self/environ").read_text()],
        "directory": os.getcwd(),
        "umask": os.umask(0),
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
        "files": [name for name in open_files if name.startswith(os.getcwd())],
        "input": [sys.stdin.read(), os.pread(int(sys.argv[1]), 100, 0).decode()],
        "forked": MODULE_VARIABLE in Path("/proc/self/environ").read_text(),
    }
    json.dump(facts, sys.stdout)
    return 7


def test_forked_process_inherits_the_same_as_an_executed_one(tmp_path: Path) -> None:
    (tmp_path / "passed").write_text("content")

    def facts(*prefix: str) -> Any:
        done = subprocess.run(
            (*prefix, *module_command(MODULE, str(passed.fileno()), "two words")),
            input=b"text",
            capture_output=True,
            pass_fds=[passed.fileno()],
            env={**os.environ, "WORD": "one=two"},
            cwd=tmp_path,
            umask=0o27,
            start_new_session=True,
            timeout=TIMEOUT,
        )
        assert (done.returncode, done.stderr) == (7, b"")
        return json.loads(done.stdout)

    with (tmp_path / "passed").open() as passed, (tmp_path / "private").open("w"):
        forked, executed = facts(), facts("env")
    assert (forked.pop("forked"), executed.pop("forked")) == (True, False)
    assert forked == executed


def test_command_without_options_is_forked() -> None:
    with subprocess.Popen(module_command("json.tool"), stdin=subprocess.PIPE) as process:
        forked = running("json.tool")
        process.kill()
    assert process.pid in forked


if __name__ == "__main__":
    sys.exit(main())
