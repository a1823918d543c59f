"""The connections of one guest's engines: that of the session, and those whose HELLO awaits a reply."""

from __future__ import annotations

from checkpointd.ha import start_rules
from checkpointd.ha.containment import Reason, compare_memory
from checkpointd.ha.ownership import Lineage, Ownership
from checkpointd.secondary.machine import SecondaryMachine, translation
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.handshake import has_live_session
from checkpointd.util.domain_info import identity_of, same_host
from checkpointd.wire import messages
from checkpointd.wire.server import Peer, ReplicationServer

# The state machine defers only the last HELLO, so only a faulty peer reaches this limit.
MAX_PENDING_HELLOS = 8


class Connections:
    """Routes replies to a guest's engines. Runs on the server thread.

    The state machine may answer a HELLO much later, or more than once. So the table of unanswered HELLOs only selects
    the connection for a reply. The session's own HELLO arrives with BeginSession, and is kept separately.
    """

    def __init__(self, machine: SecondaryMachine, server: ReplicationServer) -> None:
        self.peer: Peer | None = None  # the session's control connection
        self.hello: messages.Hello | None = None  # of the session
        self.bulk_peer: Peer | None = None  # the connection of the session's last frame
        self.record = machine.record  # the ownership record when the session began
        self._machine = machine
        self._server = server
        self._last_record = machine.record  # at the last HELLO
        self._pending: dict[int, tuple[Peer, messages.Hello]] = {}  # unanswered HELLOs by session

    @property
    def session(self) -> tuple[Peer, messages.Hello] | None:
        """The connection to the primary of the most recent session, and its HELLO. None before the first session."""
        return (self.peer, self.hello) if self.peer and self.hello else None

    def owns(self, key: bytes, session: int, term: int) -> bool:
        """Return whether `session` of `term` is the current session, and the peer with the public `key` opened it."""
        if self.hello is None or self.peer is None or not self._is_open(self.hello):
            return False
        return (self.peer.key, self.hello.session, self.hello.term) == (key, session, term)

    def _is_open(self, hello: messages.Hello) -> bool:
        """Return whether the session of `hello` is still current. A claim or a later record can end it."""
        return hello.session == self._machine.session.number and not self._machine.muted

    def on_hello(self, peer: Peer, hello: messages.Hello, record: Ownership, *, guest_here: bool) -> ev.HelloReceived:
        """Store a HELLO and its connection for the later reply, and return the HelloReceived event. That event includes
        how the sender's guest relates to this host's replica and `record`, such as a split brain.
        """
        if self._machine.session.number is None:  # a later record has ended the last session
            self.peer = None
        repeated = hello.session in self._pending
        self._pending[hello.session] = (peer, hello)
        if len(self._pending) > MAX_PENDING_HELLOS:
            del self._pending[next(iter(self._pending))]
        old, info, domain = self.hello, hello.info, identity_of(hello.info)
        self._last_record = record
        local = self.replica_lineage or Lineage(record.generations, record.domain)
        reason = compare_memory(local, Lineage(hello.generations, domain))
        superseded = reason is Reason.NEWER and hello.term < max(record.term, self._machine.term)
        split_brain = None
        if reason and not superseded:
            split_brain = start_rules.split_brain(info.name, reason, "its memory")
        is_same_domain = (record.term, record.generations, record.domain) == (hello.term, hello.generations, domain)
        return ev.HelloReceived(
            hello.session,
            hello.term,
            resume=hello.resume,
            guest_here=guest_here,
            # Not by domid alone: a rebooted host assigns the same domids again.
            same_guest=old is None
            or (old.info.nr_pfns, old.info.disks, identity_of(old.info)) == (info.nr_pfns, info.disks, domain),
            has_newer_data=not superseded,
            first_epoch=hello.first_epoch,
            repeated=repeated,
            protected_from="" if old is None or same_host(old.info.host, info.host) else self._location(),
            other_machine=self.peer is not None and self.peer.key != peer.key,
            split_brain=split_brain,
            stored_term=record.term,
            needs_setup=bool(info.disks) or info.host.is_machine,
            lossless=hello.lossless,
            mirrors=hello.mirrors,
            awaits_storage=hello.awaits_storage,
            has_disks=is_same_domain and record.is_standby and bool(record.replicas),
            arbiter=hello.arbiter,
            key=peer.key.decode(),
            request=(peer, hello),
        )

    @property
    def replica_lineage(self) -> Lineage | None:
        """The lineage of the memory replica, if any. Independent of the ownership record, which may have been lost."""
        if self.hello is None or not self._machine.has_replica or self._machine.failed_over:
            return None
        return Lineage(self.hello.generations, identity_of(self.hello.info))

    def start_session(self, step: ev.BeginSession) -> tuple[Peer, messages.Hello]:
        """Make the session that `step` begins the current one. Return its connection and its HELLO."""
        assert step.request is not None, "on_hello() has created the event"
        self.peer, self.hello = step.request
        self.record = self._last_record
        return self.peer, self.hello

    def accept(self, session: int) -> messages.Hello:
        """Prepare to accept the current `session`: send replies on the connection of its latest HELLO from now on, and
        return the session's HELLO.
        """
        assert self.hello is not None, "only the current session is acknowledged"
        self.peer, _ = self._pending.pop(session, (self.peer, None))
        return self.hello

    def refuse(self, session: int, code: str, text: str) -> None:
        """Send REFUSED in reply to this session's HELLO, or to the current engine if no HELLO is pending."""
        pending = self._pending.pop(session, None)
        peer = pending[0] if pending else self.peer
        if peer is not None and not self._machine.muted:
            term = max(self._machine.term, self._last_record.term)
            self._server.send(peer, messages.Refused(session, term, code, text), session=session, term=term)

    def send(self, message: messages.FromSecondary) -> None:
        """Send a message to the session's primary. If it is lost, the primary repeats its request."""
        if self.peer and self.hello and self._is_open(self.hello):
            self._server.send(self.peer, message, session=self.hello.session, term=self.hello.term)

    def send_ack(self, ack: messages.Ack) -> None:
        """Send a part's first ack on the bulk connection. That connection may have failed, so any repetition of the ack
        uses send(), and thus the control connection.
        """
        if self.bulk_peer and self.hello and self._is_open(self.hello):
            self._server.send_ack(self.bulk_peer, ack, session=self.hello.session, term=self.hello.term)

    def reply(self, step: ev.PlainReply) -> None:
        """Convert the state machine's instruction `step` to a control message, and send it to the session's primary."""
        if self.hello:
            self.send(translation.to_message(step, self.hello.session))

    def protected_from(self, domain: str) -> str:
        """Return the address and name of the domain that replicates this guest here in a live session. Return "" if
        there is none, or if its identity_of() is `domain`.
        """
        other = self.hello is not None and identity_of(self.hello.info) != domain
        return self._location() if other and has_live_session(self._machine) else ""

    def _location(self) -> str:
        if self.hello is None or self.peer is None:
            return ""
        return f"{self.peer.address} (domain {self.hello.info.domid}, {self.hello.info.name})"
