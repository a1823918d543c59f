"""Reads a guest's xl configuration file, and derives a new definition from it. Only xl parses that format."""

from __future__ import annotations

import json
import tempfile
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Final

from checkpointd.daemon.units import format_size
from checkpointd.hypervisor.base import AllowLists
from checkpointd.hypervisor.xen.devices import disk_config
from checkpointd.hypervisor.xen.toolstack import config_diff, eligibility, permissions, recreate, requirements, xl
from checkpointd.hypervisor.xen.toolstack.conversion import string_in, values_in
from checkpointd.util.definition import Definition
from checkpointd.util.domain_info import DISKS_MAX, MAX_PAGES, DomainInfo
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError, UsageError, VolumeError

DIRECTORY: Final = Path("/etc/xen")  # where operators keep NAME.cfg
_CACHED_FILES: Final = 1024  # more than a cluster has guests
_LOW_PFNS: Final = 1 << 20  # 4 GiB: every guest has special pages just below
_HOLE_PFNS: Final = 1 << 18  # 1 GiB: an allowance for the MMIO hole, above which the RAM continues


def redefine(old: DomainInfo, text: str, allowed: AllowLists, *, memory: bool = True) -> Definition:
    """Return the definition that the xl configuration `text` gives the guest `old`, with its differences from the
    present one. Disks get the sizes of this host's volumes. `memory`: as for Hypervisor.attach(). Raises UsageError,
    UnsupportedGuestError, VolumeError and HypervisorError.
    """
    stored = str(old.config["xl"])
    new = xl.XlConfig.of(config_diff.with_macs_of(stored, parse(text, old.uuid)))
    _require_supported(old, new, memory=memory)
    permissions.require_allowed(new.text, allowed)
    volumes = {}
    for disk, path in disk_config.paths_of(new.text).items():
        try:
            volumes[disk] = disk_config.measure(path)
        except OSError as error:
            raise VolumeError(f"Cannot use {path} for {disk}: {error.strerror}. Create or activate it.") from error
    settings = {**old.config, "xl": new.text, MAX_PAGES: new.max_pages, "vcpus": new.vcpus}
    info = replace(
        old,
        nr_pfns=max(_LOW_PFNS, new.max_pages + _HOLE_PFNS),
        ram_pages=new.max_pages,
        config={**settings, disk_config.VOLUMES: disk_config.render(volumes)},
        disks={disk: volume.size for disk, volume in volumes.items()},
    )
    # The CPU is known only once the domain exists, because libxl applies the `cpuid` setting.
    info = info.requiring(None, requirements.device_model_version(new.text) if new.kind == "hvm" else None)
    resized = (
        f"disk {disk}: {format_size(old.disks[disk])} -> {format_size(size)}"
        for disk, size in info.disks.items()
        if old.disks.get(disk, size) != size
    )
    return Definition(info, (*config_diff.differences(stored, new.text), *resized))


def _require_supported(old: DomainInfo, new: xl.XlConfig, *, memory: bool) -> None:
    fields = json.loads(new.text)
    name, uuid = fields["c_info"]["name"], fields["c_info"]["uuid"]
    if (name, uuid) != (old.name, old.uuid):
        raise UsageError(f"The file defines {name} ({uuid}), not {old.name} ({old.uuid}). Correct its name and uuid.")
    if recreate.lost_kib(new.text):
        raise UnsupportedGuestError("checkpointd boots no guest with populate-on-demand memory. Remove `maxmem`.")
    eligibility.require_supported(new, memory=memory or not disk_config.paths_of(new.text))
    disks = fields.get("disks", ())
    if len({disk["vdev"] for disk in disks}) < len(disks) or len(disk_config.paths_of(new.text)) > DISKS_MAX:
        raise UnsupportedGuestError(f"Too many disks. Use each vdev once, and replicate at most {DISKS_MAX} disks.")
    for disk in disks:
        replicated = disk_config.is_replicated(disk.get("script"))
        is_raw = disk.get("format") == "raw" and disk.get("backend", "phy") == "phy"
        if replicated != bool(disk.get("readwrite")) or (replicated and not is_raw):
            raise UnsupportedGuestError(
                f"The disk {disk['vdev']} cannot be replicated. Use format=raw and script={disk_config.SCRIPT} for a "
                "writable disk, and no script for a read-only one."
            )
    if any(each.get("backend_domname") for each in (*disks, *fields.get("nics", ()))):
        raise UnsupportedGuestError("A device in a driver domain cannot be protected. Remove its `backend`.")


@lru_cache(_CACHED_FILES)
def parse(text: str, uuid: str) -> str:
    """Have xl convert the configuration `text` to libxl's JSON. `uuid` is added if the text sets none. Creates no
    domain. Raises HypervisorError.
    """
    if not string_in(values_in(text), "uuid"):
        text += f'\nuuid = "{uuid}"\n'
    with tempfile.NamedTemporaryFile(suffix=".cfg") as file:  # xl reads only regular files
        file.write(text.encode(errors="surrogateescape"))
        file.flush()
        output = xl.run("xl", "-N", "create", "-q", file.name, timeout=xl.TIMEOUT)
    try:
        config = json.loads(output[output.index("{") :])  # xl prints some warnings to stdout
        config["b_info"].setdefault("max_memkb", 32 << 10)  # libxl's default, for a file without `memory`
        return json.dumps(config)
    except ValueError as error:
        raise HypervisorError(
            'xl has not printed the configuration as JSON. Remove output_format="sxp" from /etc/xen/xl.conf.'
        ) from error
