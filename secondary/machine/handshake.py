"""Rules for a HELLO: the standby lets an engine in, or says why not. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.secondary.machine.peer import EngineStatus
from checkpointd.secondary.machine.states import PROMOTED, FailoverStep, SecondaryState

if TYPE_CHECKING:
    from checkpointd.secondary.machine import events as ev
    from checkpointd.secondary.machine.machine import SecondaryMachine


def is_split_brain(standby: SecondaryMachine, hello: ev.HelloReceived) -> bool:
    """Return whether this engine would displace a replica, a session or a running guest that is not its ancestor. The
    volumes are checked later, because that needs I/O (secondary/guest/overwrite_check.py).
    """
    return hello.split_brain != "" and (standby.has_replica or hello.guest_here)


def has_been_followed(standby: SecondaryMachine, hello: ev.HelloReceived) -> bool:
    """Return whether a later engine has the session, and lives. This HELLO was then still on its way when its engine
    died.
    """
    old = standby.old
    return (
        hello.session != standby.session.number
        and not hello.resume
        and hello.term == standby.term
        and hello.first_epoch < standby.session.first_epoch
        and not (old.silent_ns or old.engine is EngineStatus.TOLD_LOST)
    )


def is_rival(standby: SecondaryMachine, hello: ev.HelloReceived) -> bool:
    """Return whether this engine protects another copy of the guest than the one that has the session and is heard. The
    old guest that was taken over is no copy: it has an earlier term, and is refused for that.
    """
    taken_over = hello.term < standby.term and (hello.first_epoch > 1 or hello.resume)
    return hello.protected_from != "" and is_listening(standby) and not taken_over


def protected_already(hello: ev.HelloReceived) -> str:
    """Return the text that tells people why a rival is refused."""
    return (
        f"this guest is protected already, from {hello.protected_from}, whose engine is heard. If yours is a copy, "
        "give it a UUID of its own; else end the one there first"
    )


def is_listening(standby: SecondaryMachine) -> bool:
    """Return whether an engine has the session and is heard."""
    begun = standby.state in (SecondaryState.SYNCING, SecondaryState.STANDBY) or standby.session.why_anew != ""
    return begun and standby.old.speaks


def refusal(standby: SecondaryMachine, hello: ev.HelloReceived) -> tuple[str, str] | None:
    """Return why the engine is not let in, as code and text of REFUSED. None: it is let in."""
    term = max(standby.term, hello.stored_term)
    used = hello.term < term or (hello.term == standby.term and standby.state in PROMOTED)
    if used and hello.came_since and not (hello.guest_here or hello.resume or standby.takeover.is_fenced):
        return "returned", f"this host knows term {term} of the guest, and has no newer copy: continue in a later term"
    if hello.term < standby.term:
        return _of_an_earlier_term(standby, hello)
    replica = standby.session.replica_epoch
    if hello.other_machine and hello.term == standby.term and not standby.taken_over and replica is not None:
        return "busy", (
            f"the engine that protects this guest from {hello.protected_from} is silent, and epoch {replica} on this "
            "side may be all there is of the guest. If yours is to take its place, run `checkpointd discard` here"
        )
    # A primary of a later term is proof that the guest lives elsewhere, and what was left here is history.
    takeover = standby.takeover
    history = (
        takeover.step is FailoverStep.RESUMED and standby.state is SecondaryState.FAILED and hello.term > standby.term
    )
    if (takeover.is_fenced and not history) or (standby.state in PROMOTED and hello.term == standby.term):
        return "active", taken_over(standby)
    if hello.guest_here:
        return "active", (
            f"an older copy of the guest, of term {standby.term}, still lives on this side: destroy it here first"
        )
    if hello.resume and standby.session.number not in (None, hello.session):
        return "busy", "another engine has begun to protect this guest since: stop one of them"
    return None


def _of_an_earlier_term(standby: SecondaryMachine, hello: ev.HelloReceived) -> tuple[str, str]:
    """Return why an engine of an earlier term is refused, as code and text."""
    if standby.taken_over and standby.state not in PROMOTED:
        return "term", f"your term {hello.term} is over: {taken_over(standby)}"
    return "term", (
        f"your term {hello.term} is over: this guest is in term {standby.term}; stop the old "
        "guest, and protect the one that runs now from where it runs"
    )


def taken_over(standby: SecondaryMachine) -> str:
    """Return the text that tells people why the old primary is refused once its guest is stopped."""
    if standby.state not in PROMOTED:
        return (
            "this side has stopped the old guest and not got it to run here yet; before you stop or start any, see "
            "`checkpointd status` there"
        )
    taken = f"the secondary's machine took this guest over in term {standby.term}"
    if standby.state is SecondaryState.ENDED:
        return f"{taken}, and does not run it any more: see `checkpointd status` there"
    return f"{taken}: protect it from there"
