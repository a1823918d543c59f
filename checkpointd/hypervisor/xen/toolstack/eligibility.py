"""Decides from its configuration whether a Xen guest can be protected (pure). Used by the engine and by `check`.

Not every device appears in xenstore (devices/attached.py): QEMU arguments, host USB devices, I/O ports and interrupts
exist only in the configuration. The lists here are allow-lists. An unlisted setting is refused unless it is disabled,
so that a later Xen release cannot add a way around the checkpoint unnoticed.

The keys are those of libxl's JSON (tools/libs/light/libxl_types.idl of Xen 4.17 to 4.20), as printed by `xl list -l`
and `xl -N create`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import Any, Final

from checkpointd.hypervisor.domain_facts import GUEST_TYPES_PAGE
from checkpointd.hypervisor.xen.devices.virtio_config import is_virtio
from checkpointd.util.errors import DOCS, UnsupportedGuestError
from checkpointd.util.problem import Problem, ProblemCode


def _names(*lines: str) -> frozenset[str]:
    return frozenset(" ".join(lines).split())


# How libxl prints a setting that is off or unset.
_OFF: Final[tuple[object, ...]] = (None, 0, "", [], {}, "False", "<default>", "none", "disabled")

# The settings of each section that are supported with any value, or that rules() checks separately.
_ALLOWED: Final = {
    "": _names("vfbs vkbs on_poweroff on_reboot on_watchdog on_crash on_soft_reset"),
    "c_info": _names(
        "type hap oos ssidref ssid_label name domid uuid xsdata platformdata poolid pool_name run_hotplug_scripts",
        "passthrough xend_suspend_evtchn_compat",  # the former only enables the IOMMU; the devices are in `pcidevs`
    ),
    "b_info": _names(
        "max_vcpus avail_vcpus cpumap nodemap vcpu_hard_affinity vcpu_soft_affinity numa_placement sched_params",
        "max_memkb target_memkb video_memkb shadow_memkb iommu_memkb claim_mode llc_colors",
        "tsc_mode rtc_timeoffset localtime timer_mode cpuid acpi apic disable_migrate exec_ssidref exec_ssid_label",
        "max_grant_frames max_maptrack_frames max_grant_version event_channels blkdev_start",
        "kernel cmdline ramdisk bootloader bootloader_args bootloader_restrict bootloader_user",
        "device_model device_model_ssidref device_model_ssid_label device_model_user dm_restrict",
        "stubdomain_memkb stubdomain_kernel stubdomain_cmdline stubdomain_ramdisk arch_arm",
        "type.pv vnuma_nodes nested_hvm altp2m device_model_version device_model_stubdomain",
    ),
    "arch_x86": _names("msr_relaxed"),
    "type.pvh": _names("pvshim pvshim_path pvshim_cmdline pvshim_extra"),
    "type.hvm": _names(
        "firmware bios system_firmware smbios_firmware smbios acpi_firmware boot hdtype ms_vm_genid",
        "pae apic acpi acpi_s3 acpi_s4 acpi_laptop_slate nx viridian viridian_enable viridian_disable mca_caps pirq",
        "timeoffset hpet vpt_align timer_mode mmio_hole_memkb rdm rdm_mem_boundary_memkb",
        "nographic vga vnc keymap sdl usb usbversion vkb_device soundhw xen_platform_pci vendor_device",
        "nested_hvm altp2m",
    ),
    "spice": _names(
        "enable port tls_port host disable_ticketing passwd agent_mouse vdagent clipboard_sharing image_compression",
        "streaming_video",
    ),
    "disks": _names(
        "backend_domid backend_domname pdev_path vdev backend format script removable readwrite is_cdrom",
        "direct_io_safe discard_enable trusted grant_usage",
    ),
    "nics": _names(
        "backend_domid backend_domname devid mtu vlan model mac ip bridge ifname script nictype gatewaydev trusted",
        "rate_bytes_per_interval rate_interval_usecs",
    ),
}

# The name in xl.cfg(5) of each setting that libxl names differently.
_XL_NAMES: Final = {
    "extra": "device_model_args",
    "extra_hvm": "device_model_args_hvm",
    "extra_pv": "device_model_args_pv",
    "usbdevice_list": "usbdevice",
    "serial_list": "serial",
    "usbredirection": "spiceusbredirection",
    "pcidevs": "pci",
    "dtdevs": "dtdev",
    "vtpms": "vtpm",
    "p9s": "p9",
    "pvcallsifs": "pvcalls",
    "vdispls": "vdispl",
    "vsnds": "vsnd",
    "virtios": "virtio",
    "channels": "channel",
    "usbctrls": "usbctrl",
    "usbdevs": "usbdev",
}

# Emulated input devices. Other USB devices reach a host device, a disk image or a network.
_USB_INPUT: Final = _names("tablet mouse keyboard wacom-tablet")
# A serial port may lead to a console or a log file, but not to a host device or a socket.
_SERIAL_CONSOLE: Final = re.compile(r"pty|none|null|stdio|vc(:\w+)?|file:(?!/dev/).+")
# QEMU devices whose only connection to the host is a drive, which is checked separately.
_QEMU_DEVICES: Final = _names(
    "lsi53c895a megasas mptsas1068 pvscsi ahci ich9-ahci scsi-hd scsi-cd ide-hd ide-cd usb-tablet usb-mouse usb-kbd"
)
# Further such devices, and settings, whose state is not known to be in a checkpoint. A mirrored guest may have them.
_UNSAVED_DEVICES: Final = _names("nvme virtio-blk-pci virtio-scsi-pci virtio-rng-pci i6300esb pvpanic qemu-xhci")
_UNSAVED_SETTINGS: Final = _names("vpmu vmtrace_buf_kb altp2m_count")
_QEMU_DRIVE_KEYS: Final = _names("file id format if index bus unit media cache aio readonly")
_QEMU_OPTIONS: Final = _names("-global -rtc -k -msg -smbios")  # each has one argument, and adds no device


def unsupported(config: Mapping[str, Any], *, memory: bool = True) -> tuple[str, ...]:
    """Return the unsupported settings of a parsed libxl configuration, by their names in xl.cfg(5). Where only some
    values are unsupported, the first such value follows the name. `memory`: include those that only exclude the
    replication of the memory. Raises TypeError or AttributeError if `config` has another shape.
    """
    return tuple(dict.fromkeys([*_in_section("", config, memory=memory), *(_unrestorable(config) if memory else ())]))


def _unrestorable(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the settings with which the standby's QEMU could not resume the guest."""
    if config.get("c_info", {}).get("type") != "hvm":
        return
    build = config.get("b_info", {})
    # With libxl's own arguments, QEMU opens the disks again after it has loaded its state. That needs root.
    if not is_virtio(config) and any(disk.get("readwrite") for disk in config.get("disks", ())):
        for name in ("dm_restrict", "device_model_user"):
            if build.get(name) not in (*_OFF, "root"):
                yield f"{name} (supported only for a virtio guest)"
    # `xl vcpu-set` would add a device to QEMU. It does not write to xenstore, so the primary would not detect that.
    if "avail_vcpus" in build and len(build["avail_vcpus"]) < build.get("max_vcpus", 0):
        yield "maxvcpus above vcpus (supported only for a PVH guest)"


