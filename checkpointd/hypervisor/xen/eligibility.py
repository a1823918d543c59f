"""Says which Xen guests cannot be protected, and why: one row for each reason (pure).

The engine refuses to attach to such a guest, and `checkpointd check` shows the same reasons.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence


# -------------------------------------------------------------------- supported_settings
# Finds the settings in a guest's libxl configuration that protection does not support (pure).
#
# Not every device appears in xenstore (devices.py): QEMU arguments, host USB devices, I/O ports and interrupts exist
# only in the configuration. The lists here are allow-lists. A setting that they do not name is refused unless it is
# switched off, so that a later release of Xen cannot add a way around the checkpoint unnoticed.
#
# The keys are those of libxl's JSON (tools/libs/light/libxl_types.idl of Xen 4.17 to 4.20), as `xl list -l` and
# `xl -N create` print it.


def _names(*lines: str) -> frozenset[str]:
    return frozenset(" ".join(lines).split())


# How libxl prints a setting that is off or unset.
_OFF: Final[tuple[object, ...]] = (None, 0, "", [], {}, "False", "<default>", "none", "disabled")

# The settings of each section that are supported with any value, or that eligibility.py checks separately.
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
_QEMU_DRIVE_KEYS: Final = _names("file id format if index bus unit media cache aio readonly")
_QEMU_OPTIONS: Final = _names("-global -rtc -k -msg -smbios")  # each has one argument, and adds no device


def unsupported(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the unsupported settings of a parsed libxl configuration, by their names in xl.cfg(5). Where only some
    values are unsupported, the first such value follows the name. Raises TypeError or AttributeError if `config` has
    another shape.
    """
    return tuple(dict.fromkeys(_in_section("", config)))


def _in_section(section: str, settings: Mapping[str, Any]) -> Iterator[str]:
    for key, value in settings.items():
        if key in _ALLOWED[section] or value in _OFF:
            continue
        name = _XL_NAMES.get(key, key)
        values = value if isinstance(value, list) else [value]
        if key in _ALLOWED:
            for inner in values:
                yield from _in_section(key, inner)
        elif key not in _VALUE_CHECKS:
            yield name
        elif (refused := _VALUE_CHECKS[key](values)) is not None:
            yield f"{name} ({refused})"


def _check_qemu_arguments(arguments: Sequence[str]) -> str | None:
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
                harmless = values.get("driver", items[0]) in _QEMU_DEVICES
            case other:
                harmless = other in _QEMU_OPTIONS
        if not (harmless and option.startswith("-")):
            return f"{option} {argument}".strip()
    return None


def _check_usb_devices(devices: Sequence[str]) -> str | None:
    return next((device for device in devices if device not in _USB_INPUT), None)


def _check_serial_ports(ports: Sequence[str]) -> str | None:
    return next((port for port in ports if not _SERIAL_CONSOLE.fullmatch(port)), None)


# Settings that are supported with some values. Each function returns the first unsupported value, or None.
_VALUE_CHECKS: Final[dict[str, Callable[[Sequence[str]], str | None]]] = {
    **dict.fromkeys(("extra", "extra_hvm", "extra_pv"), _check_qemu_arguments),
    **dict.fromkeys(("usbdevice", "usbdevice_list"), _check_usb_devices),
    **dict.fromkeys(("serial", "serial_list"), _check_serial_ports),
    "specification": lambda values: None if values[0] in ("xen", "unknown") else values[0],  # of a disk
}


# How the PV drivers of a Windows guest name themselves in xenstore: maker, module, version.
_XENBUS: Final = re.compile(r"\bXENBUS (\d+)\.(\d+)\.")
_KNOWS_CANCELLED: Final = (8, 2)  # the first release of that driver that knows a suspend that was cancelled

# The remedy for DomainInfo.p2m_problem.
SMALLER_P2M: Final = "restart the guest, and find out which driver or firmware in it maps a page at such a high address"


