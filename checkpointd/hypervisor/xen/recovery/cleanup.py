"""Undoes a dead engine's changes to a Xen domain, so that the guest continues to run (invariant 5).

Xen does not notice that an engine has died. A guest that the engine had suspended stays suspended. One with a pending
suspend request will suspend later. One whose ioreq server is orphaned stalls at its next p2m change. This module does
not unplug the guest's output; see unplug.py.
"""

from __future__ import annotations

import errno
import logging
import math
import time
import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.hypervisor.xen.devices import attached, device_model
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.util.errors import CheckpointdError, DomainBusyError, HypervisorError
from checkpointd.util.proc import HostIdentity, ProcessWatch, identify, kill

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import EndReason

log = logging.getLogger(__name__)

# s; the minimum time for which a guest that has accepted a suspend request is polled. It suspends almost immediately,
# or as soon as it is less busy. If the engine has stored a longer time with its request, the longer time applies.
LATE_SUSPEND: Final = 5.0
LATE_POLL: Final = 0.1  # s between two polls of such a guest
# s; a device model answers within a millisecond, and on an overloaded host within seconds. 8 s were seen in the lab.
EMULATOR_TIMEOUT: Final = 30.0
# s; the timeout for a paused domain. It is short, because the guest may have been handed over for a hung device model,
# and the domain's removal waits this long.
PAUSED_EMULATOR_TIMEOUT: Final = 2.0
KILL_TIMEOUT: Final = 60.0  # s; a killed process has exited and unmapped a large guest by then, unless the kernel hangs
# Attempts at one xenstore transaction. A write to control/shutdown aborts it, and the guest can write indefinitely.
MAX_ATTEMPTS: Final = 16


@dataclass(frozen=True, slots=True)
class DomainState:
    """A domain's UUID, and whether it is suspended, has terminated, or has a device model. From DomainOps.query()."""

    uuid: str
    suspended: bool
    ended: EndReason | None
    _: KW_ONLY
    has_device_model: bool = False
    suspending: bool = False  # it suspends when its device model replies to a vCPU


class IoreqServerError(HypervisorError):
    """The dead engine's ioreq server could not be destroyed. The guest is stalled, or will be at its next p2m
    change.
    """


class DomainOps(Protocol):
    """Acts on a domain without being attached to it. Each call raises HypervisorError if it fails."""

    def query(self, domid: int) -> DomainState | None:
        """Return the state of a domain. None: it does not exist."""
        ...

    def destroy_ioreq_server(self, domid: int, server: int) -> bool:
        """Destroy an orphaned ioreq server. Returns False if it was already gone."""
        ...

    def withdraw_suspend(self, domid: int) -> bool:
        """Withdraw a suspend request that the guest has not accepted yet. Returns False if there was none."""
        ...

    def resume(self, domid: int) -> None:
        """Resume a suspended domain, and its device model first."""
        ...

    def notify_xenstored(self, domid: int) -> None:
        """Report to xenstored that the domain runs again. Otherwise xenstored treats the domain as shut down, and does
        not report its next suspend.
        """
        ...

    def stop_log(self, domid: int) -> bool:
        """Disable the dirty log. Returns False if it was off."""
        ...

    def pause(self, domid: int) -> None: ...

    def has_lost_device_model(self, domid: int) -> bool:
        """Return whether the domain's QEMU has exited, other than for `xl destroy`."""
        ...

    def interfaces(self, domid: int) -> list[str]:
        """Return the names of the domain's network interfaces on this host, some of which may not exist."""
        ...

    def foreign_saver(self, domid: int) -> str | None:
        """Return the name of another tool that is saving or migrating the domain, and so owns its suspend and its dirty
        log. None: there is none.
        """
        ...

    def foreign_suspend_requested(self, domid: int) -> bool:
        """Return whether another tool has requested a suspend since withdraw_suspend(), or since the first call of this
        method.
        """
        ...


