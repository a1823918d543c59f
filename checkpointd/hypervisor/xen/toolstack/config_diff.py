"""Compares a guest's stored configuration (`xl list -l`) with a parsed file (`xl -N create`). Pure.

Both are libxl's JSON. libxl stores the configuration that xl passes to it, and adds a few values, in
libxl__update_domain_configuration() and libxl_retrieve_domain_configuration(). If dom0 is autoballooned, xl first fills
in all defaults, by libxl_domain_need_memory(). The guest keeps those through reboots, migrations and `xl save`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from checkpointd.daemon.units import format_size

# What libxl or xl adds, with a value that depends on the host or the guest. It is compared only if the file has it.
_ADDED: Final = frozenset(
    {"video_memkb", "shadow_memkb", "iommu_memkb", "sched_params", "xenstore_quota", "msr_relaxed", "pirq", "nictype"}
    | {"devid", "vkbs", "colo_restore_enable"}
    | {"ssidref", "poolid", "max_grant_version", "device_model_version", "pvshim_path"}
)
# The constant defaults of libxl__domain_config_setdefault() in Xen 4.17 to 4.20. An absent setting equals its default.
_DEFAULTS: Final = {
    **dict.fromkeys(("hap", "oos", "numa_placement", "acpi", "acpi_s3", "acpi_s4", "apic", "pae", "nx"), "True"),
    **dict.fromkeys(("hpet", "vpt_align", "vkb_device", "xen_platform_pci"), "True"),
    **dict.fromkeys(("vnc enable", "vnc findunused", "spice agent_mouse"), "True"),
    **dict.fromkeys(("driver_domain", "xend_suspend_evtchn_compat", "localtime", "disable_migrate", "vpmu"), "False"),
    **dict.fromkeys(("device_model_stubdomain", "dm_restrict", "bootloader_restrict", "e820_host", "pvshim"), "False"),
    **dict.fromkeys(("nested_hvm", "altp2m", "acpi_laptop_slate", "viridian", "usb", "nographic"), "False"),
    **dict.fromkeys(("gfx_passthru", "sdl enable", "sdl opengl", "spice enable", "spice vdagent"), "False"),
    **dict.fromkeys(("spice disable_ticketing", "spice clipboard_sharing"), "False"),
    "passthrough": "disabled",
    "max_vcpus": 1,
    "blkdev_start": "xvda",
    "event_channels": 1023,
    "timer_mode": "no_delay_for_missed_ticks",
    "pvshim_cmdline": "pv-shim console=xen,pv",
    "bios": "seabios",
    "boot": "cda",
    "vga kind": "cirrus",
    "vnc listen": "127.0.0.1",
    "rdm policy": "relaxed",
    "rdm_mem_boundary_memkb": 2 << 20,
}
# The identity, what is compared separately, and a value that xl draws at random for each parse.
_IGNORED: Final = frozenset({"domid", "name", "max_memkb", "target_memkb", "avail_vcpus", "ms_vm_genid"})
_SECTIONS: Final = ("c_info", "b_info", "type.hvm", "type.pvh", "type.pv", "arch_x86")  # xl.cfg(5) has no such prefixes
_NOT_SHOWN: Final = ("passwd", "cpuid")  # a secret, and pages of bit masks


def with_macs_of(stored: str, parsed: str) -> str:
    """Return the configuration `parsed`, in which each vif without a MAC address gets the one that it has in `stored`.
    libxl would otherwise generate a new address.

    A vif is identified by its bridge, or else by its position.
    """
    config = json.loads(parsed)
    nics = config.get("nics", ())
    given = {nic.get("mac") for nic in nics}
    unused = [nic for nic in json.loads(stored).get("nics", ()) if "mac" in nic and nic["mac"] not in given]
    for key in ("bridge", "devid"):
        for nic in nics:
            if "mac" not in nic and (same := next((each for each in unused if each.get(key) == nic.get(key)), None)):
                nic["mac"] = same["mac"]
                unused.remove(same)
    return json.dumps(config, separators=(",", ":"))


def differences(stored: str, parsed: str) -> tuple[str, ...]:
    """Describe each setting in which `parsed` differs from the guest's `stored` configuration. Passwords are hidden."""
    return tuple(_compare("", _normalized(stored), _normalized(with_macs_of(stored, parsed))))


def _normalized(text: str) -> dict[str, Any]:
    config = json.loads(text)
    build = config["b_info"]
    disks = {f"disk {disk['vdev']}": disk for disk in config.pop("disks", ())}
    nics = {f"vif {number}": nic for number, nic in enumerate(config.pop("nics", ()))}
    # As at a boot (recreate.new_domain_config()).
    mib = min(build["max_memkb"], build.get("target_memkb") or build["max_memkb"]) >> 10
    vcpus = len(build.get("avail_vcpus") or [0])  # `xl vcpu-set` changes them; libxl's default is one
    return {"memory": format_size(mib << 20), "vcpus": vcpus, **config, **disks, **nics}


def _compare(prefix: str, old: dict[str, Any], new: dict[str, Any], *, only_new: bool = False) -> Iterator[str]:
    for key in {**old, **new}:
        before, after, is_added = old.get(key), new.get(key), only_new or key in _ADDED
        default = _DEFAULTS.get(prefix + key)
        if key in _IGNORED or (before or default) == (after or default) or (is_added and after is None):
            continue
        if key in ("vfbs", "vkbs"):
            before, after = ({str(n): each for n, each in enumerate(devices or ())} for devices in (before, after))
        if key in _NOT_SHOWN:
            yield f"{prefix}{key}: changed"
        elif key.startswith(("disk ", "vif ")) and not (before and after):
            device = before or after or {}
            target = device.get("pdev_path", device.get("bridge")) or "default"
            yield f"{key}: {'added' if after else 'removed'} ({target})"
        elif isinstance(before or after, dict) and isinstance(after or before, dict):
            inner = prefix if key in _SECTIONS else f"{prefix}{key} "
            yield from _compare(inner, before or {}, after or {}, only_new=is_added)
        else:
            unset = "default" if "none" in (before, after) else "none"  # vga="none" is not the default
            yield f"{prefix}{key}: {before or unset} -> {after or unset}"
