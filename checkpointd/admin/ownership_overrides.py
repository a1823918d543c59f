"""An operator's changes to an ownership record: `failover --force`, `standalone --force`, `discard`, `disk accept`
and `disk assign`.

These functions work on the state directory. The commands send what needs a running daemon to that daemon.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from operator import attrgetter
from pathlib import Path

from checkpointd.daemon.history import utc
from checkpointd.daemon.units import format_size
from checkpointd.daemon.waiting import Output
from checkpointd.devices.block import geometry
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.devices.block.volume import is_blank
from checkpointd.ha import consent, permits, start_gate, start_rules
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.handovers import HandoverFile
from checkpointd.ha.ownership import TRACKED, AcceptedVolume, Copy, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.ha.store import DamagedRecordError, OwnershipStore, has_primary
from checkpointd.ha.term import Cause
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.hypervisor.factory import blocked_outputs, choose_hypervisor
from checkpointd.primary.main import lock_guest
from checkpointd.secondary.disk.errors import DiskError, DiskFailedError
from checkpointd.secondary.disk.recovery import recover
from checkpointd.util import selector
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import OwnershipError, StateError, UsageError, VolumeError
from checkpointd.util.problem import Problem
from checkpointd.util.state_file import NewerStateError

NOT_RUN_SINCE_HANDOVER = "that the other host has not run the guest since the switchover. Its writes there are lost"
# Bytes of the largest block device that assign() reads: three minutes on a hard disk, where 2 TiB would take hours.
READ_LIMIT = 32 << 30


@dataclass(slots=True)
class OverrideReport:
    """What a forced command prints. Each entry is a sentence without its full stop."""

    result: str = ""
    data: str = ""  # which data the guest has from now on, and how old it is
    verified: list[str] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)
    changed: bool = True  # False: only `result` is set

    def show(self, output: Output) -> None:
        output.changed = self.changed
        output.line(str(self))

    def __str__(self) -> str:
        if not self.changed:
            return f"{self.result}. Nothing was changed."
        lines = [
            *(f"Verified:     {text}." for text in self.verified or ["nothing"]),
            *(f"NOT verified: {text}." for text in self.unverified),
            f"Data:         {self.data}.",
            f"{self.result}.",
        ]
        return "\n".join(lines)


def age(when: float | None) -> str:
    """Return a phrase such as "as of TIME, 5 s old" for data that was current at the Unix time `when`, if known."""
    if when is None:
        return "of unknown age"
    seconds = round(time.time() - when)
    return f"as of {utc(when)}, " + (f"{seconds} s old" if seconds >= 0 else "of unknown age (the clock was set back)")


@dataclass(frozen=True, slots=True)
class StoredGuest:
    """A guest's ownership record on this host, with the store from which it was loaded."""

    records: OwnershipStore
    record: Ownership

    @property
    def quoted(self) -> str:
        """The guest's name, quoted for a shell command."""
        return shlex.quote(self.record.display_name)

    @property
    def is_replica(self) -> bool:
        """Whether this host has a replica of the disks or of the memory, as opposed to a copy that has run here."""
        return bool(self.record.replicas) or self.record.has_replica

    def running(self, run_dir: Path) -> tuple[Hypervisor, DomainInfo] | None:
        """Return the guest's domain on this host, paused or not; None: it has none. Raises HypervisorError."""
        namespace = self.records.namespace
        hypervisor = choose_hypervisor("xen" if namespace is None else "embedded", run_dir, namespace or "")
        domains = (info for info in hypervisor.domains() if info.uuid == self.record.uuid)
        found = next((info for info in domains if hypervisor.is_guest(info, promoted=self.record.promoted)), None)
        return None if found is None else (hypervisor, found)