def _in_section(section: str, settings: Mapping[str, Any], *, memory: bool) -> Iterator[str]:
    checks = _VALUE_CHECKS if memory else _MIRRORED_CHECKS
    for key, value in settings.items():
        if key in _ALLOWED[section] or value in _OFF or (key in _UNSAVED_SETTINGS and not memory):
            continue
        name = _XL_NAMES.get(key, key)
        values = value if isinstance(value, list) else [value]
        if key in _ALLOWED:
            for inner in values:
                yield from _in_section(key, inner, memory=memory)
        elif key not in checks:
            yield name
        elif (refused := checks[key](values)) is not None:
            yield f"{name} ({refused})"


def _check_qemu_arguments(arguments: Sequence[str], devices: Container[str] = _QEMU_DEVICES) -> str | None:
    """Return the first QEMU option, with its argument, that is not known to be harmless. None if there is none."""
    for at in range(0, len(arguments), 2):
        option, argument = arguments[at], "".join(arguments[at + 1 : at + 2])
        # QEMU reads ",," as a comma inside a value, and lets a later duplicate of a key override an earlier one.
        items = argument.replace(",,", "\0").split(",")
        values = {key: value for key, _, value in (item.partition("=") for item in items)}
        match "-" + option.removeprefix("-").removeprefix("-"):
            case "-drive":
                harmless = values.keys() <= _QEMU_DRIVE_KEYS and (
                    values.get("readonly") in ("on", "yes", "true") or values.get("media") == "cdrom"
                )
            case "-device":
                harmless = values.get("driver", items[0]) in devices
            case other:
                harmless = other in _QEMU_OPTIONS
        if not (harmless and option.startswith("-")):
            return f"{option} {argument}".strip()
    return None


def _check_usb_devices(devices: Sequence[str]) -> str | None:
    return next((device for device in devices if device not in _USB_INPUT), None)


def _check_serial_ports(ports: Sequence[str]) -> str | None:
    return next((port for port in ports if not _SERIAL_CONSOLE.fullmatch(port)), None)


