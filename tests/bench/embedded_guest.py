"""Runs embedded guests with all processes that a user would have, and measures them from outside."""

from __future__ import annotations

import shutil
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from checkpointd.daemon.units import parse_duration
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.closing import Closing
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import Daemon, Rig

DOMID = 4
SYNC_TIMEOUT = 600.0  # s; how long a first copy may take: 8 GiB on a slow machine
RETRY = 5.0  # s; longer than a reply is buffered
POLL_INTERVAL = 0.2  # s


class BenchGuest(Closing):
    """Runs an embedded guest in a temporary directory, and daemons that protect it. The arguments are those of
    `checkpointd guest`.
    """

    def __init__(self, program: str, memory: str, *options: str) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="b", dir="/tmp"))
        self.rig = Rig(self._directory)
        self._clients = 0
        self._transports: list[UdpTransport] = []
        try:
            self.process = self.rig.guest(DOMID, "--memory", memory, "--program", program, *options)
            self.rig.guest_is_up(self.process)
            self._info = EmbeddedHypervisor("primary", self.rig.run_dir).find(domid=DOMID)
        except BaseException:
            self.close()
            raise

    def client(self, retry: float = RETRY) -> KvClient:
        """Make a client that repeats a request after `retry` s; by default that happens only when a packet is lost."""
        self._clients += 1
        return KvClient(self.transport(), f"bench{self._clients}", retry=retry)

    def neighbour(self, domid: int) -> KvClient:
        """Start a small, idle guest on the same host, and return its client."""
        self.rig.guest_is_up(self.rig.guest(domid, "--memory", "16MiB"))
        info = EmbeddedHypervisor("primary", self.rig.run_dir).find(domid=domid)
        self._transports.append(UdpTransport(str(info.config["address"])))
        return KvClient(self._transports[-1], "bench", retry=RETRY)

    def transport(self) -> UdpTransport:
        """Open a socket to the guest, until close()."""
        self._transports.append(UdpTransport(str(self._info.config["address"])))
        return self._transports[-1]

    def step(self) -> int:
        """Return how many steps the guest has done since its start."""
        return toolstack.query(self._info).step

    def rate(self, seconds: float) -> float:
        """Measure the guest's steps a second, for `seconds`."""
        first, started = self.step(), time.monotonic()
        time.sleep(seconds)
        last, ended = self.step(), time.monotonic()
        return (last - first) / (ended - started)

    def protect(
        self, interval: str | None, *, secondary: tuple[str, ...] = (), primary: tuple[str, ...] = ()
    ) -> Daemon:
        """Protect the guest, and wait until it is. `secondary` and `primary`: further arguments of each."""
        self.begin(interval, secondary=secondary, primary=primary)
        self.engine.state("protected", timeout=SYNC_TIMEOUT)
        return self.engine

    def begin(self, interval: str | None, *, secondary: tuple[str, ...] = (), primary: tuple[str, ...] = ()) -> Daemon:
        """Start secondary and primary as protect() does, but wait only until both are ready."""
        self._interval = parse_duration(interval) / 1e9 if interval else 0
        self.standby = self.rig.secondary(*secondary).ready()
        self.engine = self.rig.primary(DOMID, *(("--interval", interval) if interval else ()), *primary).ready()
        return self.engine

    def pause(self) -> None:
        """Pause the guest for good."""
        toolstack.pause(self._info)

    def unprotect(self) -> None:
        """Stop both daemons cleanly. The guest keeps running."""
        self.engine.stop()
        self.standby.stop()

    def epochs(self, count: int) -> dict[str, Any]:
        """Wait until `count` more epochs are acked, and return the engine's status."""
        last = self.rig.status("primary")["acked_epoch"] + count
        time.sleep(count * self._interval)  # no polling meanwhile: it would disturb the measurement
        while (status := self.rig.status("primary"))["acked_epoch"] < last:
            time.sleep(POLL_INTERVAL)
        return status

    def url(self, role: str) -> str:
        """Return the URL at which the daemon of that role serves HTTP."""
        (entry,) = self.rig.entries(role)
        assert entry.http is not None, "it was started with metrics"
        return entry.http

    def close(self) -> None:
        for transport in self._transports:
            transport.close()
        self.rig.close()
        shutil.rmtree(self._directory, ignore_errors=True)


def fetch(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=10) as answer:
        return bytes(answer.read())