def find(state_dir: Path, guest: str, namespace: str | None, prefer: Callable[[StoredGuest], bool]) -> StoredGuest:
    """Return this host's ownership record of `guest`, a name or UUID. `namespace` limits the search to one namespace of
    embedded guests. Of several matches, those that `prefer` accepts win. Raises UsageError unless exactly one remains.

    If `guest` is the UUID of a damaged record, that is replaced by a record that marks the disks as unverified. Raises
    StateError after an I/O error, and if nothing matches while a record is damaged or from a newer release.
    """
    found: list[StoredGuest] = []
    errors: list[StateError] = []
    for records in OwnershipStore.all_in(state_dir):
        if namespace in (None, records.namespace):
            if guest in records.uuids():
                records.replace_damaged(guest)
            unreadable: dict[str, StateError] = {}
            matches = (each for each in records.records(unreadable) if selector.matches(guest, each))
            found += (StoredGuest(records, each) for each in matches)
            errors += unreadable.values()
    for error in errors:
        if not (found and isinstance(error, DamagedRecordError | NewerStateError)):
            raise error
    if not found:
        raise UsageError(
            f"{state_dir} has no ownership record of {guest}. This command acts only on this host's copy. "
            "`checkpointd status` shows the guest's hosts. If this is one of them, pass --state-dir."
        )
    found = [each for each in found if prefer(each)] or found
    if len(found) > 1:
        choices = ", ".join(
            each.record.uuid + (f" --namespace {each.records.namespace}" if each.records.namespace else "")
            for each in found
        )
        raise UsageError(f"{guest} has {len(found)} records here, so nothing was changed. Specify one of: {choices}.")
    found[0].records.check_versions(found[0].record.uuid)
    return found[0]


def peer_is_off(peer: str | None) -> str:
    """Return the warning for an override's list of what was not verified: that the other host is off."""
    return f"that {peer or 'the other host'} is off. If it runs or starts the guest too, the result is a split brain"


# -------------------------------------------------------------------- failover --force, without a replica of memory


def promote_disks(guest: StoredGuest, run_dir: Path) -> OverrideReport:
    """Make this host the owner of a guest of which it has only the replica of the disks. The secondary must have closed
    the volumes. Raises OwnershipError, VolumeError and StateError, and then the record is unchanged.
    """
    records, record = guest.records, guest.records.load(guest.record.uuid)
    otherwise = (
        f"To start the guest from whatever the volumes contain, run `checkpointd discard {guest.quoted}`, then "
        f"`checkpointd standalone {guest.quoted} --force`."
    )
    final = all(volume.content is VolumeContent.FINAL for volume in record.volumes if volume.content in TRACKED)
    report = OverrideReport(
        f"This host now owns {guest.quoted}. Start it here, for example with `xl create`",
        "the guest has no disks, and its memory is lost",
        ["this host has no replica of the guest's memory, so the guest has to boot"],
        [peer_is_off(record.peer.host if record.peer else None)],
    )
    with ExitStack() as files:  # open until the record has changed, so that no session can take the volumes back
        if record.replicas:
            try:
                found = files.enter_context(recover(records.host_dir, record))
            except DiskFailedError:
                raise  # the replica may be intact
            except (DiskError, VolumeError) as error:
                raise type(error)(f"{error} {otherwise}") from error
            merged = " with the secondary VM's later writes" if found.merged else ""
            report.data = f"the disks of epoch {found.epoch.number}{merged}, {age(found.time)}. "
            if not found.epoch.number:  # a resync to this former owner was rolled back
                report.data = "the disks as the guest left them when it last ran on this host. "
            if not found.consistent:
                report.data += "They are INCONSISTENT: a resync has overwritten parts of them. Run fsck in the guest"
            elif final:
                report.data += "They have every write up to that shutdown of the guest, and none of a later run"
            else:
                report.data += "If the guest ran unprotected after that time, those writes are missing, also confirmed"
            if found.consistent:
                report.verified.append("the volumes here are one consistent epoch")
            else:
                _remove_change_logs(guest)  # so that the start gate refuses the volumes
                report.unverified.append(f"that the disks here are usable. {_until_accepted(guest)}")
            final &= found.consistent

        def promoted(current: Ownership) -> Ownership:
            _require_same(current, record)
            current = replace(current, conflict=None)  # it would advise discarding the copy that was just chosen
            # Unless the replica is final, the old owner has acknowledged writes that it does not contain.
            return current.standalone(current.override_record().term, inherit=final)

        permits.update(records, run_dir, record.uuid, promoted)
    if record.replicas and not final:
        report.result += ". To protect it to the old host later, run `checkpointd discard` there first"
    return report


# -------------------------------------------------------------------- standalone --force, without a running primary