class XenDomainOps:
    """Implements DomainOps with Xen's libraries and a separate connection to xenstored.

    `emulator_timeout`: seconds that resume() waits for a device model. After a timeout, the next resume() continues to
    wait for the same request.
    """

    def __init__(self, *, emulator_timeout: float = EMULATOR_TIMEOUT) -> None:
        from checkpointd.hypervisor.xen.core import lib as xen

        self._xen = xen
        self._emulator_timeout = emulator_timeout
        self._end_of = xen.end_reason
        self._watched: int | None = None  # the domain whose control/shutdown is watched
        self._writes = 0  # watch events that query() has read and _written() has not counted yet
        self._foreign_request = False  # another tool has requested a suspend of that domain
        self._monitor = xen.ffi.new("struct xen_qmp *", {"fd": -1})  # of a device model that is being resumed
        self._libs: Any = xen.open_libs()
        self._store = xen.Xenstore(self._libs)

    def query(self, domid: int) -> DomainState | None:
        # libxenstore queues watch events until they are read, and the guest can write the watched node indefinitely.
        self._writes += len(self._store.fired())
        lib, info = self._xen.lib, self._xen.ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, domid, info)
        if rc == -errno.ESRCH:
            return None
        self._xen.check(rc, f"Cannot query domain {domid}")
        suspended, emulated = bool(lib.xen_is_suspended(info)), bool(lib.xen_has_emulator(info))
        handle, suspending = str(uuid.UUID(bytes=bytes(info.handle))), bool(lib.xen_is_suspending(info))
        return DomainState(
            handle, suspended, self._end_of(info.flags), has_device_model=emulated, suspending=suspending
        )

    def destroy_ioreq_server(self, domid: int, server: int) -> bool:
        rc = self._xen.lib.xen_ioreq_destroy(self._libs, domid, server)
        if rc == -errno.ENOENT:
            return False
        self._xen.check(rc, f"Cannot destroy ioreq server {server} of domain {domid}")
        return True

    def withdraw_suspend(self, domid: int) -> bool:
        self._watch(domid)
        path = _node(domid)
        for _ in range(MAX_ATTEMPTS):
            with self._store.transaction() as transaction:
                pending = self._store.read(path, transaction.number) == "suspend"
                if pending:
                    self._store.write(path, "", transaction.number)
            if transaction.done:
                break
        else:
            pending = False
        self._written(domid)  # discards the event of this process's own write
        self._foreign_request = False
        return pending

    def resume(self, domid: int) -> None:
        limit = PAUSED_EMULATOR_TIMEOUT if self._is_paused(domid) else math.inf
        timeout_ns = int(min(self._emulator_timeout, limit) * 1e9)
        with suppress(HypervisorError):  # without xenstored, a parked QEMU continues by itself
            self._xen.lib.xen_light_release(device_model.pid_of(self._store, domid))
        rc = self._xen.lib.xen_emulator_release(self._libs, domid, self._xen.EMULATORS, self._monitor, timeout_ns)
        if rc == -errno.ESHUTDOWN:
            return
        self._xen.check(rc, f"Cannot resume the device model of domain {domid}")
        rc = self._xen.lib.xen_resume(self._libs, self._store.handle, domid)
        domain = self.query(domid) if rc else None
        if domain is not None and not domain.suspended:
            raise HypervisorError(
                f"Domain {domid} was resumed, but xenstored could not be notified. xl may miss the guest's next "
                "shutdown. Check that xenstored responds: `xenstore-ls /local/domain/0`."
            )
        self._xen.check(rc, f"Cannot resume domain {domid}")

    def notify_xenstored(self, domid: int) -> None:
        if not self._libs.xs_resume_domain(self._store.handle, domid):
            raise HypervisorError(
                f"Cannot notify xenstored that domain {domid} is running. xl may miss the guest's next shutdown. "
                "Check that xenstored responds: `xenstore-ls /local/domain/0`."
            )

    def stop_log(self, domid: int) -> bool:
        rc = self._xen.lib.xen_log_off(self._libs, domid)
        if rc in (-errno.EINVAL, -errno.ENOSYS):
            return False
        self._xen.check(rc, f"Cannot disable the dirty log of domain {domid}")
        return True

    def pause(self, domid: int) -> None:
        if self._is_paused(domid):
            return  # Xen counts pauses, and the next engine undoes only one if a handover is declined
        rc = self._xen.lib.xen_pause(self._libs, domid)
        self._xen.check(rc, f"Cannot pause domain {domid}")

    def has_lost_device_model(self, domid: int) -> bool:
        lib, info = self._xen.lib, self._xen.ffi.new("struct xen_dominfo *")
        if not device_model.has_exited(self._store, domid) or lib.xen_domain_state(self._libs, domid, info):
            return False
        return not info.flags & (lib.XEN_STATE_PAUSED | lib.XEN_STATE_DYING)

    def interfaces(self, domid: int) -> list[str]:
        return list(attached.interfaces_of(self._store, domid))

    def foreign_saver(self, domid: int) -> str | None:
        helper = migration_detect.helper_of(domid)
        if helper is not None:
            return f"a save or migration (process {helper})"
        try:
            name = self._store.read(f"/local/domain/{domid}/name") or ""
        except HypervisorError:
            return None  # no migration can run without xenstored, and a suspended guest must be resumed
        return "`xl migrate`, whose copy may be running" if name.endswith(migration_detect.AWAY) else None

    def foreign_suspend_requested(self, domid: int) -> bool:
        if self._watch(domid):
            self._written(domid)
        value, writes = self._written(domid)
        # Two writes are a request and the guest's acknowledgement. The request was missed, and may have been a suspend.
        self._foreign_request |= value == "suspend" or writes >= 2
        return self._foreign_request

    def _is_paused(self, domid: int) -> bool:
        lib, info = self._xen.lib, self._xen.ffi.new("struct xen_dominfo *")
        return lib.xen_domain_state(self._libs, domid, info) == 0 and bool(info.flags & lib.XEN_STATE_PAUSED)

    def _watch(self, domid: int) -> bool:
        """Watch the domain's control/shutdown, the node for suspend requests. Returns False if it is already
        watched.
        """
        if self._watched == domid:
            return False
        if self._watched is not None:
            self._store.unwatch(_node(self._watched), "asked")
        self._store.watch(_node(domid), "asked")
        self._watched = domid
        self._foreign_request = False
        return True

    def _written(self, domid: int) -> tuple[str, int]:
        """Return the value of control/shutdown, and the number of writes to it since the last call. xenstored sends
        events in order, so every write before its reply is counted.
        """
        value = self._store.read(_node(domid)) or ""
        writes, self._writes = self._writes + len(self._store.fired()), 0
        return value, writes

    def close(self) -> None:
        self._store.close()


