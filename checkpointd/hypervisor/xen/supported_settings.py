"""Finds the settings in a guest's libxl configuration that protection does not support (pure).

Not every device appears in xenstore (devices.py): QEMU arguments, host USB devices, I/O ports and interrupts exist only
in the configuration. The lists here are allow-lists. A setting that they do not name is refused unless it is switched
off, so that a later release of Xen cannot add a way around the checkpoint unnoticed.

The keys are those of libxl's JSON (tools/libs/light/libxl_types.idl of Xen 4.17 to 4.20), as `xl list -l` and
`xl -N create` print it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence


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
