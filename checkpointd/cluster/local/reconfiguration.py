"""The checks of `checkpointd configure` on one host, and the boot that replaces a removed disk."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from checkpointd.cluster.machine import lifecycle
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.ha import consent, start_gate, start_rules
from checkpointd.ha.ownership import AcceptedVolume, Ownership
from checkpointd.ha.requests import AddedDisks
from checkpointd.ha.schema import GuestSpec
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, Hypervisor
from checkpointd.util.check_result import mib
from checkpointd.util.definition import Definition, Edit
from checkpointd.util.errors import HypervisorError, UsageError, VolumeError
from checkpointd.util.proc import identify


def redefine(hypervisor: Hypervisor, records: OwnershipStore, spec: GuestSpec, edit: Edit) -> Definition:
    """As the guest's owner, return its new definition. Raises a CheckpointdError if this host could not boot it."""
    definition = hypervisor.redefine(lifecycle.to_boot(spec), edit)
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


def check_added_disks(hypervisor: Hypervisor, records: OwnershipStore, old: DomainInfo, new: DomainInfo) -> AddedDisks:
    """As the guest's owner, compare the volumes that `new` adds with their lineage. Raises CheckpointdError."""
    record, result = records.load(old.uuid), AddedDisks({}, {})
    added = {disk: path for disk, path in hypervisor.volume_paths(new).items() if disk not in old.disks}
    for volume in start_gate.probe_paths(added):
        if displaced := start_rules.displaced_disks(record, start_gate.inspected(records, record, volume)):
            result.replaced[volume.disk] = consent.to_boot(volume, displaced[0])
        elif newest := record.newest_volume(volume.disk):
            result.continued[volume.disk] = newest.disk_id
    return result


@contextmanager
def replacing(records: OwnershipStore, uuid: str, volumes: Mapping[str, AcceptedVolume]) -> Iterator[None]:
    """Accept these volumes (Change.replaces) for the boot in the `with` block, unless the command has ended. If the
    block raises, the removed disks have their lineage and their change logs again. Raises StateError.
    """
    if volumes:  # the agent may have been killed in an earlier attempt
        records.update(uuid, Ownership.without_accepted_by_agent)
    if not (volumes and consent.ConsentLease(records, uuid).is_held()):
        yield
        return
    before = records.load(uuid)
    identities = {each.identity for each in volumes.values()}
    disks = {*volumes, *(each.disk for each in before.volumes if each.identity in identities)}
    accepted = {disk: replace(each, agent=identify()) for disk, each in volumes.items()}
    logs = [ChangeLog(records.host_dir, uuid, disk) for disk in volumes]
    saved = [(log, log.take()) for log in logs]
    try:
        records.update(uuid, lambda record: record.with_accepted(accepted))
        yield
    except BaseException:
        for log, content in saved:  # first: with the log of this boot, a modified volume would count as the newest
            log.restore(content)
        records.update(uuid, lambda record: record.without_accepted_by_agent().with_lineage_of(disks, before))
        raise
