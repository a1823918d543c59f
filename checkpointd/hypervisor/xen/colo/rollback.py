"""Rolls a running PVH domain back to a replica's last checkpoint, in place (docs/design/rollback.md).

The rollback needs no cooperation from the guest. The guest continues from the checkpoint's suspend as after a
migration, and reconnects its devices.
"""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

from checkpointd.hypervisor.base import EndReason, ReplicaView
from checkpointd.hypervisor.xen.colo.backends import Backends
from checkpointd.hypervisor.xen.colo.interruptible_wait import Waiter
from checkpointd.hypervisor.xen.colo.memory import DomainMemory
from checkpointd.hypervisor.xen.colo.store_ring import StoreConnection
from checkpointd.hypervisor.xen.core.context import CheckpointContext
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, end_reason, ffi, lib
from checkpointd.hypervisor.xen.shell.loader import STORE_PFN, ContextLoader
from checkpointd.native import Bitmap
from checkpointd.util.errors import BUG_HINT, HypervisorError, StateError

TIMEOUT = 30.0  # s for each wait; the longest is for disk requests in flight, and this is Linux's timeout for those
# s for which a guest runs again, at each attempt, if it was paused within a xenstore request. It needs only
# microseconds of CPU.
GRACE = (0.001, 0.004, 0.016, 0.064, 0.256)
STORE_EVTCHN, CONSOLE_EVTCHN = 2, 18  # HVM parameters, public/hvm/params.h


