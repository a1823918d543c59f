"""Undoes what a dead engine has left of its work on a Xen domain, so that the guest runs on (invariant 5).

Xen does not notice that an engine has died. A guest that the engine had suspended stays suspended; one that it has
asked to suspend will do so; and one whose ioreq server nobody answers stops at its next change of the p2m. Nothing here
opens the guest's output.
"""

from __future__ import annotations

import errno
import logging
import math
import time
import uuid
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Protocol

from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.toolstack import migration_detect
from checkpointd.util.errors import CheckpointdError, DomainBusyError, HypervisorError
from checkpointd.util.proc import HostIdentity, ProcessWatch, identify, kill

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from checkpointd.hypervisor.base import EndReason

log = logging.getLogger(__name__)

# s; a guest that has taken a request to suspend is watched for so long at least. It obeys within a moment, or as soon
# as it is less busy. If the engine was prepared to wait for longer, that time counts.
LATE_SUSPEND: Final = 5.0
LATE_LOOK: Final = 0.1  # s; between two looks at such a guest
# s; a device model answers within a millisecond, and on an overloaded host within seconds. 8 s were seen in the lab.
EMULATOR_TIMEOUT: Final = 30.0
# s; a killed process is gone by then, with a large guest unmapped, unless the kernel is in trouble.
KILL_TIMEOUT: Final = 60.0
# Attempts at one xenstore transaction. A write to control/shutdown makes it fail, and the guest can write without end.
MAX_ATTEMPTS: Final = 16


@dataclass(frozen=True, slots=True)
class DomainState:
    """What DomainOps.query() has found out about a domain."""

    uuid: str
    suspended: bool
    ended: EndReason | None


class IoreqServerError(HypervisorError):
    """The dead engine's ioreq server could not be destroyed: the guest stands still, or will at its next change of the
    p2m.
    """


class DomainOps(Protocol):
    """Acts on a domain without being attached to it. Each call raises HypervisorError if it fails."""

    def query(self, domid: int) -> DomainState | None:
        """Look at a domain. None: there is no such domain."""
        ...

    def destroy_ioreq_server(self, domid: int, server: int) -> bool:
        """Destroy an ioreq server that nobody answers for any more. Returns False if it was gone already."""
        ...

    def withdraw_suspend(self, domid: int) -> bool:
        """Take back a request to suspend, if the guest has not accepted it yet. Returns False if there was none."""
        ...

    def resume(self, domid: int) -> None:
        """Let a suspended domain run on, and its device model before it."""
        ...

    def notify_xenstored(self, domid: int) -> None:
        """Tell xenstored that the domain runs. Otherwise xenstored takes it for shut down, and reports no further
        suspend.
        """
        ...

    def stop_log(self, domid: int) -> bool:
        """End the dirty log. Returns False if there was none."""
        ...

    def pause(self, domid: int) -> None: ...

    def foreign_saver(self, domid: int) -> str:
        """Say who else saves or migrates the domain, whose suspend and dirty log are then theirs. "": nobody is seen
        to.
        """
        ...

    def foreign_suspend_requested(self, domid: int) -> bool:
        """Tell whether somebody else has asked the domain to suspend since withdraw_suspend(), or since the first call
        of this method.
        """
        ...


