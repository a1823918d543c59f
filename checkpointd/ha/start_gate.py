"""The start gate: no domain of a guest runs on this host unless start_rules.may_start() allows it.

Xen's hotplug scripts call admit() for each disk and network interface of a new domain, while libxl still keeps it
paused. That covers `xl create`, `xl restore`, xendomains and reboots. An embedded guest's host calls it too.
This module collects the facts for the decision, which includes a query to the guest's secondary, and stores the result.
A guest of a cluster also needs a permit (permits.py).
"""

from __future__ import annotations

import shlex
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block import volume as volumes
from checkpointd.devices.block.sparse import allocated_bytes
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.write_evidence import (
    INTACT,
    MODIFIED,
    ContentReport,
    Extents,
    Integrity,
    Reading,
    has_content,
)
from checkpointd.ha import permits, start_rules
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.inspection import inspect
from checkpointd.ha.ownership import (
    AcceptedVolume,
    Copy,
    FailoverPhase,
    Ownership,
    PeerAddress,
    VolumeContent,
    VolumeRecord,
)
from checkpointd.ha.start_rules import RefusalCode, StartAttempt
from checkpointd.util.domain_info import ArbiterKind, DomainInfo, identity_of
from checkpointd.util.errors import CheckpointdError, OwnershipError, StateError, VolumeError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import machine_boot

if TYPE_CHECKING:
    from checkpointd.devices.block.open_volume import OpenVolume
    from checkpointd.ha.store import OwnershipStore

CONNECT_TIMEOUT: Final = 3.0  # s; a host that is reachable accepts or refuses within one round trip
REPLY_TIMEOUT: Final = 10.0  # s; after io_stall.BOOT_WAIT, the secondary replies without reading its volumes
CONTENT_ROUNDS: Final = 3  # one is enough, unless the secondary is still flushing its last two batches
# s; after this time a reboot that waits for the secondary counts as blocked. libxl kills a hotplug script after 40 s.
REBOOT_TIMEOUT: Final = 20.0
RETRY: Final = 0.1  # s between two queries; a primary needs a round trip to have a replica dropped
RETRY_LATER: Final = 1.0  # s between two queries once a reboot is reported as blocked

# Refusals that end without an operator: the secondary drops the replica of a domain that has ended, or comes back,
# or the agent adopts the next record.
_TRANSIENT: Final = (
    RefusalCode.REPLICA,
    RefusalCode.PEER_UNREACHABLE,
    RefusalCode.LATER_TERM,
    RefusalCode.NOT_COMPARED,
)


def admit(
    records: OwnershipStore,
    uuid: str,
    name: str,
    domain: str,
    disks: Mapping[str, Path],
    *,
    incoming: bool = False,
    exclusive: bool = True,
    patience: float = 0.0,
    prepare: Callable[[], object] = lambda: None,
    run_dir: Path | None = None,
) -> None:
    """Check that a new domain may run on the volumes `disks`, and record that it begins a generation. Call this again
    for each further device of the domain. The caller has checked that the guest has no other domain here.

    `domain`: its identity_of(). `incoming`: its memory comes from another host, as in a failover. `exclusive`: refuse a
    volume that is in use. `patience`: s to wait for the secondary to drop the replica of the guest's last domain.
    `prepare` creates or grows the volumes, and is called only if the guest may start. `run_dir`: has the permits;
    without it a guest of a cluster is refused.

    Raises OwnershipError, VolumeError or StateError, and then no valid record of this guest has changed.
    """
    records.check_versions(uuid)
    record = records.load(uuid)
    if _is_lost(record, disks):
        record = records.update(uuid, lambda old: lost_record(old, name, probe_paths(disks)))
    if record.copy is not Copy.UNKNOWN and not (record.term or record.volumes or disks):
        return  # never protected, and without disks: there is nothing to decide or to store
    # In a failover the secondary has just verified the volumes against its journal.
    found = [
        replace(each, evidence=INTACT) if incoming else inspected(records, record, each) for each in probe_paths(disks)
    ]
    start = StartAttempt(domain, found, incoming)
    deadline = time.monotonic() + patience
    while True:
        record = replace(records.load(uuid), name=name)
        refusal = check(records, record, start, run_dir)
        if refusal is None:
            break
        if refusal.code not in _TRANSIENT or time.monotonic() >= deadline:
            raise OwnershipError(str(refusal))
        time.sleep(RETRY)
    for path in disks.values():
        if exclusive and path.exists():
            require_unused(path)
    prepare()
    # `prepare` may have created a volume. The others keep the identity that was checked, for require_recorded().
    found = [replace(each, identity=each.identity or _identity(Path(each.path))) for each in start.volumes]
    start = replace(start, volumes=found)
    for probe in start.volumes:
        _take_from_others(records, uuid, probe)

    def started(current: Ownership) -> Ownership:
        # Again under the record's lock: a session of the secondary may have begun since.
        if refusal := _check_locally(records, replace(current, name=name), start, run_dir):
            raise OwnershipError(str(refusal))
        new = _started(current, name, start, trusted=True)
        if incoming or current.domain == domain:
            return new
        if current.replicated and current.term != record.term:  # see Ownership.offered_to()
            raise OwnershipError(f"{name} is not started, because it may just have been switched over. Retry.")
        # The peer has no replica. After a boot, an interrupted failover must not be resumed on these volumes.
        return replace(
            new,
            replicated=False,
            failover=new.failover and replace(new.failover, phase=FailoverPhase.FINISHED, booted=True),
        )

    records.update(uuid, started)
    for path in disks.values():
        volumes.set_label(path, uuid)