def standalone(guest: StoredGuest, run_dir: Path, *, new_term: bool = False) -> OverrideReport:
    """Let a guest continue or boot on this host without its peer. The later term is on stable storage before any output
    is released. Raises OwnershipError if the peer is known to run the guest or may fail over to it.

    With `new_term`, a new term begins even if an earlier override is still in effect.
    """
    records, record = guest.records, guest.record
    if record.replicas:
        raise OwnershipError(
            f"This host has the replica of {guest.quoted}, not its own disks. Nothing was changed. To start the "
            f"guest from the replica, run `checkpointd failover {guest.quoted} --force`."
        )
    running = guest.running(run_dir)
    with ExitStack() as stack:
        if running:
            stack.enter_context(lock_guest(records.state_dir, running[1]))
        opened = stack.enter_context(running[0].open_volumes(running[1])) if running else {}
        sources = {disk: volume.source for disk, volume in opened.items()}
        objection = _query_peer(guest, sources, identity_of(running[1]) if running else "")
        report = _report_of(record, objection)
        volumes = start_gate.probe_open(record, opened) if running else start_gate.probe_stopped(records, record)
        mismatch = _mismatch(record, volumes, objection)
        # The override chooses the owner. If the record describes the volumes, the start gate still checks them.
        accepts = not (running or record.generations)

        def overridden(current: Ownership) -> Ownership:
            _require_same(current, record)
            if accepts:
                current = _with_accepted(guest, current.accepted(), volumes_to_accept(guest, {}))
            elif not running and objection and objection.code == RefusalCode.VOLUME_CHANGED:
                _remove_change_logs(guest)  # the peer has disproved them, and is not queried again
            return current.standalone(current.override_record().term, inherit=not mismatch)

        if HandoverFile(records, run_dir, record.uuid).pending(record):
            report.unverified.append(NOT_RUN_SINCE_HANDOVER)
            if running:  # its output stays blocked until the record has changed
                running[0].resume(running[1])
        elif not (new_term or mismatch) and _is_overridden(guest, volumes, run_dir):
            if running:  # also if the backend has no record that it is blocked
                running[0].unblock_output(running[1])
            return OverrideReport(f"This host already owns {guest.quoted} without its peer", changed=False)
        permits.update(records, run_dir, record.uuid, overridden)
        if running:
            running[0].unblock_output(running[1])
    if running:
        report.data = "that of the running guest"
        report.result = f"{guest.quoted} continues here, unprotected. Start `checkpointd primary` for it again"
    else:
        started = f", where it was last started at {utc(record.since)}" if record.since else ""
        report.data = f"the disks as the guest left them on this host{started}. Writes on any other host are missing"
        report.result = f"This host now owns {guest.quoted}. Start it here, for example with `xl create`"
    if mismatch:
        advice = "" if running or accepts else f". {_until_accepted(guest)}"
        report.unverified.append(f"that the disks here are current or consistent: {mismatch}{advice}")
    return report


def _until_accepted(guest: StoredGuest) -> str:
    return f"The guest boots from them only after `checkpointd disk accept {guest.quoted}`"


def _is_overridden(guest: StoredGuest, volumes: Sequence[VolumeProbe], run_dir: Path) -> bool:
    """Return whether another override is unnecessary: an earlier one has made this host the guest's owner without a
    peer, the start gate would admit `volumes`, and the guest's output is not blocked.
    """
    record = guest.record
    return (
        record.cause is Cause.FORCED
        and record.is_owner
        and not (record.peer or record.replicated or record.failover)
        and start_gate.check(guest.records, record, start_rules.StartAttempt("", volumes), run_dir) is None
        and all(each.uuid != record.uuid for each in blocked_outputs(run_dir))
    )


def _mismatch(record: Ownership, volumes: Sequence[VolumeProbe], objection: Problem | None) -> str:
    """Return why `volumes` may not hold the data that the ownership record describes; "" if they do. `objection` is the
    peer's reason against a start here, which may reveal missing writes.
    """
    if not record.generations:
        return "the record does not describe them"
    for probe in volumes:
        match start_rules.integrity_of(record, probe):
            case Integrity.MODIFIED:
                return f"{probe.path} was replaced or modified"
            case Integrity.UNKNOWN:
                return f"{probe.path} cannot be verified"
    return "writes of the replica are missing" if objection and objection.code == RefusalCode.VOLUME_CHANGED else ""


def _query_peer(guest: StoredGuest, disks: Mapping[str, Path], domain: str) -> Problem | None:
    """Query the guest's last secondary, and return its objection to a start here, if any. Raises OwnershipError if that
    host runs the guest or may resume it.
    """
    peer = guest.record.peer
    if peer is None or not peer.port:
        return Problem(RefusalCode.PEER_UNREACHABLE, "no secondary is known to query")
    objection = start_gate.query_peer(guest.records, guest.record, disks, domain=domain)
    if objection and objection.code in (RefusalCode.RUNNING, RefusalCode.REPLICA, RefusalCode.MOVED):
        raise OwnershipError(f"Nothing was changed, because of the copy on {peer.host}. {objection}")
    return objection


