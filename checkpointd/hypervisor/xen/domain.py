"""Attaches an engine to one Xen guest. Implements the Domain of hypervisor/base.py."""

from __future__ import annotations

import errno
import json
import logging
import os
import select
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from checkpointd.daemon.status import LightEpochStatus
from checkpointd.devices.block.capture.mirror import MirroredDisks
from checkpointd.devices.net.base import NullOutput, OutputBuffer
from checkpointd.hypervisor.base import DomainInfo, EndReason, SavedConfig, SuspendState, UnsafeOptions
from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.hypervisor.xen.core.corrections import correct_acpi_ports
from checkpointd.hypervisor.xen.core.lib import EMULATORS, Xenstore, check, end_reason, ffi, lib
from checkpointd.hypervisor.xen.devices import device_model, virtio_config
from checkpointd.hypervisor.xen.devices.attached import (
    Device,
    device_changes,
    devices_of,
    grant_problems,
    require_supported,
    unbufferable,
)
from checkpointd.hypervisor.xen.devices.light_epochs import LightEpochs
from checkpointd.hypervisor.xen.devices.vifs import GuestNetwork, obstacles_for
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.recovery.supervisor_handle import SupervisorHandle
from checkpointd.hypervisor.xen.toolstack.adjust_config import page_limit, with_memory_for
from checkpointd.hypervisor.xen.toolstack.eligibility import MODE_DISKS, SMALLER_P2M, ahci_problem
from checkpointd.util.errors import BUG_HINT, HypervisorError, UnsupportedGuestError
from checkpointd.util.fitness import OK, Evidence
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify, is_exiting, start_time

log = logging.getLogger(__name__)

_SUSPEND_STATES: Final = {
    lib.XEN_SUSPEND_NONE: SuspendState.RUNNING,
    lib.XEN_SUSPEND_PENDING: SuspendState.PENDING,
    lib.XEN_SUSPEND_COMPLETE: SuspendState.SUSPENDED,
}
STATIC_RECORDS_MAX: Final = 1 << 20  # bytes; both CPU policies take about 2 KiB, and Xen's tools accept less than this
QMP_REPLY_MAX: Final = 1 << 13  # bytes; for the reply to query-migrate
PAUSED_POLL: Final = 0.5  # s; poll interval for a paused domain, because no event signals an unpause
# Any guest can trigger device scans, by reconnecting a disk or toggling the carrier of a vif. The burst covers the
# events of a hotplug. A flood gets one scan per interval, and delays the repair of a filter by at most that interval.
SCAN_BURST: Final = 32
SCAN_INTERVAL: Final = 0.05  # s
OUTPUT_CHECK: Final = 1.0  # s; poll interval for the output path, because the kernel sends no event for a tcx program
_RESTART: Final = "Restart `checkpointd primary` for the guest."


class Throttle:
    """A token bucket: admits `burst` actions immediately, and then one every `interval` seconds."""

    def __init__(self, interval: float, burst: int) -> None:
        self._interval = interval
        self._credit = interval * (burst - 1)  # s
        self._refilled = float("-inf")  # when the bucket is full again

    def acquire(self, now: float) -> float:
        """Take a token and return 0, or return the seconds until one is available. `now`: s of a monotonic clock."""
        wait = self._refilled - self._credit - now
        if wait > 0:
            return wait
        self._refilled = max(self._refilled, now) + self._interval
        return 0.0


