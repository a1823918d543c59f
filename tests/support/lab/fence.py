"""The lab's fence server. It kills a host's QEMU on request (tools/lab-fence), and responds once that has exited.

Each lab has one server, on the loopback interface. The hosts reach it as 10.0.2.2.
"""

from __future__ import annotations

import os
import socketserver
import subprocess
import sys
import time
from pathlib import Path

from tests.support import ROOT
from tests.support.lab.detached import Process, Record
from tests.support.lab.paths import HOSTS, LINK_NET, LabError, Place

NAME = "fence"
TIMEOUT = 10.0  # s within which a client must send its request
# A host is identified by name or by address, because the secondary passes its primary's address.
_NAMES = {word: name for name, number in HOSTS.items() for word in (name, f"{LINK_NET}.{number}")}
READY = 30.0  # s in which the server must be up; Python starts in 0.1 s on an idle machine


class _Request(socketserver.StreamRequestHandler):
    timeout = TIMEOUT

    def handle(self) -> None:
        word, _, host = self.rfile.readline(64).decode("ascii", "replace").strip().partition(" ")
        name = _NAMES.get(host)
        if word != "pull-plug" or not name:
            self.wfile.write(b"usage: pull-plug HOST\n")
            return
        assert isinstance(self.server, Server)
        try:
            if record := Record.read(self.server.place.run, name):
                record.process.kill()
        except LabError as error:
            self.wfile.write(f"{error}\n".encode())
        else:
            self.wfile.write(f"off {host}\n".encode())


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True

    def __init__(self, place: Place) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.place = place


def serve(place: Place) -> None:
    with Server(place) as server:
        Record(NAME, Process.of(os.getpid()), {"port": server.server_address[1]}).write(place.run)
        server.serve_forever()


def ensure(place: Place) -> int:
    """Return the port of this lab's fence server. Starts the server if necessary."""
    if not (record := Record.read(place.run, NAME)):
        with (place.run / "fence.log").open("a") as log:
            # The shell detaches it, so that it outlives the process that boots the first host.
            subprocess.run(
                [
                    "/bin/sh",
                    "-c",
                    'setsid "$0" -P -m tests.support.lab --dir "$1" serve-fence &',
                    sys.executable,
                    place.path,
                ],
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=True,
            )
        record = _await(place)
    return int(record.facts["port"])


def _await(place: Place) -> Record:
    deadline = time.monotonic() + READY
    while not (record := Record.read(place.run, NAME)):
        if time.monotonic() > deadline:
            raise LabError(f"the fence server did not start: {Path(place.run / 'fence.log').read_text()}")
        time.sleep(0.05)
    return record
