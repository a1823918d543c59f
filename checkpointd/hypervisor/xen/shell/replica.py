"""The shell that holds the replica of a PVH guest. Implements PausedDomain; see docs/design/xen.md.

The domain NAME--replica-shell has the guest's devices, so a failover starts neither libxl nor a hotplug script. It
needs no isolation, because it cannot run: no vCPU is online before finish(). Its vifs have no carrier, and the backends
of its replicated disks have no device until the promotion (promotion.py).
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Collection
from contextlib import closing

from checkpointd.devices.net import tc
from checkpointd.devices.net.rtnetlink import Netlink
from checkpointd.hypervisor.xen.core.context import CheckpointContext
from checkpointd.hypervisor.xen.core.lib import Xenstore
from checkpointd.hypervisor.xen.core.migration_detect import REPLICA_SHELL
from checkpointd.hypervisor.xen.devices.attached import devices_of, interfaces
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.shell.creation import create_shell
from checkpointd.hypervisor.xen.shell.loader import ContextLoader
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_name
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity


class ReplicaShell:
    """The paused shell that holds a PVH guest's replica, until it is promoted or destroyed. Implements PausedDomain."""

    def __init__(self, host: ShellHost, uuid: str) -> None:
        self.domid: int | None = None
        self.rings: Collection[int] = ()
        self._host = host
        self._uuid = uuid
        self._interrupted = threading.Event()
        self._may_exist = False  # libxl was started, and abort() has not succeeded
        self._nodes: dict[str, str | None] = {}  # as create() has left them in xenstore: the name, the backends' states
        self._bridges: dict[str, int | None] = {}  # _bridge_of() each vif after its hotplug script

    def create(self, config: str, static_records: bytes, started: Callable[[HostIdentity | None], None]) -> None:
        libs, name = self._host.libs, json.loads(config)["c_info"]["name"] + REPLICA_SHELL
        self._may_exist = True
        domid = self.domid = create_shell(libs, with_name(config, name), started, self._interrupted)
        loader = ContextLoader(libs, domid)
        loader.set_cpu_policy(static_records)
        self.rings = tuple(loader.rings.values())
        with closing(Xenstore(libs)) as store:
            devices = devices_of(store, domid)
            nodes = [f"/local/domain/{domid}/name", *(f"{each.backend}/state" for each in devices if each.backend)]
            self._nodes = {node: store.read(node) for node in nodes}
        self._bridges = {vif: _bridge_of(vif) for vif in interfaces(devices)}

    def check(self) -> None:
        """Raise HypervisorError if the shell's name, a disk backend or a vif's bridge has changed since create(). A
        restart of dom0's network, for example, removes the vifs from their bridges.
        """
        with closing(Xenstore(self._host.libs)) as store:
            for node, value in self._nodes.items():
                if store.read(node) != value:
                    raise HypervisorError(f"Domain {self.domid} was destroyed or renamed, or has lost a disk ({node}).")
        for vif, bridge in self._bridges.items():
            if _bridge_of(vif) != bridge:
                raise HypervisorError(f"Interface {vif} is down, or is no longer on its bridge.")

    def finish(self, context: bytes, devices: bytes) -> None:
        """Load the checkpoint's clock and registers (`context`), attach the disks, and give the shell the guest's name.
        It stays paused. A PVH guest has no device model, so `devices` is empty.
        """
        assert self.domid is not None, "create() was called"
        self.check()
        loader, checkpoint = ContextLoader(self._host.libs, self.domid), CheckpointContext.parse(context)
        if not loader.has_rings_of(checkpoint):
            raise HypervisorError(
                f"The guest has its xenstore or console ring at another address than domain {self.domid}."
            )
        with closing(Xenstore(self._host.libs)) as store:
            # The guest would obey a request that was meant for the shell, such as that of `xl shutdown --all`.
            for request in ("shutdown", "sysrq"):
                store.write(f"/local/domain/{self.domid}/control/{request}", "")
        loader.load(checkpoint)
        self._host.mark_loaded(self.domid)
        failpoints.point("xl.shell-loaded")
        self._host.convert(self._uuid, self.domid)

    def interrupt(self) -> None:
        """Make a current or later create() fail soon. This does not affect finish(), which waits for no process."""
        self._interrupted.set()

    def abandon(self) -> None:
        """Leave the shell for the next secondary process. That needs no action, because it outlasts this process."""

    def abort(self) -> None:
        if not self._may_exist:
            return
        for found in self._host.domains.all_of(self._uuid):
            # A libxl that was killed has reported no domid, and may not have named its domain.
            unreported = self.domid is None and (found.is_shell or (found.paused and not found.name))
            if unreported or found.domid == self.domid:
                self._host.domains.destroy(found.domid, XlTimeouts().destroy)
        self._may_exist, self.domid = False, None


def _bridge_of(vif: str) -> int | None:
    """Return the index of the vif's bridge or Open vSwitch datapath, or else 0. None: the vif is down or gone."""
    try:
        with Netlink() as netlink:
            index = tc.index_of(vif)
            return netlink.master(index) if index and netlink.is_up(index) else None
    except OSError as error:
        raise HypervisorError(f"Cannot query interface {vif}: {error.strerror}.") from error
