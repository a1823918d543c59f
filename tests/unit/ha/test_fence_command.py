"""--fence-command with real commands: only exit code 0 within the time is proof, and nothing is left running."""

from __future__ import annotations

import contextlib
import errno
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.daemon.options import command
from checkpointd.daemon.units import BadValueError
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.command import CommandFence
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.util import program
from checkpointd.util.problem import Problem
from checkpointd.util.proc import ProcessWatch, identify
from tests.support.harness.processes import state_of, until
from tests.support.oracles.leaks import snapshot

INFO = DomainInfo(
    "12345678-1234-4234-8234-123456789abc", 4, "web; rm -rf /", 9, 9, "xen", HostIdentity("b0/4026532000", 0, 0)
)
TARGET = FenceTarget(INFO.uuid, INFO.name, INFO.domid, "192.0.2.7", INFO.host.boot_id)
LIMIT = 30.0  # s; for commands that should finish immediately
SHORT = 0.2  # s; for commands that must time out


@pytest.fixture(autouse=True)
def _nothing_left() -> Iterator[None]:
    before = snapshot()  # earlier tests may have left children
    yield
    after = snapshot()
    assert len(after.descriptors) <= len(before.descriptors)
    assert after.children.keys() <= before.children.keys()  # no child is left, not even a dead one


def fence(*words: str) -> CommandFence:
    return CommandFence(words, TARGET)


def shell(script: str) -> CommandFence:
    return fence("/bin/sh", "-c", script)


def test_fence_exit_code_0_succeeds_with_output() -> None:
    result = shell("echo asking the PDU; echo outlet 4 is off >&2").fence(LIMIT)
    assert result.fenced
    assert "asking the PDU | outlet 4 is off" in result.detail
    assert "192.0.2.7" in result.detail


def test_fence_environment_identifies_target() -> None:
    names = ("UUID", "NAME", "DOMID", "HOST", "BOOT_ID")
    script = "; ".join(f'echo "$CHECKPOINTD_FENCE_{name}"' for name in names)
    assert (
        shell(script)
        .fence(LIMIT)
        .detail.endswith("12345678-1234-4234-8234-123456789abc | web; rm -rf / | 4 | 192.0.2.7 | b0")
    )


def test_program_gets_its_input_also_if_that_is_descriptor_3() -> None:
    script = "from checkpointd.util.program import run_program as run; print(run(['cat'], 60, bool, stdin=b'x').output)"
    assert subprocess.check_output([sys.executable, "-c", script]) == b"x\n"


def test_fence_command_runs_without_shell() -> None:
    words = command().parse("/bin/echo 'two words' $HOME ; false")
    result = CommandFence(words, TARGET).fence(LIMIT)
    assert result.detail.endswith(": two words $HOME ; false")


@pytest.mark.parametrize("text", ["", "  ", "echo 'open", "a\0b"])
def test_option_invalid_command_line_is_refused(text: str) -> None:
    with pytest.raises(BadValueError, match="not a command line"):
        command().parse(text)


@pytest.mark.parametrize("script", ["exit 1", "exit 143", "kill -9 $$"])
def test_fence_nonzero_exit_or_signal_fails(script: str) -> None:
    result = shell(f"echo no answer; {script}").fence(LIMIT)
    assert not result.fenced
    assert result.detail.endswith(": no answer")


def test_fence_missing_command_fails() -> None:
    result = fence("/nonexistent/fence").fence(LIMIT)
    assert not result.fenced
    assert "/nonexistent/fence cannot be run" in result.detail