class XenDomainOps:
    """Acts on domains of this Xen host, by Xen's libraries and a connection to xenstored of its own.

    `emulator_timeout`: s for which resume() waits for a device model. Its next call goes on with the same question.
    """

    def __init__(self, *, untested: bool = False, emulator_timeout: float = EMULATOR_TIMEOUT) -> None:
        from checkpointd.hypervisor.xen import lib as xen

        self._xen = xen
        self._emulator_timeout = emulator_timeout
        self._end_of = xen.end_reason
        self._watched: int | None = None  # the domain whose control/shutdown is watched
        self._writes = 0  # watch events that query() has read and _written() has not counted yet
        self._others = False  # foreign_suspend_requested() has seen somebody else ask that domain to suspend
        self._monitor = xen.ffi.new("struct xen_qmp *", {"fd": -1})  # of a device model that has to run on
        self._libs: Any = xen.open_libs(untested=untested)
        self._store = xen.Xenstore(self._libs)

    def query(self, domid: int) -> DomainState | None:
        # libxenstore queues watch events until they are read, and the guest can write the watched node without end.
        self._writes += len(self._store.fired())
        lib, info = self._xen.lib, self._xen.ffi.new("struct xen_dominfo *")
        rc = lib.xen_domain_state(self._libs, domid, info)
        if rc == -errno.ESRCH:
            return None
        self._xen.check(rc, f"Xen does not describe domain {domid}")
        return DomainState(
            str(uuid.UUID(bytes=bytes(info.handle))), bool(lib.xen_is_suspended(info)), self._end_of(info.flags)
        )

    def destroy_ioreq_server(self, domid: int, server: int) -> bool:
        rc = self._xen.lib.xen_ioreq_destroy(self._libs, domid, server)
        if rc == -errno.ENOENT:
            return False
        self._xen.check(rc, f"ioreq server {server} of domain {domid} cannot be destroyed")
        return True

    def withdraw_suspend(self, domid: int) -> bool:
        self._watch(domid)
        path = _node(domid)
        for _ in range(MAX_ATTEMPTS):
            with self._store.transaction() as transaction:
                asked = self._store.read(path, transaction.number) == "suspend"
                if asked:
                    self._store.write(path, "", transaction.number)
            if transaction.done:
                break
        else:
            asked = False
        self._written(domid)  # drops the event of our own write
        self._others = False
        return asked

    def resume(self, domid: int) -> None:
        timeout_ns = int(self._emulator_timeout * 1e9)
        rc = self._xen.lib.xen_emulator_release(self._libs, domid, self._xen.EMULATORS, self._monitor, timeout_ns)
        self._xen.check(rc, f"the device model of domain {domid} does not run on, and the guest has to wait for it")
        rc = self._xen.lib.xen_resume(self._libs, self._store.handle, domid)
        seen = self.query(domid) if rc else None
        if seen is not None and not seen.suspended:
            raise HypervisorError(f"domain {domid} runs again, and xenstored does not hear of it")
        self._xen.check(rc, f"domain {domid} cannot be resumed")

    def notify_xenstored(self, domid: int) -> None:
        if not self._libs.xs_resume_domain(self._store.handle, domid):
            raise HypervisorError(f"xenstored does not hear that domain {domid} runs")

    def stop_log(self, domid: int) -> bool:
        rc = self._xen.lib.xen_log_off(self._libs, domid)
        if rc in (-errno.EINVAL, -errno.ENOSYS):
            return False
        self._xen.check(rc, f"the dirty log of domain {domid} cannot be ended")
        return True

    def pause(self, domid: int) -> None:
        rc = self._xen.lib.xen_pause(self._libs, domid)
        self._xen.check(rc, f"domain {domid} cannot be paused")

    def foreign_saver(self, domid: int) -> str:
        helper = migration_detect.helper_of(domid)
        if helper is not None:
            return f"a save or a migration by others (process {helper})"
        try:
            name = self._store.read(f"/local/domain/{domid}/name") or ""
        except HypervisorError:
            return ""  # without xenstored nobody migrates anything, and a suspended guest has to run
        return "`xl migrate`, whose copy may run" if name.endswith(migration_detect.AWAY) else ""

    def foreign_suspend_requested(self, domid: int) -> bool:
        if self._watch(domid):
            self._written(domid)
        word, writes = self._written(domid)
        # Two writes are a request and the guest's answer. Nobody has seen what was asked: it may have been a suspend.
        self._others |= word == "suspend" or writes >= 2
        return self._others

    def _watch(self, domid: int) -> bool:
        """Watch control/shutdown of the domain, the node of xenstore that asks a guest to suspend. Returns False if it
        is watched already.
        """
        if self._watched == domid:
            return False
        if self._watched is not None:
            self._store.unwatch(_node(self._watched), "asked")
        self._store.watch(_node(domid), "asked")
        self._watched = domid
        self._others = False
        return True

    def _written(self, domid: int) -> tuple[str, int]:
        """Return what control/shutdown says, and how often it was written to since the last call. Xenstored reports in
        order, so every write before its answer is counted.
        """
        word = self._store.read(_node(domid)) or ""
        writes, self._writes = self._writes + len(self._store.fired()), 0
        return word, writes

    def close(self) -> None:
        self._store.close()


def _node(domid: int) -> str:
    return f"/local/domain/{domid}/control/shutdown"


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """What clean_up() has done, and whether the guest may still suspend."""

    done: list[str]  # for a person
    late: float = 0.0  # s; the guest may still suspend for the dead engine within this time. 0: it will not