def _report_of(record: Ownership, objection: Problem | None) -> OverrideReport:
    """Return an override's report of what is and is not verified about the guest's other host. `objection` is that
    host's reason against a start here, or the failure to reach it; None if it has no objection.
    """
    peer = record.peer.host if record.peer else None
    if objection is None:
        return OverrideReport(
            verified=[f"{peer} does not run the guest, and has neither a replica nor newer disks of it"]
        )
    detail = objection.message.removesuffix(".")
    if objection.code == RefusalCode.PEER_UNREACHABLE:
        return OverrideReport(unverified=[f"whether the secondary has failed over: {detail}", peer_is_off(peer)])
    if objection.code in (RefusalCode.PEER_UNKNOWN, RefusalCode.PEER_UNVERIFIED, RefusalCode.VOLUME_UNVERIFIED):
        return OverrideReport(unverified=[f"whether {peer} has WRITES THAT ARE MISSING HERE: {detail}"])
    # Unrelated histories do not show which is newer.
    has = "has" if objection.code in (RefusalCode.STALE, RefusalCode.VOLUME_CHANGED) else "may have"
    return OverrideReport(
        verified=[
            f"{peer} does not run the guest",
            f"{peer} {has} WRITES THAT ARE MISSING HERE. This is a split brain: `checkpointd discard` resolves it",
        ]
    )


def _remove_change_logs(guest: StoredGuest) -> None:
    for volume in guest.record.volumes:
        if volume.content is not VolumeContent.DETACHED:
            ChangeLog(guest.records.host_dir, guest.record.uuid, volume.disk).remove()


def _require_same(current: Ownership, before: Ownership) -> None:
    ownership = attrgetter("term", "owner", "copy", "generations", "volumes")
    if ownership(current) != ownership(before):
        raise OwnershipError(
            f"The ownership of {before.display_name} has just changed, so this command has changed nothing. Check "
            "`checkpointd status`, and retry."
        )


# -------------------------------------------------------------------- discard


def losses(guest: StoredGuest) -> list[str]:
    """Return one line for each volume whose data discard() would allow to be overwritten, which describes that data."""
    record = guest.record
    since = f"including all writes since {utc(record.since)}" if record.since else "including all of its writes"
    what = {
        VolumeContent.GUEST: f"the disk as the guest left it on this host, {since}",
        VolumeContent.REPLICA: "the replica",
        VolumeContent.FINAL: "the replica, as of a clean shutdown of the guest",
        VolumeContent.DETACHED: "a disk that was removed from the guest, of which this may be the only current copy",
        VolumeContent.UNKNOWN: "data of unknown origin",
        VolumeContent.BLANK: "whatever was written to it since it was assigned as blank",
        VolumeContent.DISCARDED: "data that has changed since it was discarded",
    }
    return [f"{volume.path}: {what[volume.content]}" for volume in record.volumes if not consent.is_valid(volume)]


def consents(record: Ownership) -> list[VolumeRecord]:
    """Return the record's volumes, each marked with the operator's consent to destroy its present content."""
    return [
        each
        if consent.is_valid(each)
        else replace(
            consent.to_destroy(Path(each.path), each.identity, each.disk),
            disk_id=each.disk_id,
            generation=each.generation,
        )
        for each in record.volumes
    ]


def discard(guest: StoredGuest) -> bool:
    """Allow one sync to overwrite this host's present copy of a guest, and keep that copy from booting. No volume is
    written to before a primary connects. Returns whether the record has changed. Raises VolumeError if one is in use,
    OwnershipError and StateError.
    """

    def discarded(current: Ownership) -> Ownership:
        for volume in guest.record.volumes:  # under the record's lock, which a session takes after it has opened them
            if Path(volume.path).exists():
                start_gate.require_unused(Path(volume.path))
        listed = {each.identity for each in guest.record.volumes}  # the operator has seen the losses of only these
        if current.generations != guest.record.generations or any(
            each.identity not in listed for each in current.volumes
        ):
            _require_same(current, guest.record)
        # An owner's record would count in `cluster rebuild`. Without one, the agent adopts the record in etcd.
        new = (current.left_cluster() if current.is_owner or current.has_claim else current).discarded()
        return new.with_volumes(consents(current))

    record = guest.records.update(guest.record.uuid, discarded)
    if record.peer is not None and record.peer.port:
        start_gate.query_peer(guest.records, record, {}, discarded=True)  # ends the alert there
    return record != guest.record