def second_domain(uuid: str, domid: int | None) -> OwnershipError:
    """Return the error that refuses to start a guest which already has a domain on this host.

    `domid`: the ID of the existing domain; None while that domain is starting or ending. The ownership record can
    describe only one domain, and the secondary does not object to a second one until the first has a session.
    """
    domain = "a domain" if domid is None else f"domain {domid}"
    return OwnershipError(
        f"The guest {uuid} still has {domain} on this host, so a second one is not started. Shut that domain "
        "down first, or destroy it if it has crashed. A copy of a guest needs its own UUID and its own volumes."
    )


def _is_lost(record: Ownership, disks: Mapping[str, Path]) -> bool:
    """Return whether the guest's ownership record was lost: `record` marks its copy as unknown, or is empty although
    one of the volumes `disks` is labelled with the guest's UUID.
    """
    if record.copy is Copy.UNKNOWN:
        return True
    return not (record.term or record.volumes) and record.uuid in map(volumes.label_of, disks.values())


def lost_record(record: Ownership, name: str, found: Sequence[VolumeProbe]) -> Ownership:
    """Return a replacement for a lost ownership record. It marks this host's copy as unknown, and has the guest's
    `name` and the volumes `found`, so that an operator can override the refusal to start it.
    """
    present = (
        VolumeRecord(each.path, each.identity, VolumeContent.UNKNOWN, each.disk) for each in found if each.identity
    )
    return replace(record.restored().with_volumes(present), name=name)


def check(
    records: OwnershipStore, record: Ownership, start: StartAttempt, run_dir: Path | None = None
) -> Problem | None:
    """Return why the guest may not start; None: it may. Queries the peer if necessary, and changes nothing."""
    refusal = _check_locally(records, record, start, run_dir)
    if refusal is None and start_rules.must_query_peer(record, start):
        disks = {each.disk: Path(each.path) for each in start.volumes}
        machine = machine_boot() if start.domain else ""  # only admit() has excluded another domain of the guest
        return start_rules.may_start(record, start, query_peer(records, record, disks, machine=machine))
    return refusal


def _check_locally(
    records: OwnershipStore, record: Ownership, start: StartAttempt, run_dir: Path | None
) -> Problem | None:
    refusal = start_rules.may_start(record, start, None)
    # The domain of a failover needs no permit: its record proves that no other host can run the guest.
    if refusal or record.arbiter is ArbiterKind.PAIR or start.incoming:
        return refusal
    return None if run_dir and permits.is_permitted(records, run_dir, record) else start_rules.no_permit(record)


