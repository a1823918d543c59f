"""A complete secondary for Xen guests on a fake host in a directory, which tests can kill and restart.

As a program: `xen_secondary.py FOLDER CONTROL_PORT BULK_PORT`.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import cast

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.metrics import SecondaryMetrics
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import Fence, FenceResult, HostProbe
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import AllowLists, Capacity, DomainInfo, HostIdentity, Hypervisor
from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.hypervisor.xen.toolstack import permissions, requirements
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.service import SecondaryService
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import new_context
from tests.support.fakes.xl import FakeDomains
from tests.support.harness.clock import ON_REQUEST_NS, SkippingClock, long_timeouts
from tests.support.harness.timeouts import LONG

# Long enough never to expire.
PATIENT = XlTimeouts(LONG, LONG, LONG, LONG)


class FakeXen:
    name = "xen"
    creates_volumes = False
    process_fence = None

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.start_directories: dict[Path, int] = {}

    def restorer(self, failover_log: FailoverLog) -> XenRestorer:
        return XenRestorer(FakeDomains(self._folder), self._folder / "incoming", failover_log, limits=PATIENT)

    def has_crashed(self, uuid: str, name: str, since: float) -> bool:
        return False

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        notes = IncomingFiles(self._folder / "incoming")
        left = not promoted and notes.is_orphan(FakeDomains(self._folder), info)
        return migration_detect.is_guest(info.name, promoted=promoted) and not left

    def capacity(self) -> Capacity:
        return Capacity(1 << 40, 1 << 40)

    def check_can_restore(self, config: str) -> Problem | None:
        (self._folder / "var/lib/xen").mkdir(parents=True, exist_ok=True)
        return requirements.check_can_restore(config, root=str(self._folder))

    def attachments(self, info: DomainInfo) -> tuple[()]:
        return ()

    def require_allowed(self, info: DomainInfo, *, resolve: bool = True) -> None:
        permissions.require_allowed(str(info.config["xl"]), AllowLists(), info.disks, resolve=resolve)

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        return {disk: self._folder / disk for disk in info.disks}

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir)

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        return self.volumes(info)

    def domains(self) -> list[DomainInfo]:
        found = []
        for path in (self._folder / "domains").iterdir():
            if path.suffix != ".new":
                fields = json.loads(path.read_text())
                host = HostIdentity("", 0, 0)
                found.append(DomainInfo(path.name, fields["domid"], fields["name"], 0, 0, "xen", host))
        return found


class CountingFence(Fence):
    """A fence that always succeeds, and writes a line into FOLDER/fenced each time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def probe(self, timeout: float) -> HostProbe:
        return HostProbe(alive=None, engine_attached=None, detail="not probed")

    def fence(self, timeout: float) -> FenceResult:
        with (self._folder / "fenced").open("a") as file:
            file.write("fenced\n")
        return FenceResult(True, "its outlet is off")

    def close(self) -> None: ...


class XenSecondary:
    """One run of the secondary."""

    def __init__(self, folder: Path, control_port: int, bulk_port: int, clock: Clock = MONOTONIC) -> None:
        self.context = new_context()
        options = SecondaryOptions(
            state_dir=folder,
            run_dir=folder,
            control_port=control_port,
            bulk_port=bulk_port,
            peer_timeout=ON_REQUEST_NS,
            engine_restart_timeout=0,
        )
        self.service = SecondaryService(
            options,
            cast("Hypervisor", FakeXen(folder)),
            context=self.context,
            keys=KeyStore(folder / "keys"),
            clock=clock,
            metrics=SecondaryMetrics(list(SecondaryState)),
            make_fence=lambda *_: CountingFence(folder),
        )

    def close(self) -> None:
        """Call this after run() has returned."""
        self.context.term()


def main() -> None:
    folder = Path(sys.argv[1])
    clock = SkippingClock.of_process(folder, os.getpid())
    with long_timeouts():
        XenSecondary(folder, int(sys.argv[2]), int(sys.argv[3]), clock).service.run()


if __name__ == "__main__":
    main()
