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
from typing import TYPE_CHECKING, Any, Final

from checkpointd.block.mirror import MirroredDisks
from checkpointd.hypervisor.base import DomainInfo, EndReason, SavedConfig, UnsafeOptions
from checkpointd.hypervisor.xen.devices import device_changes, devices_of, require_supported, unbufferable
from checkpointd.hypervisor.xen.eligibility import SMALLER_P2M
from checkpointd.hypervisor.xen.lib import EMULATORS, Xenstore, check, end_reason, ffi, lib
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery.supervisor_handle import SupervisorHandle
from checkpointd.hypervisor.xen.toolstack import migration_detect
from checkpointd.hypervisor.xen.toolstack.adjust_config import page_limit, with_memory_for
from checkpointd.hypervisor.xen.vifs import GuestNetwork, obstacles_for
from checkpointd.net.base import NullOutput
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError
from checkpointd.util.proc import identify, start_time

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.hypervisor.xen.devices import Device
    from checkpointd.net.base import OutputBuffer

log = logging.getLogger(__name__)


# -------------------------------------------------------------------- throttle
# Limits the rate of work that guests can trigger (pure).


class Throttle:
    """A token bucket: admits `burst` actions at once, and then one each `interval` seconds."""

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


# Bytes for the static records: both CPU policies, some 2 KiB. Xen's own tools would take less than this.
STATIC_RECORDS_MAX: Final = 1 << 20
# Bytes for what a device model says that it cannot save.
QMP_REPLY_MAX: Final = 1 << 13
PAUSED_POLL: Final = 0.5  # s; between two looks at a paused domain, because no event tells when it runs again
# Any guest can trigger scans of the devices, by reconnecting a disk or toggling the carrier of a vif. The burst covers
# the events of a hotplug; a flood gets one scan per interval, and delays the repair of a filter by no more than that.
SCAN_BURST: Final = 32
SCAN_INTERVAL: Final = 0.05  # s
# s; between two checks of the output path without an event, because the kernel sends none for a tcx program.
OUTPUT_CHECK: Final = 1.0
# For tests: a fault point that no code passes. While it is armed, the engine answers the guest's changes of its memory
# map, but ignores them.
DEAF: Final = "xen.invalidate"