class XenDomain:
    """A Xen guest to which this process is attached as its engine.

    The engine's changes to the guest can be undone whenever it dies (invariant 5): the supervisor is running and the
    state file is written before any step that could stop the guest. Both remain until nothing is left to undo.

    Any thread may call the methods, one at a time. Only the epoch loop uses the C function table (`table`).
    """

    def __init__(
        self,
        info: DomainInfo,
        libs: Any,
        run_dir: Path,
        lock: engine_state.DomainLock,
        allow: UnsafeOptions,
        *,
        output_limit: int | None = None,
        late: float = 0.0,
        devices: tuple[Device, ...] | None = None,
        memory: bool = True,
        memory_problem: Problem | None = None,
    ) -> None:
        """Attach to the guest as its engine, and take ownership of `lock`. Raises HypervisorError after undoing all
        steps.

        `output_limit`: bytes of output to buffer; None: neither buffer output nor replicate disks. `late`: seconds
        during which the guest may still act on a dead engine's suspend request; this engine then resumes it. `devices`:
        the guest's devices when `info` was read; None: read them now. `memory`: as for Hypervisor.attach().
        `memory_problem`: one that the guest's configuration shows.
        """
        self.memory_problem = memory_problem
        self._info = info
        self._libs = libs
        self._run_dir = run_dir
        self._lock = lock
        self._allow = allow
        self._output_limit = output_limit
        self._network: GuestNetwork | None = None  # None: this engine does not buffer the guest's output
        self._untouched = NullOutput()
        self._disks: MirroredDisks | None = None  # None: no replicated disks, or the guest is only saved or sampled
        self._ended: EndReason | None = None  # the first reason found: a rebooting domain is soon destroyed
        self._ended_lock = threading.Lock()  # the monitor thread also calls ended()
        self._problem: Problem | None = None
        self._device_model_evidence = OK
        self._light: LightEpochs | None = None  # None: it is no virtio guest
        self._monitor_error: HypervisorError | None = None  # the error that terminated the monitor thread
        self._log_on = False
        self._closed = False
        self._late = late
        self._domain: Any = None  # struct xen_domain *, None once closed
        self._asked: engine_state.SuspendMarker | None = None
        self._asked_ns: Any = None  # the memory of _asked, which the C code writes
        self._state = engine_state.SavedEngineState(info.uuid, info.domid, identify())
        self._state_lock = threading.Lock()  # the supervisor handle's thread also writes the state
        self._supervisor = SupervisorHandle(
            info.domid,
            info.uuid,
            run_dir,
            lock,
            disks=output_limit is not None and bool(info.disks),
            on_start=self._record_supervisor,
        )
        self._store = Xenstore(libs)
        self._event = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)  # signals a change of ended() or `problem`
        self._stop = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)  # stops the monitor thread
        self._monitor = threading.Thread(target=self._run_monitor, name=f"domain-{info.domid}", daemon=True)
        try:
            config = json.loads(str(info.config.get("xl", "{}")))
            self._is_hvm = config.get("c_info", {}).get("type") == "hvm"
            self._light = LightEpochs() if virtio_config.is_virtio(config) and not memory_problem else None
            # The pid of its QEMU; 0: none. A PVH guest has one for some backends, and can be protected without it.
            pid = device_model.pid_of(self._store, info.domid)
            self._device_model = 0 if pid and is_exiting(pid) else pid
            self._devices = devices_of(self._store, info.domid) if devices is None else devices
            # Why vifs cannot be buffered; None: no buffering was requested.
            self._obstacles = None if output_limit is None else obstacles_for(info.domid, self._devices)
            if not memory and (problem := memory_problem or next(iter(grant_problems(self._devices)), None)):
                self.memory_problem = problem
            self.unsafe = self._require_supported(self._devices)
            self._attach(memory=memory)
        except BaseException:
            self.close()
            raise

    def _require_supported(self, devices: tuple[Device, ...]) -> list[Problem]:
        if self.memory_problem:  # there is no dirty log to bypass
            devices = tuple(replace(device, persistent_grants=False) for device in devices)
        return require_supported(devices, self._allow, self._obstacles)

    def _attach(self, *, memory: bool) -> None:
        domid = self._info.domid
        if problem := self._info.p2m_problem:
            raise UnsupportedGuestError(f"Cannot protect domain {domid} ({self._info.name}): {problem}. {SMALLER_P2M}")
        self._store.watch("@releaseDomain", "released")
        self._store.watch(f"/libxl/{domid}/device", "devices")
        # A disk's backend writes this node when it connects, after the guest has written its own. No node that the
        # guest can write is watched: each write would cost the engine a scan of all devices.
        for device in self._devices:
            if device.backend:
                self._store.watch(f"{device.backend}/feature-persistent", "devices")
        domain = ffi.new("struct xen_domain **")
        rc = lib.xen_domain_new(self._libs, domid, 0 if self.memory_problem else self._info.max_pfns, EMULATORS, domain)
        check(rc, f"Cannot attach to domain {domid}")
        self._domain = domain[0]
        now = int(lib.xen_domain_nr_pfns(self._domain))
        if now != self._info.nr_pfns and not self.memory_problem:
            raise HypervisorError(
                f"The memory map of domain {domid} changed from {self._info.nr_pfns} to {now} pages while attaching. "
                "The domain is still being created, or has just grown. Try again."
            )
        self.memory_problem = self.memory_problem or self._check_device_model()
        if (problem := self.memory_problem) and (memory or not self._info.disks):
            # A guest without PV drivers may only be booting, so a later attempt can succeed.
            error = HypervisorError if problem.code == "unsupported-settings" else UnsupportedGuestError
            hint = MODE_DISKS if memory else "--mode disks needs a replicated disk."
            raise error(f"Cannot protect domain {domid} ({self._info.name}). {problem} {hint}")
        if self._is_hvm:
            correct_acpi_ports(self._libs, domid)
        if self._light is not None:
            rc = lib.xen_light_enable(self._domain, self._device_model, self._light.stats)
            check(rc, f"Cannot attach to domain {domid}")
        self._write_state()
        self._asked = engine_state.SuspendMarker(self._run_dir, domid, self._late)
        self._asked_ns = ffi.from_buffer(self._asked.memory)
        lib.xen_domain_set_marker(self._domain, ffi.cast("uint64_t *", self._asked_ns))
        if self._late:  # the guest may have just suspended, and the first checkpoint is not due yet
            check(lib.xen_resume_own(self._domain), f"Cannot resume domain {domid}")
        self._supervisor.start()
        if memory:
            self._track_memory()
        if self._output_limit is not None:
            self._buffer_output(self._output_limit, unbufferable(self._devices, self._obstacles or {}))
            if self._info.disks:
                self._disks = MirroredDisks(self._info, self._run_dir, self._fail, self._supervisor.restart)
                lib.xen_domain_watch_writes(self._domain, ffi.cast("uint64_t *", self._disks.write_log.waiting_address))
        self._monitor.start()

    def _track_memory(self) -> None:
        """Start to monitor the guest's memory map, and to log QEMU's writes to its memory. Both slow the guest."""
        domid, server = self._info.domid, ffi.new("uint16_t *")
        if not self._status_of(self._attached()).suspended:  # otherwise the suspend has enabled it, and awaits replies
            check(lib.xen_emulator_start_log(self._domain), f"Cannot enable the log of the QEMU of domain {domid}")
        check(lib.xen_p2m_init(self._domain, False, server), f"Cannot create an ioreq server for domain {domid}")
        self._write_state(ioreq_server=int(server[0]))
        check(lib.xen_p2m_watch(self._domain), f"Cannot monitor the memory map of domain {domid}")

    def _check_device_model(self) -> Problem | None:
        """Return a problem if an HVM guest's device model has a device that cannot be saved (QEMU would crash trying),
        or if it uses an emulated AHCI disk (QEMU's writes to the command list bypass the dirty log).
        """
        domid = self._info.domid
        answer = ffi.new("char[]", QMP_REPLY_MAX)
        rc = lib.xen_emulator_query(self._domain, b"query-migrate", answer, QMP_REPLY_MAX)
        if not check(rc, f"Cannot query the device model of domain {domid} for migration blockers"):
            return None
        try:
            reasons = "; ".join(json.loads(ffi.string(answer))["return"].get("blocked-reasons", ()))
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            raise HypervisorError(f"The QEMU of domain {domid} sent an invalid reply. Restart the guest.") from None
        if reasons:
            message = f"The guest's device model cannot save the state of some devices ({reasons})."
            return Problem("devices-unsupported", message, "Recreate the guest without these devices.")
        build = json.loads(str(self._info.config["xl"])).get("b_info", {})
        uses_disk = check(lib.xen_can_self_suspend(self._libs, domid), f"Cannot query domain {domid}") == 0
        return ahci_problem(build) if uses_disk else None

    def _buffer_output(self, limit: int, unbuffered: list[Device]) -> None:
        """Buffer up to `limit` bytes of output on the guest's vifs, except those in `unbuffered`."""
        if self._allow.output and not unbuffered:
            log.info("--unsafe-output is not needed: all output of domain %d can be buffered.", self._info.domid)
        self._network = GuestNetwork(self._info, self._run_dir, limit, self._devices, unbuffered)

    def _record_supervisor(self, pid: int) -> None:
        self._write_state(supervisor_pid=pid, supervisor_started=start_time(pid))

    def _write_state(self, **changes: Any) -> None:
        with self._state_lock:
            self._state = replace(self._state, **changes)
            engine_state.store(self._run_dir, self._state)

    # ------------------------------------------------------------ Domain interface

    @property
    def info(self) -> DomainInfo:
        return self._info

    @property
    def table(self) -> int:
        return int(ffi.cast("uintptr_t", lib.xen_domain_table(self._attached())))

    @property
    def output(self) -> OutputBuffer:
        return self._network.output if self._network is not None else self._untouched

    @property
    def disks(self) -> MirroredDisks | None:
        return self._disks

    def mapping_limit(self, wanted: int | None) -> int:
        return inspection.mapping_limit(self.info.nr_pfns, wanted)

    @property
    def unlogged(self) -> frozenset[int]:
        """The pfns of the console and xenstore rings, whose writes the dirty log misses. A restore clears both."""
        domain = self._attached()
        return frozenset(int(lib.xen_domain_param(domain, index)) for index in (lib.XEN_STORE_PFN, lib.XEN_CONSOLE_PFN))

    @property
    def supervisor(self) -> SupervisorHandle:
        return self._supervisor

    def configuration(self) -> SavedConfig:
        """Return the guest's libxl configuration, with a memory target that covers all of its pages."""
        text = with_memory_for(str(self._info.config["xl"]), self._info.ram_pages)
        return SavedConfig(text, page_limit(text))

    def static_records(self) -> bytes:
        version = str(self._info.config["xen"]).split(".")
        buffer = ffi.new("uint8_t[]", STATIC_RECORDS_MAX)
        size = check(
            lib.xen_static_records(self._attached(), int(version[0]), int(version[1]), buffer, STATIC_RECORDS_MAX),
            f"Cannot read the CPU policy of domain {self._info.domid}",
        )
        return bytes(ffi.buffer(buffer, size))

    def enable_dirty_log(self) -> None:
        """Enable the guest's dirty log. Raises HypervisorError if it is already in use, as by a save or a migration."""
        assert self.memory_problem is None, "the policy requests no memory"
        if self._state.ioreq_server is None:
            self._track_memory()
        rc = lib.xen_log_start(self._attached())
        if rc == -errno.EINVAL:
            raise HypervisorError(
                f"The dirty log of domain {self._info.domid} is in use by this engine, a save or a migration. If none "
                f"is running, disable the log with `checkpointd recover --domid {self._info.domid} --force`."
            )
        check(rc, f"Cannot enable the dirty log of domain {self._info.domid}")
        self._log_on = True

    def disable_dirty_log(self) -> None:
        """Disable the dirty log, and remove the ioreq server. QEMU's own log stays enabled (csrc/emulator.h)."""
        domid = self._info.domid
        check(lib.xen_log_stop(self._attached()), f"Cannot disable the dirty log of domain {domid}")
        self._log_on = False
        check(self._end_p2m(self._domain), f"Cannot remove the ioreq server of domain {domid}")
        self._write_state(ioreq_server=None)

    @property
    def problem(self) -> Problem | None:
        """Why the guest can no longer be protected, or None. Set by ended() and the monitor thread; never cleared."""
        return self._problem

    def ended(self) -> EndReason | None:
        """Return why the guest has terminated, or None.

        The guest counts as MOVED as soon as another process suspends it or takes its dirty log. Raises HypervisorError
        if Xen cannot be queried, or if the monitor thread has failed, because device changes would then be missed.
        """
        if self._ended is None and self._domain is not None:
            found = self._find_end()
            with self._ended_lock:
                self._ended = self._ended or found
            if self._ended is not None:
                os.eventfd_write(self._event, 1)
            elif self._monitor_error is not None:
                raise HypervisorError(
                    f"Cannot monitor domain {self._info.domid}. {self._monitor_error} Device changes would be missed. "
                    "Check that `xl list` works, then restart `checkpointd primary` for the guest."
                ) from self._monitor_error
        return self._ended

    def suspend_state(self) -> SuspendState:
        return _SUSPEND_STATES[lib.xen_suspend_state(self._attached())]

    def suspends_itself(self) -> bool:
        return not self._is_hvm or bool(lib.xen_can_self_suspend(self._libs, self._info.domid) > 0)

    @property
    def has_device_model(self) -> bool:
        return bool(self._is_hvm)

    def device_model_evidence(self) -> Evidence:
        return self._device_model_evidence

    def device_model_needs_renewal(self) -> bool:
        return bool(self._is_hvm and self._device_model) and device_model.needs_renewal(self._device_model)

    def device_model_warning(self) -> Problem | None:
        memory = device_model.check_memory(self._device_model) if self._is_hvm and self._device_model else None
        return memory or (self._light.mismatch() if self._light else None)

    def light_epochs(self) -> LightEpochStatus | None:
        return self._light.status() if self._light else None

    def vcpu_times_ns(self) -> list[int]:
        info = ffi.new("struct xen_dominfo *")
        if lib.xen_domain_state(self._libs, self._info.domid, info):
            return []
        times = [lib.xen_vcpu_time(self._libs, self._info.domid, vcpu) for vcpu in range(info.max_vcpu_id + 1)]
        return times if min(times) >= 0 else []

    def has_runnable_vcpu(self) -> bool:
        # CPU times cannot show this: they do not grow while a vCPU waits for the processor that runs this process.
        info = ffi.new("struct xen_dominfo *")
        return not (lib.xen_domain_state(self._libs, self._info.domid, info) or info.flags & lib.XEN_STATE_BLOCKED)

    def is_alive(self) -> bool:
        return self.ended() is None  # queries Xen each time; if the host dies, so does this process

    def fileno(self) -> int:
        return self._event

    def pause(self) -> None:
        self._attached()
        check(lib.xen_pause(self._libs, self._info.domid), f"Cannot pause domain {self._info.domid}")

    def isolate(self) -> None:
        """Pause the guest for a switchover, unless it is already paused. Its vifs need not be disconnected: they send
        nothing, so bridges learn the guest's new location from the new host's gratuitous ARP.
        """
        self._attached()
        info, domid = ffi.new("struct xen_dominfo *"), self._info.domid
        check(lib.xen_domain_state(self._libs, domid, info), f"Cannot query domain {domid}")
        if not info.flags & lib.XEN_STATE_PAUSED:  # Xen counts pauses
            self.pause()

    def unpause(self) -> None:
        self._attached()
        check(lib.xen_unpause(self._libs, self._info.domid), f"Cannot unpause domain {self._info.domid}")

    def close(self) -> None:
        """Detach from the guest, and undo the engine's changes. The supervisor retries failed steps after this process
        has exited.
        """
        if self._closed:
            return
        self._closed = True
        os.eventfd_write(self._stop, 1)
        if self._monitor.ident is not None:
            self._monitor.join()
        # Check who owns the dirty log, as each checkpoint does: the log of an `xl migrate` must stay enabled.
        check_error = int(lib.xen_log_check(self._domain)) if self._domain is not None else 0
        try:
            self.ended()  # caches the result, because Xen is not queried after the domain is closed
        except HypervisorError as error:
            log.error("Cannot check domain %d while detaching from it. Cleanup continues. %s", self._info.domid, error)
        domain, self._domain = self._domain, None
        left = self._undo(domain, check_error) if domain is not None else []
        left += self._detach_network()
        self._detach_disks()
        for what in left:
            log.error(
                "Cleanup of domain %d is incomplete: cannot %s. Run `checkpointd recover --domid %d`.",
                self._info.domid,
                what,
                self._info.domid,
            )
        if not left:
            # Stop first: restarting the supervisor would rewrite the state file, which is removed next.
            self._supervisor.stop_heartbeats()
            if self._asked is not None:  # otherwise the state file is a dead engine's, and the next engine needs it
                engine_state.remove(self._run_dir, self._info.domid)
            self._supervisor.detach()
        lib.xen_domain_free(domain if domain is not None else ffi.NULL)
        if self._asked is not None:
            ffi.release(self._asked_ns)
            self._asked.close()
        self._store.close()
        self._lock.close()
        os.close(self._event)
        os.close(self._stop)

    # ------------------------------------------------------------ internals

    def _attached(self) -> Any:
        if self._domain is None:
            raise HypervisorError(f"The domain is closed. Using it afterwards is an internal error. {BUG_HINT}")
        return self._domain

    @staticmethod
    def _status_of(domain: Any) -> Any:
        """Return the `struct xen_status *` with the events that the C code has detected, such as a lost QEMU."""
        status = ffi.new("struct xen_status *")
        lib.xen_domain_status(domain, status)
        return status

    def _find_end(self) -> EndReason | None:
        """Query Xen, and return why the guest has terminated or migrated; None if it has not. Also sets `problem`,
        which ends protection, if the guest's p2m has grown or its QEMU has died.
        """
        # Check QEMU before the domain's state; see device_model.has_exited(). A checkpoint does not detect QEMU's exit
        # if a vCPU waits for QEMU, because the suspend then times out before any command is sent.
        status = self._status_of(self._attached())
        is_lost = status.emulator_lost or (self._device_model and is_exiting(self._device_model))
        info = ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, self._info.domid, info)
        if rc == -errno.ESRCH:
            return EndReason.DESTROYED
        check(rc, f"Cannot query domain {self._info.domid}")
        reason = end_reason(info.flags)
        if reason is None and (status.foreign or status.thefts):
            return EndReason.MOVED
        if status.suspicions:
            if reason is None and migration_detect.helper_of(self._info.domid) is not None:
                return EndReason.MOVED
            lib.xen_log_resolve(self._attached(), status.suspicions)
        if is_lost and reason is None and not info.flags & lib.XEN_STATE_PAUSED and self._device_model_evidence.ok:
            message = f"The device model of domain {self._info.domid} has exited, or no longer responds."
            problem = Problem("device-model-lost", message, "See `checkpointd runbook device-model-lost`.")
            self._device_model_evidence = Evidence.of(problem)  # before _fail(), so that the replica is kept
            self._fail(problem)
        if status.grown and self._problem is None:
            message = (
                f"The memory map of domain {self._info.domid} has grown beyond the {self._info.nr_pfns} pages that it "
                "had when protection started."
            )
            self._fail(Problem("memory-map-grown", message, _RESTART))
        return reason

    def _run_monitor(self) -> None:
        """Monitor the guest for termination and device changes until close(). Runs on a dedicated thread, because the
        shutdown reason of a rebooting domain is visible only briefly, and a new vif must be buffered immediately.
        """
        poll, stop = select.poll(), select.poll()
        stop.register(self._stop, select.POLLIN)
        throttle = Throttle(SCAN_INTERVAL, SCAN_BURST)
        links = self._network.fileno() if self._network is not None else -1
        for fd in (self._stop, self._store.fileno(), links):
            if fd >= 0:
                poll.register(fd, select.POLLIN)
        try:
            again, checked, mismatch = False, time.monotonic(), None
            idle_ms = OUTPUT_CHECK * 1000 if self._network is not None else None
            while self._stop not in (ready := dict(poll.poll(PAUSED_POLL * 1000 if again else idle_ms))):
                fired = {token for _, token in self._store.fired()}
                if self.ended() is not None:
                    return
                if self._light and not mismatch and (mismatch := self._light.mismatch()):
                    log.warning("%s", mismatch)
                due = idle_ms is not None and time.monotonic() - checked >= OUTPUT_CHECK
                if again or due or links in ready or "devices" in fired:
                    while wait := throttle.acquire(time.monotonic()):
                        if stop.poll(wait * 1000):
                            return
                    again, checked = self._scan_devices(), time.monotonic()
        except HypervisorError as error:
            self._monitor_error = error
            os.eventfd_write(self._event, 1)

    def _scan_devices(self) -> bool:
        """Buffer new vifs, and set `problem` if the guest's devices no longer allow protection. Returns True if the
        scan must be repeated instead, because the domain is paused or dying: `xl destroy` pauses a domain and then
        removes its devices. A paused domain gets no checkpoint in the meantime.
        """
        devices = devices_of(self._store, self._info.domid)
        problem = self._check_devices(devices)
        if not problem:
            return False
        info = ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, self._info.domid, info)
        if rc < 0 or info.flags & (lib.XEN_STATE_PAUSED | lib.XEN_STATE_DYING):
            return True
        self._fail(problem)
        return False

    def _check_devices(self, devices: tuple[Device, ...]) -> Problem | None:
        """Return why protection cannot continue with the guest's present `devices`, or None. Also buffers new vifs, and
        stores in `unsafe` the risks to show in the status.
        """
        try:
            bypasses = []
            if self._network is not None:
                self._network.follow(devices)
                bypasses = self._network.output.check_bypasses()
            accepted = self._require_supported(devices)
        except HypervisorError as error:
            return Problem("devices-unsupported", str(error))
        risks = [
            Problem("output-bypass", f"Output can leave before it is acknowledged. {each.message}", each.hint)
            for each in bypasses
        ]
        self.unsafe = [*accepted, *risks]
        if risks and not self._allow.output:
            return replace(risks[0], hint=f"{risks[0].hint} Then restart protection of domain {self._info.domid}.")
        if changes := device_changes(self._devices, devices):
            return Problem(
                "devices-changed",
                f"The devices of domain {self._info.domid} have changed: {'; '.join(changes)}. A failover would "
                "restore the previous devices.",
                "Protection resumes with a full sync. Check it with `checkpointd status`.",
            )
        return None

    def _fail(self, problem: Problem) -> None:
        """Store why the guest can no longer be protected, and wake the thread that polls fileno()."""
        self._problem = problem
        os.eventfd_write(self._event, 1)

    def _undo(self, domain: Any, check_error: int) -> list[str]:
        """Remove the engine's ioreq server, resume the guest, and disable its dirty log. Tries every step, and returns
        a message for each failed one. If another process has suspended the guest, only the ioreq server is removed.

        `check_error`: 0, or the negative errno of a failed check of who owns the dirty log; the log then stays enabled.
        """
        results = [("remove the ioreq server", self._end_p2m(domain))]
        if self._ended in (None, EndReason.MOVED):  # a migrating guest may still be suspended by this engine
            resumed = int(lib.xen_resume_own(domain))
            status = self._status_of(domain)
            if not status.foreign:
                results.append(("resume the guest", resumed))
                if status.late:
                    results.append(("cancel a pending suspend", -errno.EINPROGRESS))
                if self._ended is None and self._log_on:
                    rc = check_error or int(lib.xen_log_off(self._libs, self._info.domid))
                    results.append(("disable the dirty log", rc))
        gone = (-errno.ESRCH, -errno.ESHUTDOWN)  # the guest has terminated in the meantime
        return [f"{what}: {os.strerror(-rc)}." for what, rc in results if rc < 0 and rc not in gone]

    def _detach_network(self) -> list[str]:
        """Detach from the guest's vifs. Returns the failed steps for the log."""
        network, self._network = self._network, None
        try:
            if network is not None:
                network.close(ended=self._ended not in (None, EndReason.MOVED))
        except HypervisorError as error:
            return [f"remove the output buffer. {error}"]
        return []

    def _detach_disks(self) -> None:
        """Detach from the guest's replicated disks. If the guest has terminated, other than for a reboot or migration,
        also stop the NBD server. Otherwise it keeps running, so that the next engine resyncs only the changes.
        """
        disks, self._disks = self._disks, None
        if disks is None:
            return
        if self._ended in (None, EndReason.REBOOT, EndReason.MOVED):
            disks.close()
            return
        try:
            disks.end()
        except HypervisorError as error:
            log.error(
                "Cleanup of domain %d is incomplete. %s Check `dmsetup status` and the kernel log.",
                self._info.domid,
                error,
            )

    def _end_p2m(self, domain: Any) -> int:
        """Stop monitoring the guest's p2m for changes, and return 0 or a negative errno. After a failure, destroy the
        monitoring ioreq server directly: a vCPU may be blocked on it, and the supervisor would take longer to remove
        it.
        """
        rc = int(lib.xen_p2m_destroy(domain))
        server = self._state.ioreq_server
        if rc < 0 and server is not None:
            rc = int(lib.xen_ioreq_destroy(self._libs, self._info.domid, server))
        return 0 if rc == -errno.ENOENT else rc
