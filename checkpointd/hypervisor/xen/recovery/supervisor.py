"""The supervisor: the process that keeps a Xen guest running when its engine or its NBD server fails (invariant 5).

    python -m checkpointd.hypervisor.xen.recovery.supervisor --domid N --uuid UUID --engine PID --started TICKS
        --run-dir DIR --timeout SECONDS [--lock FD] [--disks]

    engine ──starts, restarts──► supervisor ──starts, restarts──► NBD server

The main thread monitors the engine, as machine.py decides. With --disks, a second thread supervises the NBD server
(devices/block/capture/nbd_monitor.py). The process then stays after the engine has gone, until the next engine's
supervisor takes over or the write log is removed. The NBD server keeps running when its supervisor exits or is killed.

The engine starts the supervisor before it touches the guest, and writes JSON lines to its standard input
(supervisor_handle.py): "heartbeat"; "peer", the secondary to notify; and "exit" after a clean detach, with the final
message if the secondary has not answered that. If the pipe closes without "exit", the engine has died.

The supervisor writes READY to its standard output once it has loaded, connected and locked into memory all that it
needs, because the engine may be killed when memory runs out.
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
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, assert_never

from checkpointd.daemon import failure, host_config, logs
from checkpointd.devices.block.capture.nbd_monitor import NbdMonitor
from checkpointd.devices.block.capture.nbd_server import NbdServer
from checkpointd.devices.block.nbd_device import NbdDevices
from checkpointd.ha.owner.arbiter import FailedOver, OwnerArbiter
from checkpointd.ha.owner.factory import owner_arbiter
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.recovery import cleanup, engine_state, unplug
from checkpointd.hypervisor.xen.recovery import machine as m
from checkpointd.hypervisor.xen.recovery.cleanup import DomainOps
from checkpointd.util import syscalls
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import BUG_HINT, CheckpointdError, DomainBusyError, HypervisorError
from checkpointd.util.proc import HostIdentity, all_threads_exited, boot_id, cpu_time, is_exiting, open_pidfd
from checkpointd.util.spawn import lock_memory
from checkpointd.wire import messages
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.sockets import Context, Endpoint, new_context
from checkpointd.wire.supervisor_client import SupervisorLink

log = logging.getLogger("checkpointd.hypervisor.xen.recovery.supervisor")  # as a program this module is named __main__

READY: Final = b"ready\n"
# s; the engine sends two heartbeats per tick. The timeout counts ticks instead of reading a clock, so that the engine
# is not killed after the whole host was suspended or this process was stopped.
TICK: Final = 1.0
# Checks per tick whether the engine was killed. Its pipe stays open until the kernel has unmapped the guest, which
# takes seconds for a large one, but a secondary that receives nothing fences the host after one second.
POLLS_PER_TICK: Final = 5
EMULATOR_TIMEOUT: Final = 0.1  # s to wait for a device model per attempt; nothing is sent to the secondary meanwhile
SESSIONS_KEPT: Final = 2  # the secondary may not have received the latest HELLO yet
STACK_BYTES: Final = 256 << 10  # per thread; small, because all stacks are locked into memory


class EngineMonitor:
    """Drives the state machine of machine.py: reads the engine's pipe, polls the domain, and notifies the secondary."""

    def __init__(
        self,
        engine: HostIdentity,
        domid: int,
        uuid: str,
        run_dir: Path,
        lock: int | None,
        ops: DomainOps,
        *,
        timeout: float,
        connect: Callable[[dict[str, Any]], SupervisorLink],
        clock: Clock = MONOTONIC,
    ) -> None:
        """Prepare to monitor `engine`, whose pipe is the standard input. `lock`: the inherited descriptor of the
        domain's lock; None: the engine has released it. `timeout`: seconds without a heartbeat after which an idle
        engine is killed.
        """
        self._engine = engine
        self._domid = domid
        self._uuid = uuid
        self._run_dir = run_dir
        self._lock = lock
        self._ops = ops
        self._connect = connect
        self._clock = clock
        self._pipe = 0
        self._pidfd = open_pidfd(engine)  # None: the engine is gone
        self._poll = select.poll()
        for descriptor in (self._pipe, self._pidfd):
            if descriptor is not None:
                self._poll.register(descriptor, select.POLLIN)
        ticks = max(1, round(timeout / TICK))
        self._machine = m.SupervisorMachine(engine.pid, uuid, ticks=ticks, tick=TICK, cpu_time=self._cpu_time())
        self._peers: list[SupervisorLink] = []
        self._term = 0  # of the sessions
        self._arbiter: OwnerArbiter | None = None  # None: there was no session
        self._buffer = b""  # an incomplete line
        self._last_error = ""
        self._pending_suspend: float | None = None  # engine_state.pending_suspend() when the engine was found dead
        # Identifies the dead engine to cleanup.py, which then leaves a new engine's state alone.
        self._state = engine_state.SavedEngineState(uuid, domid, engine)
        self.terminating = False  # set by SIGTERM

    def run(self) -> None:
        """Monitor the engine until it detaches or dies, and then until the cleanup and the reports are complete."""
        try:
            while self._machine.state is not m.SupervisorState.DONE:
                match self._machine.state:
                    case m.SupervisorState.MONITORING:
                        self._monitor()
                        self.terminating = False  # SIGTERM is ignored while the engine runs
                    case m.SupervisorState.AWAITING_EXIT:
                        self._await_exit()
                        self.terminating = False
                    case _:
                        self._follow_record()
                        self._handle(m.Terminated() if self.terminating else m.RetryTick(self._is_replaced()))
                        self._receive_replies(self._next_retry())
        finally:
            for peer in self._peers:
                peer.close()
            for descriptor in (self._pidfd, self._lock):
                if descriptor is not None:
                    os.close(descriptor)

    def _next_retry(self) -> int:
        return self._clock() + round(self._machine.interval * 1e9)

    def _handle(self, event: m.SupervisorEvent) -> None:
        """Pass an event to the state machine, and perform its instructions. Their results are events too."""
        for instruction in self._machine.handle(event, self._clock() / 1e9):
            result = self._perform(instruction)
            if result is not None:
                self._handle(result)

    def _perform(self, instruction: m.SupervisorInstruction) -> m.SupervisorEvent | None:
        match instruction:
            case m.SendToPeer(message):
                for peer in self._peers:
                    peer.send(message)
            case m.LogLine(level, text):
                log.log(level, "Domain %d: %s", self._domid, text)
            case m.PollDomain():
                return self._poll_domain()
            case m.CleanUp():
                return self._clean_up()
            case m.PollLateSuspend():
                return self._poll_late_suspend()
            case m.RemoveState():
                cleanup.remove_stale_state(self._run_dir, self._state)
            case m.Unplug(invalidated):
                return self._unplug(invalidated=invalidated)
            case m.PauseDomain(reason):
                return self._pause(reason)
            case m.KillEngine():
                self._kill_engine()
            case _:
                assert_never(instruction)
        return None

    # ------------------------------------------------------------ the engine

    def _kill_engine(self) -> None:
        if self._pidfd is not None:
            with contextlib.suppress(ProcessLookupError):
                syscalls.pidfd_send_signal(self._pidfd, signal.SIGKILL)

    def _monitor(self) -> None:
        """Wait up to TICK s for the engine to write to its pipe or exit, and pass the outcome to the state machine."""
        ready: dict[int, int] = {}
        for _ in range(POLLS_PER_TICK):
            due_ns = self._clock() + round(TICK * 1e9 / POLLS_PER_TICK)
            ready = dict(self._poll.poll(self._clock.seconds_until(due_ns) * 1000))
            if ready or is_exiting(self._engine.pid):
                break
        if self._pipe in ready:
            data = os.read(self._pipe, 1 << 16)
            self._handle(m.EngineHeartbeat() if data else m.PipeClosed())
            self._parse(data)
        elif ready:
            self._engine_died()
        elif not is_exiting(self._engine.pid):
            self._handle(m.HeartbeatMissed(self._cpu_time()))
        elif not self._poll.poll(0):  # otherwise a last line has arrived, which may be "exit"
            self._handle(m.PipeClosed())

    def _parse(self, data: bytes) -> None:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in map(json.loads, lines):
            if "peer" in line:
                self._peers.append(self._connect(line["peer"]))
                self._term = line["peer"]["term"]
                self._arbiter = owner_arbiter(ArbiterKind(line["peer"]["arbiter"]), self._term)
                while len(self._peers) > SESSIONS_KEPT:
                    self._peers.pop(0).close()
                self._handle(m.SessionStarted(fences=line["peer"]["arbiter"] == ArbiterKind.PAIR))
            if "exit" in line:
                if self._lock is not None:
                    os.close(self._lock)  # otherwise it stays locked if the engine dies before it unlocks
                    self._lock = None
                self._handle(m.CleanExit(_final_message(line)))
                return

    def _await_exit(self) -> None:
        """Wait until all threads of the engine have exited or a retry is due, and report which to the state machine.
        Does not wait for the kernel to unmap the guest's memory from the engine.
        """
        if self._pidfd is not None:
            poll = select.poll()
            poll.register(self._pidfd, select.POLLIN)
            seconds = self._clock.seconds_until(self._next_retry())
            if not (all_threads_exited(self._engine.pid) or poll.poll(seconds * 1000)):
                self._handle(m.RetryTick())
                return
        self._engine_died()

    def _engine_died(self) -> None:
        self._pending_suspend = engine_state.pending_suspend(self._run_dir, self._domid)
        self._handle(m.EngineDied())

    def _cpu_time(self) -> float:
        """Return the engine's CPU time in seconds; 0 if it is gone."""
        try:
            return cpu_time(self._engine.pid)
        except ProcessLookupError:
            return 0.0

    def _is_replaced(self) -> bool:
        """Return whether another engine now protects the guest. If the monitored engine has detached cleanly, its own
        process counts too: it attaches again when the guest has rebooted.
        """
        with contextlib.suppress(HypervisorError):
            if self._machine.state is m.SupervisorState.FINAL_MESSAGE:
                domids = engine_state.find(self._run_dir, uuid=self._uuid)
                states = [engine_state.load(self._run_dir, domid) for domid in domids]
                return any(state is not None and state.engine_running for state in states)
            state = engine_state.load(self._run_dir, self._domid)
            return state is not None and state.engine != self._engine and state.engine_running
        return False

    # ------------------------------------------------------------ the domain

    def _lock_domain(self) -> engine_state.DomainLock:
        return engine_state.DomainLock(self._run_dir, self._domid, timeout=0, shared=self._lock)

    def _clean_up(self) -> m.CleanupDone | m.CleanupFailed | None:
        try:
            with self._lock_domain():
                state = engine_state.load(self._run_dir, self._domid)
                if state is None or state.engine != self._engine:
                    # Another process has cleaned up, but may have exited before a late suspend.
                    return m.CleanupDone([], cleanup.late_suspend_window(self._pending_suspend))
                result = cleanup.clean_up(self._run_dir, state, self._ops)
        except DomainBusyError:
            return None
        except HypervisorError as error:
            self._log_retry("Recovery", error)
            return m.CleanupFailed(frozen=isinstance(error, cleanup.IoreqServerError))
        steps = ", ".join(result.done) or "nothing to clean up"
        log.warning(
            "Domain %d: %s. The guest's engine has exited. If it is not restarted automatically, "
            "check `checkpointd status`.",
            self._domid,
            steps,
        )
        return m.CleanupDone(result.done, result.late)

    def _poll_late_suspend(self) -> m.LateSuspendResolved | None:
        try:
            done = cleanup.poll_late_suspend(self._run_dir, self._state, self._ops)
        except HypervisorError as error:
            self._log_retry("The check for a late suspend", error)
            return None
        if done:
            log.warning(
                "Domain %d: %s. This completes the cleanup after the guest's engine. No action is needed.",
                self._domid,
                ", ".join(done),
            )
        return None if done is None else m.LateSuspendResolved(done)

    def _unplug(self, *, invalidated: bool) -> m.UnplugDone | None:
        try:
            with self._lock_domain():
                engine = self._engine if invalidated else None
                result = unplug.unplug_if_allowed(self._run_dir, self._domid, self._ops, invalidated=engine)
        except DomainBusyError:
            return None
        except HypervisorError as error:
            self._log_retry("Unblocking the network output", error)
            return None
        if message := unplug.describe(result, self._uuid):
            log.warning("Domain %d: %s", self._domid, message)
        return m.UnplugDone()

    def _poll_domain(self) -> m.DomainPolled:
        try:
            domain = self._ops.query(self._domid)
        except HypervisorError as error:
            self._log_retry("The state query", error)
            return m.DomainPolled(None, suspended=not self._is_being_saved(), output_open=self._is_output_open())
        if domain is None or domain.uuid != self._uuid:
            return m.DomainPolled(EndReason.DESTROYED, suspended=False)
        suspended = domain.suspended and not self._is_being_saved()
        io_error = domain.ended is not None and self._has_io_error()
        return m.DomainPolled(
            domain.ended,
            suspended=suspended,
            suspending=domain.suspending,
            io_error=io_error,
            has_device_model=domain.has_device_model,
            device_model_lost=domain.has_device_model and self._has_lost_device_model(),
            restart_fails=self._is_blocked_by_state_error(),
            output_open=self._is_output_open(),
        )

    def _is_output_open(self) -> bool:
        with contextlib.suppress(HypervisorError, OSError):
            return unplug.is_open(self._ops.interfaces(self._domid))
        return True

    def _is_blocked_by_state_error(self) -> bool:
        if failure.has_recent_state_error(self._run_dir, self._uuid):
            with contextlib.suppress(HypervisorError, OSError):
                return unplug.is_blocked(self._run_dir, self._domid, self._uuid)
        return False

    def _has_lost_device_model(self) -> bool:
        with contextlib.suppress(HypervisorError):
            return self._ops.has_lost_device_model(self._domid)
        return False

    def _has_io_error(self) -> bool:
        with contextlib.suppress(OSError):  # the devices are being removed
            return NbdServer(self._run_dir, self._uuid).has_io_error()
        return False

    def _is_being_saved(self) -> bool:
        with contextlib.suppress(HypervisorError):
            return self._ops.foreign_saver(self._domid) is not None
        return False

    def _pause(self, reason: str) -> m.DomainPaused | None:
        """Pause the local guest because the secondary has failed over, and store that in the ownership record.
        `reason`: the secondary's text, for the log. Returns None on failure. A domain that is gone counts as paused.
        """
        with contextlib.suppress(CheckpointdError):  # the guest must be paused even if this fails
            OwnershipStore(host_config.state_dir()).update(self._uuid, Ownership.superseded)
        if self._poll_domain().ended is EndReason.DESTROYED:
            self._perform(m.failed_over(reason))
            return m.DomainPaused()
        try:
            self._ops.pause(self._domid)
        except HypervisorError as error:
            self._log_retry("The secondary has failed over, but pausing the local guest", error)
            return None
        text = (
            f"The secondary has failed over ({reason}). The local guest is paused. Check that the guest runs on the "
            f"other host, then run `xl destroy {self._domid}` here."
        )
        self._perform(m.LogLine(logging.CRITICAL, text))
        return m.DomainPaused()

    def _log_retry(self, action: str, error: HypervisorError) -> None:
        """Log a failed action, unless that repeats the previous line."""
        text = f"{action} failed, and will be retried: {error}"
        if text != self._last_error:
            self._perform(m.LogLine(logging.ERROR, text))
        self._last_error = text

    # ------------------------------------------------------------ the secondary

    def _follow_record(self) -> None:
        """Disconnect from the secondary if this host's ownership record shows that the engine's sessions are over: the
        guest has a later term in its cluster, or has joined or left a cluster.
        """
        if not (self._peers and self._arbiter):
            return
        try:
            record = OwnershipStore(host_config.state_dir()).load(self._uuid)
        except CheckpointdError:
            return  # `checkpointd status` reports an unreadable record
        if self._arbiter.has_ended(record):
            while self._peers:
                self._peers.pop().close()
            self._handle(m.TermEnded())

    def _proves_failover(self, refusal: messages.Refused) -> bool:
        assert self._arbiter is not None, "a refusal belongs to a session"
        return isinstance(self._arbiter.on_refused(self._term, refusal.code, refusal.term), FailedOver)

    def _receive_replies(self, deadline_ns: int) -> None:
        """Pass the secondary's replies to the state machine until `deadline_ns`, or until it is DONE."""
        poll = select.poll()
        for peer in self._peers:
            poll.register(peer.fileno(), select.POLLIN)
        while self._machine.state is not m.SupervisorState.DONE:
            for peer in self._peers:  # before the poll, because ZeroMQ's descriptors are edge-triggered
                for message in peer.receive():
                    if not isinstance(message, messages.Refused) or self._proves_failover(message):
                        self._handle(m.PeerReply(message))
            left = self._clock.seconds_until(deadline_ns)
            if left <= 0:
                return
            poll.poll(left * 1000)


