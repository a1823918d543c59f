"""Provides the volumes for a guest's replica on this host, and tests those of a guest without an engine.

A new volume is created under a temporary name that contains the guest's UUID, entered in the ownership record, and
renamed last. So after a crash, a volume at the guest's path is either in the record, or was not created here.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from checkpointd.daemon import paths
from checkpointd.devices.block import allocation
from checkpointd.devices.block.sparse import allocated_bytes, is_sparse
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.ha import consent, containment, start_gate, start_rules
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.ownership import TRACKED, WITH_LINEAGE, Copy, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError, StateError, VolumeError


def sparse_disks(hypervisor: Hypervisor, info: DomainInfo) -> dict[str, int]:
    """Return the allocated bytes of each of a guest's disks whose volume is thin or a sparse file. A volume that cannot
    be inspected counts as thick, and is omitted.
    """
    # The embedded backend's volumes are always sparse, and that of an added disk is created at the next boot.
    found = dict.fromkeys(info.disks, 0) if hypervisor.creates_volumes else {}
    for disk, path in hypervisor.volume_paths(info).items():
        with suppress(OSError):
            if disk in found or is_sparse(path):
                found[disk] = allocated_bytes(path)
    return found


@contextmanager
def provided(
    hypervisor: Hypervisor, records: OwnershipStore, info: DomainInfo, sparse: Mapping[str, int], host: str
) -> Iterator[None]:
    """Create the missing volumes for a guest's replica here, and enter them in its ownership record. Both are undone if
    this or the `with` block raises. Raises VolumeError, as for a path with foreign data, OwnershipError and StateError.

    `sparse` has the allocated bytes of each disk that is to be thin, and `host` is this host's name for messages.
    """
    if occupied := _occupied(hypervisor, records, info):
        findings = []
        for volume in occupied:
            ours = hypervisor.creates_volumes or start_gate.owners_of(records, volume.identity)
            what = "contains data of unknown origin" if ours else f"exists, and was not created for {info.name}"
            findings.append(f"{volume.path} {what}, so it is left untouched.")
        raise VolumeError(" ".join([*findings, _remedy(records, info, occupied, host)]))
    before = records.load(info.uuid)
    new: list[VolumeRecord] = []
    missing = {disk: path for disk, path in hypervisor.volume_paths(info).items() if not path.exists()}
    if missing and before.arbiter is ArbiterKind.CLUSTER and before.is_owner:
        raise OwnershipError(
            f"This host owns {info.name} by its own record, so no volume was changed. Its agent adopts a later record "
            "by itself. See `checkpointd status`."
        )
    for path in missing.values():
        # The embedded backend's volumes are in the run directory, which a reboot erases.
        if (known := before.volume(str(path))) and known.content in WITH_LINEAGE and not hypervisor.creates_volumes:
            raise VolumeError(
                f"{path} is missing, and may still have data of {info.name}, so it is not created again. Mount or "
                f"activate it. If it is lost, create a blank volume there, and run `checkpointd disk assign "
                f"{info.uuid} {shlex.quote(str(path))}` on that host."
            )
    with ExitStack() as undo:
        renames = []
        for disk, path in missing.items():
            if hypervisor.creates_volumes:
                paths.private(path.parent)
            temporary = allocation.sibling(path, containment.temporary_name(info.uuid, disk))
            (left,) = start_gate.probe_paths({disk: temporary})  # by an agent that was killed
            allocation.remove(temporary, containment.prove_temporary(info.uuid, left))
            allocation.create(temporary, info.disks[disk], thin=disk in sparse)
            (created,) = start_gate.probe_paths({disk: temporary})
            proof = containment.prove_temporary(info.uuid, created)
            undo.callback(allocation.remove, temporary, proof)
            renames.append((temporary, path, proof))
            new.append(replace(consent.to_destroy(temporary, created.identity, disk), path=str(path)))
        if new:
            undo.callback(_restore, records, before, new)
            records.update(info.uuid, lambda old: replace(old.with_volumes(new).outdated(), name=info.name))
        for temporary, path, proof in renames:
            allocation.rename(temporary, path, proof)
            undo.callback(allocation.remove, path, proof)
        allocation.require_space({path: sparse.get(disk, 0) for disk, path in hypervisor.volume_paths(info).items()})
        yield
        undo.pop_all()


def _occupied(hypervisor: Hypervisor, records: OwnershipStore, info: DomainInfo) -> list[VolumeProbe]:
    """Return this host's volumes at a guest's disk paths that a sync must not overwrite: they hold other data than the
    guest's, or were not created for it. Raises VolumeError if one is another guest's, and StateError.
    """
    record, found = records.load(info.uuid), []
    for volume in start_gate.probe_paths(hypervisor.volume_paths(info)):
        known = record.volume(volume.path)
        assigned = known is not None and known.identity == volume.identity
        if not volume.identity or (known and assigned and known.content in WITH_LINEAGE) or consent.is_valid(known):
            continue
        _require_no_other_guest(records, info, volume)
        is_ours = assigned or hypervisor.creates_volumes
        if not (is_ours and start_gate.probe(volume.disk, Path(volume.path), known).blank):
            found.append(volume)
    return found


def _require_no_other_guest(records: OwnershipStore, info: DomainInfo, volume: VolumeProbe) -> None:
    for other in start_gate.owners_of(records, volume.identity):
        if other.uuid != info.uuid:
            raise VolumeError(
                f"{volume.path} belongs to the guest {other.display_name}, so it is left untouched. If that guest no "
                f"longer needs it, run `checkpointd disk unassign {other.uuid} {shlex.quote(volume.path)}` on that "
                "host."
            )


def describe_occupied(
    hypervisor: Hypervisor, records: OwnershipStore, info: DomainInfo, added: Mapping[str, str | None], host: str
) -> str:
    """Return a message about other data that this host has at the paths of the `added` disks, with the commands that
    discard it; "" if there is none. `host` is this host's name. Raises VolumeError and StateError.
    """
    record = records.load(info.uuid)
    paths = {disk: path for disk, path in hypervisor.volume_paths(info).items() if disk in added}
    # The containment rule decides on the copies of a disk that the owner continues.
    copies = {
        each.identity
        for each in record.volumes
        if each.content in WITH_LINEAGE and each.disk_id == added.get(each.disk)
    }
    present = (each for each in start_gate.probe_paths(paths) if each.identity and each.identity not in copies)
    if not (found := [each for each in present if not consent.is_valid(record.volume(each.path))]):
        return ""
    for volume in found:
        _require_no_other_guest(records, info, volume)
    remedy = _remedy(records, info, found, host, is_replicating=record.has_replica and record.is_standby)
    return (
        f"The data on {', '.join(each.path for each in found)} may be newer than the owner's. To keep it, move the "
        f"guest to {host} first, or use another path. {remedy}"
    )


def _remedy(
    records: OwnershipStore,
    info: DomainInfo,
    occupied: Sequence[VolumeProbe],
    host: str,
    *,
    is_replicating: bool = False,
) -> str:
    """Return a sentence with the commands by which an operator discards the data on the `occupied` volumes, so that a
    sync can use their paths. `is_replicating`: a session uses this host's copy, so the guest must be stopped first.
    Raises VolumeError if a volume is in use, and StateError.

    The command is normally `discard`. That covers this host's entire copy of the guest, so if the copy has other
    volumes too, commands that remove only the occupied ones are preferred.
    """
    record, paths = records.load(info.uuid), [each.path for each in occupied]
    identities = {each.identity for each in occupied}
    known = [each for each in record.volumes if each.path in paths or each.identity in identities]
    has_more = record.has_replica or len(known) < len(record.volumes)
    # The UUID, because this host may have no record with the guest's name.
    guest = info.uuid + (f" --namespace {shlex.quote(records.namespace)}" if records.namespace else "")
    removals = [removal_command(Path(path)) for path in paths]
    # Without one of its attached disks, the rest of a copy would be of unknown origin.
    if has_more and all(removals) and not any(each.content in TRACKED for each in known):
        for path in paths:
            start_gate.require_unused(Path(path))  # `rm` does not check that
        unassign = [f"checkpointd disk unassign {guest} {shlex.join(each.path for each in known)}"] if known else []
        return f"To destroy that data, run `{' && '.join([*unassign, *removals])}` on {host}."
    loss = f"that data and the rest of {host}'s copy of {info.name}" if has_more else "that data"
    commands = f"checkpointd disk assign {guest} {shlex.join(paths)} && checkpointd discard {guest}"
    if is_replicating:
        return (
            f"To stop the guest, and let the next sync destroy {loss}, run `checkpointd stop {shlex.quote(info.name)} "
            f"&& {commands}` on {host}. Start the guest after the change."
        )
    return f"To let the next sync destroy {loss}, run `{commands}` on {host}."


def removal_command(path: Path) -> str:
    """Return the shell command with which an operator removes a volume; "": the agent could not create it again."""
    try:
        lvm = allocation.logical_volume(path)
    except VolumeError:
        return ""
    if lvm:
        return shlex.join(["lvremove", "/".join(lvm)])
    return shlex.join(["rm", str(path)]) if path.is_file() and not path.is_symlink() else ""


def _restore(records: OwnershipStore, before: Ownership, new: Sequence[VolumeRecord]) -> None:
    """Remove the `new` volumes from the ownership record, and restore what they have replaced from `before`."""
    changed = {volume.path for volume in new}

    def restored(record: Ownership) -> Ownership:
        others = tuple(each for each in record.volumes if each not in new)
        kept = replace(record, volumes=others, removed_disks=before.removed_disks)
        if not record.is_past(before.arbiter, before.term):
            kept = replace(kept, owner=before.owner, standby=before.standby, copy=before.copy)
        return kept.with_volumes(each for each in before.volumes if each.path in changed)

    left = records.update(before.uuid, restored)
    if not (left.term or left.volumes):
        records.remove(before.uuid)


def require_data(records: OwnershipStore, info: DomainInfo, disk: str, path: Path) -> None:
    """Raise VolumeError if a guest must not boot with the volume at `path` as `disk`, because the volume is missing or
    is not known to have that disk's data. That follows a forced failover before the disk's first sync, or after the
    loss of the ownership record. Also raises StateError.
    """
    if not path.exists():  # the embedded backend would create an empty one
        raise VolumeError(
            f"The volume {path} ({disk}) does not exist, so {info.name} is not booted. Restore or activate it."
        )
    record = records.load(info.uuid)
    is_known = record.newest_volume(disk) or disk in record.accepted_volumes or disk in record.removed_disks
    if record.copy is Copy.CURRENT and not is_known:
        raise VolumeError(
            f"This host has no record that {disk} was copied to {path}, so {info.name} is not booted. Check that "
            f"volume, restore it if its data is missing, and run `checkpointd disk accept {shlex.quote(info.name)} "
            f"--volume {shlex.quote(f'{disk}={path}')}` on this host."
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeTest:
    """The result of testing a guest's volumes on this host."""

    works: bool  # no volume fails now
    has_io_error: bool  # a volume has returned an error to the guest


def run_test(records: OwnershipStore, run_dir: Path, uuid: str, *, must_boot: bool = False) -> VolumeTest:
    """Test a guest's volumes. With `must_boot`, a volume that the start gate would refuse fails too. Blocks while the
    storage hangs. A test that cannot run is no failure.
    """
    from checkpointd.devices.block.capture.nbd_server import NbdServer  # late, because an idle agent needs neither
    from checkpointd.devices.block.tracking.storage_probe import StorageProbe

    works, has_io_error = True, False
    with suppress(OSError, StateError):
        record = records.load(uuid)
        used = {each.disk: Path(each.path) for each in record.volumes if each.content is VolumeContent.GUEST}
        has_io_error = NbdServer(run_dir, uuid).has_io_error()
        works = not any(StorageProbe(str(each), each).test() for each in used.values())
        if works and must_boot and not record.is_accepted:
            found = (start_gate.inspected(records, record, each) for each in start_gate.probe_paths(used))
            works = all(start_rules.integrity_of(record, each) is Integrity.INTACT for each in found)
    return VolumeTest(works=works, has_io_error=has_io_error)