def _node(domid: int) -> str:
    return f"/local/domain/{domid}/control/shutdown"


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """What clean_up() has undone after a dead engine, and for how long the guest may still suspend for that engine."""

    done: list[str]  # the steps that were performed, for logs
    late: float = 0.0  # s within which the guest may still suspend for the dead engine; 0: it will not


def clean_up(
    run_dir: Path, state: engine_state.SavedEngineState, ops: DomainOps, *, force: bool = False
) -> CleanupResult:
    """Undo the changes of the engine that left `state`, and then remove the state file. Idempotent.

    The caller holds the domain's lock. Every step is tried even if an earlier one fails. After a failure the state file
    stays, and a HypervisorError lists all failures; it is an IoreqServerError if the ioreq server is among them.
    Another tool's suspend and dirty log are left alone. `force`: resume the guest even if the owner of its suspend is
    unknown.
    """
    domid = state.domid
    domain = ops.query(domid)
    if domain is None or domain.uuid != state.uuid or domain.ended:
        engine_state.remove(run_dir, domid)
        return CleanupResult([])
    done: list[str] = []
    errors: list[HypervisorError] = []
    late = 0.0

    def step(what: str, do: Callable[[], bool]) -> bool:
        did = False
        try:
            did = do()
        except HypervisorError as error:
            errors.append(error)
        if did:
            done.append(what)
        return did

    # The first step keeps a running guest from stalling. The later ones resume a suspended guest.
    server = state.ioreq_server
    if server is not None:
        step(f"destroyed ioreq server {server}", lambda: _destroy(server, domid, ops))
    pending = engine_state.pending_suspend(run_dir, domid)
    saver = ops.foreign_saver(domid)
    if saver:
        step(f"left the rest to {saver}", lambda: _leave_to(saver, run_dir, state, pending, ops))
    else:
        if pending != 0.0 and state.contested and not force and _is_suspended(domid, ops):
            done.append(
                "left the guest suspended, because another tool may still be saving it (if not, run "
                f"`checkpointd recover --domid {domid} --force`)"
            )
        elif pending != 0.0 or force:  # otherwise a suspend belongs to another tool
            step("withdrew the request to suspend", lambda: ops.withdraw_suspend(domid))
            obeyed = step("resumed the guest", lambda: resume_if_suspended(domid, ops))
            late = 0.0 if obeyed else late_suspend_window(pending)  # also for a guest that took an earlier request
        # Another tool may have started a save since the first check.
        step("ended the dirty log", lambda: not ops.foreign_saver(domid) and ops.stop_log(domid))
    if errors:
        raise type(errors[0])(" ".join(map(str, errors)))  # the ioreq server's error comes first
    if not late:  # otherwise a new engine needs the state file, until remove_stale_state()
        engine_state.remove(run_dir, domid)
    return CleanupResult(done, late)