def _final_message(line: dict[str, str]) -> messages.End | messages.Invalidate | None:
    if "end" in line:
        return messages.End(EndReason(line["end"]))
    return messages.Invalidate(line["invalidate"]) if "invalidate" in line else None


def _connect(context: Context, peer: dict[str, Any]) -> SupervisorLink:
    """Connect to the secondary with the address, keys, session and term in `peer`, as the engine has sent them."""
    endpoint = Endpoint(peer["host"], peer["key"].encode(), peer["port"], fallbacks=tuple(peer["fallbacks"]))
    keys = KeyPair(peer["public"].encode(), peer["secret"].encode())
    return SupervisorLink(context, endpoint, keys, session=peer["session"], term=peer["term"])


def main(argv: Sequence[str] | None = None, ops: DomainOps | None = None, devices: NbdDevices | None = None) -> int:
    """Run a supervisor, and return its exit code. In tests, `ops` replaces Xen and `devices` the kernel's NBD."""
    parser = argparse.ArgumentParser(prog="checkpointd supervisor", allow_abbrev=False)
    parser.add_argument("--domid", type=int, required=True)
    parser.add_argument("--uuid", required=True)
    parser.add_argument("--engine", type=int, required=True, help="pid of the engine")
    parser.add_argument("--started", type=int, required=True, help="start time of the engine, as in /proc/PID/stat")
    parser.add_argument("--run-dir", type=Path, required=True)
    parser.add_argument("--timeout", type=float, required=True, help="heartbeat timeout in seconds")
    parser.add_argument("--lock", type=int, help="the engine's descriptor of the domain's lock")
    parser.add_argument("--disks", action="store_true", help="also supervise the guest's NBD server")
    args = parser.parse_args(argv)
    for number in (signal.SIGHUP, signal.SIGINT):  # sent by the terminal that the engine was started from
        signal.signal(number, signal.SIG_IGN)
    threading.stack_size(STACK_BYTES)
    with logs.started("info"):  # on a thread, so that a blocked stderr cannot stall the guest
        try:
            return _supervise(args, ops, devices)
        except CheckpointdError as error:
            log.error("The supervisor of domain %d is exiting after an error. %s", args.domid, error)
            return 1