class XenDomain:
    """One Xen guest, to which this process is attached as its engine.

    Whenever this process dies, its work on the guest can be undone (invariant 5). Before anything is done that could
    stop the guest, the watcher runs and the engine's state is on disk. Both stay until nothing is left to undo.

    Any thread may call the methods, one at a time. Only the epoch loop uses the native table.
    """

    def __init__(
        self,
        info: DomainInfo,
        libs: Any,
        run_dir: Path,
        lock: states.DomainLock,
        allow: UnsafeOptions,
        *,
        output_limit: int | None = None,
        late: float = 0.0,
    ) -> None:
        """Attach to the guest, and take over `lock`. `output_limit`: see Hypervisor.attach(). `late`: within so many
        seconds the guest may still suspend, because a dead engine had asked it to; this engine resumes it then. Raises
        HypervisorError, and leaves nothing behind.
        """
        self._info = info
        self._libs = libs
        self._run_dir = run_dir
        self._lock = lock
        self._allow = allow
        self._output_limit = output_limit
        self._network: GuestNetwork | None = None  # None: this engine leaves the guest's output as it is
        self._untouched = NullOutput()
        self._disks: MirroredDisks | None = None  # None: the guest has none in its epochs, or this engine only saves it
        self._ended: EndReason | None = None
        self._problem: str | None = None
        self._blind: HypervisorError | None = None  # the error that ended the onlooker's thread
        self._log_on = False
        self._closed = False
        self._late = late
        self._domain: Any = None  # struct xen_domain *, None once closed
        self._asked: states.SuspendMarker | None = None
        self._asked_ns: Any = None  # the memory of _asked, to which the native half writes
        self._state = states.EngineState(info.uuid, info.domid, identify())
        self._state_lock = threading.Lock()  # the watcher's thread writes the state, too
        self._watcher = SupervisorHandle(
            info.domid, info.uuid, run_dir, lock, untested=allow.untested, on_start=self._watched_by
        )
        self._store = Xenstore(libs)
        self._note = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)  # readable once ended() or `problem` has news
        self._stop = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)  # readable: the onlooker's thread has to end
        self._onlooker = threading.Thread(target=self._look_on, name=f"domain-{info.domid}", daemon=True)
        try:
            self._devices = devices_of(self._store, info.domid)
            # Why vifs cannot be held; None: nobody is to hold them.
            self._obstacles = None if output_limit is None else obstacles_for(info.domid, self._devices)
            self.unsafe = require_supported(self._devices, allow, self._obstacles)
            self._attach()
        except BaseException:
            self.close()
            raise

    def _attach(self) -> None:
        domid = self._info.domid
        if problem := self._info.p2m_problem:
            raise UnsupportedGuestError(
                f"domain {domid} ({self._info.name}) cannot be protected: {problem}. To protect it, {SMALLER_P2M}"
            )
        self._store.watch("@releaseDomain", "released")
        self._store.watch(f"/libxl/{domid}/device", "devices")
        # A disk's backend writes this node when it connects, after the guest has written its own. No node that the
        # guest can write is watched: each write would cost the engine a scan of all devices.
        for device in self._devices:
            if device.backend:
                self._store.watch(f"{device.backend}/feature-persistent", "devices")
        domain = ffi.new("struct xen_domain **")
        rc = lib.xen_domain_new(self._libs, domid, self._info.max_pfns, EMULATORS, domain)
        check(rc, f"cannot attach to domain {domid}")
        self._domain = domain[0]
        now = int(lib.xen_domain_nr_pfns(self._domain))
        if now != self._info.nr_pfns:
            raise HypervisorError(
                f"the memory map of domain {domid} has {now} pages now and had {self._info.nr_pfns} when it was looked "
                "at: it was being created, or has just grown; begin again"
            )
        self._refuse_unsavable()
        self._write_state()
        self._asked = states.SuspendMarker(self._run_dir, domid, self._late)
        self._asked_ns = ffi.from_buffer(self._asked.memory)
        lib.xen_domain_keep(self._domain, ffi.cast("uint64_t *", self._asked_ns))
        if self._late:  # the guest may have stopped just now, and the first epoch is far away
            check(lib.xen_resume_ours(self._domain), f"domain {domid} cannot be resumed")
        self._watcher.start()
        server = ffi.new("uint16_t *")
        deaf = any(rule.point == DEAF for rule in failpoints.armed())
        check(
            lib.xen_p2m_begin(self._domain, deaf, server),
            f"domain {domid} cannot be asked for changes of its memory map",
        )
        self._write_state(ioreq_server=int(server[0]))
        check(lib.xen_p2m_watch(self._domain), f"domain {domid} cannot be watched for changes of its memory map")
        if self._output_limit is not None:
            self._hold(self._output_limit, unbufferable(self._devices, self._obstacles or {}))
            if self._info.disks:
                self._disks = MirroredDisks(self._info, self._run_dir, self._fail)
        self._onlooker.start()

    def _refuse_unsavable(self) -> None:
        """Refuse an HVM guest whose device model has a device that it cannot save: it would crash as it tries. Refuse
        one that uses an emulated AHCI disk, to whose command list the device model writes past any dirty log.
        """
        domid = self._info.domid
        answer = ffi.new("char[]", QMP_REPLY_MAX)
        rc = lib.xen_emulator_ask(self._domain, b"query-migrate", answer, QMP_REPLY_MAX)
        if not check(rc, f"the device model of domain {domid} does not say whether its state can be saved"):
            return
        reasons = json.loads(ffi.string(answer))["return"].get("blocked-reasons")
        if reasons:
            raise UnsupportedGuestError(
                f"domain {domid} ({self._info.name}) cannot be protected: its device model cannot save the state of "
                f"some devices ({'; '.join(reasons)}). To protect it, create it without these"
            )
        build = json.loads(str(self._info.config["xl"])).get("b_info", {})
        uses_disk = check(lib.xen_stops_itself(self._libs, domid), f"Xen does not describe domain {domid}") == 0
        if uses_disk and build.get("type.hvm", {}).get("hdtype") == "ahci":
            raise HypervisorError(
                f"domain {domid} ({self._info.name}) cannot be protected: it has no drivers for Xen, or has not loaded "
                "them yet, and what its emulated AHCI disk writes to its memory is not noticed. Wait until it has "
                'booted; or take hdtype="ahci" out of its configuration, and create it anew'
            )

    def _hold(self, limit: int, left_alone: list[Device]) -> None:
        """Take over the guest's vifs, to hold up to `limit` bytes of what it sends. `left_alone`: those that cannot be
        held, which the user accepts.
        """
        if self._allow.output and not left_alone:
            log.info("--unsafe-output is not needed: all that domain %d sends is held", self._info.domid)
        self._network = GuestNetwork(self._info, self._run_dir, limit, self._devices, left_alone)

    def _watched_by(self, pid: int) -> None:
        self._write_state(supervisor_pid=pid, supervisor_started=start_time(pid))

    def _write_state(self, **news: Any) -> None:
        with self._state_lock:
            self._state = replace(self._state, **news)
            states.store(self._run_dir, self._state)

    # ------------------------------------------------------------ the port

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

    @property
    def unlogged(self) -> frozenset[int]:
        """Pfns of the guest's rings to xenconsoled and xenstored, whose writes the dirty log misses (see Domain).
        Whoever restores the guest empties the rings.
        """
        domain = self._attached()
        return frozenset(int(lib.xen_domain_param(domain, index)) for index in (lib.XEN_STORE_PFN, lib.XEN_CONSOLE_PFN))

    @property
    def supervisor(self) -> SupervisorHandle:
        return self._watcher

    def configuration(self) -> SavedConfig:
        """Return xl's configuration of the guest, changed so that it has room for all of the guest's pages."""
        text = with_memory_for(str(self._info.config["xl"]), self._info.ram_pages)
        return SavedConfig(text, page_limit(text))

    def static_records(self) -> bytes:
        version = str(self._info.config["xen"]).split(".")
        buffer = ffi.new("uint8_t[]", STATIC_RECORDS_MAX)
        size = check(
            lib.xen_static_records(self._attached(), int(version[0]), int(version[1]), buffer, STATIC_RECORDS_MAX),
            f"the CPU policy of domain {self._info.domid} cannot be had",
        )
        return bytes(ffi.buffer(buffer, size))

    def enable_dirty_log(self) -> None:
        """Begin the dirty log. Raises HypervisorError if it is on already. Then it is somebody else's, because that of
        a dead engine was ended before.
        """
        rc = lib.xen_log_begin(self._attached())
        if rc == -errno.EINVAL:
            raise HypervisorError(
                f"the dirty log of domain {self._info.domid} is in use, by this engine or by a save or a migration. If "
                f"none is under way, one has died: `checkpointd recover --domid {self._info.domid} --force` ends it"
            )
        check(rc, f"the dirty log of domain {self._info.domid} cannot begin")
        self._log_on = True

    @property
    def problem(self) -> str | None:
        """Why the guest cannot be protected any longer although it lives, such as a device that has changed. Set by
        ended() and by the thread that watches the guest; never cleared.
        """
        return self._problem

    def ended(self) -> EndReason | None:
        """Return why the guest has ended. None: it lives.

        A guest counts as MOVED as soon as somebody else suspends it or has its dirty log. Raises HypervisorError if Xen
        cannot be asked, or if the thread that watches the guest has failed, because then nobody sees whether devices
        change.
        """
        if self._ended is None and self._domain is not None:
            self._ended = self._find_end()
            if self._ended is not None:
                os.eventfd_write(self._note, 1)
            elif self._blind is not None:
                raise HypervisorError(f"domain {self._info.domid} is watched no more: {self._blind}") from self._blind
        return self._ended

    def is_alive(self) -> bool:
        return self.ended() is None  # asks Xen each time: if the host dies, so does this process

    def fileno(self) -> int:
        return self._note

    def pause(self) -> None:
        self._attached()
        check(lib.xen_pause(self._libs, self._info.domid), f"domain {self._info.domid} cannot be paused")

    def unpause(self) -> None:
        self._attached()
        check(lib.xen_unpause(self._libs, self._info.domid), f"domain {self._info.domid} cannot be unpaused")

    def close(self) -> None:
        """Detach from the guest, and undo the engine's work on it. If a step fails now, the watcher does it once this
        process has ended.
        """
        if self._closed:
            return
        self._closed = True
        os.eventfd_write(self._stop, 1)
        if self._onlooker.ident is not None:
            self._onlooker.join()
        # Look now who has the dirty log, which otherwise only epochs do: that of an `xl migrate` is not ours to end.
        unread = int(lib.xen_log_check(self._domain)) if self._domain is not None else 0
        try:
            self.ended()  # notes the guest's end, because Xen is not asked any more once the domain is closed
        except HypervisorError as error:
            log.error("%s", error)
        domain, self._domain = self._domain, None
        left = self._undo(domain, unread) if domain is not None else []
        left += self._leave_network()
        self._leave_disks()
        for what in left:
            log.error("detaching from domain %d: %s", self._info.domid, what)
        if not left:
            # First: a watcher that is just being replaced would write its pid to the state, which is removed next.
            self._watcher.rest()
            if self._asked is not None:  # else the state is a dead engine's, and the next engine has to know of it
                states.remove(self._run_dir, self._info.domid)
            self._watcher.bye()
        lib.xen_domain_free(domain if domain is not None else ffi.NULL)
        if self._asked is not None:
            ffi.release(self._asked_ns)
            self._asked.close()
        self._store.close()
        self._lock.close()
        os.close(self._note)
        os.close(self._stop)

    # ------------------------------------------------------------ what is behind it

    def _attached(self) -> Any:
        if self._domain is None:
            raise HypervisorError("the domain is closed")
        return self._domain

    @staticmethod
    def _signs_of(domain: Any) -> Any:
        """Return what the native half has noticed of the guest so far."""
        signs = ffi.new("struct xen_signs *")
        lib.xen_domain_signs(domain, signs)
        return signs

    def _find_end(self) -> EndReason | None:
        """Ask Xen and the native half whether the guest has ended or moved. Sets `problem` if its p2m has grown."""
        info = ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, self._info.domid, info)
        if rc == -errno.ESRCH:
            return EndReason.DESTROYED
        check(rc, f"Xen does not describe domain {self._info.domid}")
        reason = end_reason(info.flags)
        signs = self._signs_of(self._attached())
        if reason is None and (signs.foreign or signs.thefts):
            return EndReason.MOVED
        if signs.doubts:
            if reason is None and migration_detect.helper_of(self._info.domid) is not None:
                return EndReason.MOVED
            lib.xen_log_is_ours(self._attached(), signs.doubts)
        if signs.modelless and self._problem is None:
            self._fail(
                f"the device model of domain {self._info.domid} has died, or has closed its connection: see whether "
                "the guest still uses its devices, and begin protection anew"
            )
        if signs.grown and self._problem is None:
            self._fail(
                f"the memory map of domain {self._info.domid} has grown beyond the {self._info.nr_pfns} pages that it "
                "had when protection began: begin protection anew"
            )
        return reason

    def _look_on(self) -> None:
        """Watch for the guest's end and for changed devices until close(). Runs on a thread of its own, because a
        domain that reboots shows the reason of its end only for a moment, and a new vif has to be held at once.
        """
        poll, stop = select.poll(), select.poll()
        stop.register(self._stop, select.POLLIN)
        throttle = Throttle(SCAN_INTERVAL, SCAN_BURST)
        links = self._network.fileno() if self._network is not None else -1
        for fd in (self._stop, self._store.fileno(), links):
            if fd >= 0:
                poll.register(fd, select.POLLIN)
        try:
            again, checked = False, time.monotonic()
            idle_ms = OUTPUT_CHECK * 1000 if self._network is not None else None
            while self._stop not in (ready := dict(poll.poll(PAUSED_POLL * 1000 if again else idle_ms))):
                fired = {token for _, token in self._store.fired()}
                if self.ended() is not None:
                    return
                due = idle_ms is not None and time.monotonic() - checked >= OUTPUT_CHECK
                if again or due or links in ready or "devices" in fired:
                    while wait := throttle.acquire(time.monotonic()):
                        if stop.poll(wait * 1000):
                            return
                    again, checked = self._look_at_devices(), time.monotonic()
        except HypervisorError as error:
            self._blind = error
            os.eventfd_write(self._note, 1)

    def _look_at_devices(self) -> bool:
        """Hold the output of new vifs, look for changed devices, and set `problem` if anything has changed. Returns
        True if the caller has to look again later, because the domain is paused: xl may be destroying it, for which it
        pauses the domain and takes its devices away first. Meanwhile no epoch is taken of a paused domain.
        """
        devices = devices_of(self._store, self._info.domid)
        problem = self._trouble_with(devices)
        if not problem:
            return False
        info = ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, self._info.domid, info)
        if rc < 0 or info.flags & (lib.XEN_STATE_PAUSED | lib.XEN_STATE_DYING):
            return True
        self._fail(problem)
        return False

    def _trouble_with(self, devices: tuple[Device, ...]) -> str:
        """Hold the output of new vifs, and say why protection cannot go on with these devices. "": it can."""
        try:
            bypasses = []
            if self._network is not None:
                self._network.follow(devices)
                bypasses = self._network.output.check_bypasses()
            accepted = require_supported(devices, self._allow, self._obstacles)
        except HypervisorError as error:
            return str(error)
        risks = [f"output can leave before it is acknowledged: {each.message}" for each in bypasses]
        if risks and not self._allow.output:
            return f"{risks[0]} To protect domain {self._info.domid} again: {bypasses[0].hint}"
        self.unsafe = [*accepted, *risks]
        news = device_changes(self._devices, devices)
        if not news:
            return ""
        return (
            f"the devices of domain {self._info.domid} have changed ({'; '.join(news)}), and the other side would "
            "build it with those of before: begin protection anew"
        )

    def _fail(self, why: str) -> None:
        """Set `problem`, and make fileno() readable so that the engine sees it."""
        self._problem = why
        os.eventfd_write(self._note, 1)

    def _undo(self, domain: Any, unread: int) -> list[str]:
        """Undo the engine's work, so that the guest is left as it was found. Each step is tried even if one before it
        fails. Returns what failed, as text.

        If somebody else has suspended the guest, only the ioreq server is ours, and the rest is left alone. `unread`:
        the error, if any, that kept us from learning who has the dirty log.
        """
        results = [("its memory map", self._end_p2m(domain))]
        if self._ended in (None, EndReason.MOVED):  # a guest that moves may still be suspended for us
            resumed = int(lib.xen_resume_ours(domain))
            signs = self._signs_of(domain)
            if not signs.foreign:
                results.append(("resuming it", resumed))
                if signs.late:
                    results.append(("a suspend that is under way", -errno.EINPROGRESS))
                if self._ended is None and self._log_on:
                    rc = unread or int(lib.xen_log_off(self._libs, self._info.domid))
                    results.append(("its dirty log", rc))
        gone = (-errno.ESRCH, -errno.ESHUTDOWN)  # the guest has ended meanwhile
        return [f"{what}: {os.strerror(-rc)}" for what, rc in results if rc < 0 and rc not in gone]

    def _leave_network(self) -> list[str]:
        """Let go of the guest's vifs. Returns what failed, as text."""
        network, self._network = self._network, None
        try:
            if network is not None:
                network.close(ended=self._ended not in (None, EndReason.MOVED))
        except HypervisorError as error:
            return [f"its output: {error}"]
        return []

    def _leave_disks(self) -> None:
        """Leave the disks to their leg, so that the next engine has to copy only what differs. If the guest has ended
        for good, end the leg.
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
            log.error("detaching from domain %d: %s", self._info.domid, error)

    def _end_p2m(self, domain: Any) -> int:
        """Stop watching the guest's memory map. If that fails, destroy the ioreq server in a second way, because a vcpu
        may be waiting for it, and the watcher would take longer.
        """
        rc = int(lib.xen_p2m_end(domain))
        server = self._state.ioreq_server
        if rc < 0 and server is not None:
            rc = int(lib.xen_ioreq_destroy(self._libs, self._info.domid, server))
        return 0 if rc == -errno.ENOENT else rc
