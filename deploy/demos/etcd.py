"""Runs a real etcd cluster in a directory, for the demo and the tests, and injects faults into its members."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from checkpointd.util.closing import Closing
from deploy.demos.ports import HOST, free_port
from deploy.demos.rig import LOG_TAIL, PATIENCE, RigError

_READY = b"serving client traffic"  # logged by etcd 3.4 and 3.5 once the member is part of a quorum
_LOG_POLL = 0.02  # s


@dataclass(frozen=True, slots=True)
class Member:
    """Where and how one member runs."""

    name: str
    address: str = HOST
    prefix: tuple[str, ...] = ()  # a command that execs its arguments, such as ("ip", "netns", "exec", "alpha")
    certificates: Path | None = None  # its bundle from `checkpointd cluster certificates`; None: plain HTTP
    client_port: int = field(default_factory=free_port)
    peer_port: int = field(default_factory=free_port)

    @property
    def url(self) -> str:
        return self._url(self.client_port)

    @property
    def peer_url(self) -> str:
        return self._url(self.peer_port)

    def _url(self, port: int) -> str:
        return f"{'https' if self.certificates else 'http'}://{self.address}:{port}"


class NotInstalledError(RigError):
    """etcd or etcdctl is missing."""


class EtcdCluster(Closing):
    """The members' processes, with their data and logs in `directory`. Methods take a member's index, and raise
    RigError. `members` may be a number of plain members on the loopback address. `options` are further flags of etcd.
    """

    def __init__(self, directory: Path, members: int | Sequence[Member] = 3, options: Sequence[str] = ()) -> None:
        self.directory = directory
        self.members = [Member(f"etcd{n}") for n in range(members)] if isinstance(members, int) else list(members)
        self._options = tuple(options)
        self._token = secrets.token_hex(16)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._log_offsets: dict[int, int] = {}  # where the output of each member's current process begins

    @property
    def urls(self) -> tuple[str, ...]:
        return tuple(member.url for member in self.members)

    @property
    def endpoints(self) -> str:
        """The value for `cluster join --etcd`."""
        return ",".join(self.urls)

    def start(self) -> Self:
        """Start all members that are not running, and wait until they have a quorum."""
        stopped = [index for index in range(len(self.members)) if not self.is_running(index)]
        for index in stopped:
            self.restart(index)
        for index in stopped:
            self.wait_ready(index)
        return self

    def is_running(self, index: int) -> bool:
        return index in self._processes and self._processes[index].poll() is None

    def pid(self, index: int) -> int:
        return self._processes[index].pid

    def restart(self, index: int) -> None:
        """Start a member with the data that it has, after killing it if it runs. Does not wait for a quorum."""
        self.kill(index)
        member = self.members[index]
        command = [
            *member.prefix,
            _program("etcd", "etcd-server"),
            *self._bootstrap_flags(member),
            f"--listen-client-urls={member.url}",
            f"--advertise-client-urls={member.url}",
            f"--listen-peer-urls={member.peer_url}",
            "--logger=zap",
            *self._options,
        ]
        if bundle := member.certificates:
            for side in ("", "peer-"):
                command += [
                    f"--{side}client-cert-auth",
                    f"--{side}trusted-ca-file={bundle / 'ca.crt'}",
                    f"--{side}cert-file={bundle / 'member.crt'}",
                    f"--{side}key-file={bundle / 'member.key'}",
                ]
        self.directory.mkdir(parents=True, exist_ok=True)
        with self._log(index).open("ab") as log:
            self._log_offsets[index] = log.tell()
            self._processes[index] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=_environment()
            )

    def wait_ready(self, index: int, timeout: float = PATIENCE) -> None:
        """Wait until a member has joined a quorum since its last start."""
        deadline = time.monotonic() + timeout
        while _READY not in (output := self._log(index).read_bytes()[self._log_offsets[index] :]):
            if not self.is_running(index) or time.monotonic() > deadline:
                raise RigError(
                    f"The etcd member {self.members[index].name} did not start. Fix the cause in its log below, then "
                    f"retry.\n{output[-LOG_TAIL:].decode(errors='replace')}"
                )
            time.sleep(_LOG_POLL)

    def kill(self, index: int) -> None:
        """Kill a member as a power failure would, and wait for its exit. Its data stays."""
        if process := self._processes.pop(index, None):
            process.kill()
            process.wait()

    def freeze(self, index: int) -> None:
        """Stop a member with SIGSTOP. The kernel still accepts its connections."""
        if self.is_running(index):
            self._processes[index].send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, self.pid(index), os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self, index: int) -> None:
        if self.is_running(index):
            self._processes[index].send_signal(signal.SIGCONT)

    def save_snapshot(self, file: Path, index: int = 0) -> None:
        """Write a backup with `etcdctl snapshot save`."""
        member = self.members[index]
        flags = [f"--endpoints={member.url}"]
        if bundle := member.certificates:
            flags += [f"--cacert={bundle}/ca.crt", f"--cert={bundle}/client.crt", f"--key={bundle}/client.key"]
        _run(*member.prefix, _program("etcdctl", "etcd-client"), *flags, "snapshot", "save", str(file))

    def rebuild(self, snapshot: Path | None = None, *, same_id: bool = False) -> None:
        """Replace the data of all members by `snapshot`, or by none, and start them. The cluster ID changes, unless
        `same_id` reuses the bootstrap token.
        """
        self._kill_all()
        if not same_id:
            self._token = secrets.token_hex(16)
        for member in self.members:
            shutil.rmtree(self.directory / member.name)
            if snapshot:
                # etcd 3.4 has no etcdutl, and the etcdctl of 3.6 cannot restore.
                restorer = shutil.which("etcdutl") or _program("etcdctl", "etcd-client")
                _run(restorer, "snapshot", "restore", str(snapshot), *self._bootstrap_flags(member))
        self.start()

    def close(self) -> None:
        self._kill_all()

    def _kill_all(self) -> None:
        for index in list(self._processes):
            self.kill(index)

    def _bootstrap_flags(self, member: Member) -> list[str]:
        return [
            f"--name={member.name}",
            f"--data-dir={self.directory / member.name}",
            f"--initial-advertise-peer-urls={member.peer_url}",
            f"--initial-cluster={','.join(f'{each.name}={each.peer_url}' for each in self.members)}",
            f"--initial-cluster-token={self._token}",
        ]

    def _log(self, index: int) -> Path:
        return self.directory / f"{self.members[index].name}.log"


def _program(name: str, package: str) -> str:
    if path := shutil.which(name):
        return path
    raise NotInstalledError(f"{name} is not installed. Run `apt install {package}`.")


def _environment() -> dict[str, str]:
    """Return an environment without ETCD_* variables, which conflict with flags, and without proxies."""
    return {"PATH": os.environ.get("PATH", os.defpath)}


def _run(*command: str) -> None:
    result = subprocess.run(command, env=_environment(), capture_output=True, text=True, timeout=PATIENCE, check=False)
    if result.returncode:
        raise RigError(f"`{' '.join(command)}` failed. Fix the cause below, then retry.\n{result.stderr[-LOG_TAIL:]}")
