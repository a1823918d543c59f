"""In dom0: engines on a real guest that are killed with SIGKILL at each step at which that could strand the guest."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.xen.lib import Xenstore, open_libs
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps, recover
from checkpointd.util.errors import DomainBusyError

# Of the guest, for xl: a PVH guest that does little, or what the test outside has put there.
QUIET = "console=hvc0 quiet rdinit=/init pages=64 rate=1"
CONFIG = [os.environ["STRANDED"]] if "STRANDED" in os.environ else ["/root/pvh.cfg", f'extra="{QUIET}"']
NAME = "stranded"
SOCKETS = "/var/run/xen"
LIMIT = 300.0  # s, for anything; software emulation beside other hosts is slow
# s from the death of an engine (docs/design/xen.md). The device model of an HVM guest has to run first, and shares the
# host's only processor: that took 1.4 s on a fast machine, and 8 s on a slow one.
RUNS_AGAIN = 20.0 if "STRANDED" in os.environ else 1.0
LOOK = 0.02  # s between two looks at what tells of itself by no event
LOOK_MOST = 0.1  # s; several times what a look and the wait before it take
ENGINE = Path(__file__).parent / "engine_at.py"
STEPS = ("attached", "asked", "suspended", "harvested", "resumed")


class Guest:
    def __init__(self) -> None:
        subprocess.run(["xl", "create", "-q", *CONFIG, f'name="{NAME}"'], check=True, timeout=LIMIT)
        found = subprocess.run(["xl", "domid", NAME], check=True, capture_output=True, text=True)
        self.domid = int(found.stdout)
        self.libs = open_libs()
        self.store = Xenstore(self.libs)
        self.ops = XenDomainOps()
        self.eventually(self.listens, "the guest's control of suspends")
        self.device_model = Path(f"{SOCKETS}/qmp-libxl-{self.domid}")

    def listens(self) -> bool:
        """Whether the guest's kernel watches control/shutdown already."""
        path = f"/local/domain/{self.domid}/control/feature-suspend"
        return self.store.read(path) == "1"

    def eventually(self, condition: Any, what: str) -> float:
        """How long it took, s; of each look LOOK_MOST at most: in longer ones this host stood still, as in software
        emulation it does now and then, and the watcher with it.
        """
        began = last = time.monotonic()
        took = 0.0
        while not condition():
            assert last < began + LIMIT, f"never came: {what}"
            time.sleep(LOOK)
            now = time.monotonic()
            took += min(now - last, LOOK_MOST)
            last = now
        return took

    @property
    def suspended(self) -> bool:
        seen = self.ops.query(self.domid)
        assert seen is not None
        return seen.suspended

    @property
    def device_model_runs(self) -> bool:
        """Whether the device model of an HVM guest runs. PVH guests have none, and nothing is wrong with it."""
        if not self.device_model.exists():
            return True
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.device_model))
            connection.sendall(b'{"execute":"qmp_capabilities"}{"execute":"query-status"}')
            status = next(line for line in connection.makefile("rb") if b'"running"' in line)
            return b'"running": true' in status

    def answers_a_suspend(self, run_dir: Path) -> None:
        """Check that the guest's kernel runs, and that the next engine can suspend it. The watcher has ended before,
        because it resumes any guest that suspends in its first seconds: the dead engine may have asked for that.
        """
        watcher = ["pgrep", "-f", f"xen.recovery.supervisor.*{run_dir}"]
        self.eventually(
            lambda: subprocess.run(watcher, check=False, capture_output=True).returncode == 1, "end of the watcher"
        )
        assert not self.suspended
        assert self.device_model_runs
        path = f"/local/domain/{self.domid}/control/shutdown"
        self.store.watch("@releaseDomain", "released")
        self.store.fired()
        self.store.write(path, "suspend")
        told = select.poll()
        told.register(self.store.fileno(), select.POLLIN)
        while not self.suspended:
            assert told.poll(LIMIT * 1000), "xenstored does not tell of the suspend"
            self.store.fired()
        self.store.unwatch("@releaseDomain", "released")
        self.ops.resume(self.domid)

    def close(self) -> None:
        subprocess.run(["xl", "destroy", NAME], check=False, timeout=LIMIT)
        self.ops.close()
        self.store.close()


@pytest.fixture(scope="module")
def guest() -> Iterator[Guest]:
    guest = Guest()
    yield guest
    guest.close()


def start(guest: Guest, run_dir: Path, step: str) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(
        [sys.executable, str(ENGINE), str(guest.domid), str(run_dir), step], stdout=subprocess.PIPE, bufsize=0
    )
    assert process.stdout is not None
    with process.stdout:
        assert select.select([process.stdout], [], [], LIMIT)[0], f"the engine did not come to {step}"
        assert process.stdout.readline() == b"there\n"
    return process


def watcher_of(run_dir: Path, domid: int) -> int:
    state = states.load(run_dir, domid)
    assert state is not None
    assert state.supervisor_pid is not None
    return state.supervisor_pid


@pytest.mark.parametrize("step", STEPS)
def test_a_killed_engines_guest_runs_on(
    guest: Guest, tmp_path: Path, step: str, record_property: Callable[[str, object], None]
) -> None:
    process = start(guest, tmp_path, step)
    killed = time.monotonic()
    process.kill()
    took = guest.eventually(lambda: states.load(tmp_path, guest.domid) is None, "release")
    took += guest.eventually(lambda: not guest.suspended, "resume")
    record_property("stranded_s", time.monotonic() - killed)
    record_property("stranded_while_the_host_ran_s", took)
    assert took < RUNS_AGAIN
    process.wait(LIMIT)
    guest.answers_a_suspend(tmp_path)
    assert recover(tmp_path, guest.domid, guest.ops) == []


def test_after_a_killed_engine_the_guest_gives_memory_back_and_takes_it(guest: Guest, tmp_path: Path) -> None:
    """An ioreq server that nobody answers would stop it at the first page."""
    process = start(guest, tmp_path, "attached")
    process.kill()
    process.wait(LIMIT)
    guest.eventually(lambda: states.load(tmp_path, guest.domid) is None, "release")
    for size in ("144", "160"):
        subprocess.run(["xl", "mem-set", NAME, size], check=True, timeout=LIMIT)
    guest.answers_a_suspend(tmp_path)


def test_with_the_watcher_killed_too_release_lets_the_guest_go(guest: Guest, tmp_path: Path) -> None:
    process = start(guest, tmp_path, "suspended")
    os.kill(watcher_of(tmp_path, guest.domid), signal.SIGKILL)
    process.kill()  # sooner than it starts another, which takes a second
    process.wait(LIMIT)
    replaced = states.load(tmp_path, guest.domid) is None
    done = recover(tmp_path, guest.domid, guest.ops)
    assert replaced or "resumed the guest" in done
    assert not guest.suspended
    guest.answers_a_suspend(tmp_path)


def test_release_refuses_while_an_engine_lives(guest: Guest, tmp_path: Path) -> None:
    process = start(guest, tmp_path, "suspended")
    with pytest.raises(DomainBusyError, match=f"engine {process.pid}"):
        recover(tmp_path, guest.domid, guest.ops)
    assert guest.suspended
    done = recover(tmp_path, guest.domid, guest.ops, force=True)
    assert done[0] == f"killed engine {process.pid}"
    process.wait(LIMIT)
    guest.answers_a_suspend(tmp_path)
