"""Changes the definition of an embedded guest."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from checkpointd.daemon.units import format_size
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.embedded import volume
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.host import bind
from checkpointd.util.definition import Definition, Edit
from checkpointd.util.errors import UsageError

_GROWABLE = 1 << 20  # bytes; on a smaller disk, the size determines the hash table of `kv` (csrc/guest_kv.c)


def redefine(old: DomainInfo, edit: Edit, namespace: Path) -> Definition:
    """Return the guest's definition after `edit`, with a list of the differences. Changes nothing. `namespace`: the
    directory with its disk file. Raises UsageError for an invalid edit, and HypervisorError for an unusable address.
    """
    if edit.xl_config is not None:
        raise UsageError(f"{old.name} is an embedded guest, and has no xl file. Use --memory, --disk or --listen.")
    memory = old.nr_pfns * PAGE_SIZE if edit.memory is None else edit.memory
    disk = old.disks.get(volume.NAME, 0) if edit.disk is None else edit.disk
    BootConfig(str(namespace), str(old.config["program"]), memory, disk).check()
    present = volume.size_of(namespace, old.uuid)
    if 0 < present < min(disk, _GROWABLE):
        raise UsageError(f"A disk below {format_size(_GROWABLE)} cannot grow. Create a guest with a larger --disk.")
    if edit.disk and edit.disk < present:
        raise UsageError(f"A disk cannot shrink. Use --disk {format_size(present)} or more.")
    address = str(old.config["address"])
    if edit.listen not in (None, address):
        host, _, port = str(edit.listen).rpartition(":")
        is_own_port = address.endswith(f":{port}")  # the running guest may have bound it
        address = str(edit.listen)
        bind(f"{host}:0" if is_own_port else address).close()
    new = replace(
        old,
        nr_pfns=memory // PAGE_SIZE,
        ram_pages=memory // PAGE_SIZE,
        config={**old.config, "address": address},
        disks={volume.NAME: disk} if disk else {},
    )
    before, after = _settings(old), _settings(new)
    return Definition(new, tuple(f"{key}: {before[key]} -> {after[key]}" for key in after if before[key] != after[key]))


def _settings(info: DomainInfo) -> dict[str, object]:
    disk = format_size(info.disks[volume.NAME]) if info.disks else "none"
    return {"memory": format_size(info.nr_pfns * PAGE_SIZE), "disk": disk, "listen": info.config["address"]}