def clean_up(run_dir: Path, state: states.EngineState, ops: DomainOps, *, force: bool = False) -> CleanupResult:
    """Undo what the engine that left `state` has done to its domain, and then remove the state. Idempotent.

    The caller holds the domain's lock. Each step is tried even if one before it fails. If any fails, the state stays
    and a HypervisorError tells of all failures (a IoreqServerError if the ioreq server is among them): call again. A
    suspend or a log of somebody else is left alone. `force`: let the guest run even if nobody can tell whose its
    suspend is.
    """
    domid = state.domid
    seen = ops.query(domid)
    if seen is None or seen.uuid != state.uuid or seen.ended:
        states.remove(run_dir, domid)
        return CleanupResult([])
    done: list[str] = []
    faults: list[HypervisorError] = []
    late = 0.0

    def step(what: str, do: Callable[[], bool]) -> bool:
        did = False
        try:
            did = do()
        except HypervisorError as error:
            faults.append(error)
        if did:
            done.append(what)
        return did

    # The first step keeps a running guest from being blocked, the later ones let a suspended guest run.
    server = state.ioreq_server
    if server is not None:
        step(f"destroyed ioreq server {server}", lambda: _destroy(server, domid, ops))
    asked = states.pending_suspend(run_dir, domid)
    saver = ops.foreign_saver(domid)
    if saver:
        step(f"left the rest to {saver}", lambda: _leave_to(saver, run_dir, state, asked, ops))
    else:
        if asked != 0.0 and state.contested and not force and _is_suspended(domid, ops):
            done.append(
                "left it suspended, for nobody can tell whether somebody else's save is over: if it is, "
                f"`checkpointd recover --domid {domid} --force` lets it run on"
            )
        elif asked != 0.0 or force:  # else a suspend is somebody else's
            step("withdrew the request to suspend", lambda: ops.withdraw_suspend(domid))
            obeyed = step("resumed the guest", lambda: resume_if_suspended(domid, ops))
            late = 0.0 if obeyed else late_suspend_window(asked)  # also for a guest that took an earlier request
        # Somebody may have begun to save the guest since the first look.
        step("ended the dirty log", lambda: not ops.foreign_saver(domid) and ops.stop_log(domid))
    if faults:
        raise type(faults[0])("; ".join(map(str, faults)))  # the ioreq server's comes first
    if not late:  # else a new engine has to know, until remove_stale_state() removes the state
        states.remove(run_dir, domid)
    return CleanupResult(done, late)


def _destroy(server: int, domid: int, ops: DomainOps) -> bool:
    """Destroy the dead engine's ioreq server. Raises IoreqServerError if that fails."""
    try:
        return ops.destroy_ioreq_server(domid, server)
    except HypervisorError as error:
        raise IoreqServerError(str(error)) from error


def remove_stale_state(run_dir: Path, state: states.EngineState) -> None:
    """Remove the state of a dead engine, because no late suspend is expected any more. The state of a new engine
    stays.
    """
    with suppress(DomainBusyError), states.DomainLock(run_dir, state.domid, timeout=0):
        left = states.load(run_dir, state.domid)
        if left is not None and left.engine == state.engine:
            states.remove(run_dir, state.domid)


def late_suspend_window(asked: float | None) -> float:
    """Return for how many seconds a guest may still suspend for its dead engine. `asked`: what states.pending_suspend()
    said once that engine was dead.
    """
    return 0.0 if asked == 0.0 else max(asked or 0.0, LATE_SUSPEND)


def _leave_to(saver: str, run_dir: Path, state: states.EngineState, asked: float | None, ops: DomainOps) -> bool:
    """Leave the guest to somebody else who saves it.

    They ask the guest to suspend, and wait for its answer. A guest that is suspended for the dead engine already cannot
    answer, so this function does so in its name. Raises HypervisorError as long as they have not asked.
    """
    suspended = _is_suspended(state.domid, ops)
    if asked == 0.0 or (suspended and ops.withdraw_suspend(state.domid)):
        return True
    if not state.contested:
        states.store(run_dir, replace(state, contested=True))
    raise HypervisorError(
        f"there is {saver}, while a suspend for the dead engine may be under way, too: it has to go on first"
    )


def _is_suspended(domid: int, ops: DomainOps) -> bool:
    seen = ops.query(domid)
    return seen is not None and seen.suspended


def resume_if_suspended(domid: int, ops: DomainOps) -> bool:
    """Resume a suspended guest, unless somebody else has asked for its suspend meanwhile. Also completes a resume that
    was interrupted before xenstored knew of it. Returns whether the guest was resumed.
    """
    if not _is_suspended(domid, ops):
        ops.notify_xenstored(domid)
        return False
    with suppress(HypervisorError):  # without xenstored nobody saves anything, and a suspended guest has to run
        if ops.foreign_suspend_requested(
            domid
        ):  # in this order: whoever the guest has obeyed had asked before the look
            return False
    ops.resume(domid)
    return True


