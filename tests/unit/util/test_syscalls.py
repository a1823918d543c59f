"""The system calls behave as Python's own functions do."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from checkpointd.util import syscalls


def test_memfd_is_named_and_not_inherited() -> None:
    with open(syscalls.memfd_create("pages"), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:pages (deleted)"
        assert not os.get_inheritable(file.fileno())


def test_pidfd_signals_its_process_until_that_is_reaped() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, open(syscalls.pidfd_open(child.pid), "rb") as pidfd:
        assert not os.get_inheritable(pidfd.fileno())
        syscalls.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
        assert child.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            syscalls.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)


def test_pidfd_open_with_oversized_pid_opens_no_other_process() -> None:
    with pytest.raises(OSError, match="Invalid argument"):
        syscalls.pidfd_open(os.getpid() + (1 << 32))
