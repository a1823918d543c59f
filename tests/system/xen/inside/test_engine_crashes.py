"""In dom0: kills an engine with SIGKILL at each step at which that could leave a real guest suspended."""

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

from checkpointd.hypervisor.xen.core.lib import Xenstore, open_libs
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps, recover
from checkpointd.util.errors import DomainBusyError

# The guest's xl configuration: an almost idle PVH guest, or the one that test_inside.py provides.
QUIET = "console=hvc0 quiet rdinit=/init pages=64 rate=1"
CONFIG = [os.environ["STRANDED"]] if "STRANDED" in os.environ else ["/root/pvh.cfg", f'extra="{QUIET}"']
NAME = "stranded"
SOCKETS = "/var/run/xen"
LIMIT = 300.0  # s for any operation; emulation next to other hosts is slow
# s from the engine's death until the guest runs (docs/design/xen.md). An HVM guest's device model must resume first, on
# the host's only processor: that took 1.4 s on a fast machine, and 8 s on a slow one.
RESUME_LIMIT = 20.0 if "STRANDED" in os.environ else 1.0
POLL_INTERVAL = 0.02  # s between two polls
MAX_POLL_TIME = 0.1  # s; several times the normal duration of one poll and its sleep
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
        self.eventually(self.listens, "the guest's suspend support")
        self.device_model = Path(f"{SOCKETS}/qmp-libxl-{self.domid}")

    def listens(self) -> bool:
        """Return whether the guest's kernel already watches control/shutdown."""
        path = f"/local/domain/{self.domid}/control/feature-suspend"
        return self.store.read(path) == "1"

    def eventually(self, condition: Any, what: str) -> float:
        """Wait for the condition, and return the seconds that it took. Each poll counts as at most MAX_POLL_TIME,
        because a longer one means that the emulated host stalled, and the supervisor with it.
        """
        began = last = time.monotonic()
        took = 0.0
        while not condition():
            assert last < began + LIMIT, f"timeout: {what}"
            time.sleep(POLL_INTERVAL)
            now = time.monotonic()
            took += min(now - last, MAX_POLL_TIME)
            last = now
        return took

    @property
    def suspended(self) -> bool:
        seen = self.ops.query(self.domid)
        assert seen is not None
        return seen.suspended

    @property
    def device_model_runs(self) -> bool:
        """Whether the device model of an HVM guest runs. True for a PVH guest, which has none."""
        if not self.device_model.exists():
            return True
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.device_model))
            connection.sendall(b'{"execute":"qmp_capabilities"}{"execute":"query-status"}')
            status = next(line for line in connection.makefile("rb") if b'"running"' in line)
            return b'"running": true' in status

    def check_suspend_works(self, run_dir: Path) -> None:
        """Check that the guest's kernel runs, and that the next engine can suspend it. First waits for the supervisor
        to exit, because it resumes any late suspend that the dead engine may have requested.
        """
        supervisor = ["pgrep", "-f", f"xen.recovery.supervisor.*{run_dir}"]
        self.eventually(
            lambda: subprocess.run(supervisor, check=False, capture_output=True).returncode == 1,
            "the exit of the supervisor",
        )
        assert not self.suspended
        assert self.device_model_runs
        path = f"/local/domain/{self.domid}/control/shutdown"
        self.store.watch("@releaseDomain", "released")
        self.store.fired()
        self.store.write(path, "suspend")
        poller = select.poll()
        poller.register(self.store.fileno(), select.POLLIN)
        while not self.suspended:
            assert poller.poll(LIMIT * 1000), "xenstored did not report the suspend"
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
        assert select.select([process.stdout], [], [], LIMIT)[0], f"the engine did not reach {step}"
        assert process.stdout.readline() == b"there\n"
    return process


def supervisor_of(run_dir: Path, domid: int) -> int:
    state = states.load(run_dir, domid)
    assert state is not None
    assert state.supervisor_pid is not None
    return state.supervisor_pid


@pytest.mark.parametrize("step", STEPS)
def test_guest_resumes_after_its_engine_is_killed(
    guest: Guest, tmp_path: Path, step: str, record_property: Callable[[str, object], None]
) -> None:
    process = start(guest, tmp_path, step)
    killed = time.monotonic()
    process.kill()
    took = guest.eventually(lambda: states.load(tmp_path, guest.domid) is None, "release")
    took += guest.eventually(lambda: not guest.suspended, "resume")
    record_property("stranded_s", time.monotonic() - killed)
    record_property("stranded_while_the_host_ran_s", took)
    assert took < RESUME_LIMIT
    process.wait(LIMIT)
    guest.check_suspend_works(tmp_path)
    assert recover(tmp_path, guest.domid, guest.ops) == []


def test_ballooning_works_after_the_engine_is_killed(guest: Guest, tmp_path: Path) -> None:
    """An orphaned ioreq server would block the guest at the first page."""
    process = start(guest, tmp_path, "attached")
    process.kill()
    process.wait(LIMIT)
    guest.eventually(lambda: states.load(tmp_path, guest.domid) is None, "release")
    for size in ("144", "160"):
        subprocess.run(["xl", "mem-set", NAME, size], check=True, timeout=LIMIT)
    guest.check_suspend_works(tmp_path)


def test_recover_after_engine_and_supervisor_are_killed_resumes_the_guest(guest: Guest, tmp_path: Path) -> None:
    process = start(guest, tmp_path, "suspended")
    os.kill(supervisor_of(tmp_path, guest.domid), signal.SIGKILL)
    process.kill()  # before it restarts the supervisor, which takes a second
    process.wait(LIMIT)
    replaced = states.load(tmp_path, guest.domid) is None
    done = recover(tmp_path, guest.domid, guest.ops)
    assert replaced or "resumed the guest" in done
    assert not guest.suspended
    guest.check_suspend_works(tmp_path)


def test_recover_with_a_running_engine_is_refused_unless_forced(guest: Guest, tmp_path: Path) -> None:
    process = start(guest, tmp_path, "suspended")
    with pytest.raises(DomainBusyError, match=f"Engine {process.pid}"):
        recover(tmp_path, guest.domid, guest.ops)
    assert guest.suspended
    done = recover(tmp_path, guest.domid, guest.ops, force=True)
    assert done[0] == f"killed engine {process.pid}"
    process.wait(LIMIT)
    guest.check_suspend_works(tmp_path)