# -------------------------------------------------------------------- disk accept


def require_acceptable(guest: StoredGuest, run_dir: Path) -> None:
    """Raise OwnershipError if `disk accept` cannot help: the guest is running here, or the start gate would refuse it
    for a reason other than the content of its volumes.
    """
    record = guest.record
    if running := guest.running(run_dir):
        raise OwnershipError(
            f"{guest.quoted} is running on this host as domain {running[1].domid}. Nothing was changed. Shut it down "
            "first."
        )
    refusal = start_gate.check(guest.records, record, start_rules.StartAttempt(""), run_dir)
    content = (RefusalCode.VOLUME_CHANGED, RefusalCode.VOLUME_UNVERIFIED, RefusalCode.PEER_UNVERIFIED)
    if refusal and refusal.code not in (*content, RefusalCode.STOPPED):
        raise OwnershipError(f"Nothing was changed, because {guest.quoted} could not boot here anyway. {refusal}")


def volumes_to_accept(guest: StoredGuest, named: Mapping[str, Path], removed: str = "") -> dict[str, AcceptedVolume]:
    """Return the volumes that `disk accept` would accept, by disk name, each with the consent to boot its present
    content. `named` has the operator's paths, by disk name, which replace those in the ownership record. If `removed`
    names a removed disk, return only the volume that takes its place. Raises UsageError and VolumeError.
    """
    record = guest.record
    recorded = {disk: Path(path) for disk, path in record.paths.items()}
    if removed:
        paths = named or {disk: path for disk, path in recorded.items() if disk == removed}
        excluded = {*record.removed_disks, *(each.disk for each in record.volumes if each.disk)} - {removed}
    else:
        excluded = {*record.removed_disks, *(disk for disk, each in record.accepted_volumes.items() if each.replaces)}
        paths = {disk: path for disk, path in recorded.items() if disk not in excluded} | dict(named)
    volumes = {}
    for probe in start_gate.probe_paths(paths):
        if others := excluded.intersection(start_rules.disks_of(record, probe)):
            raise UsageError(
                f"{probe.path} as {probe.disk} would replace the disk '{min(others)}', which this command does not "
                "cover. Nothing was changed. Accept a removed disk with --disk, and the other disks without it."
            )
        volumes[probe.disk] = consent.to_boot(probe, removed)
    return volumes


def accept(guest: StoredGuest, volumes: Mapping[str, AcceptedVolume]) -> bool:
    """Record that the guest may boot from `volumes`, the result of volumes_to_accept(). Call require_acceptable()
    first. No volume is written to, and every other copy is kept until it is discarded. Returns False if they were
    accepted before, and the guest has not booted since. Raises OwnershipError and StateError.
    """

    def accepted(current: Ownership) -> Ownership:
        _require_same(current, guest.record)
        repeats = current.with_accepted(volumes) == current
        return current if repeats else _with_accepted(guest, current.accepted(), volumes)

    return guest.records.update(guest.record.uuid, accepted) != guest.record


def accept_disk(guest: StoredGuest, volumes: Mapping[str, AcceptedVolume]) -> bool:
    """Record that `volumes` may take the place of a disk that was removed from the guest. The guest may be running, and
    no other disk is affected. Returns whether the record has changed. Raises OwnershipError and StateError.
    """

    def accepted(current: Ownership) -> Ownership:
        _require_same(current, guest.record)
        if refusal := start_rules.may_start(current, start_rules.StartAttempt(""), None):
            raise OwnershipError(f"Nothing was changed, because {guest.quoted} could not boot here anyway. {refusal}")
        return _with_accepted(guest, current, volumes)

    return guest.records.update(guest.record.uuid, accepted) != guest.record


def _with_accepted(guest: StoredGuest, record: Ownership, volumes: Mapping[str, AcceptedVolume]) -> Ownership:
    """Return `record` with the operator's consent to boot from `volumes`, and delete their outdated change logs."""
    for disk in volumes:
        ChangeLog(guest.records.host_dir, record.uuid, disk).remove()
    return record.with_accepted(volumes)


# -------------------------------------------------------------------- disk assign


