"""Starts, signals and inspects checkpointd daemons in dom0, without systemd."""

from __future__ import annotations

import inspect
import json
import secrets
import shlex
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any

from tests.support.lab.console import Follower
from tests.support.lab.guests import STORAGE_PATHS
from tests.support.lab.image import VENV

if TYPE_CHECKING:
    from tests.support.lab.machine import Machine

LOGS = "/var/log/checkpointd"
STATE = "/var/lib/checkpointd"
# Prefix of a file, completed by the primary host's name. It holds the same token on hosts that have exchanged keys.
KEYS_KNOWN = f"{STATE}/keys/exchanged-"
READY_LIMIT = 300.0  # s; the imports take 5 s under emulation, and far longer when several daemons start together
TIMEOUT_FACTOR = 10  # the emulated hosts are about that much slower


@dataclass(frozen=True, slots=True)
class Daemon:
    machine: Machine
    name: str
    pid: int

    @property
    def log(self) -> str:
        return f"{LOGS}/{self.name}.log"

    def alive(self) -> bool:
        # A zombie counts as dead.
        state = self.machine.ssh(f"sed 's/.*) //' /proc/{self.pid}/stat 2>/dev/null", check=False).out
        return bool(state) and not state.startswith("Z")

    def kill(self, signal: str = "KILL") -> None:
        self.machine.ssh(f"kill -{signal} {self.pid}")

    def end(self, limit: float = READY_LIMIT) -> int:
        """Send SIGTERM, and return the exit code."""
        self.machine.ssh(f"kill -TERM {self.pid}", check=False)
        return self.wait(limit)

    def wait(self, limit: float = READY_LIMIT) -> int:
        """Wait until the daemon exits, and return its exit code."""
        path = f"{LOGS}/{self.name}.code"
        # Unlike a shell loop, tail starts no process per poll. Ten per second would saturate dom0.
        ended = f"tail --pid={self.pid} -f /dev/null; until [ -s {path} ]; do sleep 1; done"
        command = f"timeout {limit:.0f} sh -c '{ended}'; cat {path}"
        return int(self.machine.ssh(command, timeout=limit + READY_LIMIT).out)

    def read_log(self) -> str:
        return self.machine.ssh(f"cat {self.log}").out

    def follow(self) -> Follower:
        return Follower(self.machine, self.log)


def start(machine: Machine, name: str, *argv: str, environment: Mapping[str, str] | None = None) -> Daemon:
    """Run `checkpointd ARGV` in the background. Its output goes to LOGS/NAME.log, and its exit code to NAME.code."""
    environment = {"CHECKPOINTD_STORAGE_PATHS": STORAGE_PATHS, **(environment or {})}
    variables = "".join(f"{key}={shlex.quote(value)} " for key, value in environment.items())
    inner = f"{variables}checkpointd {shlex.join(argv)} >>{LOGS}/{name}.log 2>&1 & echo $! >{LOGS}/{name}.pid; "
    inner += f"wait $!; echo $? >{LOGS}/{name}.code"
    machine.ssh(
        f"mkdir -p {LOGS}; rm -f {LOGS}/{name}.pid {LOGS}/{name}.code;"
        f" setsid sh -c {shlex.quote(inner)} </dev/null >/dev/null 2>&1 &"
        f" until [ -s {LOGS}/{name}.pid ]; do sleep 0.05; done"
    )
    return Daemon(machine, name, int(machine.ssh(f"cat {LOGS}/{name}.pid").out))


def python_program(module: ModuleType) -> str:
    """Return a shell command that runs a module of this checkout in dom0. It may import only checkpointd."""
    return f"{VENV}/bin/python3 -c {shlex.quote(inspect.getsource(module))}"


def exchange_keys(primary: Machine, secondary: Machine) -> None:
    """Make each host trust the other's public key. Done once per pair of host disks."""
    known = KEYS_KNOWN + primary.name
    token = primary.ssh(f"cat {known}", check=False).out
    if token and secondary.ssh(f"cat {known}", check=False).out == token:
        return
    with ThreadPoolExecutor() as pool:  # each command takes seconds to start
        for done in [pool.submit(_trust, primary, secondary), pool.submit(_trust, secondary, primary)]:
            done.result()
    token = secrets.token_hex()
    for host in (primary, secondary):
        host.ssh(f"printf %s {token} > {known}")


def _trust(host: Machine, peer: Machine) -> None:
    key = shlex.quote(peer.ssh("checkpointd keys show --quiet").out.strip())
    trust = f"checkpointd keys trust {peer.name} {key}"
    host.ssh(f"{trust} || (checkpointd keys remove {peer.name} --force && {trust})")


def status(machine: Machine) -> dict[str, Any]:
    """Return the output of `checkpointd status --json` on that machine, whether or not its guests are protected."""
    command = f"CHECKPOINTD_TIMEOUT_FACTOR={TIMEOUT_FACTOR} checkpointd status --json || test $? = 1"
    document: dict[str, Any] = json.loads(machine.ssh(command).out)
    return document


def clear(machine: Machine) -> None:
    """Kill all daemons, destroy all guests, and delete all state except the keys."""
    machine.ssh(
        f"for pid in $(cat {LOGS}/*.pid 2>/dev/null); do kill -KILL $pid 2>/dev/null; done;"
        " pkill -KILL -f '^xl migrate-receive';"
        " for id in $(xl list | awk 'NR > 1 && $2 > 0 {print $2}'); do"
        " xl unpause $id 2>/dev/null; xl destroy $id; done;"
        f" find {STATE} -mindepth 1 -maxdepth 1 ! -name keys -exec rm -rf {{}} + 2>/dev/null;"
        f" rm -rf {LOGS} /run/checkpointd /var/log/xen/console/guest-*; mkdir -p {LOGS}"
    )
