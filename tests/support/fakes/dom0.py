"""A fake dom0 with one guest: the fake Xen, installed under the library names that the backend opens."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

from checkpointd.hypervisor.base import DomainInfo, UnsafeOptions
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.domain import XenDomain
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.util.proc import HostIdentity
from tests.support.fakes.libxen import DOMID, compile_fake_xen

UUID = str(uuid.UUID(bytes=bytes(0x11 * i for i in range(16))))
NR_PFNS, RAM = 1000, 900  # pfns, and how many of them are populated
VERSION = versions.XenVersion(4, 17)
SUSPEND = 2  # Xen's shutdown reason
NAMES = (
    *(f"libxenctrl.so.{VERSION}", f"libxenguest.so.{VERSION}", "libxenforeignmemory.so.1"),
    *("libxenevtchn.so.1", "libxendevicemodel.so.1", "libxenstore.so.4"),
)
NOTHING = UnsafeOptions(disk=False, output=False, untested=False)


class FakeSupervisor:
    """A fake supervisor handle that records the calls it receives."""

    def __init__(self, domid: int, uuid: str, run_dir: Path, lock: engine_state.DomainLock, **_: Any) -> None:
        self._domid, self._run_dir = domid, run_dir
        self.state_at_stop: engine_state.SavedEngineState | None = None  # the state file when heartbeats stopped
        self.detached = False
        self.final_message: object = None  # the final message that was handed over

    def start(self) -> int:
        return 1

    def set_peer(self, contact: object) -> None: ...

    def hand_over(self, final_message: object) -> None:
        self.final_message = final_message

    def stop_heartbeats(self) -> None:
        self.state_at_stop = engine_state.load(self._run_dir, self._domid)

    def report_failure(self) -> None:
        self.failure_reported = True

    def restart(self) -> None: ...

    def detach(self) -> None:
        self.detached = True


class Dom0:
    """The libraries are opened once per test run. Each test starts with a new guest."""

    def __init__(self, directory: Path) -> None:
        library = directory / "fake_dom0.so"
        _, self.lib = compile_fake_xen(library)
        for name in NAMES:
            (directory / name).symlink_to(library.name)
        self.reset()
        self.libs = xen._open(VERSION, str(directory))

    def reset(self) -> None:
        self.lib.fake_reset(NR_PFNS, 2 * RAM)
        self.put(f"/local/domain/{DOMID}/name", "shop")

    @property
    def guest(self) -> Any:
        """`struct guest`: the state that tests inspect and modify."""
        return self.lib.guest

    @property
    def suspended(self) -> bool:
        return bool(self.guest.flags & xen.lib.XEN_STATE_SHUTDOWN)

    def put(self, path: str, value: str) -> None:
        self.lib.fake_put(path.encode(), value.encode())

    def drop(self, path: str) -> None:
        self.lib.fake_drop(path.encode())

    def stop(self, reason: int = SUSPEND) -> None:
        self.lib.fake_stop(reason)

    def close(self) -> None:
        xen.lib.xen_libs_close(self.libs)


def info_of(nr_pfns: int = NR_PFNS) -> DomainInfo:
    return DomainInfo(UUID, DOMID, "shop", nr_pfns, RAM, "xen", HostIdentity("b", 0, 0), {"xen": str(VERSION)})


class Attached:
    """An attached XenDomain, with access to its native function table."""

    def __init__(self, dom0: Dom0, run_dir: Path, **options: Any) -> None:
        self.dom0, self.run_dir = dom0, run_dir
        lock = engine_state.DomainLock(run_dir, DOMID)
        try:
            self.domain = XenDomain(
                options.pop("info", info_of()), dom0.libs, run_dir, lock, options.pop("allow", NOTHING), **options
            )
        except BaseException:
            lock.close()
            raise
        self.table: Any = xen.ffi.cast("struct ck_hypervisor *", self.domain.table)

    def suspend(self, timeout_ns: int = 10**10) -> int:
        return int(self.table.suspend(self.table.domain, timeout_ns))

    def resume(self) -> int:
        return int(self.table.resume(self.table.domain))

    def close(self) -> None:
        self.domain.close()

    @property
    def supervisor(self) -> Any:
        return self.domain._supervisor

    @property
    def state(self) -> engine_state.SavedEngineState | None:
        return engine_state.load(self.run_dir, DOMID)