def test_fence_fork_error_fails_without_raising(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fence is tried again. The daemon, which may have the only copy of a guest, must not end."""
    monkeypatch.setattr(
        subprocess, "Popen", Mock(side_effect=BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable"))
    )
    result = shell("true").fence(LIMIT)
    assert not result.fenced
    assert result.detail.endswith("cannot be run: Resource temporarily unavailable")


def test_fence_timeout_kills_process_group(tmp_path: Path) -> None:
    pid_file = tmp_path / "child"
    script = f"sleep 600 & echo $! > {shlex.quote(str(pid_file))}; echo waiting; wait"
    result = shell(script).fence(SHORT)
    while not pid_file.exists() or not pid_file.read_text(encoding="ascii").strip():  # a busy machine
        result = shell(script).fence(1.0)
    assert not result.fenced
    assert "timed out after" in result.detail
    child = int(pid_file.read_text(encoding="ascii"))
    until(lambda: state_of(child) in ("", "Z"), "end of what the command had started")


@pytest.mark.expiring("util.program.KILL_TIMEOUT", after=SHORT)
def test_fence_unkillable_command_returns_and_reports_pid(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command survives SIGKILL while it waits for a disk or a server that does not answer."""
    command = shell("sleep 600")
    with monkeypatch.context() as patch:
        patch.setattr(os, "killpg", lambda *_: None)
        result = command.fence(SHORT)
    process = program._unkillable.pop()
    assert not result.fenced
    assert f"pid {process.pid} was killed but hangs in the kernel" in result.detail
    os.killpg(process.pid, signal.SIGKILL)
    process.wait()


DAEMON = f"""
import sys
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.command import CommandFence
CommandFence(sys.argv[1:], FenceTarget("{INFO.uuid}", "web", 4, "192.0.2.7", "b0")).fence({LIMIT})
"""


def test_daemon_death_kills_fence_process_group(tmp_path: Path) -> None:
    """A surviving command could power off a host that the next daemon has found alive."""
    pid_file = tmp_path / "pids"
    script = f"sleep 600 & echo $$ $! > {shlex.quote(str(pid_file))}; wait"
    with subprocess.Popen([sys.executable, "-c", DAEMON, "/bin/sh", "-c", script]) as daemon:
        until(lambda: pid_file.exists() and pid_file.read_text(encoding="ascii").endswith("\n"), "fence")
        daemon.kill()
    first, child = map(int, pid_file.read_text(encoding="ascii").split())
    until(lambda: state_of(first) in ("", "Z"), "exit of the orphaned fence command")
    until(lambda: state_of(child) in ("", "Z"), "end of what the fence had started")


def test_fence_success_keeps_background_processes() -> None:
    result = shell("exec sleep 600 >&- 2>&- & echo $!").fence(LIMIT)
    child = int(result.detail.rpartition(": ")[2])
    assert result.fenced
    with contextlib.closing(ProcessWatch(identify(child))) as left:
        assert left.gone(SHORT) is False
        os.kill(child, signal.SIGKILL)
        assert left.gone(LIMIT)


def test_fence_command_inherits_no_children() -> None:
    """A command may wait for all of its children, so the watchdog must not be one."""
    script = "import os\ntry: os.waitpid(-1, 0)\nexcept ChildProcessError: print('none')"
    assert fence(sys.executable, "-c", script).fence(LIMIT).detail.endswith(": none")


def test_fence_does_not_wait_for_background_child() -> None:
    began = time.monotonic()
    result = shell("sleep 20 & echo $!").fence(LIMIT)
    assert result.fenced
    assert time.monotonic() - began < 20
    os.kill(int(result.detail.rpartition(": ")[2]), 9)


def test_fence_long_output_is_drained_and_truncated() -> None:
    script = "import sys; sys.stdout.write('x' * 3_000_000 + ' the end')"
    result = fence(sys.executable, "-c", script).fence(LIMIT)
    assert result.fenced
    assert result.detail.endswith("xx the end")
    assert len(result.detail) < 2000


def test_probe_reports_unknown() -> None:
    assert fence("/bin/true").probe(1.0).alive is None


# ---------------------------------------------------------------- --fence-check


def check(script: str) -> CommandFence:
    return CommandFence(("/bin/false",), TARGET, ("/bin/sh", "-c", script))


def test_check_failure_reports_target_and_output() -> None:
    assert check("echo on").check() is None
    message = str(
        check('echo "$CHECKPOINTD_FENCE_HOST $CHECKPOINTD_FENCE_DOMID: no route to its IPMI"; exit 3').check()
    )
    assert "--fence-check /bin/sh for 192.0.2.7 failed (exit code 3)" in message
    assert message.endswith(
        ": 192.0.2.7 4: no route to its IPMI. Run that command by hand, and repair the fence device, its network path "
        "or its credentials."
    )


def test_check_missing_command_is_reported() -> None:
    assert "no such command" in str(CommandFence(["/bin/false"], TARGET, ["/nonexistent/status"]).check())


def test_check_timeout_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.ha.fencing.command.CHECK_TIMEOUT", SHORT)
    assert "timed out after 0.2 s" in str(check("sleep 600").check())


def test_check_never_runs_fence_command(tmp_path: Path) -> None:
    """The fence command powers a host off."""
    words = ("/bin/sh", "-c", f"touch {shlex.quote(str(tmp_path))}/off")
    for checker in (None, ("/bin/true",), ("/bin/false",)):
        command = CommandFence(words, TARGET, checker)
        assert command.precheck() is None
        assert bool(command.check()) == (checker == ("/bin/false",))
    assert not list(tmp_path.iterdir())


def test_fence_cancels_running_check(tmp_path: Path) -> None:
    """A BMC may accept one session at a time, so the check must end before the fence starts."""
    pid_file = tmp_path / "check.pid"
    checker = ("/bin/sh", "-c", f"echo $$ > {shlex.quote(str(pid_file))}; exec sleep 600")
    command = CommandFence(("/bin/sh", "-c", f"while kill -0 $(cat {pid_file}); do sleep 0.01; done"), TARGET, checker)
    found: list[Problem | None] = []
    thread = threading.Thread(target=lambda: found.append(command.check()))
    thread.start()
    until(lambda: pid_file.exists() and pid_file.read_text(encoding="ascii").endswith("\n"), "the check")
    assert command.fence(LIMIT).fenced
    thread.join(LIMIT)
    assert found == [None], "a cancelled check reports no problem"
    pid_file.unlink()
    thread = threading.Thread(target=command.check)  # the primary is back, so checks resume
    thread.start()
    until(pid_file.exists, "the next check")
    command.close()
    thread.join(LIMIT)
    assert not thread.is_alive()