def assign(records: OwnershipStore, uuid: str, path: Path) -> str:
    """Allow the secondary to keep a replica of a guest's disk on the volume at `path`. A volume of unknown content is
    read, which can take minutes. Returns a sentence for the operator. Raises VolumeError if the volume is missing,
    unreadable, in use or another guest's, and StateError.
    """
    if not (path.is_block_device() or path.is_file()):
        raise VolumeError(f"{path} is neither a block device nor a raw file. Create it, as large as the guest's disk.")
    probe, already = start_gate.probe("", path), ""
    for owner in start_gate.owners_of(records, probe.identity):
        if owner.uuid != uuid:
            raise VolumeError(
                f"{path} belongs to the guest {owner.display_name}, so it is not assigned. If that guest no longer "
                f"needs it, run `checkpointd disk unassign {owner.uuid} {shlex.quote(str(path))}`."
            )
        if (known := owner.volume(str(path))) and known.identity == probe.identity:
            already = "already "
            if known.content not in (VolumeContent.UNKNOWN, VolumeContent.BLANK):
                return f"{path} is already assigned to {owner.display_name}."
    start_gate.require_unused(path)

    def assigned(record: Ownership) -> Ownership:
        replaced = record.volume(str(path))
        if replaced and replaced.identity != probe.identity:  # or the start gate would take its disk for a new one
            _require_unprotected(records, record, path)
            record = record.without_volume(replaced.identity)
        if same := next((each for each in record.volumes if each.identity == probe.identity), None):
            return record.with_volumes([replace(same, path=str(path))])  # only its name has changed
        # Unless this adds a disk to those that the guest has here, it must not boot from what is here.
        adds = record.generations and replaced is None
        record = record if adds else record.outdated()
        return record.with_volumes([VolumeRecord(str(path), probe.identity, VolumeContent.UNKNOWN)])

    record = records.update(uuid, assigned)
    entry, result = record.volume(str(path)), f"{path} is {already}assigned to {record.display_name}"
    if probe.blank or entry is None or entry.content not in (VolumeContent.UNKNOWN, VolumeContent.BLANK):
        return f"{result}."
    finding = "it contains data"
    if path.is_block_device():
        if geometry.measure(path).size > READ_LIMIT:
            finding = f"it is larger than {format_size(READ_LIMIT)} and was not read. It may contain data"
        elif _record_if_blank(records, uuid, entry):
            return f"{result}."
    return (
        f"{result}, but {finding}, so the secondary will not overwrite it. If the data is not needed, run "
        f"`checkpointd discard {uuid}`."
    )


def _record_if_blank(records: OwnershipStore, uuid: str, entry: VolumeRecord) -> bool:
    """Read all of an assigned block device, and store and return whether it is blank. Raises VolumeError and
    StateError.
    """
    path = Path(entry.path)
    content = consent.to_destroy(path, entry.identity, entry.disk).expendable  # first: a write meanwhile voids it
    try:
        blank = is_blank(path)
    except OSError as error:
        raise VolumeError(
            f"Cannot read {path}: {error.strerror}. It is assigned, but the secondary will not overwrite it. Check the "
            "kernel log."
        ) from error
    new = replace(entry, content=VolumeContent.UNKNOWN, expendable=None)
    if blank:
        new = replace(entry, content=VolumeContent.BLANK, expendable=content)
    records.update(uuid, lambda record: record.with_volumes([new]) if entry in record.volumes else record)
    return blank


def _require_unprotected(records: OwnershipStore, record: Ownership, path: Path) -> None:
    """Raise VolumeError if a running primary replicates the volume that the record lists at `path`. That is possible
    even if the path now names another volume, because a guest keeps a renamed one open.
    """
    known = record.volume(str(path))
    is_attached = record.copy is Copy.CURRENT and known is not None and known.content is VolumeContent.GUEST
    if is_attached and has_primary(records.state_dir, record.uuid):
        raise VolumeError(
            f"{record.display_name} is protected with the volume that was at {path}. Nothing was changed. Put that "
            "volume back, or shut the guest down and retry."
        )


def unassign(guest: StoredGuest, path: Path) -> bool:
    """Remove a volume from a guest's record, and leave its content as it is. Its disk then counts as removed. Returns
    False if it was not assigned. Raises VolumeError and StateError.
    """
    if guest.record.volume(str(path)) is None:
        return False
    if path.exists():
        start_gate.require_unused(path)

    def without(record: Ownership) -> Ownership:
        _require_unprotected(guest.records, record, path)
        volume = record.volume(str(path))
        return record.unassigned(volume) if volume else record

    guest.records.update(guest.record.uuid, without)
    return True
