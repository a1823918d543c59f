"""The fencing device of all hosts, driven by --fence-command. It can be made to fail or to hang."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.util.closing import Closing

if TYPE_CHECKING:
    from tests.support.rigs.machines import Machine

COMMAND = """#!{python} -IS
import os, socket, sys
switch = socket.socket(socket.AF_UNIX)
switch.connect({path!r})
switch.sendall(" ".join(os.environ["CHECKPOINTD_FENCE_" + name] for name in ("HOST", "BOOT_ID")).encode())
answer = switch.recv(100).decode()
print(answer)
sys.exit(not answer.startswith("off"))
"""


class PowerSwitch(Closing):
    """Powers a host off on request, and responds once all its processes have exited."""

    def __init__(self, directory: Path, machines: Sequence[Machine], on_off: Callable[[Machine], None]) -> None:
        """`on_off` is called from a thread of the switch once a host is off."""
        self._machines = machines
        self._on_off = on_off
        self._lock = threading.Lock()  # serializes requests, so that two hosts cannot fence each other
        self._broken_until = self._hangs_until = 0.0
        self.command = directory / "fence"
        path = directory / "switch"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        self.command.write_text(COMMAND.format(python=sys.executable, path=str(path)))
        self.command.chmod(0o700)
        threading.Thread(target=self._serve, name="power-switch", daemon=True).start()

    def fail(self, seconds: float) -> None:
        self._broken_until = time.monotonic() + seconds

    def hang(self, seconds: float) -> None:
        self._hangs_until = time.monotonic() + seconds

    def _serve(self) -> None:
        with suppress(OSError):  # closed
            while True:
                requester, _ = self._listener.accept()
                threading.Thread(target=self._serve_request, args=(requester,), name="switching", daemon=True).start()

    def _serve_request(self, requester: socket.socket) -> None:
        with requester, suppress(OSError):
            address, _, boot_id = requester.recv(200).decode().partition(" ")
            time.sleep(max(0.0, self._hangs_until - time.monotonic()))
            with self._lock:
                if time.monotonic() < self._broken_until:
                    requester.sendall(b"the switch does not respond")
                    return
                requester.setblocking(False)
                with suppress(BlockingIOError):
                    if not requester.recv(1):
                        return  # the requester has died or timed out, and the target may have recovered
                found = [machine for machine in self._machines if machine.link == address]
                for machine in found:
                    # A request for an earlier boot is already satisfied, and must not affect the current one.
                    if machine.boot_id == boot_id and machine.on:
                        machine.power_off()
                        self._on_off(machine)
                requester.setblocking(True)
                requester.sendall(b"off" if found else b"no such host")

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)  # stops the thread
        self._listener.close()