@dataclass(frozen=True, slots=True)
class BuildInfo:
    """How a domain is built, as far as that decides whether it can be protected."""

    kind: str  # "pvh", "hvm" or "pv"
    vnuma_nodes: int = 0
    nested: bool = False  # the guest may run guests of its own
    altp2m: bool = False  # the guest may have several maps of its memory
    stubdomain: bool = False  # the device model of an HVM guest runs in a domain of its own
    traditional: bool = False  # the device model of an HVM guest is the old one of Xen's own, before QEMU 1.0
    unsupported: tuple[str, ...] = ()  # devices and settings that are not on the allow-list (eligibility.py)
    ungated: bool = False  # the guest has a network, and none of its hotplug scripts calls the start gate


class Unfit(NamedTuple):
    """One reason why a guest cannot be protected."""

    item: str  # name of its line in `checkpointd check`
    why: str
    remedy: str


def reasons(build: BuildInfo) -> list[Unfit]:
    """Return every reason why this guest cannot be protected. Empty: it can be."""
    return [reason for applies, reason in rows(build) if applies]


def rows(build: BuildInfo) -> tuple[tuple[bool, Unfit], ...]:
    """Return every reason that this adapter knows, each after a bool that says whether it applies to this guest."""
    return (
        (
            build.kind == "pv",
            Unfit(
                "type",
                "a PV guest: its page tables hold addresses of the machine's own memory, and current releases of Xen "
                "have no dirty log for it",
                'write type="pvh" in its configuration, and create it anew. Linux since 4.20 runs so; for any other '
                "kernel add pvshim=1, and some 32 MiB of memory",
            ),
        ),
        (
            build.kind not in ("pv", "hvm", "pvh"),
            Unfit("type", f"{build.kind}: not known", "protect PVH and HVM guests"),
        ),
        (
            build.stubdomain,
            Unfit(
                "device model",
                "its device model runs in a domain of its own (stub domain), where its state cannot be reached",
                "take `device_model_stubdomain_override` out of the guest's configuration, and create it anew",
            ),
        ),
        (
            build.traditional,
            Unfit(
                "device model",
                "its device model is the old qemu-xen-traditional, which does not give its state away in an epoch",
                "take `device_model_version` out of the guest's configuration, and create it anew",
            ),
        ),
        (
            build.vnuma_nodes > 0,
            Unfit(
                "vNUMA",
                f"{build.vnuma_nodes} virtual NUMA nodes: the stream has no place for them",
                "take `vnuma` out of the guest's configuration",
            ),
        ),
        (
            build.nested,
            Unfit(
                "nested virtualization",
                "it may run a hypervisor itself, with guests whose state the stream does not have",
                "take `nestedhvm` out of the guest's configuration",
            ),
        ),
        (
            build.altp2m,
            Unfit(
                "altp2m",
                "it may have several maps of its memory, and the stream has one",
                "take `altp2m` and `altp2mhvm` out of the guest's configuration",
            ),
        ),
        (
            bool(build.unsupported),
            Unfit(
                "settings",
                f"its configuration has {', '.join(build.unsupported)}: their I/O or state would bypass the "
                "checkpoints, or their behaviour in a failover is unknown",
                "remove these settings from the guest's configuration, and restart the guest",
            ),
        ),
        (
            build.ungated,
            Unfit(
                "start gate",
                "none of its hotplug scripts calls the start gate, so it could be booted while the standby runs it",
                "on Open vSwitch, set script=vif-openvswitch-checkpointd for a vif, and restart the guest. For a "
                "custom script see docs/ownership.md",
            ),
        ),
    )


def outdated_driver(drivers: Iterable[str]) -> str:
    """Return the name of a Windows driver that takes the end of each pause for a start on another host; "": there is
    none. `drivers`: what the guest says of its PV drivers in xenstore.
    """
    for driver in drivers:
        found = _XENBUS.search(driver)
        if found and (int(found[1]), int(found[2])) < _KNOWS_CANCELLED:
            return "".join(filter(str.isprintable, driver)).strip()  # the guest wrote it, and it goes to a terminal
    return ""
