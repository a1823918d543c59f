"""The engine's side of its supervisor (supervisor.py): starts it, sends heartbeats, and restarts it if it dies."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import subprocess
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from checkpointd.hypervisor.base import PeerEndpoint
from checkpointd.hypervisor.xen.recovery.engine_state import DomainLock
from checkpointd.hypervisor.xen.recovery.supervisor import READY, TICK
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify, is_exiting
from checkpointd.util.spawn import module_command, wait_until_ready
from checkpointd.wire.messages import End, Invalidate

log = logging.getLogger(__name__)

PROGRAM: Final = module_command("checkpointd.hypervisor.xen.recovery.supervisor")

# s; Python with ZeroMQ and Xen's libraries starts in half a second, and in half a minute on an overloaded host.
START_TIMEOUT: Final = 120.0
# s; an engine that is idle for this long without a heartbeat is stopped or hung. The guest may be suspended meanwhile,
# so the timeout is no longer than its users would tolerate.
HEARTBEAT_TIMEOUT: Final = 10.0
REASON_MAX: Final = 500  # characters of at most six bytes each; the line must fit into PIPE_BUF
EXIT_TIMEOUT: Final = 5.0  # s; a supervisor with no further work only has to read one line and exit

_detached: list[subprocess.Popen[bytes]] = []  # supervisors that outlive their handle, until they are reaped


class SupervisorHandle:
    """Manages the supervisor of one attached domain. Implements EngineSupervisor (hypervisor/base.py).

    A separate thread sends the heartbeats, so they show only that the process runs. The primary's own watchdog
    (primary/watchdog.py) checks that the epoch loop makes progress.
    """

    def __init__(
        self,
        domid: int,
        uuid: str,
        run_dir: Path,
        lock: DomainLock,
        *,
        disks: bool = False,
        timeout: float = HEARTBEAT_TIMEOUT,
        command: Sequence[str] = PROGRAM,
        on_start: Callable[[int], object] = lambda pid: None,
    ) -> None:
        """Prepare the command line of the domain's supervisor, which start() runs. `disks`: the supervisor also runs
        the guest's NBD server. `timeout`: seconds without a heartbeat after which the supervisor kills this process.
        `on_start` is called with the pid of each new supervisor; after a restart, the heartbeat thread calls it.
        """
        engine = identify()
        self._command = [
            *command,
            *("--domid", str(domid), "--uuid", uuid, "--engine", str(engine.pid), "--started", str(engine.start_time)),
            *("--run-dir", str(run_dir), "--timeout", str(timeout)),
            *["--disks"] * disks,
        ]
        self._disks = disks
        self._domain_lock = lock
        self._on_start = on_start
        self._lock = threading.Lock()  # protects the process and its pipe
        self._process: subprocess.Popen[bytes] | None = None
        self._killed = False  # by restart(); the process may need a long time to exit
        self._peers: list[PeerEndpoint] = []
        self._final: Invalidate | End | None = None  # the engine's final message, if it is unanswered
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._send_heartbeats, name=f"supervisor-{domid}", daemon=True)

    def start(self) -> int:
        """Start the supervisor, and return its pid once it is ready. Raises HypervisorError."""
        process = self._launch()
        self._process = process
        self._on_start(process.pid)
        self._thread.start()
        return process.pid

    def restart(self) -> None:
        """Kill a supervisor that is stopped or hung. The heartbeat thread starts a new one. Thread-safe."""
        with self._lock:
            if self._process is not None and not self._stopped.is_set():
                self._process.kill()
                self._killed = True

    def set_peer(self, peer: PeerEndpoint) -> None:
        """Send the supervisor the address and keys with which to report the engine's death in a new session. It also
        keeps those of the previous session, because the secondary may not have received the new HELLO yet.
        """
        with self._lock:
            self._peers = [*self._peers[-1:], peer]
            self._write(_peer_line(peer))

    def stop_heartbeats(self) -> None:
        """Stop the heartbeat thread. `on_start` is not called afterwards. Idempotent."""
        self._stopped.set()
        if self._thread.ident is not None:
            self._thread.join()

    def hand_over(self, message: Invalidate | End) -> None:
        """Store the engine's unanswered INVALIDATE or END. detach() passes it to the supervisor, which repeats it."""
        self._final = message

    def detach(self) -> None:
        """Report to the supervisor that the engine has detached cleanly. The supervisor then exits, unless it has a
        final message to deliver or an NBD server to supervise. Idempotent.
        """
        self.stop_heartbeats()
        if self._disks and self._has_died():  # the NBD server must not be left unsupervised
            self._replace()
        with self._lock:
            self._write({"exit": True, **_final_fields(self._final)})
            process = self._close_pipe()
        if process is not None and self._final is None and not self._disks:
            try:
                process.wait(EXIT_TIMEOUT)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def report_failure(self) -> None:
        """Close the supervisor's pipe without an "exit" line, so that it reports the engine as lost. Idempotent."""
        self.stop_heartbeats()
        if self._has_died():  # without a supervisor, the secondary would fence this host
            self._replace()
        with self._lock:
            self._close_pipe()

    def _launch(self) -> subprocess.Popen[bytes]:
        """Start a supervisor and wait until it is ready. Raises HypervisorError."""
        lock = self._domain_lock.fileno()
        locked = lock >= 0  # False: the engine has detached, but its cleanup was incomplete
        process = subprocess.Popen(
            [*self._command, *["--lock", str(lock)] * locked],
            pass_fds=[lock] * locked,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            cwd="/",
            start_new_session=True,  # signals to the engine's process group or terminal must not reach it
        )
        assert process.stdin is not None, "it is a pipe"
        if (code := wait_until_ready(process, READY, START_TIMEOUT)) is not None:
            process.stdin.close()
            raise HypervisorError(
                f"The guest's supervisor did not start (exit code {code}). Without it, an engine crash could leave the "
                "guest suspended. See the preceding log lines for the cause."
            )
        os.set_blocking(process.stdin.fileno(), False)  # a hung supervisor must not block the engine
        return process

    def _send_heartbeats(self) -> None:
        """Send the supervisor a heartbeat every TICK / 2 s until stop_heartbeats(), and restart it if it has died."""
        while not self._stopped.wait(TICK / 2):
            if self._has_died() and (pid := self._replace()):
                try:
                    self._on_start(pid)
                except HypervisorError as error:  # the new supervisor runs, and needs heartbeats
                    log.error("The guest's new supervisor is running, but its pid could not be recorded. %s", error)
            with self._lock:
                self._write({"heartbeat": True})

    def _has_died(self) -> bool:
        with self._lock:
            process = self._process
            # poll() reports an exit only after the last thread has exited, which can take seconds.
            return process is not None and (self._killed or process.poll() is not None or is_exiting(process.pid))

    def _replace(self) -> int | None:
        """Start a supervisor in place of a dead one, and return its pid. None: that failed, and the error is logged."""
        log.error("The guest's supervisor has died. Starting a new one. No action is needed unless this recurs.")
        try:
            process = self._launch()
        except (HypervisorError, OSError) as error:
            log.error(
                "Cannot restart the guest's supervisor. This is retried automatically. Until it succeeds, "
                "run `checkpointd recover GUEST` after an engine crash. Cause: %s",
                error,
            )
            return None
        with self._lock:
            self._close_pipe()
            self._process, self._killed = process, False
            for peer in self._peers:
                self._write(_peer_line(peer))
        return process.pid

    def _close_pipe(self) -> subprocess.Popen[bytes] | None:
        """Close the pipe to the supervisor, and return its process; None: there is none. The caller holds the lock."""
        process, self._process = self._process, None
        if process is not None and process.stdin is not None:
            process.stdin.close()
            _detached[:] = [each for each in (*_detached, process) if each.poll() is None]
        return process

    def _write(self, line: dict[str, Any]) -> None:
        """Write a JSON line to the supervisor's pipe. The write is atomic, because the line is shorter than PIPE_BUF
        (4096 bytes). It is dropped if the pipe is full, which means that the supervisor hangs. The caller holds the
        lock.
        """
        if self._process is not None and self._process.stdin is not None:
            with contextlib.suppress(BlockingIOError, BrokenPipeError):
                os.write(self._process.stdin.fileno(), json.dumps(line, separators=(",", ":")).encode("ascii") + b"\n")


def _final_fields(message: Invalidate | End | None) -> dict[str, str]:
    """Return the JSON fields that pass the engine's unanswered INVALIDATE or END to the supervisor; {} for None."""
    match message:
        case Invalidate(reason):
            return {"invalidate": reason[:REASON_MAX]}
        case End(reason):
            return {"end": str(reason)}
    return {}


def _peer_line(peer: PeerEndpoint) -> dict[str, Any]:
    return {
        "peer": {
            "session": peer.session,
            "term": peer.term,
            "arbiter": peer.arbiter,
            "host": peer.endpoint.host,
            "fallbacks": peer.endpoint.fallbacks,
            "port": peer.endpoint.control_port,
            "key": peer.endpoint.key.decode("ascii"),
            "public": peer.keys.public.decode("ascii"),
            "secret": peer.keys.secret.decode("ascii"),
        }
    }