def _destroy(server: int, domid: int, ops: DomainOps) -> bool:
    """Destroy the dead engine's ioreq server. Raises IoreqServerError if that fails."""
    try:
        return ops.destroy_ioreq_server(domid, server)
    except HypervisorError as error:
        raise IoreqServerError(str(error)) from error


def remove_stale_state(run_dir: Path, state: engine_state.SavedEngineState) -> None:
    """Remove a dead engine's state file, unless a new engine has replaced it or holds the domain's lock. Call this once
    the guest can no longer obey the dead engine's suspend request.
    """
    with suppress(DomainBusyError), engine_state.DomainLock(run_dir, state.domid, timeout=0):
        left = engine_state.load(run_dir, state.domid)
        if left is not None and left.engine == state.engine:
            engine_state.remove(run_dir, state.domid)


def late_suspend_window(pending: float | None) -> float:
    """Return for how many seconds a guest may still obey its dead engine's suspend request; 0: there is no request.
    `pending`: the seconds that the engine had allowed for that request (engine_state.pending_suspend()); None: unknown.
    """
    return 0.0 if pending == 0.0 else max(pending or 0.0, LATE_SUSPEND)


def _leave_to(
    saver: str, run_dir: Path, state: engine_state.SavedEngineState, pending: float | None, ops: DomainOps
) -> bool:
    """Hand the dead engine's suspend of the guest over to `saver`, another tool that is saving it, and return True.

    That tool requests a suspend and waits for the acknowledgement. A guest that is already suspended for the dead
    engine cannot acknowledge, so this function does so on its behalf. Raises HypervisorError unless the guest is
    suspended and the tool's request has arrived. Does nothing if `pending` is 0.0 (the engine has left no request).
    """
    suspended = _is_suspended(state.domid, ops)
    if pending == 0.0 or (suspended and ops.withdraw_suspend(state.domid)):
        return True
    if not state.contested:
        engine_state.store(run_dir, replace(state, contested=True))
    raise HypervisorError(
        f"Domain {state.domid} has a suspend request of the dead engine, and is also in use by {saver}. Recovery "
        "waits for that operation. If the guest stays suspended after it has ended, run `checkpointd recover --domid "
        f"{state.domid}`."
    )


def _is_suspended(domid: int, ops: DomainOps) -> bool:
    domain = ops.query(domid)
    return domain is not None and domain.suspended


def resume_if_suspended(domid: int, ops: DomainOps) -> bool:
    """Resume a suspended guest, unless another tool has requested the suspend. Also completes a resume that was
    interrupted before xenstored was notified. Returns whether the guest was resumed.
    """
    if not _is_suspended(domid, ops):
        ops.notify_xenstored(domid)
        return False
    with suppress(HypervisorError):  # no save can run without xenstored, and a suspended guest must be resumed
        if ops.foreign_suspend_requested(domid):  # after the query: any request that the guest has obeyed is older
            return False
    ops.resume(domid)
    return True


