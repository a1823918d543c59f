"""The sessions in which this host receives a guest's disks as its learner (docs/design/learner.md).

A learner has no driver and no state machine, because it has no replica and decides nothing. Each session has a thread,
which executes the owner's requests in order.

In a pair, such a session is an offline switchover, at whose end this host becomes the owner of the stopped guest.
"""

from __future__ import annotations

import logging
import queue
import threading
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.devices.block.journal_superblock import journal_of, read_superblock
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.native import DigestKey
from checkpointd.secondary.disk.learner import LearnerVolumes
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.admission import AdmissionError
from checkpointd.secondary.guest.host import Host
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.record_writer import store_conflict
from checkpointd.secondary.guests import GuestTable
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, CheckpointdError, SplitBrainError, StateError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import LEARNER_WINDOW, BytesLike, FrameError, Header, check_digest
from checkpointd.wire.server import Peer

log = logging.getLogger(__name__)

SESSION_TIMEOUT_NS: Final = 60_000_000_000  # without a message; the owner may be flushing its volumes until then
CHECK_NS: Final = 1_000_000_000  # between two checks of the term and the volumes
QUEUED_MAX: Final = 2 * LEARNER_WINDOW  # frames and requests; a sender that observes the window has fewer
CLOSE_TIMEOUT: Final = 5.0  # s that the daemon's exit waits for a session's batch; an interruption loses one round

_NOT_ADMITTED: Final = Problem(
    "term", "That host has not adopted the owner's term, or has another role in it.", "Check its status and its agent."
)
_IN_USE: Final = Problem("busy", "That host still has a domain, a replica or another session of the guest.")
_TIMED_OUT: Final = Problem("busy", "The session has timed out.")
_EXITING: Final = Problem("busy", "That host's secondary is exiting.")
_BOOTS: Final = Problem("busy", "The start gate of the guest's owner has queried that host.")
_ENDED: Final = Problem("busy", "The owner has ended the session.")

_Request: TypeAlias = messages.Message | tuple[Header, BytesLike]


class Learners:
    """The learner sessions of a secondary, at most one for each guest. Server thread only."""

    def __init__(self, host: Host, guests: GuestTable) -> None:
        self._host, self._guests = host, guests
        self._sessions: dict[str, _Session] = {}  # by UUID, until their volumes are closed

    def on_hello(self, peer: Peer, hello: messages.LearnerHello, *, stopping: bool) -> None:
        """Start to receive a guest's disks as its learner, or answer `hello` with REFUSED, as always if `stopping`."""
        uuid = hello.info.uuid
        try:
            record = self._host.records.load(uuid)
            problem = _EXITING if stopping else self._refusal(record, peer, hello)
        except StateError as error:
            problem = Problem("state", str(error))
        if problem:
            refused = messages.Refused(hello.session, hello.term, problem.code, str(problem))
            self._host.server.send(peer, refused, session=hello.session, term=hello.term)
        else:
            disks = self._guests.new_disks(uuid, self._host.buffer.account())
            takes_over = not arbiter_of(record).needs_agent
            self._sessions[uuid] = _Session(self._host, peer, hello, disks, takes_over=takes_over)

    def _refusal(self, record: Ownership, peer: Peer, hello: messages.LearnerHello) -> Problem | None:
        uuid = hello.info.uuid
        if not _is_admitted(record, peer, hello):
            return _NOT_ADMITTED
        if self.release(uuid, _ENDED) or uuid in self._guests.quarantined:
            return _IN_USE
        driver = self._guests.follow(record)
        if driver and (driver.machine.may_promote or driver.worker.disks.are_open):
            return _IN_USE
        return None if self._host.domains.runs_other_domain(uuid, "", promoted=False, quiet=True) is False else _IN_USE

    def deliver(self, peer: Peer, header: Header, request: _Request) -> bool:
        """Pass a message or a bulk frame to its learner session. Return False if it belongs to none."""
        session = next((each for each in self._sessions.values() if each.owns(peer, header)), None)
        if session is not None:
            session.deliver(request)
        return session is not None

    def release(self, uuid: str, reason: Problem = _IN_USE) -> Future[bool] | None:
        """End a guest's learner session. Return a future that completes once its volumes are closed, or None if they
        are closed already.
        """
        session = self._sessions.get(uuid)
        if session is None or session.closed.done():
            return None
        session.end(reason)
        return session.closed

    def prevent_takeover(self, uuid: str) -> bool:
        """End any offline switchover of a guest, because its owner may be about to boot it. Return False if that is too
        late, because the takeover is being stored. Otherwise the ownership record shows whether it has happened.
        """
        return uuid not in self._sessions or self._sessions[uuid].prevent_takeover()

    def tick(self) -> None:
        for uuid, session in list(self._sessions.items()):
            if session.thread.is_alive():
                session.tick()
                continue
            del self._sessions[uuid]
            if (driver := self._guests.drivers.get(uuid)) and driver.is_idle:  # its status shows the volumes
                with self._guests.reporting(uuid), suppress(StateError):
                    self._guests.follow(record := self._host.records.load(uuid))
                    driver.scan_disks(record)

    def close(self) -> None:
        """End all sessions, and wait for their threads."""
        for session in self._sessions.values():
            session.end(_EXITING)
        for session in self._sessions.values():
            session.thread.join(CLOSE_TIMEOUT)


