"""The watcher: a small process beside an engine that undoes the engine's work when the engine dies (invariant 5).

    python -m checkpointd.hypervisor.xen.recovery.supervisor --domid N --uuid UUID --engine PID --started TICKS
        --run-dir DIR --limit SECONDS [--lock FD]

The engine starts the watcher before it touches the guest, and writes to its standard input: lines of JSON, each an
object with one name (supervisor_handle.py). "beat" says that the engine lives, "contact" whom to tell should the engine
be lost,
"bye" that it has left the guest in order, with its last word if the secondary has not answered that. If the pipe ends
without "bye", the engine has died. The watcher writes one line to its standard output once it is ready.

By then it has loaded, connected and locked into memory all that it may need: an engine may die for want of memory.
machine.py decides what is done and when.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import os
import select
import signal
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from checkpointd.block import mirror_detach
from checkpointd.daemon import logs, paths
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.recovery import cleanup as releases
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery import machine as m
from checkpointd.hypervisor.xen.recovery import unplug
from checkpointd.util.errors import CheckpointdError, DomainBusyError, HypervisorError
from checkpointd.util.proc import HostIdentity, all_threads_exited, boot_id, cpu_time, is_exiting, open_pidfd
from checkpointd.util.spawn import lock_memory
from checkpointd.wire import messages
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.sockets import Context, Endpoint, new_context
from checkpointd.wire.supervisor_client import SupervisorLink

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from checkpointd.hypervisor.xen.recovery.cleanup import DomainOps

log = logging.getLogger("checkpointd.hypervisor.xen.recovery.supervisor")  # as a program this module is named __main__

READY: Final = b"ready\n"
# s; the engine beats twice as often. Silence is counted in these ticks, not by a clock: the engine is not to blame if
# the whole machine was asleep, or this process stopped.
TICK: Final = 1.0
# How often in a tick to look whether the engine was killed. Its pipe stays open until the kernel has unmapped the
# guest, which takes seconds for a large one, while a secondary that hears nothing has the host switched off after one.
LOOKS: Final = 5
# s; the watcher waits so long for a device model, and then asks again. Meanwhile the secondary hears nothing of it.
EMULATOR_TIMEOUT: Final = 0.3
SESSIONS_KEPT: Final = 2  # the secondary may not have heard of the latest one yet

STACK: Final = 256 << 10  # bytes for each thread; all of them are locked into memory, so the stack is small


class Supervisor:
    """Reads the engine's pipe, looks at the domain and talks to the secondary, as the state machine of machine.py
    decides.
    """

    def __init__(
        self,
        engine: HostIdentity,
        domid: int,
        uuid: str,
        run_dir: Path,
        lock: int | None,
        ops: DomainOps,
        *,
        limit: float,
        dial: Callable[[dict[str, Any]], SupervisorLink],
        source: int = 0,
        tick: float = TICK,
    ) -> None:
        """`lock`: the engine's descriptor of the domain's lock, inherited; None: the engine has let that go. `limit`: s
        of silence after which an idle engine is killed. `source`: descriptor of the engine's pipe.
        """
        self._engine = engine
        self._domid = domid
        self._uuid = uuid
        self._run_dir = run_dir
        self._lock = lock
        self._ops = ops
        self._dial = dial
        self._source = source
        self._tick = tick
        self._pidfd = open_pidfd(engine)  # None: the engine is gone
        self._poll = select.poll()
        for descriptor in (source, self._pidfd):
            if descriptor is not None:
                self._poll.register(descriptor, select.POLLIN)
        self._machine = m.SupervisorMachine(
            engine.pid, uuid, ticks=max(1, round(limit / tick)), tick=tick, worked=self._worked()
        )
        self._contacts: list[SupervisorLink] = []
        self._buffer = b""  # the beginning of a line whose end has not come yet
        self._trouble = ""  # the last error that _complain() was given
        self._asked: float | None = None  # what states.pending_suspend() said when the engine was found dead
        self.stop = False  # set by SIGTERM: this host goes down

    def run(self) -> None:
        """Watch the engine until it says "bye". If it dies instead, do all that its death calls for."""
        try:
            while self._machine.state is not m.SupervisorState.OVER:
                match self._machine.state:
                    case m.SupervisorState.WATCHING:
                        self._watch()
                        self.stop = False  # a signal that came while the engine lived was not for us
                    case m.SupervisorState.ENDING:
                        self._await_end()
                        self.stop = False
                    case _:
                        self._tell(m.Stopped() if self.stop else m.Round(self._is_replaced()))
                        self._hear(self._machine.every)
        finally:
            for contact in self._contacts:
                contact.close()
            if self._pidfd is not None:
                os.close(self._pidfd)

    def _tell(self, event: m.Event) -> None:
        """Tell the state machine of an event, and carry out its instructions. Their results are events, too."""
        for instruction in self._machine.handle(event, time.monotonic()):
            result = self._perform(instruction)
            if result is not None:
                self._tell(result)

    def _perform(self, instruction: m.Instruction) -> m.Event | None:
        match instruction:
            case m.Say(message):
                for contact in self._contacts:
                    contact.send(message)
            case m.Log(level, text):
                log.log(level, "domain %d: %s", self._domid, text)
            case m.Look():
                return self._look()
            case m.Release():
                return self._release()
            case m.LookForLate():
                return self._look_for_late()
            case m.Forget():
                releases.remove_stale_state(self._run_dir, self._state)
            case m.SettleOutput(retired):
                return self._settle_output(retired=retired)
            case m.PauseGuest(why):
                return self._pause(why)
            case m.Kill() if self._pidfd is not None:
                with contextlib.suppress(ProcessLookupError):
                    signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)
        return None

    # ------------------------------------------------------------ the engine

    def _watch(self) -> None:
        """Wait a tick at most for a line of the engine or for its end, and tell the state machine what has come."""
        ready: dict[int, int] = {}
        for _ in range(LOOKS):
            ready = dict(self._poll.poll(self._tick * 1000 / LOOKS))
            if ready or is_exiting(self._engine.pid):
                break
        if self._source in ready:
            data = os.read(self._source, 1 << 16)
            self._tell(m.Beat() if data else m.PipeClosed())
            self._take(data)
        elif ready:
            self._find_dead()
        elif not is_exiting(self._engine.pid):
            self._tell(m.Silent(self._worked()))
        elif not self._poll.poll(0):  # else its last words, which may be "bye", have come since
            self._tell(m.PipeClosed())

    def _take(self, data: bytes) -> None:
        """Do what the engine's lines say: connect to a secondary, or end after "bye"."""
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            word = json.loads(line)
            if "contact" in word:
                self._contacts.append(self._dial(word["contact"]))
                while len(self._contacts) > SESSIONS_KEPT:
                    self._contacts.pop(0).close()
                self._tell(m.Met())
            if "bye" in word:
                if self._lock is not None:
                    os.close(self._lock)  # the next engine's, though the last one should die before it lets go
                    self._lock = None
                self._tell(m.Bye(_last_word(word)))
                return

    def _await_end(self) -> None:
        """Wait until the engine is dead: none of its threads does anything any more. The kernel may take longer to
        unmap the guest, which is not waited for.
        """
        if self._pidfd is not None:
            poll = select.poll()
            poll.register(self._pidfd, select.POLLIN)
            if not (all_threads_exited(self._engine.pid) or poll.poll(self._machine.every * 1000)):
                self._tell(m.Round())
                return
        self._find_dead()

    def _find_dead(self) -> None:
        """Tell the state machine that the engine is dead, and note what the engine had asked of the guest."""
        self._asked = states.pending_suspend(self._run_dir, self._domid)
        self._tell(m.EngineOver())

    def _worked(self) -> float:
        """Return the seconds of processor time that the engine has had. 0: the engine is gone."""
        try:
            return cpu_time(self._engine.pid)
        except ProcessLookupError:
            return 0.0

    def _is_replaced(self) -> bool:
        """Whether another engine protects the guest. After "bye" that may be the same process, and the guest another
        domain: the engine has followed a reboot.
        """
        with contextlib.suppress(HypervisorError):
            if self._machine.state is m.SupervisorState.LAST_WORD:
                found = [states.load(self._run_dir, n) for n in states.find(self._run_dir, uuid=self._uuid)]
                return any(state is not None and state.engine_running for state in found)
            state = states.load(self._run_dir, self._domid)
            return state is not None and state.engine != self._engine and state.engine_running
        return False

    # ------------------------------------------------------------ the domain

    @property
    def _state(self) -> states.EngineState:
        """Name the dead engine for cleanup.py, which then leaves alone what a new engine has noted of this domain."""
        return states.EngineState(self._uuid, self._domid, self._engine)

    def _release(self) -> m.Released | m.NotReleased | None:
        """Undo the dead engine's work. None: the domain's lock is taken, so try again."""
        try:
            with states.DomainLock(self._run_dir, self._domid, timeout=0, shared=self._lock):
                state = states.load(self._run_dir, self._domid)
                if state is None or state.engine != self._engine:
                    # Whoever was here before us may have ended since.
                    return m.Released([], releases.late_suspend_window(self._asked))
                undone = releases.clean_up(self._run_dir, state, self._ops)
        except DomainBusyError:
            return None
        except HypervisorError as error:
            self._complain(f"domain {self._domid} is not released yet: {error}")
            return m.NotReleased(frozen=isinstance(error, releases.IoreqServerError))
        log.warning("domain %d: %s", self._domid, ", ".join(undone.done) or "nothing to undo")
        return m.Released(undone.done, undone.late)

    def _look_for_late(self) -> m.LateOver | None:
        """Resume the guest if it has suspended late for the dead engine. None: it may still do so."""
        try:
            came = releases.poll_late_suspend(self._run_dir, self._state, self._ops)
        except HypervisorError as error:
            self._complain(f"domain {self._domid} may have suspended late: {error}")
            return None
        if came:
            log.warning("domain %d: %s", self._domid, ", ".join(came))
        return None if came is None else m.LateOver(came)

    def _settle_output(self, *, retired: bool) -> m.OutputSettled | None:
        """Open the guest's output if that is permitted. None: the domain's lock is taken, or this failed; try again."""
        try:
            with states.DomainLock(self._run_dir, self._domid, timeout=0, shared=self._lock):
                done = unplug.unplug_if_allowed(
                    self._run_dir, self._domid, self._ops, retired=self._engine if retired else None
                )
        except DomainBusyError:
            return None
        except HypervisorError as error:
            self._complain(f"the output of domain {self._domid} is not open yet: {error}")
            return None
        if done:
            log.warning("domain %d: %s", self._domid, done)
        return m.OutputSettled()

    def _look(self) -> m.Looked:
        """Look whether the guest has ended, or stands still though nobody saves it."""
        self._free_disks()
        try:
            seen = self._ops.query(self._domid)
        except HypervisorError as error:
            self._complain(f"domain {self._domid} cannot be looked at: {error}")
            return m.Looked(None, stands=not self._is_saved())
        if seen is None or seen.uuid != self._uuid:
            return m.Looked(EndReason.DESTROYED, stands=False)
        return m.Looked(seen.ended, stands=seen.suspended and not self._is_saved())

    def _free_disks(self) -> None:
        """Let the guest write on if all who record its writes have died with the engine. The kernel waits for them for
        half a minute, and then holds what the guest writes.
        """
        legs = self._run_dir / "xen" / "legs" / self._uuid
        with contextlib.suppress(CheckpointdError, OSError):  # the next look tries again
            if legs.exists() and mirror_detach.is_held(legs):
                log.warning("domain %d: %s", self._domid, ", ".join(mirror_detach.free(legs)))

    def _is_saved(self) -> bool:
        """Whether somebody else saves or migrates the guest, and so has suspended it."""
        with contextlib.suppress(HypervisorError):
            return bool(self._ops.foreign_saver(self._domid))
        return False

    def _pause(self, why: str) -> m.Yielded | None:
        """Pause the guest, unless it has ended: another domain may have its number by now. None: this failed, so try
        again.
        """
        with contextlib.suppress(CheckpointdError):  # the guest has to stand still, noted or not
            OwnershipStore(paths.state_dir()).update(self._uuid, Ownership.superseded)
        if self._look().ended is EndReason.DESTROYED:
            self._perform(m.taken_over(why))
            return m.Yielded()
        try:
            self._ops.pause(self._domid)
        except HypervisorError as error:
            self._complain(f"domain {self._domid} was taken over, and is not paused yet: {error}")
            return None
        log.critical(
            "domain %d stays paused, since the other side has taken this guest over (%s): destroy it here once you "
            "have seen it run there",
            self._domid,
            why,
        )
        return m.Yielded()

    def _complain(self, text: str) -> None:
        """Log an error, but only once while it lasts."""
        if text != self._trouble:
            log.error("%s", text)
        self._trouble = text

    # ------------------------------------------------------------ the secondary

    def _hear(self, seconds: float) -> None:
        """Hand the secondary's answers to the state machine, for so many seconds or until nothing is left to do."""
        deadline = time.monotonic() + seconds
        poll = select.poll()
        for contact in self._contacts:
            poll.register(contact.fileno(), select.POLLIN)
        while self._machine.state is not m.SupervisorState.OVER:
            # Read before the poll, because zmq's descriptors tell only of changes.
            for contact in self._contacts:
                for message in contact.receive():
                    self._tell(m.Answer(message))
            left = deadline - time.monotonic()
            if left <= 0:
                return
            poll.poll(left * 1000)