_EXTRA: Final = ("extra", "extra_hvm", "extra_pv")
# Settings that are supported with some values. Each function returns the first unsupported value, or None.
_VALUE_CHECKS: Final[dict[str, Callable[[Sequence[str]], str | None]]] = {
    **dict.fromkeys(_EXTRA, _check_qemu_arguments),
    **dict.fromkeys(("usbdevice", "usbdevice_list"), _check_usb_devices),
    **dict.fromkeys(("serial", "serial_list"), _check_serial_ports),
    "specification": lambda values: None if values[0] in ("xen", "unknown") else values[0],  # of a disk
}
_MIRRORED_CHECKS: Final = _VALUE_CHECKS | dict.fromkeys(
    _EXTRA, partial(_check_qemu_arguments, devices=_QEMU_DEVICES | _UNSAVED_DEVICES)
)


# How Windows PV drivers register in xenstore: vendor, module, version.
_XENBUS: Final = re.compile(r"\bXENBUS (\d+)\.(\d+)\.")
_SUSPEND_CANCEL_SINCE: Final = (8, 2)  # the first XENBUS release that handles a cancelled suspend

# The hint for DomainInfo.p2m_problem.
SMALLER_P2M: Final = "Restart the guest, and find the driver or firmware that maps a page at such a high address."

# Follows the hint of each problem that only excludes the replication of the memory.
MODE_DISKS: Final = "Or replicate only the guest's disks, with --mode disks."

POPULATED_ON_DEMAND: Final = Problem(
    "populate-on-demand",
    "Part of the guest's memory is populated on demand, and reading that memory would populate it.",
    "Set memory equal to maxmem, or wait until the balloon driver has reached its target.",
)

# The line of `checkpointd check` that shows each problem.
CHECK_NAMES: Final = {
    "pv-guest": "type",
    "unknown-guest-type": "type",
    "stub-domain": "device model",
    "qemu-traditional": "device model",
    "vnuma": "vNUMA",
    "nested-virtualization": "nested virtualization",
    "altp2m": "altp2m",
    "unsupported-settings": "settings",
    "virtio-settings": "settings",
    "no-start-gate": "start gate",
}


@dataclass(frozen=True, slots=True)
class BuildInfo:
    """The build parameters that decide whether a domain can be protected."""

    kind: str  # "pvh", "hvm" or "pv"
    vnuma_nodes: int = 0
    _: KW_ONLY
    nested: bool = False  # nested virtualization is enabled
    altp2m: bool = False  # alternate p2m views are enabled
    stubdomain: bool = False  # the device model runs in a stub domain
    traditional: bool = False  # the device model is qemu-xen-traditional
    unsupported: tuple[str, ...] = ()  # devices and settings that are not on the allow-list
    unsaved: tuple[str, ...] = ()  # further ones, which only exclude the replication of the memory
    ungated: bool = False  # the guest has a network, and none of its hotplug scripts calls the start gate
    virtio_corrections: tuple[str, ...] = ()  # see virtio_config.corrections()
    pvh_boot_loader: str = ""  # see pvh_boot_loader()


def pvh_boot_loader(config: Mapping[str, Any]) -> str:
    """Return the boot loader that a PVH guest needs if its `kernel` is a GRUB for PV guests: the path of the GRUB for
    PVH, or "pygrub" in place of GRUB 0.97. "": the guest has no such kernel, or runs it in the PV shim.
    """
    build = config.get("b_info", {})
    directory, _, name = str(build.get("kernel") or "").rpartition("/")
    if build.get("type.pvh", {}).get("pvshim") == "True":
        return ""
    if re.fullmatch(r"grub-(x86_64|i386)-xen\.bin|pvgrub(32|64)(\.bin)?", name):
        return f"{directory if name.startswith('grub') else '/usr/lib/grub-xen'}/grub-i386-xen_pvh.bin"
    return "pygrub" if re.fullmatch(r"pv-grub-x86_(32|64)\.gz", name) else ""


def problems(build: BuildInfo, *, memory: bool = True) -> list[Problem]:
    """Return every reason why this guest cannot be protected, or without `memory`, why it cannot even be mirrored."""
    if not memory:
        build = replace(build, vnuma_nodes=0, nested=False, altp2m=False, unsaved=())
        build = replace(build, kind="pvh", pvh_boot_loader="") if build.kind == "pv" else build
    return [problem for applies, problem in rules(build) if applies]


def memory_problems(build: BuildInfo) -> list[Problem]:
    """Return those of problems() that only exclude the replication of the guest's memory."""
    return [problem for problem in problems(build) if problem not in problems(build, memory=False)]


def require_supported(build: BuildInfo, prefix: str = "", *, memory: bool) -> None:
    """Raise UnsupportedGuestError with `prefix` and the first of problems(), if there is any."""
    for problem in problems(build, memory=False):
        raise UnsupportedGuestError(f"{prefix}{problem}")
    for problem in problems(build) if memory else ():
        raise UnsupportedGuestError(f"{prefix}{problem} {MODE_DISKS}")


