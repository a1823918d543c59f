"""The engine's side of its watcher (supervisor.py): starts the watcher, keeps it informed, and replaces it if it
dies.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import subprocess
import threading
from typing import TYPE_CHECKING, Any, Final

from checkpointd.hypervisor.xen.recovery.supervisor import READY, TICK
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify
from checkpointd.util.spawn import module_command, wait_until_ready
from checkpointd.wire.messages import End, Invalidate

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from checkpointd.hypervisor.base import PeerEndpoint
    from checkpointd.hypervisor.xen.recovery.engine_state import DomainLock

log = logging.getLogger(__name__)

PROGRAM: Final = module_command("checkpointd.hypervisor.xen.recovery.supervisor")

# s; a Python with zmq and Xen's libraries starts in half a second, and in half a minute on a machine in trouble.
START_TIMEOUT: Final = 120.0
# s; an engine whose threads do nothing for so long is stopped or stuck, because a beat takes only a moment. The guest
# may be suspended all the while, so the limit is not longer than people are patient.
SILENCE: Final = 10.0
REASON_MAX: Final = 500  # characters, of six bytes each at most: the whole line has to fit PIPE_BUF
BYE_TIMEOUT: Final = 5.0  # s; the watcher only has to read one line and exit


class SupervisorHandle:
    """Starts, informs and replaces the watcher of one attached domain, as the engine's Guard.

    A thread of its own sends the beats, so they say only that the process lives. Whether the epoch loop makes progress
    is the watchdog's concern.
    """

    def __init__(
        self,
        domid: int,
        uuid: str,
        run_dir: Path,
        lock: DomainLock,
        *,
        untested: bool = False,
        limit: float = SILENCE,
        command: Sequence[str] = PROGRAM,
        on_start: Callable[[int], object] = lambda pid: None,
    ) -> None:
        """Prepare the watcher, which start() starts. It kills this process after `limit` s of silence. `on_start` gets
        the pid of each watcher, also of one that replaces another, on the handle's thread.
        """
        us = identify()
        self._command = [
            *command,
            "--domid",
            str(domid),
            "--uuid",
            uuid,
            "--engine",
            str(us.pid),
            "--started",
            str(us.start_time),
            "--run-dir",
            str(run_dir),
            "--limit",
            str(limit),
            *["--untested"] * untested,
        ]
        self._domain_lock = lock
        self._on_start = on_start
        self._lock = threading.Lock()  # guards the pipe and the process that reads it
        self._process: subprocess.Popen[bytes] | None = None
        self._contacts: list[PeerEndpoint] = []
        self._last_word: Invalidate | End | None = None  # the engine's, which the secondary has not answered
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._beat, name=f"watcher-{domid}", daemon=True)

    def start(self) -> int:
        """Start the watcher, and return its pid once it is ready. Raises HypervisorError."""
        process = self._launch()
        self._process = process
        self._on_start(process.pid)
        self._thread.start()
        return process.pid

    def set_peer(self, contact: PeerEndpoint) -> None:
        """Tell the watcher which secondary a new session has, so that the watcher can speak to it should the engine
        die. The watcher then also speaks in the session before, because the secondary may not have heard of this one
        yet.
        """
        with self._lock:
            self._contacts = [*self._contacts[-1:], contact]
            self._write(_described(contact))

    def rest(self) -> None:
        """Stop the beats, and do not replace the watcher if it dies: `on_start` is not called any more. Idempotent."""
        self._ended.set()
        if self._thread.ident is not None:
            self._thread.join()

    def hand_over(self, word: Invalidate | End) -> None:
        """Keep the engine's last word, which the secondary has not answered, for bye() to pass on."""
        self._last_word = word

    def bye(self) -> None:
        """Tell the watcher that the engine has left the guest in order, so that it ends. If a last word was entrusted
        to it, it ends once the secondary has answered that, or after LAST_WORD_FOR (machine.py). Idempotent.
        """
        self.rest()
        with self._lock:
            process, self._process = self._process, None
            if process is None:
                return
            assert process.stdin is not None, "it is a pipe"
            with contextlib.suppress(OSError):
                os.write(process.stdin.fileno(), _line({"bye": True, **_spoken(self._last_word)}))
            process.stdin.close()
            if self._last_word is not None:
                _speaking.append(process)
                return
            try:
                process.wait(BYE_TIMEOUT)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def report_failure(self) -> None:
        """Let the watcher tell the secondary that the engine is lost: close the pipe without "bye", which the watcher
        takes for the engine's death. Idempotent.
        """
        self.rest()
        with self._lock:
            process, self._process = self._process, None
            if process is not None and process.stdin is not None:
                process.stdin.close()
                _speaking.append(process)

    def _launch(self) -> subprocess.Popen[bytes]:
        """Start a watcher and wait until it is ready. Raises HypervisorError."""
        lock = self._domain_lock.fileno()
        held = lock >= 0  # False: the engine has let the domain go, and something of its work is left
        process = subprocess.Popen(
            [*self._command, *["--lock", str(lock)] * held],
            pass_fds=[lock] * held,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            cwd="/",
            start_new_session=True,  # signals to our process group or terminal do not reach the watcher
        )
        assert process.stdin is not None, "it is a pipe"
        if (code := wait_until_ready(process, READY, START_TIMEOUT)) is not None:
            process.stdin.close()
            raise HypervisorError(
                f"the watcher of the guest did not start (exit code {code}): what it said is above; without it "
                "a crash of this engine could leave the guest suspended"
            )
        # A watcher that is stuck must not make the engine wait.
        os.set_blocking(process.stdin.fileno(), False)
        return process

    def _beat(self) -> None:
        """Send a beat twice a tick until rest(), and replace a watcher that has died. Runs on a thread."""
        while not self._ended.wait(TICK / 2):
            with self._lock:
                gone = self._process is not None and self._process.poll() is not None
                if not gone:
                    self._write({"beat": True})
            if gone:
                log.error("the watcher of the guest has died: starting another")
                self._replace()

    def _replace(self) -> None:
        """Start another watcher in place of one that has died, and name the secondary to it."""
        try:
            process = self._launch()
        except (HypervisorError, OSError) as error:
            log.error("%s", error)
            return
        with self._lock:
            old, self._process = self._process, process
            for contact in self._contacts:
                self._write(_described(contact))
        if old is not None and old.stdin is not None:
            old.stdin.close()
        try:
            self._on_start(process.pid)
        except HypervisorError as error:  # the new watcher still watches, and its beats must go on
            log.error("%s", error)

    def _write(self, word: dict[str, Any]) -> None:
        """Write a line to the watcher. The line is dropped if the pipe is full: then it is only a beat, or the watcher
        is stuck. The caller holds the lock.
        """
        if self._process is None or self._process.stdin is None:
            return
        with contextlib.suppress(BlockingIOError, BrokenPipeError):
            os.write(self._process.stdin.fileno(), _line(word))


_speaking: list[subprocess.Popen[bytes]] = []  # watchers that still speak to a secondary after their handle was closed


def _spoken(word: Invalidate | End | None) -> dict[str, str]:
    """Describe the engine's last word for the "bye" line."""
    match word:
        case Invalidate(reason):
            return {"retire": reason[:REASON_MAX]}
        case End(reason):
            return {"end": str(reason)}
    return {}


def _line(word: dict[str, Any]) -> bytes:
    """Make a line for the watcher: shorter than PIPE_BUF (4096 bytes), so that it is written whole or not at all."""
    return json.dumps(word, separators=(",", ":")).encode("ascii") + b"\n"


def _described(contact: PeerEndpoint) -> dict[str, Any]:
    """Describe a session's secondary for a "contact" line, which the watcher's dial() reads."""
    return {
        "contact": {
            "session": contact.session,
            "term": contact.term,
            "host": contact.endpoint.host,
            "port": contact.endpoint.control_port,
            "key": contact.endpoint.key.decode("ascii"),
            "public": contact.keys.public.decode("ascii"),
            "secret": contact.keys.secret.decode("ascii"),
        }
    }
