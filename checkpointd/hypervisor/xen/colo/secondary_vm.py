"""The secondary VM of a Xen PVH guest. Implements SecondaryVm (hypervisor/base.py); see docs/design/xen.md.

The domain NAME--secondary-vm is a shell (shell/creation.py). It differs from a guest in only three ways, which a
promotion removes (shell/promotion.py): its name, the tc filters that isolate its vifs, and the table of its disks,
which are on the overlay. All three are in place before it first runs, and none of them ends with this process.
"""

from __future__ import annotations

import contextlib
import logging
import select
import threading
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.devices.net.isolated_port import IsolatedPort
from checkpointd.devices.net.packets import Packet, parse_ethernet
from checkpointd.devices.net.topology import LinkEvents
from checkpointd.hypervisor.base import AllowLists, DomainInfo, ReplicaView
from checkpointd.hypervisor.xen.colo.rollback import DomainRollback
from checkpointd.hypervisor.xen.core.lib import Xenstore
from checkpointd.hypervisor.xen.core.migration_detect import SECONDARY_VM
from checkpointd.hypervisor.xen.devices.attached import devices_of
from checkpointd.hypervisor.xen.devices.vifs import is_connected
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.shell.creation import create_shell
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_memory_for, with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.hypervisor.xen.toolstack.shell import colo_problem
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, HypervisorError, UnsupportedGuestError

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay

log = logging.getLogger(__name__)

BATCH: Final = 64  # frames of one NIC in one receive(), so that the main thread also does its other work