def rules(build: BuildInfo) -> tuple[tuple[bool, Problem], ...]:
    """Return every build problem that can prevent protection, each as (whether this guest has it, problem)."""

    def rule(applies: bool, code: ProblemCode, message: str, hint: str) -> tuple[bool, Problem]:
        return applies, Problem(code, message, hint)

    def remove(settings: str) -> str:
        return f"Remove {settings} from the guest's configuration, and restart the guest."

    loader = build.pvh_boot_loader
    boot = 'bootloader="pygrub" in place of kernel and extra' if loader == "pygrub" else f'kernel="{loader}"'
    return (
        rule(
            build.kind == "pvh" and bool(loader),
            "pv-guest",
            "The guest's GRUB can boot only a PV guest.",
            f"Set {boot} in the guest's configuration.",
        ),
        rule(
            build.kind == "pv",
            "pv-guest",
            "The memory of PV guests cannot be replicated: their page tables contain machine addresses, and a Xen "
            "without shadow paging has no dirty log for them.",
            f'Set type="pvh"{f" and {boot}" * bool(loader)} in the guest\'s configuration, and restart the guest. For '
            "kernels other than Linux 4.20 or later, set only that type and pvshim=1, and add about 32 MiB of memory.",
        ),
        rule(
            build.kind not in ("pv", "hvm", "pvh"),
            "unknown-guest-type",
            f"Guest type {build.kind} is unknown.",
            "Use a PVH or HVM guest.",
        ),
        rule(
            build.stubdomain,
            "stub-domain",
            "The device model runs in a stub domain, where its state cannot be read.",
            remove("`device_model_stubdomain_override`"),
        ),
        rule(
            build.traditional,
            "qemu-traditional",
            "The device model is qemu-xen-traditional, whose state cannot be checkpointed.",
            remove("`device_model_version`"),
        ),
        rule(
            build.vnuma_nodes > 0,
            "vnuma",
            f"The guest has {build.vnuma_nodes} virtual NUMA nodes, which the migration stream cannot represent.",
            remove("`vnuma`"),
        ),
        rule(
            build.nested,
            "nested-virtualization",
            "Nested virtualization is enabled. The migration stream does not include the state of nested guests.",
            remove("`nestedhvm`"),
        ),
        rule(
            build.altp2m,
            "altp2m",
            "The guest may have several memory maps (altp2m). The migration stream holds only one.",
            remove("`altp2m` and `altp2mhvm`"),
        ),
        rule(
            bool(build.unsupported),
            "unsupported-settings",
            f"The guest's configuration has {', '.join(build.unsupported)}. The I/O or state of these settings would "
            "bypass the checkpoints, or their behaviour in a failover is unknown.",
            remove("these settings"),
        ),
        rule(
            bool(build.unsaved),
            "unsupported-settings",
            f"The guest's configuration has {', '.join(build.unsaved)}. The standby could not resume such a guest.",
            remove("these settings"),
        ),
        rule(
            bool(build.virtio_corrections),
            "virtio-settings",
            "With this configuration, a virtio guest does not start, or has missing or unsupported devices.",
            f"{' '.join(build.virtio_corrections)} Then restart the guest. See {GUEST_TYPES_PAGE}.",
        ),
        rule(
            build.ungated,
            "no-start-gate",
            "None of the guest's hotplug scripts calls the start gate. The guest could be booted here while it runs "
            "on the secondary.",
            "On Open vSwitch, set script=vif-openvswitch-checkpointd for a vif, and restart the guest. For a custom "
            f"script, see {DOCS}/guide/ownership.md.",
        ),
    )


def outdated_driver(drivers: Iterable[str]) -> str | None:
    """Return the name of a Windows driver that treats every resume as a migration, if there is one. `drivers`: the
    guest's PV driver entries in xenstore.
    """
    for driver in drivers:
        found = _XENBUS.search(driver)
        if found and (int(found[1]), int(found[2])) < _SUSPEND_CANCEL_SINCE:
            return "".join(filter(str.isprintable, driver)).strip()  # guest-controlled, and printed to a terminal
    return None


def ahci_problem(build: Mapping[str, Any]) -> Problem | None:
    """Return a problem if the guest's emulated disks are AHCI, whose DMA bypasses the dirty log. It applies only while
    the guest has no PV drivers. `build`: `b_info` of libxl's configuration.
    """
    if build.get("type.hvm", {}).get("hdtype") != "ahci":
        return None
    return Problem(
        "unsupported-settings",
        "The guest has not loaded PV drivers, and DMA from its emulated AHCI disk bypasses the dirty log.",
        'Wait until the guest has booted, or remove hdtype="ahci" from its configuration and restart it.',
    )
