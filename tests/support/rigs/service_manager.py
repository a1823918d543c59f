"""A real systemd that runs the orderings of checkpointd's units with stand-in programs.

It is a user manager in private namespaces, so it reads no unit of this machine, and changes nothing on it.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from checkpointd.util.closing import Closing
from tests.support.harness.prerequisites import failure_of, missing
from tests.support.harness.processes import TIMEOUT, until

SYSTEMD = Path("/lib/systemd/systemd")
UNSHARE = ("unshare", "--mount", "--cgroup", "--pid", "--fork", "--kill-child", "--mount-proc")
# The other units of a Debian host. Its network is a service here, so that a test can delay it too.
SERVICES = {
    "networking.service": "Before=network-online.target",
    "blk-availability.service": "DefaultDependencies=no\nConflicts=shutdown.target\nBefore=shutdown.target",
    "etcd.service": "After=network-online.target",
    "xen.service": "",
    "xendomains.service": "After=network-online.target xen.service",
}
TARGETS = {
    "basic.target": "",
    "default.target": "",
    "rescue.target": "AllowIsolate=yes",
    "network-online.target": "Wants=networking.service",
    "multi-user.target": f"AllowIsolate=yes\nWants={' '.join(SERVICES)} checkpointd.service",
    "shutdown.target": "DefaultDependencies=no",
    "reboot.target": "DefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target",
    "poweroff.target": "DefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target",
}
# systemd must not be process 1, or it would act as the system's manager.
START = f"""
mount -t tmpfs none /run && mount -t tmpfs none /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup || exit
mkdir -p /run/systemd/system
{SYSTEMD} --user --log-target=console &
wait
"""


def _own_cgroup() -> Path | None:
    """Return the directory of this process's cgroup v2, if that hierarchy is mounted."""
    mount = re.search(r"(?m)^\S+ (\S+) cgroup2 ", Path("/proc/mounts").read_text())
    group = re.search(r"(?m)^0::/(.*)$", Path("/proc/self/cgroup").read_text())
    return Path(mount[1], group[1]) if mount and group else None


def no_service_manager() -> str:
    """Return why this machine cannot run a ServiceManager, or "" if it can."""
    if not (group := _own_cgroup()) or not os.access(group, os.W_OK):
        return "needs a writable cgroup v2"
    return missing(str(SYSTEMD), "systemctl", "nsenter", "flock") or failure_of(*UNSHARE, "true")


class ServiceManager(Closing):
    """Runs the units of the directory `units`. None of them is started yet. `bin` has a systemctl for this manager."""

    def __init__(self, directory: Path, units: Path) -> None:
        self._units, self._locks, self.bin = directory / "units", directory / "locks", directory / "bin"
        self._locks.mkdir()
        self.bin.mkdir()
        self.install(units)
        with ExitStack() as stack:
            group = Path(tempfile.mkdtemp(prefix="checkpointd-test-", dir=_own_cgroup()))
            stack.callback(_remove_cgroup, group)
            variables = {"PATH": os.environ["PATH"], "HOME": str(directory), "XDG_RUNTIME_DIR": "/run"}
            variables |= {"SYSTEMD_UNIT_PATH": str(self._units), "SYSTEMD_GENERATOR_PATH": str(directory / "none")}
            enter = ("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', group)
            process = stack.enter_context(subprocess.Popen([*enter, *UNSHARE, "sh", "-c", START], env=variables))
            stack.callback(process.kill)
            namespaces = Path(f"/proc/{process.pid}")
            until((namespaces / "root/run/systemd/system").exists, "the start of systemd")
            (self.bin / "systemctl").write_text(
                f"#!/bin/sh\nexec nsenter --mount={namespaces}/ns/mnt --pid={namespaces}/ns/pid_for_children "
                f'env -i XDG_RUNTIME_DIR=/run {shutil.which("systemctl")} "$@" --user\n'
            )
            (self.bin / "systemctl").chmod(0o755)
            until(lambda: self.systemctl("is-system-running", check=False) == "running", "the start of systemd")
            self._stack = stack.pop_all()

    def install(self, units: Path) -> None:
        """Replace the unit files, without a reload. Each service keeps its [Unit] section and its restarts."""
        shutil.rmtree(self._units, ignore_errors=True)
        shutil.copytree(units, self._units)
        for name, settings in (SERVICES | TARGETS).items():
            (self._units / name).write_text(f"[Unit]\n{settings}\n")
        for path in self._units.glob("*.service"):
            unit, _, service = path.read_text().partition("[Service]")
            kept = "\n".join(re.findall(r"(?m)^(?:Restart|KillMode)=.*", service))
            path.write_text(
                f"{unit}[Service]\n{kept}\nTimeoutSec=infinity\nExecStart=sleep infinity\n"
                f"ExecStartPre=flock {self._locks}/start-%n true\nExecStop=flock {self._locks}/stop-%n true\n"
            )

    def systemctl(self, *words: str, check: bool = True) -> str:
        """Run systemctl, and return its output. Raises TimeoutExpired if it waits for a job that does not end."""
        done = subprocess.run([self.bin / "systemctl", *words], capture_output=True, text=True, timeout=TIMEOUT)
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()

    def show(self, unit: str, name: str = "ActiveState") -> str:
        return self.systemctl("show", "--value", f"--property={name}", unit)

    def await_state(self, unit: str, state: str) -> None:
        until(lambda: self.show(unit) == state, f"{unit} is {state}")

    @contextmanager
    def delaying(self, job: str, unit: str) -> Iterator[None]:
        """Keep the service's next "start" or "stop" from completing until the block ends."""
        with (self._locks / f"{job}-{unit}").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def close(self) -> None:
        self._stack.close()


def _remove_cgroup(group: Path) -> None:
    until(lambda: "populated 0" in (group / "cgroup.events").read_text(), "the end of systemd's processes")
    for directory, _, _ in os.walk(group, topdown=False):
        Path(directory).rmdir()