def recover(
    run_dir: Path,
    domid: int,
    ops: DomainOps,
    *,
    force: bool = False,
    patience: float = math.inf,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> list[str]:
    """Let a guest go on whose engine is dead. Returns what was done; empty: nothing was left to do.

    `force`: kill a living engine first, and resume the guest even if nothing says that an engine has suspended it.
    `patience`: wait so many s at most for a guest that may suspend late, if no watcher does. Raises DomainBusyError,
    HypervisorError.
    """
    done = []
    state = states.load(run_dir, domid)
    if state is not None and state.engine_running:
        pid = state.engine.pid
        if not force:
            raise DomainBusyError(
                f"engine {pid} protects domain {domid}, and nothing is left to release: stop it, or give --force, "
                "which kills it first"
            )
        _kill(state.engine)
        done.append(f"killed engine {pid}")
    with _lock(run_dir, domid, force=force):
        state = states.load(run_dir, domid)  # the engine's watcher may have been faster
        if state is None and force:
            state = _as_if(domid, ops)
        if state is None:
            return done
        undone = clean_up(run_dir, state, ops, force=force)
    done += undone.done
    late = min(undone.late, 0 if state.supervisor_running else patience)
    if late > LATE_SUSPEND:
        log.warning("waiting for %g s at most: the guest has taken a request to suspend", late)

    def query() -> list[str] | None:
        return poll_late_suspend(run_dir, state, ops)

    done += await_late_suspend(query, late, clock, sleep)
    if late == undone.late:
        remove_stale_state(run_dir, state)
    return done


def _lock(run_dir: Path, domid: int, *, force: bool) -> states.DomainLock:
    """Take the domain's lock. `force`: kill a watcher that hangs, and so keeps the lock of its dead engine."""
    try:
        return states.DomainLock(run_dir, domid)
    except DomainBusyError:
        state = states.load(run_dir, domid)
        if not force or state is None or state.engine_running or state.watcher is None:
            raise
        _kill(state.watcher)
        return states.DomainLock(run_dir, domid)


def _as_if(domid: int, ops: DomainOps) -> states.EngineState | None:
    """Make the state that an engine would have left of this domain, for a release by force. None: there is no such
    domain.
    """
    seen = ops.query(domid)
    return None if seen is None else states.EngineState(seen.uuid, domid, identify())


def await_late_suspend(
    query: Callable[[], list[str] | None],
    seconds: float,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> list[str]:
    """Call `query` again and again until it returns what it has done, or `seconds` have passed."""
    deadline = clock() + seconds
    while clock() < deadline:
        done = query()
        if done is not None:
            return done
        sleep(LATE_LOOK)
    return []


def poll_late_suspend(run_dir: Path, state: states.EngineState, ops: DomainOps) -> list[str] | None:
    """Look once at a guest that may still suspend for a dead engine, and resume it if it has. Returns what was done, or
    None if the guest may still suspend.
    """
    try:
        with states.DomainLock(run_dir, state.domid, timeout=0):
            return resume_late_suspend(state, ops)
    except DomainBusyError:
        return None  # a new engine has the lock and resumes the guest itself, unless it fails before it begins


def resume_late_suspend(state: states.EngineState, ops: DomainOps) -> list[str] | None:
    """Do what poll_late_suspend() does, for a caller that holds the domain's lock."""
    seen = ops.query(state.domid)
    if seen is None or seen.uuid != state.uuid or seen.ended:
        return []
    # In this order: whoever the guest has obeyed had asked before the look.
    if ops.foreign_suspend_requested(state.domid):
        return ["left its next suspend to somebody else, who has asked for it"]
    if not seen.suspended:
        return None
    saver = ops.foreign_saver(state.domid)
    if saver:
        return [f"left it suspended to {saver}"]
    ops.resume(state.domid)
    return ["resumed the guest, which had suspended late"]


def _kill(engine: HostIdentity) -> None:
    """Kill a process, an engine or a watcher, and wait until it has ended."""
    with closing(ProcessWatch(engine)) as watch:
        kill(engine)
        if watch.gone(KILL_TIMEOUT) is False:
            raise CheckpointdError(
                f"process {engine.pid} was killed and has not ended within {KILL_TIMEOUT:g} s: look at the kernel log"
            )