def wait(
    records: OwnershipStore,
    uuid: str,
    report: Callable[[str], object],
    stopped: Callable[[], bool] = lambda: False,
    *,
    run_dir: Path | None = None,
) -> None:
    """Wait until the start gate would admit a rebooting guest, or until `stopped` returns True. After REBOOT_TIMEOUT
    seconds, `report` gets the reason for the wait. Raises OwnershipError for a refusal that needs an operator, and
    StateError.
    """
    report_at, reported = time.monotonic() + REBOOT_TIMEOUT, None
    while not stopped() and (refusal := check(records, records.load(uuid), StartAttempt(""), run_dir)):
        if refusal.code not in _TRANSIENT:
            raise OwnershipError(str(refusal))
        if time.monotonic() >= report_at and refusal != reported:
            report(f"The reboot is blocked: {refusal}")
            reported = refusal
        time.sleep(RETRY_LATER if reported else RETRY)


def admit_boot_loader(records: OwnershipStore, path: Path) -> None:
    """Raise OwnershipError if a volume belongs to a guest that may not start here. Stores nothing: a boot loader such
    as pygrub only reads the volume, before there is a domain.
    """
    for record in owners_of(records, volumes.identity(path)):
        if refusal := start_rules.may_start(record, StartAttempt(""), None):
            raise OwnershipError(str(refusal))


def adopted(record: Ownership, info: DomainInfo, disks: Sequence[VolumeProbe]) -> Ownership:
    """Return `record` updated with the domain `info`, which already runs here on the volumes `disks`.

    Such a domain is not recorded if a failover has started it, or if the record is new or was lost. A domain that the
    start gate would have refused begins an unrelated history, so that it can overwrite no other host's copy.
    """
    start = StartAttempt(identity_of(info), disks)
    return _started(record, info.name, start, trusted=start_rules.may_start(record, start, None) is None)


def _started(record: Ownership, name: str, start: StartAttempt, *, trusted: bool) -> Ownership:
    inherit = trusted and all(start_rules.integrity_of(record, probe) is Integrity.INTACT for probe in start.volumes)
    attached = (VolumeRecord(probe.path, probe.identity, VolumeContent.GUEST, probe.disk) for probe in start.volumes)
    return replace(record.without_replica().started(start.domain, attached, inherit=inherit), name=name)


# -------------------------------------------------------------------- the peer


def query_peer(
    records: OwnershipStore,
    record: Ownership,
    disks: Mapping[str, Path],
    *,
    domain: str = "",
    discarded: bool = False,
    machine: str = "",
) -> Problem | None:
    """Ask the guest's secondary whether the guest may run here, and return its objection; None: it has none.

    A failed query returns PEER_UNREACHABLE. `disks`: where to read volumes, if not at their recorded paths. `domain`:
    the guest's identity_of(), if it runs here. `discarded`: an operator has discarded this host's copy. `machine`: this
    host's boot ID. Pass it only if the guest has no domain that can run here, because the secondary may then fail over.
    """
    assert record.peer is not None, "the caller has checked it"
    failures = []
    for address in record.peer.addresses:
        peer = replace(record.peer, host=address)
        result = _query_link(records, record, peer, disks, domain, discarded=discarded, machine=machine)
        if result is None or result.code != RefusalCode.PEER_UNREACHABLE:
            return result
        failures.append(result)
    return replace(failures[0], message=" ".join(dict.fromkeys(each.message for each in failures)))


