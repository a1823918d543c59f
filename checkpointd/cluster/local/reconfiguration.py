"""The checks of `checkpointd configure` on one host."""

from __future__ import annotations

from pathlib import Path

from checkpointd.cluster.machine import lifecycle
from checkpointd.ha import start_gate, start_rules
from checkpointd.ha.requests import AddedDisks
from checkpointd.ha.schema import GuestSpec
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, Hypervisor
from checkpointd.util.check_result import mib
from checkpointd.util.definition import Definition, Edit
from checkpointd.util.errors import HypervisorError, UsageError, VolumeError


def redefine(hypervisor: Hypervisor, records: OwnershipStore, spec: GuestSpec, edit: Edit) -> Definition:
    """Return the guest's definition with `edit` applied. Raises a CheckpointdError if this owner could not boot it."""
    definition = hypervisor.redefine(lifecycle.to_boot(spec), edit, memory=not spec.mirrors_only)
    if not definition.differences:
        return definition
    old, new = spec.info, definition.info
    before = hypervisor.volume_paths(old)
    used = {each.identity: each.disk for each in start_gate.probe_paths(before)}
    for volume in start_gate.probe_paths(hypervisor.volume_paths(new)):
        path = Path(volume.path)
        # The records and the journal describe each volume as one disk. An exchange would present other data as current.
        if before.get(volume.disk, path) != path or (
            volume.identity and used.setdefault(volume.identity, volume.disk) != volume.disk
        ):
            raise UsageError(
                f"{path} cannot become {volume.disk}, because a disk keeps its volume, and a volume its disk. Remove "
                "the disk, boot the guest, and add the disk in a second change."
            )
        if volume.disk not in before and volume.identity:
            start_gate.require_unused(path)
            for other in start_gate.owners_of(records, volume.identity):
                if other.uuid != old.uuid:
                    raise VolumeError(f"{path} belongs to the guest {other.display_name}. Use another volume.")
    running = next((each.ram_pages for each in hypervisor.domains() if each.uuid == old.uuid), 0)
    needed, free = (new.ram_pages - running) * PAGE_SIZE, hypervisor.capacity().guest_memory_free
    if needed > free:
        raise HypervisorError(f"The guest needs another {mib(needed)}, and {mib(free)} are free. Give it less memory.")
    return definition


def check_added_disks(
    hypervisor: Hypervisor, records: OwnershipStore, old: DomainInfo, new: DomainInfo, host: str
) -> AddedDisks:
    """Check, on a guest's owner, that no disk that `new` adds to `old` is a removed disk returning with stale data.
    Return the refusals, and the IDs of the disks that return intact. `host` is this host's name. Raises
    CheckpointdError.
    """
    record, result = records.load(old.uuid), AddedDisks({}, [])
    added = {disk: path for disk, path in hypervisor.volume_paths(new).items() if disk not in old.disks}
    for volume in start_gate.probe_paths(added):
        if refusal := start_rules.removed_disk_refusal(record, start_gate.inspected(records, record, volume), host):
            result.refusals.append(str(refusal))
        elif newest := record.newest_volume(volume.disk):
            result.continued[volume.disk] = newest.disk_id
    return result
