"""Provides and removes the volumes for a guest's replica on this host, and tests those of a guest without an engine.

A new volume is created under a temporary name that contains the guest's UUID, entered in the ownership record, and
renamed last. So after a crash, a volume at the guest's path is either in the record, or was not created here.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from checkpointd.daemon import paths
from checkpointd.devices.block import allocation
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import REPLICAS, Copy, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError, StateError, VolumeError


@contextmanager
def provided(hypervisor: Hypervisor, records: OwnershipStore, info: DomainInfo, *, overwrite: bool) -> Iterator[None]:
    """Make sure that each disk of a guest has a volume to which the secondary may write. If this or the `with` block
    raises, the volumes and the record are as before. Raises VolumeError, OwnershipError and StateError.

    `overwrite`: also take volumes with unknown data or of a removed disk. Another guest's volume is never taken, and
    the secondary still checks the generations of this guest's own.
    """
    before = records.load(info.uuid)
    new: list[VolumeRecord] = []
    missing = {}
    for disk, path in hypervisor.volume_paths(info).items():
        if not path.exists():
            missing[disk] = path
        elif taken := _take(records, before, info, disk, path, overwrite=overwrite, named=hypervisor.creates_volumes):
            new.append(taken)
    if (new or missing) and before.arbiter is ArbiterKind.CLUSTER and before.is_owner:
        raise OwnershipError(
            f"This host owns {info.name} by its own record, so no volume was changed. Its agent adopts a later record "
            "by itself. See `checkpointd status`."
        )
    with ExitStack() as undo:
        renames = {}
        for disk, path in missing.items():
            if hypervisor.creates_volumes:
                paths.private(path.parent)
            temporary = allocation.sibling(path, f"checkpointd-{info.uuid}-{disk}")
            allocation.remove(temporary)  # left by an agent that was killed
            allocation.create(temporary, info.disks[disk])
            undo.callback(allocation.remove, temporary)
            renames[temporary] = path
            identity = start_gate.probe_paths({disk: temporary})[0].identity
            new.append(VolumeRecord(str(path), identity, VolumeContent.DISCARDED, disk))
        if new:
            undo.callback(_restore, records, before, new)
            records.update(info.uuid, lambda old: replace(old.with_volumes(new).outdated(), name=info.name))
        for temporary, path in renames.items():
            allocation.rename(temporary, path)
            undo.callback(allocation.remove, path)
        yield
        undo.pop_all()


def _take(
    records: OwnershipStore, record: Ownership, info: DomainInfo, disk: str, path: Path, *, overwrite: bool, named: bool
) -> VolumeRecord | None:
    """Return the new entry of an existing volume; None: it needs none. `named`: its name makes it this guest's."""
    identity, known = start_gate.probe_paths({disk: path})[0].identity, record.volume(str(path))
    assigned = known is not None and known.identity == identity
    unused = (VolumeContent.UNKNOWN, VolumeContent.DETACHED) if overwrite else (VolumeContent.UNKNOWN,)
    if known is not None and assigned and known.content not in unused:
        return None
    for other in start_gate.owners_of(records, identity):
        if other.uuid != info.uuid:
            raise VolumeError(
                f"{path} belongs to the guest {other.display_name}, so it is left untouched. If that guest no longer "
                f"needs it, run `checkpointd disk unassign {other.uuid} {shlex.quote(str(path))}` on that host."
            )
    if (assigned or named) and start_gate.probe(disk, path).blank:
        return None
    if not overwrite:
        what = (
            "contains data of unknown origin" if assigned or named else f"exists, and was not created for {info.name}"
        )
        raise VolumeError(
            f"{path} {what}, so it is left untouched. To destroy its data, run `checkpointd protect "
            f"{shlex.quote(info.name)} --standby HOST --overwrite`."
        )
    start_gate.require_unused(path)
    return VolumeRecord(str(path), identity, VolumeContent.DISCARDED, disk)


def _restore(records: OwnershipStore, before: Ownership, new: Sequence[VolumeRecord]) -> None:
    """Undo the assignment of the `new` volumes."""
    changed = {volume.path for volume in new}

    def restored(record: Ownership) -> Ownership:
        kept = replace(record, volumes=tuple(each for each in record.volumes if each not in new))
        if not record.is_past(before.arbiter, before.term):
            kept = replace(kept, owner=before.owner, standby=before.standby, copy=before.copy)
        return kept.with_volumes(each for each in before.volumes if each.path in changed)

    left = records.update(before.uuid, restored)
    if not (left.term or left.volumes):
        records.remove(before.uuid)


def require_data(records: OwnershipStore, info: DomainInfo, disk: str, path: Path) -> None:
    """Raise VolumeError if a disk that the guest has used is missing here, as after a forced failover that has preceded
    its first sync. The start gate would take it for a new disk. Raises StateError.
    """
    if not path.exists():  # the embedded backend would create an empty one
        raise VolumeError(
            f"The volume {path} ({disk}) does not exist, so {info.name} is not booted. Restore or activate it."
        )
    if (known := records.load(info.uuid).volume(str(path))) and known.content is VolumeContent.DISCARDED:
        raise VolumeError(
            f"{disk} was never copied to {path}, so {info.name} is not booted. Restore that volume if you need its "
            f"data, and run `checkpointd disk accept {shlex.quote(info.name)}` on this host."
        )


def purge(records: OwnershipStore, uuid: str) -> list[str]:
    """Remove the volumes that hold a guest's replica or were provided for it, and return their paths. A volume that the
    guest itself has last written is kept. Raises OwnershipError, VolumeError and StateError.
    """
    removed: list[str] = []

    def purged(record: Ownership) -> Ownership:
        replicas = [each for each in record.volumes if each.content in (*REPLICAS, VolumeContent.DISCARDED)]
        if not replicas:
            return record
        if record.copy is not Copy.STALE or (record.arbiter is ArbiterKind.CLUSTER and record.is_owner):
            raise OwnershipError(
                f"This host may have the only copy of {record.display_name}, so its volumes were kept. See "
                "`checkpointd disk list`."
            )
        # A replacement at the same path is not the replica.
        present = start_gate.probe_paths({each.path: Path(each.path) for each in replicas})
        same = [Path(each.path) for each, now in zip(replicas, present, strict=True) if each.identity == now.identity]
        for path in same:
            start_gate.require_unused(path)
        for path in same:
            allocation.remove(path)
            removed.append(str(path))
        kept = tuple(each for each in record.volumes if each not in replicas)
        if not kept:
            for file in journal_of(records.host_dir, uuid).parent.glob(f"{uuid}.*"):
                file.unlink()
        return replace(record, volumes=kept, generations=record.generations if kept else ())

    if records.path(uuid).exists():
        records.check_versions(uuid)
        records.update(uuid, purged)  # under the record's lock, so that no session or boot begins meanwhile
    return removed


def have_failed(records: OwnershipStore, run_dir: Path, uuid: str) -> bool:
    """Return whether a volume of a guest that runs here fails now, or has returned an error to the guest. Blocks while
    the storage does. A test that cannot run is no failure.
    """
    from checkpointd.devices.block.capture.nbd_server import NbdServer  # late, because an idle agent needs neither
    from checkpointd.devices.block.tracking.storage_probe import StorageProbe

    with suppress(OSError, StateError):
        used = (each.path for each in records.load(uuid).volumes if each.content is VolumeContent.GUEST)
        return NbdServer(run_dir, uuid).has_io_error() or any(StorageProbe(each, Path(each)).test() for each in used)
    return False
