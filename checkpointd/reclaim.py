"""Lets a guest that runs nowhere be started from its disks on this host, by an operator's word (`checkpointd confirm`).

Two cases need it: this host went down while it protected the guest, and the standby has not started the guest since; or
the guest's own host is lost for good, and all that is left is the replica of its disks here.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.authority.processes import boot_id
from checkpointd.authority.terms import LATER, Role, TermStore
from checkpointd.authority.volumes import DiskState, Use, Volumes, journal_of, read_mark, refusal
from checkpointd.daemon.history import utc
from checkpointd.errors import FenceError, WireError
from checkpointd.preflight.ask import ask
from checkpointd.wire.checks import Check
from checkpointd.wire.keys import KeyStore, loopback_pair
from checkpointd.wire.sockets import Endpoint, is_loopback, new_context

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.authority.terms import StandbyAddress
    from checkpointd.authority.volumes import Note

CONNECT_TIME = 3.0  # s; a host that is on and can be reached answers within one round trip


def find(state_dir: Path, guest: str) -> Note | None:
    """Find a guest by UUID or name that may not have its disks on this host. None: there is none. Raises FenceError if
    there are several.
    """
    volumes = Volumes(state_dir)
    found = [note for note in volumes.notes() if guest in (note.uuid, note.name) and refusal(volumes.claims(note.uuid))]
    if len(found) > 1:
        raise FenceError(f"{len(found)} guests with disks here are called {guest}: name it by its UUID")
    return found[0] if found else None


def start_from_disks(state_dir: Path, note: Note) -> str:
    """Allow a guest that find() has returned to start from its disks here, and return a sentence that says how old
    they are. Raises FenceError if the standby has the guest or may start it, or if the disks here are no whole copy.
    """
    volumes = Volumes(state_dir)
    claims = volumes.claims(note.uuid)
    # Handed over: an earlier confirm has failed after that, or the secondary died there. No guest has had them since.
    mark = read_mark(journal_of(state_dir, note.uuid))
    if note.use is Use.STANDBY and not (mark and (mark.has_replica or mark.state is DiskState.HANDED_OVER)):
        raise FenceError(f"the disks of {note.name} here are no whole copy, so nothing can start from them")
    with closing(TermStore(state_dir / "terms" / "primary" / note.uuid)) as terms, ExitStack() as files:
        record = terms.load(note.uuid)
        if note.use is Use.STANDBY:
            text = _finish_replica(state_dir, note, files)
        else:
            text = "as they were when this host went down"
            if record.standby is not None:
                require_no_claim(record.standby, note, state_dir)
        # A later term than that of any other copy, so that the other host gives way if it comes back.
        term = max(record.term, claims.activated.term) + LATER
        terms.store(replace(record, term=term, role=Role.NONE, standby=None, domain=""))
        volumes.pass_to(note.uuid, Use.GUEST)  # not FREE: the other host must not get them, too
    return f"{note.name} may be started here from its disks, {text}: start it with `xl create`"


def _finish_replica(state_dir: Path, note: Note, files: ExitStack) -> str:
    """Bring all that the standby's journal has to the volumes, and say which epoch they are. `files` closes them: once
    the note says that they are the guest's. Otherwise the secondary might take them back, if the old host speaks again.
    """
    from checkpointd.secondary.disks.recovery import recover

    found = files.enter_context(recover(state_dir, note.uuid, note.paths))
    if not found.consistent:
        return "which are INCONSISTENT because the undo log overflowed: check their file systems first"
    return f"as they were at epoch {found.epoch.number}" + (f", written by {utc(found.time)}" if found.time else "")


def require_no_claim(standby: StandbyAddress, note: Note, state_dir: Path) -> None:
    """Raise FenceError if the standby has the guest, or may start it. If its host cannot be reached, the operator's
    word counts.
    """
    try:
        socket.create_connection((standby.host, standby.port), CONNECT_TIME).close()
    except OSError:
        return
    directory = state_dir / "keys"
    keys = loopback_pair(directory)[0] if is_loopback(standby.host) else KeyStore(directory / "primary")
    context = new_context()
    try:
        endpoint = Endpoint(standby.host, standby.key.encode(), standby.port)
        peer = ask(context, endpoint, keys.own(), Check(note.uuid, note.name, boot_id()), bulk=False)
    except WireError as error:
        raise FenceError(
            f"{standby.host} can be reached, and does not say whether it has {note.name}: {error}. Nothing is changed"
        ) from error
    finally:
        context.term()
    if peer.checked.claim:
        raise FenceError(
            f"{standby.host} speaks against starting {note.name} here: {peer.checked.claim}. See `checkpointd status` "
            "there, and protect the guest from there to this host. Or, to lose what the other side has, stop the "
            "secondary there, see that the guest does not run there, and run this command again"
        )