def _query_link(
    records: OwnershipStore,
    record: Ownership,
    peer: PeerAddress,
    disks: Mapping[str, Path],
    domain: str,
    *,
    discarded: bool,
    machine: str,
) -> Problem | None:
    try:
        socket.create_connection((peer.host, peer.port), CONNECT_TIMEOUT).close()  # ZeroMQ does not report the cause
    except ConnectionRefusedError:
        return _unreachable(f"{peer.host} is up, and no secondary listens on its port {peer.port}.")
    except OSError as error:
        return _unreachable(f"{peer.host} is unreachable ({error.strerror or error}).")
    # Imported late: a failover waits for the hotplug scripts, and needs no query.
    from checkpointd.wire import one_shot_client
    from checkpointd.wire.keys import KeyStore
    from checkpointd.wire.messages import StartReply, StartRequest
    from checkpointd.wire.sockets import Endpoint, close_context, new_context

    paths = {disk: Path(path) for disk, path in record.paths.items()} | dict(disks)
    context = new_context()
    try:
        keys = KeyStore(records.state_dir / "keys")
        if peer.key.encode() not in keys.accepted(lambda _: None):
            return _unreachable(f"This host no longer trusts the key of {peer.host}.")
        endpoint = Endpoint(peer.host, peer.key.encode(), peer.port)
        with one_shot_client.connect(context, endpoint, keys.own(), CONNECT_TIMEOUT) as connection:
            request = StartRequest(
                record.uuid,
                record.generations,
                domain=domain,
                discarded=discarded,
                arbiter=record.arbiter,
                adopted_term=record.term,
                content={} if paths else None,
                disks=record.lineage.disks,
                machine=machine,
            )
            reply = connection.request(request, StartReply, REPLY_TIMEOUT)
            for _ in range(CONTENT_ROUNDS):
                if reply.extents:
                    try:
                        content = read_content(records, record.uuid, paths, {}, reply.extents)
                    except StateError as error:  # unlike an unreachable peer, this must never permit the start
                        return Problem(RefusalCode.NOT_COMPARED, str(error), "Retry.")
                    request = replace(request, content=content)
                    reply = connection.request(request, StartReply, REPLY_TIMEOUT)
            return reply.objection
    except (CheckpointdError, ValueError) as error:
        return _unreachable(f"The query to {peer.host} has failed ({error}).")
    finally:
        close_context(context)


def read_content(
    records: OwnershipStore,
    uuid: str,
    disks: Mapping[str, Path],
    eras: Mapping[str, Callable[[], Sequence[int]]],
    extents: Extents,
) -> dict[str, ContentReport]:
    """Return the checksums of the `extents` that the peer has requested of the guest's volumes, by disk.

    `eras`: for each disk of a running guest, a function that reads its era map. Raises StateError if a change log
    cannot be read at present, and the HypervisorError of such a function.
    """
    return {
        disk: ChangeLog(records.host_dir, uuid, disk).report(disks[disk], wanted, eras.get(disk))
        if disk in disks
        else ContentReport(tuple(Reading(*extent, None, written=False) for extent in wanted))
        for disk, wanted in extents.items()
    }


def _unreachable(message: str) -> Problem:
    return Problem(RefusalCode.PEER_UNREACHABLE, message)


# -------------------------------------------------------------------- volumes


def probe(disk: str, path: Path, known: VolumeRecord | None = None) -> VolumeProbe:
    """Return the identity of a volume that no guest is writing to, and whether it is blank. Raises VolumeError.

    A missing volume counts as blank. Reading a block device takes too long, so one is blank only if it is thin and has
    no mapped block, or is unchanged since `disk assign` found it blank. `known`: its entry in the ownership record.
    """
    try:
        identity = volumes.identity(path)
        if not path.is_block_device():
            blank = volumes.is_blank(path)
        elif known and known.expendable and (known.identity, known.content) == (identity, VolumeContent.BLANK):
            blank = has_content(path, known.expendable)
        else:
            blank = allocated_bytes(path) == 0
        return VolumeProbe(disk, str(path), identity, blank)
    except FileNotFoundError:
        return VolumeProbe(disk, str(path), "", blank=True)
    except OSError as error:
        raise VolumeError(
            f"Cannot read the volume {path}: {error.strerror}. Check its device and permissions."
        ) from error


def probe_paths(disks: Mapping[str, Path]) -> list[VolumeProbe]:
    """Identify the volumes that these paths name now, without reading them. For a running guest use probe_open()."""
    return [VolumeProbe(disk, str(path), _identity(path)) for disk, path in disks.items()]


def probe_open(record: Ownership, disks: Mapping[str, OpenVolume]) -> list[VolumeProbe]:
    """Return a VolumeProbe with the identity of each open volume of a running guest. The volumes are not read, and
    count as intact, because the start gate or the secondary has verified each before it was opened.
    """
    found = []
    for disk, volume in disks.items():
        known = record.volume(str(volume.path))
        identity = known.identity if known and volume.has_identity(known.identity) else volume.identity
        found.append(VolumeProbe(disk, str(volume.path), identity, evidence=INTACT))
    return found


