"""The session with the secondary, and the translation of its messages into state machine events."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass

from checkpointd.ha.fencing.base import Fence
from checkpointd.hypervisor.base import Domain, HostIdentity
from checkpointd.native import DigestKey
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.send import SendSession
from checkpointd.primary.stats import PrimaryStats
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.wire import messages
from checkpointd.wire.messages import SEED_BYTES

EXIT_CHECK_TIMEOUT = 1.0  # s; after a heartbeat timeout, the secondary's process has either exited already or will not


@dataclass(frozen=True, slots=True)
class SessionMessage:
    """A message from the secondary, with its session, which may have ended by the time the loop processes it."""

    session: int
    message: messages.Message
    replica_dropped: bool = False  # for HEARTBEAT_ACK: the secondary no longer has its epoch of this session


class SecondaryPeer:
    """The primary's view of its secondary. Epoch loop thread only, except receive()."""

    def __init__(
        self,
        domain: Domain,
        term: int,
        part_bytes: int,
        *,
        watch: Callable[[HostIdentity], Fence],
        introduce: Callable[[int], object],
        stats: PrimaryStats,
        synced: Callable[[int], None],
        on_checksums: Callable[[messages.RegionsReply], object],
        on_content_request: Callable[[messages.ContentRequest], object] = lambda request: None,
        on_colo_report: Callable[[messages.ColoReport], object] = lambda report: None,
        generations: tuple[str, ...] = (),
        managed: bool = False,
        colo: bool = False,
    ) -> None:
        """`part_bytes`: the most memory that one part takes on the secondary. `watch` returns a Fence that detects the
        exit of the secondary's process. `introduce` is called with each session's number before its first message.
        `synced` is called with each epoch that is durable on the secondary's disks, `on_checksums` with each reply
        about disk regions, `on_content_request` with each request to read the volumes, and `on_colo_report` with each
        report about the secondary VM. `generations`, `managed`, `colo`: see Hello.
        """
        self._domain = domain
        self._term = term
        self._part_bytes = part_bytes
        self._watch = watch
        self._introduce = introduce
        self._stats = stats
        self._synced = synced
        self._on_checksums = on_checksums
        self._on_content_request = on_content_request
        self._on_colo_report = on_colo_report
        self._generations = generations
        self._managed = managed
        self._colo = colo
        self.hello_ack: messages.HelloAck | None = None  # the latest, of any session
        self.disks_accepted = False  # one of them has described the secondary's volumes
        self._process: HostIdentity | None = None  # the process that accepted the last session
        self._watched: Fence | None = None  # detects its exit
        # Used only by receive(): the session in which the secondary last reported a committed epoch, and its last
        # synced epoch.
        self._has_epoch_of: int | None = None
        self._synced_epoch = 0
        self.heartbeat_ack: messages.HeartbeatAck | None = None  # the latest; any thread may read it
        self.begin_session()

    def begin_session(self) -> None:
        self._seed = secrets.token_bytes(SEED_BYTES)
        number = secrets.randbits(64) or 1  # 0 means none
        self.session = SendSession(number, self._term, DigestKey(self._seed))
        self._introduce(number)

    def hello(self, interval_ns: int, first_epoch: int, *, resume: bool = False) -> messages.Hello:
        return messages.Hello(
            session=self.session.number,
            term=self._term,
            info=self._domain.info,
            interval_ns=interval_ns,
            digest_seed=self._seed,
            static_records=self._domain.static_records(),
            first_epoch=first_epoch,
            resume=resume,
            generations=self._generations,
            arbiter=ArbiterKind.CLUSTER if self._managed else ArbiterKind.PAIR,
            colo=self._colo,
        )

    def receive(self, session: int, message: messages.Message) -> SessionMessage | None:
        """Return the message with its session if the epoch loop needs it. Runs on the control link's thread.

        Every HEARTBEAT_ACK repeats the committed and the synced epoch. It is forwarded only if the synced epoch has
        changed, or the secondary has dropped its replica.
        """
        match message:
            case messages.HeartbeatAck():
                self.heartbeat_ack = message
                dropped = message.committed_epoch is None and self._has_epoch_of == session
                self._has_epoch_of = None if message.committed_epoch is None else session
                synced = message.synced_epoch not in (0, self._synced_epoch)
                self._synced_epoch = message.synced_epoch
                return SessionMessage(session, message, dropped) if dropped or synced else None
            case messages.Committed():
                self._has_epoch_of = session
            case messages.Ack(final=True):
                self._has_epoch_of = None  # until COMMITTED for this epoch arrives
        return SessionMessage(session, message)

    def to_event(self, received: SessionMessage) -> e.PrimaryEvent | None:
        """Translate a message into an event. None: it needs no event, or belongs to a discarded session."""
        if received.session != self.session.number:
            return None
        match received.message:
            case messages.HelloAck() as ack:
                return self._on_hello_ack(ack)
            case messages.Refused() as refusal:
                return e.RefusedReceived(refusal.code, refusal.text, refusal.term)
            case messages.Ack(epoch, part):
                return e.Acked(epoch, part)
            case messages.Missing(epoch, part, ranges):
                return e.FramesMissing(epoch, part, ranges) if ranges else e.Deferred(epoch, part)
            case messages.ResyncRequest(reason):
                return e.ReplicaRejected(reason)
            case messages.Invalidated():
                return e.InvalidatedReceived()
            case messages.ShutdownRequest():
                return e.PeerShutdownRequested()
            case messages.SwitchoverReply(problem):
                return e.SwitchoverAnswered(problem)
            case messages.HandoverReply(messages.HandoverOutcome.RUNNING):
                return e.HandoverCompleted()
            case messages.HandoverReply(messages.HandoverOutcome.DECLINED, problem):
                return e.HandoverDeclined(problem)
            case messages.HandoverReply(_, problem):
                return e.HandoverPending(problem)
            case messages.HeartbeatAck():
                self._synced(received.message.synced_epoch)
                return e.ReplicaDropped() if received.replica_dropped else None
            case messages.RegionsReply():
                self._on_checksums(received.message)
            case messages.ContentRequest():
                self._on_content_request(received.message)
            case messages.ColoReport():
                self._on_colo_report(received.message)
            case messages.Committed(epoch, commit_ns):
                self._stats.has_committed(epoch, commit_ns)
        return None

    def _on_hello_ack(self, message: messages.HelloAck) -> e.PrimaryEvent:
        self.hello_ack = message
        self.disks_accepted |= message.disks is not None
        same = self._process == message.secondary
        if not same:
            self.close()
            self._process = message.secondary
            self._watched = self._watch(message.secondary)
        if self._part_bytes > message.epoch_limit_bytes:
            # Not e.RefusedReceived: the secondary has accepted the session, and may have a replica.
            problem = problems.receive_buffer_too_small(message.epoch_limit_bytes, self._part_bytes)
            return e.Unprotectable(problem, accepted=True)
        return e.HelloAcked(
            same_process=same,
            has_image=message.has_image,
            last_epoch=message.last_epoch,
            has_replica=message.replica_epoch is not None,
        )

    def check_exit(self) -> e.PeerExitChecked:
        """Check whether the secondary's process has exited."""
        if self._watched is None:
            return e.PeerExitChecked(exited=False, detail="it has never connected to this primary")
        result = self._watched.fence(EXIT_CHECK_TIMEOUT)
        return e.PeerExitChecked(exited=result.fenced, detail=result.detail)

    def close(self) -> None:
        if self._watched is not None:
            self._watched.close()
            self._watched = None
