"""Creates, starts and removes the isolated copy of a Xen guest for a drill. Implements hypervisor/drill.py.

The copy is built and started as the replica's own domain is in a failover (restore/paused_domain.py). It has another
configuration (config.py) and the UUID of a temporary domain, for which the hotplug script attaches only overlays.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from uuid import UUID

from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.devices.net.isolated_network import IsolatedNetwork
from checkpointd.hypervisor.base import AllowLists
from checkpointd.hypervisor.drill import CopySpec, EpochState, ProbeAccess
from checkpointd.hypervisor.xen.core import temporary
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING
from checkpointd.hypervisor.xen.drill import removal
from checkpointd.hypervisor.xen.drill.config import SUFFIX, copy_config, require_isolable, with_overlay_paths
from checkpointd.hypervisor.xen.drill.evidence import Evidence
from checkpointd.hypervisor.xen.drill.state import CopyState
from checkpointd.hypervisor.xen.restore.memory import MappedMemory
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl, PausedDomain
from checkpointd.hypervisor.xen.shell.creation import run_libxl
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_memory_for, with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.util import failpoints
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.fs import make_private_directory

log = logging.getLogger(__name__)

SAMPLE_INTERVAL: Final = 0.2  # s; so the evidence covers about a second, in which a damaged kernel usually crashes


@dataclass(frozen=True, slots=True)
class XenDrills:
    """Creates the copies of Xen guests for drills, and removes those of interrupted drills. Implements DrillBackend."""

    domains: DomainControl
    directory: Path  # RUN_DIR/xen/drills; each copy has a subdirectory, whose name is its UUID
    allowed: AllowLists
    # Returns the kind of domain that a failover uses, for the guest and the copy's directory.
    new_domain: Callable[[DomainInfo, Path], PausedDomain]
    state_of: Callable[[int], CopyState]  # by domid

    def copy(self, spec: CopySpec) -> XenCopy:
        require_isolable(spec.info.restore_config)
        return XenCopy(self, spec)

    def remove_orphans(self) -> None:
        for directory in self.directory.glob("*"):
            try:
                if temporary.is_drill_copy(directory.name) and temporary.is_orphan(UUID(directory.name).bytes):
                    log.info("Removing the copy %s of an interrupted drill.", directory.name)
                    removal.remove(self.domains, directory)
            except (CheckpointdError, OSError, ValueError) as error:
                log.error(
                    "Cannot remove the copy %s of an interrupted drill. It stays isolated, and the next drill retries. "
                    "%s",
                    directory.name,
                    error,
                )


class XenCopy:
    """The isolated domain NAME--drill, which resumes or boots a copy of a guest's replica. Implements DrillCopy."""

    _network: IsolatedNetwork  # create() sets this and the next two
    _config: str
    _memory: MappedMemory  # unless the copy boots
    _domid: int  # set with the domain
    _state: CopyState  # set when it runs

    def __init__(self, host: XenDrills, spec: CopySpec) -> None:
        self.uuid = str(UUID(bytes=temporary.new_handle(temporary.Kind.DRILL)))
        self._host, self._spec = host, spec
        self._name = spec.info.name.removesuffix(INCOMING) + SUFFIX
        self._directory = host.directory / self.uuid
        self._domain = host.new_domain(spec.info, self._directory)
        self._record_builder = partial(IncomingFiles(self._directory).write, self.uuid)
        self._interrupted = threading.Event()
        self._mappings = ExitStack()
        self._isolation = ExitStack()  # the network and the watchdog; closed only when the domain is gone

    def create(self) -> None:
        host, info = self._host, self._spec.info
        require_allowed(with_name(info.restore_config, info.name), host.allowed, info.disks)
        host.remove_orphans()  # one of them may have this name
        self._check_interrupt()
        self._network = self._isolation.enter_context(IsolatedNetwork())
        self._isolation.enter_context(closing(removal.Watchdog(self._directory, self._network.fd)))
        make_private_directory(self._directory)
        config = info.restore_config if self._spec.boots else with_memory_for(info.restore_config, info.ram_pages)
        self._config = copy_config(config, self._name, self.uuid, _unused_port())
        if self._spec.boots:
            return
        self._domain.create(self._config, self._spec.static_records, self._record_builder)
        assert self._domain.domid is not None, "it was created"
        self._domid = self._domain.domid
        self._memory = self._mappings.enter_context(closing(MappedMemory(host.domains, info.nr_pfns)))
        self._memory.attach(self._domid, self._domain.rings)
        log.info("%s: Created domain %d (%s) for the drill.", info.uuid, self._domid, self._name)

    def write(self, pfns: Sequence[int], data: bytes) -> None:
        self._check_interrupt()
        self._memory.write(pfns, data)

    def start(self, state: EpochState) -> None:
        domains, domid = self._host.domains, self._domid
        self._check_interrupt()
        if not any(found.paused for found in domains.all_of(self.uuid)):
            raise HypervisorError(f"Another program has unpaused or destroyed domain {domid}. Repeat the drill.")
        self._memory.trim(state.populated)
        self._mappings.close()
        if self._spec.overlay is not None:  # only now, because udev reads a new device
            OverlayDevices(self.uuid).attach_all(self._spec.overlay, self._spec.info.disks)
        failpoints.point("xl.drill-disks-attached")
        self._domain.finish(state.context, state.devices)
        failpoints.point("xl.drill-finished")
        domains.set_memory(domid, state.populated.count())
        self._run()

    def boot(self) -> None:
        assert self._spec.overlay is not None, "a mirrored guest has disks"
        OverlayDevices(self.uuid).attach_all(self._spec.overlay, self._spec.info.disks)
        config = with_overlay_paths(self._config, self.uuid)
        self._domid = run_libxl(config, self._record_builder, self._interrupted, "--paused")
        self._run()

    def _run(self) -> None:
        """Isolate the interfaces of the complete, paused domain, and unpause it."""
        domains, domid = self._host.domains, self._domid
        self._state = self._host.state_of(domid)
        self._network.take(self._state.interfaces())
        self._state.complete_hotplug()
        self._check_interrupt()
        domains.resume_device_model(domid)
        domains.unpause(domid)

    def verify(self, timeout: float) -> str:
        boots, overlay = self._spec.boots, self._spec.overlay
        evidence, deadline, verb = Evidence(boots=boots), time.monotonic() + timeout, "booted" if boots else "resumed"
        hint = f"See `xl dmesg`, and the logs of {self._name} in /var/log/xen."
        while (reason := self.ended()) is None:
            late = time.monotonic() >= deadline  # before the sample, so that a stalled thread takes one more
            if evidence.add(self._state.sample(), has_written=bool(overlay and overlay.fill)):
                return evidence.summary
            if late:
                raise HypervisorError(f"The copy has not {verb} within {timeout:g} s: {evidence.summary}. {hint}")
            self._check_interrupt(SAMPLE_INTERVAL)
        raise HypervisorError(f"The copy has not {verb}: {reason}. {hint}")

    def probe_access(self, address: str) -> ProbeAccess:
        self._network.add_client(address)
        return ProbeAccess(self._network.path, {"CHECKPOINTD_DRILL_DOMID": str(self._domid)})

    def ended(self) -> str | None:
        try:
            return self._state.ended()
        except HypervisorError as error:
            return f"its state is unknown: {error}"

    def interrupt(self) -> None:
        self._interrupted.set()
        self._domain.interrupt()

    def close(self) -> None:
        self._mappings.close()  # Xen frees no frame that is mapped
        with suppress(CheckpointdError, OSError):  # the removal retries, after it has failed the disks' requests
            self._domain.abort()
        failpoints.point("xl.drill-destroyed")
        removal.remove(self._host.domains, self._directory)
        self._isolation.close()

    def _check_interrupt(self, wait: float = 0.0) -> None:
        if self._interrupted.wait(wait):
            raise HypervisorError("The drill was interrupted. Its copy is removed automatically.")


def _unused_port() -> int:
    with socket.socket() as trial:
        trial.bind(("127.0.0.1", 0))
        return int(trial.getsockname()[1])
