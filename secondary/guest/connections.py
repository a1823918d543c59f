"""Who speaks for one guest: the engine of the session, and those whose HELLO waits for its answer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.ha import arbiter
from checkpointd.ha.arbiter import Ancestry
from checkpointd.ha.ownership import Lineage
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.handshake import is_listening
from checkpointd.util.domain import identity_of, same_host
from checkpointd.wire import messages

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.ha.ownership import Ownership
    from checkpointd.secondary.guest.context import Link
    from checkpointd.secondary.machine import SecondaryMachine
    from checkpointd.wire.server import Peer

# At most so many HELLOs wait for their answer. The state machine keeps only the last one, and more are a peer's fault.
OFFERS = 8


class Connections:
    """Knows the connections of one guest's engines, and sends them the answers of its standby. On the acceptor's
    thread, except what watch() returns.
    """

    def __init__(self, machine: SecondaryMachine, link: Link) -> None:
        self.peer: Peer | None = None  # the control connection of the session
        self.hello: messages.Hello | None = None  # of the session; None: none has begun
        self._machine = machine
        self._link = link
        self._stored_term = 0  # in the ownership record, at the last HELLO
        self._bulk_peer: Peer | None = None  # the connection by which the session's last frame came
        self._offered: dict[int, tuple[Peer, messages.Hello]] = {}  # by session: HELLOs that are not answered

    def owns(self, key: bytes, session: int, term: int) -> bool:
        """Return whether this is the current session, and the peer with this key opened it."""
        if self.hello is None or self.peer is None:
            return False
        return (self.peer.key, self.hello.session, self.hello.term) == (key, session, term)

    def hears(self, peer: Peer) -> bool:
        """Return whether this connection, control or bulk, is the session's."""
        return peer in (self.peer, self._bulk_peer)

    def bulk(self, peer: Peer) -> None:
        """Note that a frame of the session has come by this connection."""
        self._bulk_peer = peer

    def ask(self, peer: Peer, hello: messages.Hello, record: Ownership, *, guest_here: bool) -> ev.HelloReceived:
        """Keep a HELLO until it is answered. Return the event that tells the state machine of it."""
        again = hello.session in self._offered
        self._offered[hello.session] = (peer, hello)
        if len(self._offered) > OFFERS:
            del self._offered[next(iter(self._offered))]
        old, domain = self.hello, identity_of(hello.info)
        self._stored_term = record.term
        relation = arbiter.ancestry(
            self.session_copy or Lineage(record.generations, record.domain), Lineage(hello.generations, domain)
        )
        superseded = relation is Ancestry.DESCENDANT and hello.term < max(record.term, self._machine.term)
        conflict = relation is not Ancestry.ANCESTOR and not superseded
        return ev.HelloReceived(
            hello.session,
            hello.term,
            hello.resume,
            guest_here,
            # A host that was started anew gives its domains the numbers that they had.
            same_guest=old is None
            or (old.info.nr_pfns, old.info.disks, identity_of(old.info))
            == (hello.info.nr_pfns, hello.info.disks, domain),
            came_since=not superseded,
            split_brain=str(arbiter.split_brain(hello.info.name, relation, "its memory")) if conflict else "",
            stored_term=record.term,
            first_epoch=hello.first_epoch,
            again=again,
            protected_from="" if old is None or same_host(old.info.host, hello.info.host) else self._where(),
            other_machine=self.peer is not None and self.peer.key != peer.key,
        )

    @property
    def session_copy(self) -> Lineage | None:
        """The ancestry of the replica of the guest's memory; None: there is none. It does not depend on the ownership
        record, which may have been lost since the session began.
        """
        if self.hello is None or not self._machine.has_replica or self._machine.taken_over:
            return None
        return Lineage(self.hello.generations, identity_of(self.hello.info))

    def begin(self, session: int) -> tuple[Peer, messages.Hello]:
        """Make this session the current one, as the state machine has decided. Return its connection and its HELLO."""
        self.peer, self.hello = self._offered[session]
        return self.peer, self.hello

    def welcome(self, session: int) -> messages.Hello:
        """Return the HELLO that is being answered with HELLO_ACK, and talk by its connection from now on: a resumed
        session comes by a new one.
        """
        self.peer, hello = self._offered.pop(session)
        return hello

    def refuse(self, session: int, code: str, text: str) -> None:
        """Answer the HELLO of this session with REFUSED. If none waits, tell the current engine."""
        offered = self._offered.pop(session, None)
        peer = offered[0] if offered else self.peer
        if peer is not None:
            term = max(self._machine.term, self._stored_term)
            self._link.send(peer, messages.Refused(session, term, code, text), session=session, term=term)

    def send(self, message: messages.FromSecondary) -> None:
        """Send a message to the session's primary. A message may be lost, and then the primary asks again."""
        if self.peer and self.hello:
            self._link.send(self.peer, message, session=self.hello.session, term=self.hello.term)

    def watch(self) -> Callable[[], bool]:
        """Return a function for any thread, which tells whether a new engine on the session's machine has said HELLO
        since watch() was called.
        """
        peer, known = self.peer, set(self._offered)

        def has_asked() -> bool:
            new = [by for session, (by, _) in list(self._offered.items()) if session not in known]
            return any(peer and by.key == peer.key for by in new)

        return has_asked

    def protected_from(self, domain: str) -> str:
        """Return from where the guest is protected as another domain than `domain`, which identity_of() has named; "":
        no such engine is heard.
        """
        other = self.hello is not None and identity_of(self.hello.info) != domain
        return self._where() if other and is_listening(self._machine) else ""

    def _where(self) -> str:
        """Return the text that tells people where the session's guest lives."""
        if self.hello is None or self.peer is None:
            return ""
        info = self.hello.info
        return f"{self.peer.address} (domain {info.domid}, {info.name})"
