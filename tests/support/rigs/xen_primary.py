"""The primary's host in tests of the supervisor: a domain made of files (fakes/file_domain.py), and real engine,
supervisor and NBD server processes.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from checkpointd.devices.block.capture.nbd_machine import ServerState
from checkpointd.devices.block.capture.nbd_server import NbdServer
from checkpointd.hypervisor.xen.recovery.engine_state import DomainLock
from checkpointd.hypervisor.xen.recovery.supervisor_handle import SupervisorHandle
from checkpointd.util.domain_info import ArbiterKind
from tests.support.fakes.file_domain import DOMID, KERNEL, PROGRAM, SERVER, UUID, FileDomain
from tests.support.fakes.nbd import RemoteDevices
from tests.support.harness.clock import DIRECTORY_VARIABLE, SkippingClock
from tests.support.harness.processes import TIMEOUT, state_of, until
from tests.support.rigs.wire import SESSION, Rig

NO_TIMEOUT = 600.0  # s; a heartbeat timeout that no test reaches


class PrimaryHost:
    def __init__(self, directory: Path, uuid: str = UUID) -> None:
        self.run_dir = directory / "run"
        self.domain = FileDomain(directory / "domain")
        self.domain.directory.mkdir()
        self.engines: list[subprocess.Popen[str]] = []
        self.supervisors: list[int] = []  # pids, oldest first
        self._uuid = uuid
        self._attached: tuple[SupervisorHandle, DomainLock] | None = None

    # ------------------------------------------------------------ engines as separate processes

    def engine(
        self, timeout: float = NO_TIMEOUT, stderr: int | None = None, faults: str = "", *, peer: Rig | None = None
    ) -> subprocess.Popen[str]:
        """Start an engine that suspends the domain, and its supervisor. `peer`: the secondary to notify. `faults`: see
        checkpointd/util/failpoints.py.
        """
        engine = subprocess.Popen(
            [*PROGRAM, "engine", str(self.domain.directory), str(self.run_dir), str(timeout)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            bufsize=1,
            start_new_session=True,
            env={**os.environ, "CHECKPOINTD_FAULTS": faults} if faults else None,
        )
        self.engines.append(engine)
        self.supervisors.append(int(self.reply(engine)))
        if peer:
            self.set_peer(engine, peer)
        return engine

    def reply(self, engine: subprocess.Popen[str]) -> str:
        assert engine.stdout is not None
        assert select.select([engine.stdout], [], [], TIMEOUT)[0], "the engine does not reply"
        return engine.stdout.readline().strip()

    def send(self, engine: subprocess.Popen[str], command: str) -> None:
        assert engine.stdin is not None
        engine.stdin.write(command + "\n")

    def set_peer(
        self, engine: subprocess.Popen[str], rig: Rig, session: int = SESSION, arbiter: ArbiterKind = ArbiterKind.PAIR
    ) -> None:
        pair, end = rig.primary_keys.own(), rig.endpoint
        keys = f"{end.key.decode()} {pair.public.decode()} {pair.secret.decode()}"
        self.send(engine, f"peer {end.host} {end.control_port} {keys} {session} {arbiter}")
        assert self.reply(engine) == "ok"

    def recovered(self) -> bool:
        return not any(map(self.domain.has, ("suspended", "log", f"ioreq-{SERVER}")))

    # ------------------------------------------------------------ this process as the engine of a guest with disks

    def attach(self) -> SupervisorHandle:
        """Start a supervisor for this process, unless it has one."""
        if self._attached is None:
            lock, command = DomainLock(self.run_dir, DOMID), (*PROGRAM, str(self.domain.directory))
            handle = SupervisorHandle(
                DOMID,
                self._uuid,
                self.run_dir,
                lock,
                disks=True,
                timeout=NO_TIMEOUT,
                command=command,
                on_start=self.supervisors.append,
            )
            self._attached = handle, lock
            handle.start()
        return self._attached[0]

    def detach(self) -> None:
        """Detach cleanly, which leaves the guest without an engine. Idempotent."""
        if self._attached is not None:
            (handle, lock), self._attached = self._attached, None
            handle.detach()
            lock.close()

    @property
    def nbd(self) -> NbdServer:
        devices = RemoteDevices(self.domain.directory / KERNEL) if self.domain.has(KERNEL) else None
        return NbdServer(self.run_dir, self._uuid, devices)

    def nbd_pid(self) -> int | None:
        """Return the pid of the NBD server; None: none is running."""
        record = self.nbd.record()
        return record.process.pid if record and self.nbd.state() is ServerState.RUNNING else None

    def wait_nbd_pid(self, other_than: int | None = None) -> int:
        found: list[int | None] = []

        def is_running() -> bool:
            found.append(self.nbd_pid())
            return found[-1] not in (None, other_than)

        until(is_running, "a running NBD server")
        assert found[-1] is not None
        return found[-1]

    # ------------------------------------------------------------ processes

    def clock_of(self, supervisor: int) -> SkippingClock:
        """Return the clock of a supervisor, by pid. The test must have set DIRECTORY_VARIABLE."""
        return SkippingClock.of_process(Path(os.environ[DIRECTORY_VARIABLE]), supervisor)

    def gone(self, pid: int) -> bool:
        return state_of(pid) in ("", "Z")

    def wait_gone(self, pid: int) -> None:
        until(lambda: self.gone(pid), f"the exit of process {pid}")

    def kill(self, *pids: int) -> None:
        """Kill processes, and wait until they have exited."""
        for pid in pids:
            if not self.gone(pid):
                os.kill(pid, signal.SIGKILL)
        for pid in pids:
            self.wait_gone(pid)

    def close(self) -> None:
        self.detach()
        for engine in self.engines:
            engine.kill()
            engine.wait(TIMEOUT)
            for pipe in (engine.stdin, engine.stdout):
                assert pipe is not None
                pipe.close()
        self.kill(*self.supervisors)
        self.nbd.kill()


@contextmanager
def primary_host(directory: Path) -> Iterator[PrimaryHost]:
    """Provide a PrimaryHost, and check afterwards that no descriptor has leaked."""
    before = len(os.listdir("/proc/self/fd"))
    host = PrimaryHost(directory)
    yield host
    host.close()
    # A wire rig in the same test needs a moment to close its ends of the connections.
    until(lambda: len(os.listdir("/proc/self/fd")) <= before, "all descriptors to be closed")
