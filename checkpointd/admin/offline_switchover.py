"""Moves a stopped guest of a pair to its other host (docs/design/switchover.md, "Offline switchover").

The command itself sends the disks, in a learner session. So it works on a host whose toolstack has failed.
"""

from __future__ import annotations

import logging
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Final

from checkpointd.admin.ownership_overrides import StoredGuest
from checkpointd.daemon.config import BULK_PORT, CONTROL_PORT
from checkpointd.daemon.options import endpoint
from checkpointd.daemon.units import BadValueError, format_size
from checkpointd.daemon.waiting import Deadline, Output
from checkpointd.devices.block import geometry
from checkpointd.ha import start_gate, start_rules
from checkpointd.ha.ownership import Copy, Ownership, PeerAddress, VolumeContent
from checkpointd.ha.schema import Host
from checkpointd.ha.start_rules import RefusalCode, StartAttempt
from checkpointd.ha.store import DaemonLock, LockedError, OwnershipStore
from checkpointd.hypervisor.factory import choose_backend
from checkpointd.primary import learner_sender
from checkpointd.primary.disk.learner_source import StoppedSource
from checkpointd.primary.main import client_keys
from checkpointd.util import failpoints, selector
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.domain_info import ArbiterKind, DomainInfo, HostIdentity
from checkpointd.util.errors import DomainBusyError, HypervisorError, OwnershipError, UsageError, VolumeError, WireError
from checkpointd.util.later_effects import continuing
from checkpointd.util.problem import sentence
from checkpointd.util.proc import is_this_boot, machine_boot
from checkpointd.wire.keys import KeyStore

POLL: Final = 0.1  # s between two readings of the copy's progress


def find(run_dir: Path, state_dir: Path, name: str) -> StoredGuest | None:
    """Return the guest with this name or UUID, if it is a pair's, was protected before, and is stopped with its current
    disks on this host. Raises HypervisorError if it may be running.
    """
    owned = [
        StoredGuest(records, record)
        for records in OwnershipStore.all_in(state_dir)
        for record in records.records(unreadable={})
        if selector.matches(name, record) and record.arbiter is ArbiterKind.PAIR and record.copy is Copy.CURRENT
        if record.term and record.is_owner and _volumes_of(record)
    ]
    if len({each.record.uuid for each in owned}) > 1:
        raise UsageError(f"Several guests are named {name} here. Nothing was changed. Give the UUID.")
    # The two sides of an embedded pair can share a state directory.
    guest = max(owned, key=lambda each: each.record.term, default=None)
    return None if guest is None or _is_running(guest, run_dir) else guest


def _is_running(guest: StoredGuest, run_dir: Path) -> bool:
    """Return whether the guest has a domain on this host. Raises HypervisorError.

    The toolstack may be what has failed, so it is queried only if the guest may have been started in this boot. A
    domain that the record does not show keeps its volumes in use, which move() checks.
    """
    record = guest.record
    may_run = is_this_boot(record.domain.partition(" ")[0]) if record.domain else record.promoted
    try:
        return may_run and guest.running(run_dir) is not None
    except HypervisorError as error:
        raise HypervisorError(
            f"Cannot verify that {guest.quoted} is stopped, so it is not moved. {sentence(error)} If the toolstack "
            "cannot be repaired, reboot this host, and repeat this command."
        ) from error


def move(guest: StoredGuest, run_dir: Path, to: str | None, output: Output, deadline: Deadline) -> None:
    """Copy the regions of a stopped guest's disks that differ to its other host, and make that host the owner.

    `to`: the address of that host's secondary; None: the last one that has protected the guest. Raises a
    CheckpointdError. After any error or interruption the guest can still boot here, while that secondary is reachable.
    """
    records, name = guest.records, guest.quoted
    peer = _peer_of(guest, to)
    try:
        lock = DaemonLock(records.state_dir, guest.record.uuid)
    except LockedError as error:
        raise DomainBusyError(
            f"A primary or another switchover (pid {error.holder}) is using {name}. Nothing was changed. Wait for it, "
            "or stop it."
        ) from error
    with lock:
        record = records.load(guest.record.uuid)
        if record.domain != guest.record.domain:
            raise OwnershipError(f"{name} has just been started. Nothing was changed.")
        if _has_moved(records, replace(record, peer=peer), dry_run=output.dry_run):
            output.line(f"{name} is already stopped on {peer.host}. Nothing was changed.")
            return
        output.plan(f"move the stopped guest {name} to {peer.host}")
        output.changed = True
        remedy = f"The disks here are unchanged. Repeat this command to complete the move, or start {name} here."
        with continuing(remedy, unless=(OwnershipError,)):
            _send(records, record, peer, run_dir, output, deadline)
    output.line(f"{name} is stopped on {peer.host}. Start it there, for example with `xl create`.")


def _volumes_of(record: Ownership) -> dict[str, Path]:
    return {each.disk: Path(each.path) for each in record.volumes if each.content is VolumeContent.GUEST}