class DomainRollback:
    """Fills a shell domain from a replica, and rolls it back to later checkpoints.

    The shell is a PVH domain that libxl has created paused, with stub_kernel(), the guest's devices and vCPUs, and no
    populate-on-demand. interrupt() and ended() are thread-safe; pause() and unpause() are too, but must not run during
    rollback(). All methods except interrupt() and close() raise HypervisorError.
    """

    def __init__(self, libs: Any, domid: int, static_records: bytes, *, timeout: float = TIMEOUT) -> None:
        """Prepare the shell `domid` for rollbacks, and load the guest's CPU policy from `static_records` into it.
        `libs`: from open_libs(). `timeout`: the most seconds for each step of a rollback that waits.
        """
        self._libs = libs
        self._domid = domid
        self._waiter = Waiter(domid, timeout)
        self._pause_lock = threading.Lock()
        self._paused = True  # the shell is created paused, and this object undoes that pause
        self._has_run = False
        self._replica: ReplicaView | None = None  # the replica whose `changed` bitmap this object has installed
        self._loader = ContextLoader(libs, domid)
        self._loader.set_cpu_policy(static_records)
        rings = self._loader.rings
        self._memory = DomainMemory(libs, domid, rings.values(), self._waiter)
        with ExitStack() as undo:
            self._store = undo.enter_context(closing(Xenstore(libs)))
            self._connection = StoreConnection(libs, self._store, domid, rings[STORE_PFN], self._waiter)
            self._backends = Backends(libs, self._store, domid, self._waiter)
            undo.pop_all()

    def rollback(self, replica: ReplicaView, disks_quiet: Callable[[], None]) -> int:
        """Reset the domain to the replica's last committed epoch, unpause it, and return that epoch.

        `disks_quiet` is called once, when the domain is paused and its backends have no I/O in flight. Commits may
        continue meanwhile. Raises StateError if the replica has no complete epoch. After any error the domain is paused
        and must be destroyed.
        """
        self._waiter.check()
        if self._has_run:
            self._stop()
            self._disconnect()
        disks_quiet()
        self._backends.begin_connect()
        epoch, context = self._restore_memory(replica)
        self._loader.load(context)
        self._loader.follow_balloon(self._store)
        self._memory.forbid_allocations()
        self._backends.wait_ready()
        self._waiter.check()
        self._has_run = True
        self.unpause()
        return epoch

    def pause(self) -> None:
        """Pause the domain. Idempotent."""
        with self._pause_lock:
            if not self._paused:
                self._check(lib.xen_pause(self._libs, self._domid), "pause the vCPUs")
                self._paused = True

    def unpause(self) -> None:
        """Undo pause(). Idempotent."""
        with self._pause_lock:
            if self._paused:
                self._check(lib.xen_unpause(self._libs, self._domid), "unpause the vCPUs")
                self._paused = False

    def interrupt(self) -> None:
        """Make the current rollback() and all later ones fail soon."""
        self._waiter.interrupt()

    def ended(self) -> EndReason | None:
        """Return why the domain has terminated, or None if it has not. After a shutdown, rollback() still works."""
        info = ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, self._domid, info)
        if rc == -errno.ESRCH:
            return EndReason.DESTROYED
        self._check(rc, "query the state")
        return end_reason(info.flags)

    def close(self) -> None:
        """Stop tracking the replica's changes, and disconnect from xenstored. The domain is unchanged. Idempotent."""
        if self._replica is not None:
            with self._replica.lock:
                self._replica.changed = None
            self._replica = None
        self._store.close()

    # ------------------------------------------------------------ the old state

    def _stop(self) -> None:
        """Pause the domain, if possible between two of its xenstore requests. If the pause interrupts a request, let
        the domain run briefly and try again. That is harmless, because the rollback discards its output.
        """
        self.pause()
        for seconds in GRACE:
            if self._connection.can_reset():
                return
            self.unpause()
            time.sleep(seconds)
            self.pause()

    def _disconnect(self) -> None:
        """Reset the domain's event channels, vCPUs and xenstore connection, and close its backends."""
        self._memory.before_soft_reset()
        self._check(lib.xen_soft_reset(self._libs, self._store.handle, self._domid), "reset the event channels")
        self._loader.reset_vcpus()  # no event channel is left to wake those that were idle
        store_port, console_port = (
            self._check(lib.xen_new_port(self._libs, self._domid, param), "allocate an event channel")
            for param in (STORE_EVTCHN, CONSOLE_EVTCHN)
        )
        self._connection.reset(store_port)  # before the devices, so that no late request changes their states
        # xenconsoled binds the port again at this write, also if its number is the same.
        self._store.write(f"/local/domain/{self._domid}/console/port", str(console_port))
        self._backends.disconnect()

    # ------------------------------------------------------------ the checkpoint

    def _restore_memory(self, replica: ReplicaView) -> tuple[int, CheckpointContext]:
        """Copy the replica's pages into the domain, and return the copied epoch's number and CPU state. The copy runs
        without the replica's lock, so it is repeated until no commit has intervened.
        """
        found: list[tuple[int, CheckpointContext]] = []

        def attempt() -> bool:
            with replica.lock:
                epoch, records = replica.epoch, replica.context
                if epoch is None or not replica.is_complete:
                    raise StateError(
                        f"Domain {self._domid} cannot be rolled back: the replica has no complete checkpoint. Wait "
                        "for the resync."
                    )
                populated = Bitmap.from_bytes(replica.nr_pfns, bytes(replica.populated))
                # Without this object's tracking, any page may have changed.
                changed = replica.changed if self._replica is replica and replica.changed is not None else populated
                self._replica, replica.changed = replica, Bitmap(replica.nr_pfns)
            context = CheckpointContext.parse(records)
            self._require_same_rings(context)
            self._memory.restore(replica.address, populated, changed)
            differing = self._memory.audit(replica.address)
            with replica.lock:
                if replica.epoch != epoch or replica.changed or not replica.is_complete:
                    return False
            if differing:
                raise HypervisorError(
                    f"After its rollback, page {differing[0]:#x} of domain {self._domid} differs from the checkpoint. "
                    f"The domain stays paused. Check that no other program has used its dirty log. {BUG_HINT}"
                )
            found.append((epoch, context))
            return True

        if not attempt():  # the first copy of a large guest may take longer than any wait
            self._waiter.until(attempt, "its memory did not catch up with the checkpoints")
        return found[0]

    def _require_same_rings(self, context: CheckpointContext) -> None:
        if not self._loader.has_rings_of(context):
            raise HypervisorError(
                f"The guest has its xenstore or console ring at another address than domain {self._domid}, so it "
                "cannot run as a secondary VM. Protect it with --mode remus."
            )

    def _check(self, rc: int, action: str) -> int:
        return check(rc, f"Cannot {action} of domain {self._domid}")