def require_recorded(record: Ownership, volume: OpenVolume) -> None:
    """Raise VolumeError if a volume that was opened for a new domain is not the one that admit() or a failover has
    recorded. Call this before the first write.
    """
    known = record.volume(str(volume.path))
    if known is not None and known.identity != volume.identity:
        raise VolumeError(
            f"{volume.path} was replaced while {record.display_name} was starting, so it may be stale. The guest is "
            "not started. Put the right volume back, and retry."
        )


def probe_stopped(records: OwnershipStore, record: Ownership) -> list[VolumeProbe]:
    """Inspect the volumes in the record of a guest that does not run, except those of removed disks."""
    used = (each for each in record.volumes if each.disk not in record.removed_disks)
    found = (VolumeProbe(each.disk, each.path, _identity(Path(each.path))) for each in used)
    return [inspected(records, record, each) for each in found]


def inspected(records: OwnershipStore, record: Ownership, found: VolumeProbe) -> VolumeProbe:
    """Return `found` with the evidence of whether the volume is unchanged. Nothing may be writing to the volume.

    It is compared with the content that an operator has accepted, if any, and otherwise with its change log.
    """
    if accepted := record.accepted_volumes.get(found.disk):
        return replace(found, evidence=INTACT if _has_accepted_content(found, accepted) else MODIFIED)
    return replace(found, evidence=inspect(records.host_dir, record, found.disk, Path(found.path)))


def _has_accepted_content(found: VolumeProbe, accepted: AcceptedVolume) -> bool:
    if accepted.content is None:
        return not found.identity
    try:
        return has_content(Path(found.path), accepted.content)
    except OSError:
        return False


def _identity(path: Path) -> str:
    try:
        return volumes.identity(path)
    except FileNotFoundError:
        return ""


def require_unused(path: Path, root: Path = volumes.ROOT) -> None:
    """Raise VolumeError if something may be writing to a volume. `root` contains sys and proc."""
    try:
        user = volumes.user_of(path, root)
    except OSError as error:
        raise VolumeError(
            f"Cannot open the volume {path}: {error.strerror}. Check its device and permissions."
        ) from error
    if user:
        raise VolumeError(
            f"{path} is in use by {user}, so it is left untouched. Release it there, or use another volume."
        )


def owners_of(records: OwnershipStore, identity: str) -> list[Ownership]:
    """Return the ownership records that list the volume with this identity.

    Raises StateError if some record is unreadable, unless a valid one lists the volume: a volume is in only one record.
    """
    unreadable: dict[str, StateError] = {}
    owners = [each for each in records.records(unreadable) if identity in (volume.identity for volume in each.volumes)]
    if unreadable and all(each.copy is Copy.UNKNOWN for each in owners):  # a restored record is no evidence
        raise next(iter(unreadable.values()))
    return owners


def _take_from_others(records: OwnershipStore, uuid: str, probe: VolumeProbe) -> None:
    """Remove a volume from the ownership records of guests other than `uuid`. Raises VolumeError if such a guest may
    not start from the volume on this host, because the data may then be stale.

    This is needed for a guest whose configuration has no `uuid`, because it gets a new UUID at each start.
    """

    def without(other: Ownership) -> Ownership:
        if (
            refusal := start_rules.no_permit(other)
            if other.arbiter is ArbiterKind.CLUSTER
            else check(records, other, StartAttempt(""))
        ):
            raise VolumeError(
                f"{probe.path} belongs to the guest with the UUID {other.uuid}. (If that is the same guest, its "
                f"configuration needs `uuid`.) {refusal}"
            )
        for each in other.volumes:
            is_removed = each.identity == probe.identity and each.disk in other.removed_disks
            if is_removed and each != other.newest_volume(each.disk):
                raise VolumeError(
                    f"{probe.path} may be a stale copy of the removed disk '{each.disk}' of {other.display_name}, so "
                    f"it is not attached. To use it anyway, run `checkpointd disk unassign {other.uuid} "
                    f"{shlex.quote(each.path)}`."
                )
        return other.without_volume(probe.identity)

    for other in owners_of(records, probe.identity):
        if other.uuid != uuid:
            left = records.update(other.uuid, without)
            if not (left.term or left.volumes):
                records.remove(other.uuid)