def _peer_of(guest: StoredGuest, to: str | None) -> PeerAddress:
    """Return the secondary at the address `to`, or else the one in the guest's record. Raises UsageError, KeyFileError.

    A recorded key always applies, because that secondary may have taken the guest over in an earlier attempt.
    """
    known = guest.record.peer if guest.record.peer and guest.record.peer.port else None
    if to is None:
        if known is None:
            raise UsageError(
                f"No secondary of {guest.quoted} is known here. Nothing was changed. Start `checkpointd secondary` on "
                "the other host, and give its IP address as --to."
            )
        return known
    try:
        address = endpoint(*((known.port, known.bulk_port) if known else (CONTROL_PORT, BULK_PORT))).parse(to)
    except BadValueError as error:
        raise UsageError(f"--to: {error}. Nothing was changed.") from error
    _, found = client_keys(guest.records.state_dir, address, known.key if known else "")
    return PeerAddress(found.host, found.control_port, found.key.decode(), found.bulk_port, found.fallbacks)


def _has_moved(records: OwnershipStore, record: Ownership, *, dry_run: bool) -> bool:
    """Return whether the peer in `record` has already taken the guest over. Raises OwnershipError or VolumeError if
    this host's copy may not be sent, as for any reason for which it may not boot.
    """
    assert record.peer is not None, "the caller has set it"
    name = shlex.quote(record.display_name)
    _require_unused(record)
    if refusal := start_rules.may_offer(record, StartAttempt("", start_gate.probe_stopped(records, record))):
        raise OwnershipError(f"{name} is not moved. {refusal}")
    refusal = start_gate.query_peer(records, record, {})
    if refusal and refusal.code == RefusalCode.REPLICA and not dry_run:
        # As for a boot, so that a standby whose fence has failed gets the proof of this host's reboot. The first query
        # must not be one for a boot, which would take a moved guest back.
        refusal = start_gate.query_peer(records, record, {}, machine=machine_boot())
    if refusal is None or refusal.code == RefusalCode.MOVED:
        return refusal is not None
    match refusal.code:  # the start gate's hints are for a boot
        case RefusalCode.PEER_UNREACHABLE:
            hint = "Start `checkpointd secondary` there, or restore the connection, and repeat this command."
        case RefusalCode.PEER_UNKNOWN | RefusalCode.PEER_UNVERIFIED:
            hint = (
                f"If the disks here are the current ones, run `checkpointd discard {name}` there, or `checkpointd disk "
                "assign` for a new volume, and repeat this command."
            )
        case RefusalCode.REPLICA:
            hint = f"It may be resuming the guest now: check `checkpointd status` there first. {refusal.hint}"
        case _:
            hint = refusal.hint
    raise OwnershipError(f"{name} is not moved to {record.peer.host}. {replace(refusal, hint=hint)}")


def _require_unused(record: Ownership) -> None:
    for path in _volumes_of(record).values():
        start_gate.require_unused(path)


def _send(
    records: OwnershipStore, record: Ownership, peer: PeerAddress, run_dir: Path, output: Output, deadline: Deadline
) -> None:
    """Run the learner session, and wait until `peer` has taken the guest over."""
    name = record.display_name
    changed = f"{name} is not moved, because it was started or changed here meanwhile."

    def offered(current: Ownership) -> Ownership:
        # Under the record's lock, which excludes a boot.
        if (current.term, current.generations) != (record.term, record.generations):
            raise OwnershipError(changed)
        return current.offered_to(peer)

    def offer() -> None:
        _require_unused(record)
        records.update(record.uuid, offered)
        failpoints.point("switchover.offered")

    host = Host(
        name=peer.host,
        key=peer.key,
        address=peer.host,
        fallbacks=peer.fallbacks,
        agent_port=0,
        control_port=peer.port,
        bulk_port=peer.bulk_port,
    )
    source = StoppedSource(records, record, _describe(records, record))
    keys = KeyStore(records.state_dir / "keys").own()
    learner_sender.log.setLevel(logging.ERROR)  # its warning would repeat this command's error
    sender = learner_sender.LearnerSender(source, host, keys, run_dir, lambda: None, MONOTONIC, before_end=offer)
    try:
        while not (status := sender.status()).caught_up:
            if status.failed and status.problem:
                if records.load(record.uuid).generations != record.generations:
                    raise OwnershipError(changed)
                raise WireError(status.problem.message)
            copying = f"Copying the disks; up to {format_size(status.remaining_bytes)} remain."
            output.progress(f"{name}: {f'Retrying. {status.problem.message}' if status.problem else copying}")
            deadline.sleep(POLL, "The copy is stopped.")
    finally:
        sender.stop()


def _describe(records: OwnershipStore, record: Ownership) -> DomainInfo:
    """Return a description of a stopped guest that has only its disks. Raises VolumeError."""
    backend, paths = "xen" if records.namespace is None else "embedded", _volumes_of(record)
    try:
        sizes = {disk: geometry.measure(path).size for disk, path in paths.items()}
        config = choose_backend(backend).describe_volumes(paths)
    except OSError as error:
        raise VolumeError(f"Cannot read {error.filename}: {error.strerror}. Check its device.") from error
    return DomainInfo(
        record.uuid,
        domid=0,
        name=record.display_name,
        nr_pfns=1,
        ram_pages=0,
        hypervisor=backend,
        host=HostIdentity("", 0, 0),
        config=config,
        disks=sizes,
    )
