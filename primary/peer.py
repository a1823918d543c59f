"""What the engine knows of its secondary: the session, the secondary's process, and the meaning of its messages."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.ha.arbiter import RefusalCode
from checkpointd.native import DigestKey
from checkpointd.primary.machine import events as e
from checkpointd.primary.send import SendSession
from checkpointd.wire import messages
from checkpointd.wire.messages import SEED_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.ha.fencing.base import Fence
    from checkpointd.hypervisor.base import Domain, HostIdentity
    from checkpointd.primary.stats import PrimaryStats

# s; one check whether the secondary's process has exited. It is silent by then: it has exited already, or will not.
GONE_TIMEOUT = 1.0


@dataclass(frozen=True, slots=True)
class SessionMessage:
    """A message of the secondary, and the session in which it came. That session may be over by the time that the loop
    takes the message.
    """

    session: int
    message: messages.Message
    replica_gone: bool = False  # for an Echo: the secondary had an epoch of this session, and has given it up


class SecondaryPeer:
    """Keeps the session with the secondary, and turns the secondary's messages into events for the state machine. Only
    the epoch loop's thread may use it, except hear().
    """

    def __init__(
        self,
        domain: Domain,
        term: int,
        part_bytes: int,
        *,
        watch: Callable[[HostIdentity], Fence],
        introduce: Callable[[int], object],
        figures: PrimaryStats,
        synced: Callable[[int], None],
        told: Callable[[messages.RegionsReply], object],
        fences: bool,
        generations: tuple[str, ...] = (),
    ) -> None:
        """`part_bytes`: how many bytes of the secondary's memory one part may take. `watch` gets the secondary's
        process, and returns a Fence that sees whether this process has exited. `introduce` gets the number of each
        session before the session's first message is sent. `synced` gets each epoch that is on the secondary's disks,
        also after a power cut. `told` gets the secondary's answers about regions of these disks. `fences`: this host
        may have the secondary's switched off. `generations`: see Hello.
        """
        self._domain = domain
        self._term = term
        self._part_bytes = part_bytes
        self._watch = watch
        self._introduce = introduce
        self._stats = figures
        self._synced = synced
        self._told = told
        self._fences = fences
        self._generations = generations
        self.welcome: messages.HelloAck | None = None  # the last one, of whatever session; None: there was none
        self.split_brain = ""  # the text of the secondary's refusal, if that is the reason
        self._process: HostIdentity | None = None  # the one that took the last session
        self._watched: Fence | None = None  # sees whether that process has exited
        # The session in which the secondary said last that it has an epoch. None: it has not said so, or has given the
        # epoch up. Only the control link's thread uses this, in hear().
        self._has_epoch_of: int | None = None
        self._synced_epoch = 0  # what the last Echo has said; used by hear() alone, too
        self.echo: messages.HeartbeatAck | None = None  # the last one received; any thread may read it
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
            fences=self._fences,
            generations=self._generations,
        )

    def hear(self, session: int, message: messages.Message) -> SessionMessage | None:
        """Return the message with its session if the epoch loop has to know of it, otherwise None. Runs on the control
        link's thread.

        Each Echo repeats which epoch the secondary has, and which one is on its disks. It is news if that has changed
        on the disks, and if there is no epoch where there was one before: the secondary has given it up.
        """
        match message:
            case messages.HeartbeatAck():
                self.echo = message
                gone = message.committed_epoch is None and self._has_epoch_of == session
                self._has_epoch_of = None if message.committed_epoch is None else session
                synced = message.synced_epoch not in (0, self._synced_epoch)
                self._synced_epoch = message.synced_epoch
                return SessionMessage(session, message, gone) if gone or synced else None
            case messages.Committed():
                self._has_epoch_of = session
            case messages.Ack(final=True):
                self._has_epoch_of = None  # until it says that this epoch is committed
        return SessionMessage(session, message)

    def understand(self, word: SessionMessage) -> e.PrimaryEvent | None:
        """Return the event that a message is for the state machine. None: the message changes nothing there, or its
        session was given up.
        """
        if word.session != self.session.number:
            return None
        match word.message:
            case messages.HelloAck() as welcome:
                return self._welcomed(welcome)
            case messages.Refused() as refusal:
                self.split_brain = refusal.text if refusal.code == RefusalCode.SPLIT_BRAIN else ""
                return e.Refused(refusal.code, refusal.text, refusal.term)
            case messages.Ack(epoch, part):
                return e.Acked(epoch, part)
            case messages.Missing(epoch, part, ranges):
                return e.FramesMissing(epoch, part, ranges) if ranges else e.Deferred(epoch, part)
            case messages.ResyncRequest(reason):
                return e.ReplicaRejected(reason)
            case messages.Invalidated():
                return e.Invalidated()
            case messages.ShutdownRequest():
                return e.PeerShutdownRequested()
            case messages.HeartbeatAck():
                self._synced(word.message.synced_epoch)
                return e.ReplicaDropped() if word.replica_gone else None
            case messages.RegionsReply():
                self._told(word.message)
            case messages.Committed(epoch, commit_ns):
                self._stats.has_committed(epoch, commit_ns)
        return None

    def _welcomed(self, message: messages.HelloAck) -> e.PrimaryEvent:
        self.welcome = message
        same = self._process == message.secondary
        if not same:
            self.close()
            self._process = message.secondary
            self._watched = self._watch(message.secondary)
        if self._part_bytes > message.epoch_limit_bytes:
            # Not e.Refused: the secondary has taken the session, and may have a replica.
            return e.Unprotectable(
                f"the secondary keeps at most {message.epoch_limit_bytes} bytes of an epoch, and one may take "
                f"{self._part_bytes}: make --checkpoint-buffer smaller or its --receive-buffer larger"
            )
        return e.HelloAcked(
            same_process=same,
            has_image=message.has_image,
            last_epoch=message.last_epoch,
            has_replica=message.replica_epoch is not None,
        )

    def prove_gone(self) -> e.PeerExitChecked:
        """Check whether the secondary's process has exited."""
        if self._watched is None:
            return e.PeerExitChecked(proved=False, detail="it was never met")
        result = self._watched.fence(GONE_TIMEOUT)
        return e.PeerExitChecked(proved=result.fenced, detail=result.detail)

    def close(self) -> None:
        if self._watched is not None:
            self._watched.close()
            self._watched = None