class XenSecondaryVm:
    """The domain in which the secondary runs a PVH guest in COLO mode, until it is promoted or destroyed."""

    def __init__(
        self,
        host: ShellHost,
        info: DomainInfo,
        static_records: bytes,
        overlay: DiskOverlay | None,
        allowed: AllowLists,
        move_replica: Callable[[Callable[[], bool]], None],
    ) -> None:
        """Store the arguments; the first rollback() creates the domain. Before that it calls `move_replica`, which
        moves the replica's pages to dom0. `allowed`: the settings and paths that the guest may use. Raises OSError.
        """
        self.closed = False  # set when close() has finished, after which the guest may have another domain
        self._host = host
        self._info = info
        self._static = static_records
        self._overlay = overlay
        self._allowed = allowed
        self._move_replica = move_replica
        self._reservation = host.reservation(info.uuid)
        self._disks = OverlayDevices(info.uuid)
        self._domid = 0  # 0: there is no domain yet
        self._domain: DomainRollback | None = None
        self._store: Xenstore | None = None  # watches for the end of domains
        self._links: LinkEvents | None = None
        self._vifs: list[str] = []  # their names in dom0
        self._connecting: list[str] = []  # those that have not connected since the last rollback
        self._tampered: str | None = None  # how another program has changed the isolation of a vif
        self._ports: dict[int, IsolatedPort] = {}  # by the guest's number of the NIC
        self._sealed = self._finished = False  # what promote() has stored in the failover log
        self._resources = contextlib.ExitStack()
        self._interrupted = threading.Event()
        self._events = self._resources.enter_context(select.epoll())

    # ------------------------------------------------------------ calls that may block

    def rollback(self, replica: ReplicaView) -> int:
        if self._domain is None:
            self._create(replica)
        self.pause()
        self._disks.resume()  # after drain(), the backends could not close
        assert self._domain is not None, "_create() has set it"
        return self._domain.rollback(replica, self._discard_io)

    def _discard_io(self) -> None:
        """Discard the VM's disk overlay and the packets that it has sent. Its device backends must be closed."""
        if self._overlay is not None:
            self._overlay.drop()
        for port in self._ports.values():
            port.discard()
        self._connecting = self._vifs

    def pause(self) -> None:
        if self._domain is None:
            raise HypervisorError("The secondary VM has not been created.")
        self._domain.pause()
        if self._overlay is not None:
            self._overlay.unblock()  # the writes that are left in the VM's rings must complete

    def drain(self) -> None:
        """Pause the VM, and suspend its disk devices once their I/O has reached the overlay. xen-blkback may still take
        a request from its ring. Such a request waits in the suspended device, and goes to the volume at the promotion.
        """
        self.pause()
        if reason := self.ended():
            raise HypervisorError(f"The secondary VM cannot be promoted: {reason}.")
        try:
            self._disks.suspend()
        except OSError as error:
            raise HypervisorError(
                f"Cannot suspend the disks of the secondary VM: {error}. Check `dmsetup info` and the kernel log."
            ) from error

    def promote(self, info: DomainInfo) -> DomainInfo:
        """Make this VM the guest, after drain(): connect it to the volumes and the network, and unpause it. Stores its
        progress in the failover record, so that a later process can finish. Returns `info` with the VM's domid.
        """
        assert self._domain is not None, "drain() was called"
        host, uuid = self._host, info.uuid
        if not self._sealed:
            host.failover_log.seal(uuid, self._domid)
            self._sealed = True
            failpoints.point("xl.sealed")
        for port in self._ports.values():
            port.close()  # an open port would restore the isolation
        host.convert(uuid, self._domid)
        failpoints.point("xl.finished")
        host.failover_log.finish(uuid)
        self._finished = True
        failpoints.point("xl.before-unpause")
        host.incoming_files.remove(uuid)
        failpoints.point("xl.incoming-removed")
        garp.announce(host.domains, self._domid)
        self._domain.unpause()
        failpoints.point("xl.after-unpause")
        host.start_monitor(uuid, self._domid)
        return replace(info, domid=self._domid)

    def close(self) -> None:
        if self.closed:
            return
        try:
            self._resources.close()  # the vifs stay isolated
            if self._overlay is not None:
                self._overlay.unblock()  # the kernel cannot disconnect while it waits to send a request
            if self._reservation.made and not self._is_guest():
                self._host.destroy(self._info.uuid)
        except (CheckpointdError, OSError) as error:
            log.error(
                "%s: Cannot destroy the secondary VM. It stays isolated, and this is retried before the guest gets "
                "another domain. %s",
                self._info.uuid,
                error,
            )
        finally:
            self.closed = True

    def _is_guest(self) -> bool:
        """Return whether promote() has recorded this domain as the guest, so that close() must not destroy it. It is
        then the only copy, and the next process can finish the promotion. False if it has ended before it was complete.
        """
        return self._finished or (self._sealed and not self.ended())

    # ------------------------------------------------------------ creation

    def _create(self, replica: ReplicaView) -> None:
        """Create the paused shell, with its disks on the overlay and its vifs isolated."""
        info, reservation = self._info, self._reservation
        with replica.lock:
            config = with_memory_for(str(info.config["xl"]), replica.populated.count())
        require_allowed(with_name(config, info.name), self._allowed, info.disks)
        if problem := colo_problem(config):
            raise UnsupportedGuestError(str(problem))
        self._move_replica(self._interrupted.is_set)
        reservation.acquire()
        self._disks.remove()  # of an earlier VM
        if self._overlay is not None:
            self._disks.attach_all(self._overlay, info.disks)
        config = with_name(config, reservation.name(info.name) + SECONDARY_VM)
        self._domid = create_shell(self._host.libs, config, reservation.started, self._interrupted)
        reservation.started(None, self._domid)
        store = self._store = self._resources.enter_context(contextlib.closing(Xenstore(self._host.libs)))
        store.watch("@releaseDomain", "secondary-vm")
        self._events.register(store.fileno(), select.EPOLLIN)
        links = self._links = self._resources.enter_context(contextlib.closing(LinkEvents()))
        self._events.register(links.fileno(), select.EPOLLIN)
        for vif in devices_of(store, self._domid):
            if vif.interface:
                port = self._resources.enter_context(contextlib.closing(IsolatedPort(vif.interface)))
                self._ports[int(vif.ident)] = port
                self._vifs.append(vif.interface)
                self._events.register(port.fileno(), select.EPOLLIN)
        self._domain = DomainRollback(self._host.libs, self._domid, self._static)
        self._resources.callback(self._domain.close)
        if self._interrupted.is_set():
            self._domain.interrupt()
        log.info("%s: Created domain %d for the secondary VM.", info.uuid, self._domid)

    # ------------------------------------------------------------ for the main thread

    def interrupt(self) -> None:
        self._interrupted.set()
        if (domain := self._domain) is not None:
            domain.interrupt()

    def fileno(self) -> int:
        return self._events.fileno()

    @property
    def ready(self) -> bool:
        self._connecting = [vif for vif in self._connecting if not is_connected(vif)]
        return not self._connecting

    def receive(self) -> list[tuple[int, bytes]]:
        if self._store is not None:
            self._store.fired()
        # Only this VM's interfaces are checked. Otherwise another guest could delay it by reconnecting a vif often.
        indexes = [index for port in self._ports.values() for index in port.indexes]
        if self._links is not None and self._links.clear(indexes):
            for port in self._ports.values():
                self._tampered = port.check() or self._tampered
        return [
            (number, frame) for number, port in self._ports.items() for frame in islice(iter(port.receive, None), BATCH)
        ]

    def send(self, interface: int, data: bytes) -> bool:
        port = self._ports.get(interface)
        return port is None or port.send(data)

    def parse(self, data: bytes) -> Packet:
        return parse_ethernet(data)

    def ended(self) -> str | None:
        reason = None
        with contextlib.suppress(HypervisorError):  # a failed query must not destroy the copy to promote
            reason = self._domain.ended() if self._domain else None
        return self._tampered if reason is None else f"its domain has ended ({reason})"