def recover(
    run_dir: Path,
    domid: int,
    ops: DomainOps,
    *,
    force: bool = False,
    timeout: float = math.inf,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> list[str]:
    """Undo a dead engine's changes to domain `domid`, such as its suspend and its dirty log, so that the guest
    continues to run. Return a description of each step that was performed.

    `force`: kill the engine if it is still running. If no engine is running, resume a suspended guest even without
    evidence that an engine has suspended it. `timeout`: the most seconds to wait for the guest to obey the dead
    engine's suspend request, in order to resume the guest. If that engine's supervisor is running, the wait is left to
    the supervisor. Raises HypervisorError, and DomainBusyError if an engine is running or the domain is locked.
    """
    done, resumes_any = [], force
    state = engine_state.load(run_dir, domid)
    if state is not None and state.engine_running:
        pid, resumes_any = state.engine.pid, False
        if not force:
            raise DomainBusyError(
                f"Engine {pid} protects domain {domid}, so there is nothing to recover. Stop the engine, or add "
                "--force to kill it."
            )
        _kill(state.engine)
        done.append(f"killed engine {pid}")
    with _lock(run_dir, domid, force=force):
        state = engine_state.load(run_dir, domid)  # the supervisor may have cleaned up meanwhile
        if state is None and resumes_any:
            state = _synthetic_state(domid, ops)
        result = clean_up(run_dir, state, ops, force=resumes_any) if state else CleanupResult([])
    done += result.done
    if force and not (resumes_any or result.late) and _is_suspended(domid, ops):
        done.append(
            f"left another tool's suspend (if none is running, repeat `checkpointd recover --domid {domid} --force`)"
        )
    if state is None:
        return done
    late = min(result.late, 0 if state.supervisor_running else timeout)
    if late > LATE_SUSPEND:
        log.warning(
            "The guest has accepted a suspend request. Waiting up to %g s to resume it. Do not interrupt this command.",
            late,
        )
    done += await_late_suspend(partial(poll_late_suspend, run_dir, state, ops), late, clock, sleep)
    if result.late and (domain := ops.query(domid)) and domain.suspending:
        done.append(
            "left a suspend that waits for the guest's QEMU (if the guest stays suspended, repeat this command)"
        )
    elif late == result.late:
        remove_stale_state(run_dir, state)
    return done


def _lock(run_dir: Path, domid: int, *, force: bool) -> engine_state.DomainLock:
    """Take the domain's lock. `force`: kill a hung supervisor that holds the lock of its dead engine."""
    try:
        return engine_state.DomainLock(run_dir, domid)
    except DomainBusyError:
        state = engine_state.load(run_dir, domid)
        if not force or state is None or state.engine_running or state.supervisor is None:
            raise
        _kill(state.supervisor)
        return engine_state.DomainLock(run_dir, domid)


def _synthetic_state(domid: int, ops: DomainOps) -> engine_state.SavedEngineState | None:
    """Return a minimal engine state with which a forced clean-up can run although the domain has no state file. None:
    the domain does not exist.
    """
    domain = ops.query(domid)
    return None if domain is None else engine_state.SavedEngineState(domain.uuid, domid, identify())


def await_late_suspend(
    poll: Callable[[], list[str] | None],
    seconds: float,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> list[str]:
    """Wait up to `seconds` for a guest to obey a dead engine's suspend request. `poll` is called repeatedly: it returns
    None to keep waiting, or else a description of each recovery step that it took. Returns that list; [] on a timeout.
    """
    deadline = clock() + seconds
    while clock() < deadline:
        done = poll()
        if done is not None:
            return done
        sleep(LATE_POLL)
    return []


def poll_late_suspend(run_dir: Path, state: engine_state.SavedEngineState, ops: DomainOps) -> list[str] | None:
    """Resume a guest if it has obeyed a suspend request after its engine died. Returns the steps that were performed,
    or None if the guest may still suspend or the domain is locked.
    """
    try:
        with engine_state.DomainLock(run_dir, state.domid, timeout=0):
            return resume_late_suspend(state, ops)
    except DomainBusyError:
        return None  # a new engine holds the lock and resumes the guest itself, unless its attach fails


def resume_late_suspend(state: engine_state.SavedEngineState, ops: DomainOps) -> list[str] | None:
    """Resume a guest if it has obeyed a suspend request after its engine died. Returns the steps that were performed,
    or None if the guest may still suspend. The caller holds the domain's lock.
    """
    domain = ops.query(state.domid)
    if domain is None or domain.uuid != state.uuid or domain.ended:
        return []
    # Checked after the query, so that every request that the guest has obeyed is detected.
    if ops.foreign_suspend_requested(state.domid):
        return ["left the next suspend to another tool, which has requested it"]
    if not domain.suspended:
        return None
    saver = ops.foreign_saver(state.domid)
    if saver:
        return [f"left the guest suspended for {saver}"]
    ops.resume(state.domid)
    return ["resumed the guest, which had suspended late"]


def _kill(process: HostIdentity) -> None:
    """Kill an engine or a supervisor, and wait until it has exited."""
    with closing(ProcessWatch(process)) as watch:
        kill(process)
        if watch.gone(KILL_TIMEOUT) is False:
            raise CheckpointdError(
                f"Process {process.pid} has not exited {KILL_TIMEOUT:g} s after SIGKILL. Check the kernel log."
            )