def _is_admitted(record: Ownership, peer: Peer, hello: messages.LearnerHello) -> bool:
    sender = Sender(hello.arbiter, peer.key.decode(), hello.term)
    return arbiter_of(record).admits_learner(record, sender, hello.generations)


class _Session:
    """Receives one guest's disks on its own thread. The public methods are for the server thread, and never block."""

    def __init__(
        self, host: Host, peer: Peer, hello: messages.LearnerHello, disks: GuestDisks, *, takes_over: bool
    ) -> None:
        """Start the session's thread. `takes_over`: the session is an offline switchover."""
        self.closed = Future[bool]()
        self._host, self._peer, self._hello, self._disks = host, peer, hello, disks
        self._takes_over = takes_over
        self._takeover_lock = threading.Lock()  # held while the takeover is being stored
        self._term = hello.term  # of the journal's epochs
        self._uuid, self._label = hello.info.uuid, f"{hello.info.name} ({hello.info.uuid})"
        self._key = DigestKey(hello.digest_seed)
        self._requests: queue.Queue[_Request | None] = queue.Queue()  # None only wakes the thread
        self._end_reason: Problem | None = None
        self._received_ns = self._checked_ns = host.clock()
        self._volumes: LearnerVolumes | None = None  # None: they are not open, or the guest has none
        self._frames = 0  # received so far
        self.thread = threading.Thread(target=self._run, name=f"learner-{self._uuid[:8]}", daemon=True)
        self.thread.start()

    def owns(self, peer: Peer, header: Header) -> bool:
        return (peer.key, header.session, header.term) == (self._peer.key, self._hello.session, self._hello.term)

    def deliver(self, request: _Request) -> None:
        self._received_ns = now = self._host.clock()
        if isinstance(request, messages.Invalidate):
            self.end(_ENDED)
            self._reply(messages.Invalidated(self._hello.session))
        elif self._end_reason:
            self._refuse(self._end_reason)
        elif isinstance(request, messages.SyncRequest):
            self._reply(self._host.syncs.request(self._uuid, request, now))
        elif self._requests.qsize() >= QUEUED_MAX:
            self.end(Problem("disks", str(FrameError("part", "exceeds the window"))))
        else:
            self._requests.put(request)

    def tick(self) -> None:
        now = self._host.clock()
        if self._end_reason:
            return
        if stall := self._disks.stall:
            self.end(problem := Problem("disks", str(stall)))
            self._refuse(problem)  # the thread cannot
        elif now - self._received_ns >= SESSION_TIMEOUT_NS:
            self.end(_TIMED_OUT)
        elif now - self._checked_ns >= CHECK_NS and self._requests.empty():
            self._requests.put(None)

    def end(self, reason: Problem) -> None:
        self._end_reason = self._end_reason or reason
        self._requests.put(None)

    def prevent_takeover(self) -> bool:
        if self._takes_over:
            self.end(_BOOTS)
        return not self._takeover_lock.locked()

    def _reply(self, message: messages.FromSecondary) -> None:
        """Send a message to the guest's owner, through the server thread. Thread-safe."""
        server, hello = self._host.server, self._hello
        server.post(partial(server.send, self._peer, message, session=hello.session, term=hello.term))

    def _refuse(self, problem: Problem) -> None:
        self._reply(messages.Refused(self._hello.session, self._hello.term, problem.code, str(problem)))

    # ------------------------------------------------------------ on the session's thread

    def _run(self) -> None:
        before = None
        try:
            before = self._host.records.load(self._uuid)
            self._serve()
        except AdmissionError as error:
            log.info("%s: This host is no longer the guest's learner.", self._label)
            self._refuse(error.problem)
        except (CheckpointdError, OSError) as error:
            log.error("%s: Cannot receive the disks. %s See `checkpointd runbook learner-failed`.", self._label, error)
            problem = Problem("split-brain" if isinstance(error, SplitBrainError) else "disks", str(error))
            if isinstance(error, SplitBrainError):
                store_conflict(self._host.records, self._uuid, self._hello.info.name, problem, before)
            self._refuse(problem)
        except Exception as error:  # a bug must not affect other guests
            log.exception("Unexpected error in the sync of a learner. %s", BUG_HINT)
            self._refuse(Problem("disks", f"Internal error: {error!r}."))
        finally:
            self.closed.set_result(True)
            wake_agent(self._host.options.run_dir)

    def _serve(self) -> None:
        try:
            self._open()
            while not isinstance(request := self._next(), messages.End):
                self._handle(request)
            self._finish()
        finally:
            with suppress(StateError):  # the next session detects it
                if self._volumes:
                    self._volumes.close()
            self._disks.close()

    def _next(self) -> _Request:
        """Wait for a request. Raises AdmissionError once the session has ended."""
        while True:
            request = self._requests.get()
            if self._end_reason:
                raise AdmissionError(self._end_reason)
            if (now := self._host.clock()) - self._checked_ns >= CHECK_NS:
                self._checked_ns = now
                self._admitted(self._host.records.load(self._uuid))
                if self._volumes:
                    self._volumes.verify()
            if request is not None:
                return request

    def _admitted(self, record: Ownership) -> Ownership:
        """Check that `record` still admits this learner session, and return it. Raises AdmissionError otherwise."""
        if not _is_admitted(record, self._peer, self._hello):
            raise AdmissionError(_NOT_ADMITTED)
        return record

    def _open(self) -> None:
        """Open the volumes after the same overwrite check as for a standby's session, and send LEARNER_ACK."""
        records, info = self._host.records, self._hello.info
        # The journal names an epoch by term and number, and may have one from an earlier session in this term.
        superblock = read_superblock(journal_of(records.host_dir, self._uuid))
        first_epoch = superblock.epoch.number + 1 if superblock else 1
        record = self._admitted(records.load(self._uuid))
        if self._takes_over:
            # The journal may have epochs of the present term beyond its superblock. Reusing their numbers would lose
            # the volumes' sync points. The owner may also have missed the term of a relinquish.
            self._term = max(self._term, record.term) + 1
        hello = replace(self._hello.as_hello(first_epoch), term=self._term, colo=record.colo)
        check, reply = OverwriteCheck(records, self._host.hypervisor, self._uuid), messages.ContentReply({})
        while extents := check.begin(hello, self._peer.address, self._disks, reply.content):
            self._reply(messages.ContentRequest(extents))
            if not isinstance(request := self._next(), messages.ContentReply):
                raise FrameError("kind", "is not CONTENT_REPLY")
            reply = request
        failpoints.point("learner.opened")
        check.end()  # there is no replica of the memory
        if info.disks:
            self._volumes = LearnerVolumes(self._disks, info.disks, first_epoch)
        log.info("%s: Receiving the guest's disks from %s as its learner.", self._label, self._peer.address)
        self._reply(messages.LearnerAck(first_epoch, self._disks.synced_disks))

    def _handle(self, request: _Request) -> None:
        match request:
            case (header, payload) if self._volumes:
                self._frames += 1
                if header.part != self._frames:
                    raise AdmissionError(Problem("busy", "A frame was lost with its connection."))
                check_digest(header, payload, self._key)
                self._volumes.receive(header.kind, payload)
                self._reply(messages.Ack(0, self._frames, final=False))
                self._volumes.write_batch()
            case messages.SyncPoint(epoch) if self._volumes:
                self._volumes.store_point(epoch)
                self._reply(messages.Ack(epoch, self._frames, final=True))
            case messages.RegionsRequest(number, disk, first, count):
                self._reply(messages.RegionsReply(number, *self._disks.digests(self._key, disk, first, count)))
            case messages.HolesRequest(number, disk, first):
                self._reply(messages.HolesReply(number, self._disks.holes(disk, first)))
            case _:
                raise FrameError("kind", "is out of place in a learner's session")

    def _finish(self) -> None:
        """Sync the final disks of a stopped guest, record that this host has them, and confirm that to the owner. In a
        pair, first take the guest over.
        """
        records = self._host.records
        if not (self._admitted(records.load(self._uuid)).is_stopped or self._takes_over):
            raise FrameError("END", "has arrived in a term in which the guest may run")
        if self._volumes:
            self._volumes.finish(self._term)
        failpoints.point("learner.consistent")
        record = records.update(self._uuid, lambda old: self._admitted(old).without_replica(final=True))
        failpoints.point("learner.final")
        log.info("%s: This host has the final disks of the stopped guest.", self._label)
        if self._takes_over:
            self._take_over(record)
        self._reply(messages.Invalidated(self._hello.session))

    def _take_over(self, record: Ownership) -> None:
        """Make the final replica of `record` bootable, and store that this host is the owner. Raises AdmissionError if
        the session has ended.
        """
        records = self._host.records
        with recover(records.host_dir, record):
            failpoints.point("learner.recovered")
            with self._takeover_lock:  # only now, so that a volume that hangs does not delay a boot on the owner
                if self._end_reason:
                    raise AdmissionError(self._end_reason)
                records.update(self._uuid, lambda old: self._admitted(old).took_over_offline(self._hello.term))
        failpoints.point("learner.taken-over")
        log.info("%s: This host now owns the stopped guest. Start it here.", self._label)
