"""One process, and no other that has its pid: seen to go, and killed."""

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

from checkpointd.ha.fencing.process import ProcessFence
from checkpointd.util import proc
from checkpointd.util.proc import HostIdentity, boot_id, cpu_time, identify, kill, machine_boot, start_time

PATIENCE = 30.0  # s


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.wait()
    assert process.stdin is not None
    process.stdin.close()


def test_a_process_is_seen_to_go(sleeper: subprocess.Popen[bytes]) -> None:
    watch = ProcessFence(identify(sleeper.pid))
    assert watch.gone(0) is False
    assert not watch.fence(0).fenced
    os.kill(sleeper.pid, signal.SIGKILL)
    assert watch.gone(PATIENCE) is True
    assert watch.fence(0).fenced
    watch.close()


def test_another_process_with_the_same_pid_is_not_it(sleeper: subprocess.Popen[bytes]) -> None:
    started = start_time(sleeper.pid)
    assert started is not None
    watch = ProcessFence(HostIdentity(boot_id(), sleeper.pid, started - 1))
    assert watch.gone(0) is True
    watch.close()


def test_what_a_process_has_worked_is_known_until_it_is_waited_for() -> None:
    with subprocess.Popen([sys.executable, "-c", "sum(range(10_000_000))"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert cpu_time(process.pid) > 0
        assert start_time(process.pid) is None
    with pytest.raises(ProcessLookupError, match=str(process.pid)):
        cpu_time(process.pid)


def test_a_dead_leader_whose_group_lives_is_gone() -> None:
    """Kernels say so in three ways."""
    script = "sleep 60 >&2 & echo $!; exec sleep 60"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True, start_new_session=True) as leader:
        assert leader.stdout is not None
        member = int(leader.stdout.readline())
        identity = identify(leader.pid)
        leader.kill()
    try:
        with closing(ProcessFence(identity)) as watch:
            assert watch.gone(0) is True
    finally:
        os.kill(member, signal.SIGKILL)


def test_one_that_cannot_be_looked_at_is_not_taken_for_gone(
    sleeper: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another user's, where /proc is mounted with hidepid."""
    identity = identify(sleeper.pid)
    monkeypatch.setattr(proc, "start_time", lambda pid: None)
    watch = ProcessFence(identity)
    assert watch.gone(0) is False
    sleeper.kill()
    assert watch.gone(PATIENCE) is True
    watch.close()


def test_a_container_is_a_machine_of_its_own(sleeper: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    """The boot is the same, and its pids mean nothing outside: a process not found there may live."""
    own = Path("/proc/self/ns/pid").stat().st_ino
    monkeypatch.setattr(proc, "INIT_PIDS", own)
    identity = identify(sleeper.pid)
    monkeypatch.setattr(proc, "INIT_PIDS", own + 1)
    assert boot_id() == f"{identity.boot_id}/{own}"
    assert machine_boot() == identity.boot_id, "by which a domain of Xen is known, which has no process"
    watch = ProcessFence(identity)
    assert watch.gone(0) is None
    watch.close()


def test_nobody_here_knows_of_another_machine(sleeper: subprocess.Popen[bytes]) -> None:
    watch = ProcessFence(HostIdentity("another boot", sleeper.pid, 1))
    assert watch.gone(0) is None
    assert not watch.fence(0).fenced
    watch.close()


def test_one_is_killed_and_nobody_in_its_place(sleeper: subprocess.Popen[bytes]) -> None:
    identity = identify(sleeper.pid)
    kill(replace(identity, start_time=identity.start_time - 1))
    kill(replace(identity, boot_id="of another machine"))
    assert sleeper.poll() is None
    kill(identity)
    assert sleeper.wait(PATIENCE) == -signal.SIGKILL
    kill(identity)  # it is gone: nothing happens
