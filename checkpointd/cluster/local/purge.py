"""The steps with which `unprotect --purge` removes a replica's volumes, if the owner's copy contains all their data.

extents()     a host with a replica lists its samples
read_copy()   the owner verifies its own volumes, and reads the same extents
purge()       the first host compares, and removes all volumes of its replica or none
"""

from __future__ import annotations

import errno
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from checkpointd.devices.block import allocation, dm
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.proof import LossProof
from checkpointd.devices.block.tracking import dm_era
from checkpointd.devices.block.tracking.write_evidence import Extents, Integrity
from checkpointd.ha import containment, start_gate
from checkpointd.ha.containment import Comparison, SourceCopy, VolumeProbe
from checkpointd.ha.ownership import REPLICAS, Copy, Ownership, VolumeContent
from checkpointd.ha.requests import PurgeResult
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError

# An embedded guest needs none. ENODEV: the control node exists, and the kernel has no driver.
_NO_DEVICE_MAPPER = (errno.ENOENT, errno.ENODEV, errno.EACCES, errno.EPERM)


def extents(hypervisor: Hypervisor, records: OwnershipStore, uuid: str) -> Extents:
    """Return the extents of each disk that the owner must read, so that purge() can compare this host's replica with
    them. Raises VolumeError and StateError.
    """
    return containment.extents_of(_probe_replica(hypervisor, records, records.load(uuid)))


def read_copy(hypervisor: Hypervisor, records: OwnershipStore, uuid: str, wanted: Extents) -> SourceCopy:
    """As the owner, return the lineage of this host's copy of a guest, and the content of the `wanted` extents. Only
    the disks from which the guest could boot are included. Raises CheckpointdError.
    """
    record = records.load(uuid)
    eras: Mapping[str, Callable[[], Sequence[int]]] = {}
    if any(each.uuid == uuid for each in hypervisor.domains()):
        info = hypervisor.find(uuid=uuid)
        eras = _open_era_maps(info)
        with hypervisor.open_volumes(info) as opened:
            # A volume that was deleted or replaced is lost when the guest stops.
            found = start_gate.probe_open(record, {disk: each for disk, each in opened.items() if each.is_at_path()})
    else:
        found = start_gate.probe_stopped(records, record)
    own = {(each.disk, each.identity) for each in record.volumes if each.content is VolumeContent.GUEST}
    intact = {
        each.disk: Path(each.path)
        for each in found
        if record.copy is Copy.CURRENT
        and (each.disk, each.identity) in own
        and each.evidence.integrity is Integrity.INTACT
    }
    content = start_gate.read_content(records, uuid, intact, eras, {disk: wanted.get(disk, ()) for disk in intact})
    return SourceCopy(record.lineage, content)


def _open_era_maps(info: DomainInfo) -> dict[str, Callable[[], Sequence[int]]]:
    """Return a function that reads the era map of each disk that dm-era tracks. For a disk without one, every region
    counts as written.
    """
    found = {}
    for disk, size in info.disks.items():
        try:
            if tracker := dm_era.tracker(dm.device_name(info.uuid, disk), size, lambda: None):
                found[disk] = tracker.read
        except OSError as error:
            if error.errno not in _NO_DEVICE_MAPPER:
                raise
    return found


def purge(hypervisor: Hypervisor, records: OwnershipStore, uuid: str, source: SourceCopy) -> PurgeResult:
    """Remove the volumes here that hold a guest's replica or are discarded. Other volumes are kept, such as one that
    the guest itself has last written. Raises OwnershipError unless the owner's copy `source` contains all their data,
    VolumeError and StateError.
    """
    removed: list[str] = []

    def purged(record: Ownership) -> Ownership:
        volumes = _probe_replica(hypervisor, records, record)
        if not volumes:
            return record
        if record.copy is not Copy.STALE or (record.arbiter is ArbiterKind.CLUSTER and record.is_owner):
            raise _kept(record, "The guest may have run here last")
        proof = containment.prove_for_removal(record, volumes, source)
        if isinstance(proof, Comparison):
            assert proof.reason is not None, "otherwise there is a proof"
            raise _kept(record, f"Its copy ({proof.path}) {proof.reason.text}")
        removed.extend(each.path for each in volumes)
        for each in volumes:
            record = record.without_volume(each.identity)
        # A volume that is kept, or only inactive, may need writes that are in the journal.
        logs = [] if record.volumes else list(journal_of(records.host_dir, uuid).parent.glob(f"{uuid}.*"))
        _remove([Path(each) for each in removed], logs, proof)
        return record if record.volumes else replace(record, generations=())

    if records.path(uuid).exists():
        records.check_versions(uuid)
        records.update(uuid, purged)  # under the record's lock, so that no session or boot begins meanwhile
    return PurgeResult(removed, kept=[each.path for each in records.load(uuid).volumes])


def _probe_replica(hypervisor: Hypervisor, records: OwnershipStore, record: Ownership) -> list[VolumeProbe]:
    """Return this host's volumes that hold a guest's replica or are discarded. A volume that has since replaced one of
    them at the same path is omitted.
    """
    listed = [each for each in record.volumes if each.content in (*REPLICAS, VolumeContent.DISCARDED)]
    paths = {each.disk or each.path: Path(each.path) for each in listed}
    found = OverwriteCheck(records, hypervisor, record.uuid).probe(record, paths, None)
    recorded = {(each.path, each.identity) for each in listed}
    return [each for each in found if (each.path, each.identity) in recorded]


def _remove(volumes: Sequence[Path], logs: Sequence[Path], proof: LossProof) -> None:
    for path in volumes:
        proof.require(path)
        start_gate.require_unused(path)
    for path in volumes:
        allocation.remove(path, proof)
    for path in logs:
        path.unlink()


def _kept(record: Ownership, reason: str) -> OwnershipError:
    return OwnershipError(
        f"This host may have the only copy of some data of {record.display_name}, so its volumes were kept. {reason}. "
        f"To destroy it, first run `checkpointd discard {shlex.quote(record.display_name)}` on that host."
    )