def _last_word(word: dict[str, str]) -> messages.End | messages.Invalidate | None:
    if "end" in word:
        return messages.End(EndReason(word["end"]))
    return messages.Invalidate(word["retire"]) if "retire" in word else None


def dial(context: Context) -> Callable[[dict[str, Any]], SupervisorLink]:
    """Return a function that connects to the secondary that a "contact" line of the engine's describes."""

    def connect(word: dict[str, Any]) -> SupervisorLink:
        endpoint = Endpoint(word["host"], word["key"].encode(), word["port"])
        keys = KeyPair(word["public"].encode(), word["secret"].encode())
        return SupervisorLink(context, endpoint, keys, session=word["session"], term=word["term"])

    return connect


def main(argv: Sequence[str] | None = None, ops: DomainOps | None = None) -> int:
    """Run the watcher that the command line asks for. `ops` stands for Xen in tests."""
    parser = argparse.ArgumentParser(prog="checkpointd watcher", allow_abbrev=False)
    parser.add_argument("--domid", type=int, required=True)
    parser.add_argument("--uuid", required=True)
    parser.add_argument("--engine", type=int, required=True, help="pid of the engine")
    parser.add_argument("--started", type=int, required=True, help="its start, as in /proc/PID/stat")
    parser.add_argument("--run-dir", type=Path, required=True)
    parser.add_argument("--limit", type=float, required=True)
    parser.add_argument("--lock", type=int, help="the engine's descriptor of the domain's lock")
    parser.add_argument("--untested", action="store_true")
    args = parser.parse_args(argv)
    for number in (signal.SIGHUP, signal.SIGINT):  # sent by the terminal that the engine was started from
        signal.signal(number, signal.SIG_IGN)
    threading.stack_size(STACK)
    with logs.started(
        "info", "text"
    ):  # on a thread: nobody may read the engine's stderr, and the guest must not wait for that
        return _watch(args, ops)


def _watch(args: argparse.Namespace, ops: DomainOps | None) -> int:
    context = new_context()
    try:
        ops = ops or releases.XenDomainOps(untested=args.untested, emulator_timeout=EMULATOR_TIMEOUT)
        engine = HostIdentity(boot_id(), args.engine, args.started)
        watcher = Supervisor(
            engine, args.domid, args.uuid, args.run_dir, args.lock, ops, limit=args.limit, dial=dial(context)
        )

        def stop(number: int, frame: object) -> None:
            watcher.stop = True

        signal.signal(signal.SIGTERM, stop)
        ops.query(args.domid)  # once, so that all of the way is in memory
        lock_memory()
        with contextlib.suppress(BrokenPipeError):  # the engine has died meanwhile: seen below
            os.write(sys.stdout.fileno(), READY)
        watcher.run()
    except CheckpointdError as error:
        log.error("%s", error)
        return 1
    finally:
        context.term()
    return 0


if __name__ == "__main__":
    sys.exit(main())
