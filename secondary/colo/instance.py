"""A secondary VM with its disk overlay, shared by the rollback thread and the replica thread."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.hypervisor.base import DomainInfo, ReplicaView, SecondaryVm
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, CheckpointdError, HypervisorError

log = logging.getLogger(__name__)


class VmEndedError(HypervisorError):
    """The secondary VM can no longer be promoted."""


def log_bug(uuid: str) -> None:
    """Log the exception that is being handled as a bug in COLO mode, with its traceback."""
    log.exception("%s: Unexpected error in COLO mode. Replication continues. %s", uuid, BUG_HINT)


class VmInstance:
    """Wraps one secondary VM, runs its blocking calls one at a time, and enforces the order of its promotion: stop the
    VM, merge its disk overlay, promote.

    The methods raise only CheckpointdError, because a bug in a secondary VM must not end the daemon.
    """

    def __init__(self, uuid: str, vm: SecondaryVm, overlay: DiskOverlay | None, replica: ReplicaView) -> None:
        """Take ownership of `vm` and `overlay`. The caller has to close this instance before `replica`."""
        self.vm = vm  # the main thread uses its non-blocking methods
        self.overlay = overlay  # None: the guest has no disks
        self._uuid = uuid
        self._replica = replica
        self._lock = threading.Lock()
        self._drained = False  # for the promotion: the overlay is final, and may be on the volumes
        self._merged = False
        self._closed = False

    def rollback(self) -> int:
        """Reset the VM to the last committed epoch, and return that epoch."""
        with self._exclusive():
            failpoints.point("secondary.before-rollback")
            base = self.vm.rollback(self._replica)
            failpoints.point("secondary.after-rollback")
            return base

    def pause(self) -> None:
        with self._exclusive():
            if not self._drained:
                self.vm.pause()

    def merge(self, merge_overlay: Callable[[DiskOverlay], None]) -> None:
        """Stop the VM and pass its overlay to `merge_overlay`, unless that has succeeded before. Raises VmEndedError
        if the VM has ended before it was stopped.
        """
        with self._exclusive():
            if not self._drained:
                with self._detecting_end():
                    self.vm.drain()
                self._drained = True
            if not self._merged:
                failpoints.point("secondary.before-merge")
                if self.overlay is not None:
                    merge_overlay(self.overlay)
                self._merged = True
                failpoints.point("secondary.after-merge")

    def promote(self, info: DomainInfo) -> DomainInfo:
        """Continue this secondary VM as the real guest, and return its new description. Call merge() first. May be
        retried after any error but VmEndedError.
        """
        with self._exclusive(), self._detecting_end():
            assert self._merged, "the VM's writes are not on the volumes"
            return self.vm.promote(info)

    def interrupt(self) -> None:
        """Interrupt a rollback of the VM, so that it fails soon. Never blocks."""
        if not self._closed:
            self.vm.interrupt()

    def close(self) -> None:
        """Destroy the VM unless it was promoted, and close its disk overlay. Interrupts a rollback. Idempotent. Never
        raises.
        """
        self.interrupt()
        with self._lock:
            if self._closed:
                return
            self._closed = True
            for resource in (self.vm, self.overlay):
                try:
                    if resource is not None:
                        resource.close()
                except Exception:  # noqa: BLE001 - logged
                    log_bug(self._uuid)
            self.overlay = None  # frees its memory, unless GuestDisks retains it

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        with self._lock:
            if self._closed:
                raise VmEndedError("it has been destroyed")
            try:
                yield
            except CheckpointdError:
                raise
            except OSError as error:
                raise HypervisorError(str(error)) from error
            except Exception as error:
                log_bug(self._uuid)
                raise HypervisorError(repr(error)) from error

    @contextmanager
    def _detecting_end(self) -> Iterator[None]:
        try:
            yield
        except (CheckpointdError, OSError) as error:
            if reason := self.vm.ended():
                raise VmEndedError(reason) from error
            raise
