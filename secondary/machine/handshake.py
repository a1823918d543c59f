"""The rules for accepting or refusing a HELLO. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from checkpointd.daemon.states import SecondaryState
from checkpointd.secondary.machine.states import PROMOTED, REPLICATING, MachineState
from checkpointd.util.problem import Problem
from checkpointd.wire import messages

if TYPE_CHECKING:
    from checkpointd.secondary.machine.events import HelloReceived


def is_split_brain(machine: MachineState, hello: HelloReceived) -> bool:
    """Return whether the copy of the guest that a HELLO describes does not descend from the replica, session or running
    guest that it would replace on this host. The volumes are checked later (guest/overwrite_check.py).
    """
    return hello.split_brain is not None and (machine.has_replica or hello.guest_here)


def is_obsolete(machine: MachineState, hello: HelloReceived) -> bool:
    """Return whether the HELLO is from an earlier engine than the live one that has the session. Such a HELLO was still
    in flight when its sender died.
    """
    return (
        hello.session != machine.session.number
        and not hello.resume
        and hello.term == machine.term
        and hello.first_epoch < machine.session.first_epoch
        and not (machine.peer.unreachable_ns or machine.peer.engine_reported_lost)
    )


def is_competitor(machine: MachineState, hello: HelloReceived) -> bool:
    """Return whether the HELLO is for a copy of the guest on another host, while the session's engine is reachable. An
    old guest from before a failover does not count: it is refused for its earlier term.
    """
    old_guest = hello.term < machine.term and (hello.first_epoch > 1 or hello.resume)
    return hello.protected_from != "" and has_live_session(machine) and not old_guest


def has_live_session(machine: MachineState) -> bool:
    started = machine.state in REPLICATING or machine.session.resync_reason is not None
    return started and machine.peer.reachable


def refusal(machine: MachineState, hello: HelloReceived) -> Problem | None:
    """Return why the HELLO is refused, or None to accept it. The problem's code is that of the REFUSED message."""
    state, replica = machine.state, machine.session.replica_epoch
    term = max(machine.term, hello.stored_term)
    failed_over_in_term = hello.term == machine.term and state in PROMOTED
    term_used = hello.term < term or failed_over_in_term
    if term_used and hello.has_newer_data and not (hello.guest_here or hello.resume or machine.has_claimed):
        text = f"The secondary has seen term {term} of the guest and has no newer copy. A later term is required."
        text += " The primary retries automatically."
        return Problem("returned", text)
    if hello.term < machine.term:
        return _stale_term(machine, hello.term)
    if hello.other_machine and hello.term == machine.term and not machine.failed_over and replica is not None:
        return Problem(
            "busy",
            f"The guest's primary at {hello.protected_from} is unreachable. Epoch {replica} on the secondary may be "
            "the only copy of that guest.",
            "To replace it with this guest, run `checkpointd discard GUEST` on the secondary.",
        )
    # A later term proves that the guest runs elsewhere, which makes an interrupted failover obsolete.
    obsolete = machine.resumes_failover and state is SecondaryState.FAILED and hello.term > machine.term
    if (machine.has_claimed and not obsolete) or failed_over_in_term:
        return failed_over(machine)
    if hello.guest_here:
        text = f"An older copy of the guest (term {machine.term}) still runs on the secondary's host."
        return Problem("active", text, "Destroy that copy first.")
    if hello.resume and machine.session.number not in (None, hello.session):
        return Problem("busy", "Another engine has started to protect this guest.", "Stop one of the two engines.")
    return None


def supervisor_refusal(machine: MachineState, session: int, is_running: Callable[[], bool]) -> messages.Refused | None:
    """Return the REFUSED message that reports a failover to the old primary's supervisor. Return None if the guest has
    not failed over to this host, or if the arbiter forbids all replies, as after a cluster's claim. Also return None if
    the guest has since left this host (`is_running` returns False), and the supervisor's `session` is not the one that
    failed over.
    """
    later_engine = machine.state in PROMOTED and machine.session.number != session
    if machine.muted or not machine.failed_over or (later_engine and not is_running()):
        return None
    return messages.Refused(session, machine.term, "active", str(machine.reason))


def already_protected(hello: HelloReceived) -> Problem:
    return Problem(
        "busy",
        f"A guest with this UUID is already protected from {hello.protected_from}.",
        "If this guest is a clone, give it a new UUID. Otherwise stop the other guest first.",
    )


def failed_over(machine: MachineState) -> Problem:
    """Return the problem with which the old primary is refused because a failover has fenced its guest."""
    check = "Run `checkpointd status` on the secondary before you start or stop the guest."
    if machine.state not in PROMOTED:
        return Problem("active", "The secondary has fenced the old guest and has not started the new one yet.", check)
    text = f"The guest failed over to the secondary's host in term {machine.term}"
    if machine.state is SecondaryState.ENDED:
        return Problem("active", f"{text} and no longer runs there.", check)
    return Problem("active", f"{text}.", "Protect it from that host.")


def _stale_term(machine: MachineState, term: int) -> Problem:
    if machine.failed_over and machine.state not in PROMOTED:
        cause = failed_over(machine)
        return Problem("term", f"Term {term} is obsolete. {cause.message}", cause.hint)
    return Problem(
        "term",
        f"Term {term} is obsolete: the guest is in term {machine.term}.",
        "Stop the old guest, and protect the current one from the host where it runs.",
    )