def _supervise(args: argparse.Namespace, ops: DomainOps | None, devices: NbdDevices | None) -> int:
    engine = HostIdentity(boot_id(), args.engine, args.started)
    clock = Clock()
    nbd = NbdMonitor(NbdServer(args.run_dir, args.uuid, devices), clock) if args.disks else None
    with contextlib.ExitStack() as stack:  # closed before nbd.finish(): unread xenstore events would accumulate
        context = new_context()
        stack.callback(context.term)
        if ops is None:
            xen = cleanup.XenDomainOps(emulator_timeout=EMULATOR_TIMEOUT)
            ops = stack.enter_context(contextlib.closing(xen))
        connect = partial(_connect, context)
        monitor = EngineMonitor(
            engine,
            args.domid,
            args.uuid,
            args.run_dir,
            args.lock,
            ops,
            timeout=args.timeout,
            connect=connect,
            clock=clock,
        )
        signal.signal(signal.SIGTERM, lambda *_: setattr(monitor, "terminating", True))
        ops.query(args.domid)  # faults in the code that recovery needs
        lock_memory()
        if nbd is not None:
            nbd.start()
        with contextlib.suppress(BrokenPipeError):  # the engine has died, which run() detects
            os.write(sys.stdout.fileno(), READY)
        try:
            monitor.run()
        except Exception:
            log.exception(
                "The supervisor of domain %d failed. If the guest hangs, run `checkpointd recover GUEST`. %s",
                args.domid,
                BUG_HINT,
            )
            # Exit even with disks: while this process exists, the engine and `recover` rely on it to resume the guest.
            # The NBD server keeps running, and the next supervisor adopts it.
            return 1
    if nbd is not None:
        nbd.finish(lambda: monitor.terminating)
    return 0


if __name__ == "__main__":
    sys.exit(main())
