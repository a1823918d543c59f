"""Detecting the exit of a process, and killing it, without being misled by a reused pid."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.util import proc
from checkpointd.util.proc import (
    HostIdentity,
    ProcessWatch,
    boot_id,
    cpu_time,
    identify,
    kill,
    machine_boot,
    start_time,
)

TIMEOUT = 30.0  # s


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.wait()
    assert process.stdin is not None
    process.stdin.close()


def test_watch_detects_exit(sleeper: subprocess.Popen[bytes]) -> None:
    watch = ProcessWatch(identify(sleeper.pid))
    assert watch.gone(0) is False
    os.kill(sleeper.pid, signal.SIGKILL)
    assert watch.gone(TIMEOUT) is True
    watch.close()


def test_watch_reused_pid_counts_as_gone(sleeper: subprocess.Popen[bytes]) -> None:
    started = start_time(sleeper.pid)
    assert started is not None
    watch = ProcessWatch(HostIdentity(boot_id(), sleeper.pid, started - 1))
    assert watch.gone(0) is True
    watch.close()


def test_cpu_time_is_available_until_process_is_reaped() -> None:
    with subprocess.Popen([sys.executable, "-c", "sum(range(10_000_000))"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert cpu_time(process.pid) > 0
        assert start_time(process.pid) is None
    with pytest.raises(ProcessLookupError, match=str(process.pid)):
        cpu_time(process.pid)


def test_watch_dead_leader_of_live_group_is_gone() -> None:
    """Kernels report this with three different errors."""
    script = "sleep 60 >&2 & echo $!; exec sleep 60"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True, start_new_session=True) as leader:
        assert leader.stdout is not None
        member = int(leader.stdout.readline())
        identity = identify(leader.pid)
        leader.kill()
    try:
        with closing(ProcessWatch(identity)) as watch:
            assert watch.gone(0) is True
    finally:
        os.kill(member, signal.SIGKILL)


def test_watch_invisible_start_time_is_not_gone(
    sleeper: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another user's, where /proc is mounted with hidepid."""
    identity = identify(sleeper.pid)
    monkeypatch.setattr(proc, "start_time", lambda pid: None)
    watch = ProcessWatch(identity)
    assert watch.gone(0) is False
    sleeper.kill()
    assert watch.gone(TIMEOUT) is True
    watch.close()


def test_watch_other_pid_namespace_is_unknown(
    sleeper: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The boot is the same, but pids are local to a container, so a process that is not found may be alive."""
    own = Path("/proc/self/ns/pid").stat().st_ino
    monkeypatch.setattr(proc, "INIT_PIDS", own)
    identity = identify(sleeper.pid)
    monkeypatch.setattr(proc, "INIT_PIDS", own + 1)
    assert boot_id() == f"{identity.boot_id}/{own}"
    assert machine_boot() == identity.boot_id, "it identifies a Xen domain, which has no process"
    watch = ProcessWatch(identity)
    assert watch.gone(0) is None
    watch.close()


def test_watch_other_boot_is_unknown(sleeper: subprocess.Popen[bytes]) -> None:
    watch = ProcessWatch(HostIdentity("another boot", sleeper.pid, 1))
    assert watch.gone(0) is None
    watch.close()


def test_kill_affects_only_identified_process(sleeper: subprocess.Popen[bytes]) -> None:
    identity = identify(sleeper.pid)
    kill(replace(identity, start_time=identity.start_time - 1))
    kill(replace(identity, boot_id="of another machine"))
    assert sleeper.poll() is None
    kill(identity)
    assert sleeper.wait(TIMEOUT) == -signal.SIGKILL
    kill(identity)  # it is gone: nothing happens
