"""A power switch for all hosts, which a standby asks by its --fence-command. It may fail, and it may hang."""

from __future__ import annotations

import socket
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from checkpointd.util.closing import Closing

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from tests.support.chaos.operators.machines import Machine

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
    """Switches a host off for whoever asks, and answers once all that ran there is gone."""

    def __init__(self, directory: Path, machines: Sequence[Machine], on_off: Callable[[Machine], None]) -> None:
        """`on_off` is called by a thread of this switch, once a host is off."""
        self._machines = machines
        self._on_off = on_off
        self._lock = threading.Lock()  # one at a time: two that ask to have each other switched off do not both win
        self._broken_until = self._hangs_until = 0.0
        self.asked: list[tuple[float, str]] = []  # when (monotonic, s) somebody asked, and for which host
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
                asker, _ = self._listener.accept()
                threading.Thread(target=self._answer, args=(asker,), name="switching", daemon=True).start()

    def _answer(self, asker: socket.socket) -> None:
        with asker, suppress(OSError):
            address, _, boot_id = asker.recv(200).decode().partition(" ")
            self.asked += [(time.monotonic(), machine.name) for machine in self._machines if machine.link == address]
            time.sleep(max(0.0, self._hangs_until - time.monotonic()))
            with self._lock:
                if time.monotonic() < self._broken_until:
                    asker.sendall(b"the switch does not answer")
                    return
                asker.setblocking(False)
                with suppress(BlockingIOError):
                    if not asker.recv(1):
                        return  # the asker is dead, or has given up: whom he meant may be well by now
                found = [machine for machine in self._machines if machine.link == address]
                for machine in found:
                    # Of an earlier life all is gone, and the one that the host has now is not meant.
                    if machine.boot_id == boot_id and machine.on:
                        machine.cut_power()
                        self._on_off(machine)
                asker.setblocking(True)
                asker.sendall(b"off" if found else b"no such host")

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)  # ends the thread
        self._listener.close()
