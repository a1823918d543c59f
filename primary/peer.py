"""The connections and the session with the secondary."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, replace

from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.base import Domain, HostIdentity, PeerEndpoint
from checkpointd.native import DigestKey
from checkpointd.primary.backoff_file import BackoffFile
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems, translation
from checkpointd.primary.send import SendSession
from checkpointd.util.clock import Clock
from checkpointd.wire import messages
from checkpointd.wire.bulk_client import BulkLink
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.feed_client import FeedLink
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.messages import SEED_BYTES
from checkpointd.wire.sockets import Context, Endpoint

SETTINGS_INTERVAL_NS = 1_000_000_000  # SETTINGS has no reply; a repetition repairs its loss, and costs one heartbeat


@dataclass(frozen=True)
class SecondaryLinks:
    """Creates the bulk and packet feed connections to one secondary, at the address that the control link selects."""

    context: Context
    endpoint: Endpoint
    keys: KeyPair  # of this host

    def bulk(self, control: ControlLink, clock: Clock) -> BulkLink:
        return BulkLink(
            self.context,
            self.endpoint,
            self.keys,
            lambda: control.bulk_address,
            lambda: control.version,
            control.is_bulk_stable,
            clock=clock,
        )

    def feed(self, control: ControlLink, session: SendSession) -> FeedLink:
        return FeedLink.connect(self.context, self.endpoint, self.keys, control, session.number, session.term)


@dataclass(frozen=True, slots=True)
class SessionMessage:
    """A message from the secondary, with its session, which may have ended by the time the loop processes it."""

    session: int
    message: messages.Message


class SecondaryPeer:
    """Keeps the session with the secondary: builds HELLO, stores the latest replies, and turns messages into events.

    Only the epoch loop's thread may use it, except receive().
    """

    def __init__(
        self,
        domain: Domain,
        record: Ownership,
        links: SecondaryLinks,
        part_bytes: int,
        settings: messages.Settings,
        *,
        lossless: bool,
        backoffs: BackoffFile,
    ) -> None:
        """Begin the first session. `record` is the guest's ownership record at the engine's start.

        `part_bytes`: the memory that a part of the smallest arena can take on the secondary. `lossless`: no --unsafe
        option lets output or disk writes bypass replication.
        """
        self._lossless = lossless
        self._backoffs = backoffs
        self._domain = domain
        self._record = record
        self._links = links
        self._part_bytes = part_bytes
        self.settings = settings
        self._settings_due_ns: int | None = None  # None: the settings are unchanged since the session's first HELLO
        self.hello_ack: messages.HelloAck | None = None  # the latest, of any session
        self.disks_accepted = False  # some HELLO_ACK has described the secondary's volumes
        self._process: HostIdentity | None = None  # the process that accepted the last session
        self._synced_epoch = 0  # in the last HEARTBEAT_ACK; used only by receive()
        self.heartbeat_ack: messages.HeartbeatAck | None = None  # the latest; any thread may read it
        self.begin_session()

    def begin_session(self) -> None:
        """Choose a new session number and digest key, and pass the session to the supervisor before it is used."""
        self._settings_due_ns = None
        self._seed = secrets.token_bytes(SEED_BYTES)
        number = secrets.randbits(64) or 1  # 0 means none
        record, links = self._record, self._links
        self.session = SendSession(number, record.term, DigestKey(self._seed))
        self._domain.supervisor.set_peer(PeerEndpoint(number, record.term, record.arbiter, links.endpoint, links.keys))

    def change_settings(self, settings: messages.Settings, now: int) -> None:
        if settings != self.settings:
            self.settings, self._settings_due_ns = settings, now

    def settings_to_send(self, now: int) -> messages.Settings | None:
        """Return this primary's changed settings if it is time to send or repeat them to the secondary, else None.

        Call this only while the secondary has accepted the session.
        """
        if self._settings_due_ns is None or now < self._settings_due_ns:
            return None
        self._settings_due_ns = now + SETTINGS_INTERVAL_NS
        return self.settings

    def hello(self, first_epoch: int, *, resume: bool = False) -> messages.Hello:
        return messages.Hello(
            session=self.session.number,
            term=self._record.term,
            info=self._domain.info,
            interval_ns=self.settings.interval_ns,
            digest_seed=self._seed,
            static_records=self._domain.static_records(),
            first_epoch=first_epoch,
            resume=resume,
            generations=self._record.generations,
            disks=self._record.lineage.disks,
            arbiter=self._record.arbiter,
            colo=self.settings.colo,
            disks_only=self.settings.disks_only,
            network=self.settings.network,
            lossless=self._lossless,
            mirrors=self._domain.disks is not None,
        )

    def leave_backoff(self, backoff: e.Backoff | None) -> None:
        """Store `backoff` for the guest's next engine with the same process of the secondary, or remove it if None."""
        if self._process:
            self._backoffs.store(self._process, backoff)

    def receive(self, session: int, message: messages.Message, *, expects_replica: bool) -> SessionMessage | None:
        """Filter a message from the secondary: return it with its session for the epoch loop, or None to skip it.

        Only a HEARTBEAT_ACK is skipped, after it is stored, unless it reports a new durable epoch, or a dropped replica
        while `expects_replica` is set. Runs on the control link's thread.
        """
        if isinstance(message, messages.HeartbeatAck):
            self.heartbeat_ack = message
            synced = message.synced_epoch not in (0, self._synced_epoch)
            self._synced_epoch = message.synced_epoch
            dropped = expects_replica and message.dropped_epoch is not None
            if not (synced or dropped):
                return None
        return SessionMessage(session, message)

    def to_event(self, received: SessionMessage) -> e.PrimaryEvent | None:
        """Translate a message of the current session into an event. None: it needs no event."""
        if isinstance(received.message, messages.HelloAck):
            return self._on_hello_ack(received.message)
        return translation.to_event(received.message)

    def _on_hello_ack(self, message: messages.HelloAck) -> e.PrimaryEvent:
        self.hello_ack = message
        self.disks_accepted |= message.disks is not None
        same = self._process == message.secondary
        self._process = message.secondary
        if self._part_bytes > message.epoch_limit_bytes:
            # Not e.RefusedReceived: the secondary has accepted the session, and may have a replica.
            problem = problems.receive_buffer_too_small(message.epoch_limit_bytes, self._part_bytes)
            return e.Unprotectable(problem, accepted=True)
        event = translation.hello_acked(message, same_process=same)
        return event if same else replace(event, backoff=self._backoffs.load(message.secondary))
