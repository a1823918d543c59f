"""Restarts a guest that is not in a cluster yet, with a configuration that allows its protection (`protect --restart`).

The guest's xl configuration file and its autostart link change only once the new domain is up. Until then, `xl create`
and a reboot of the host start the guest as it was.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from checkpointd.devices.block import dm
from checkpointd.hypervisor.base import AllowLists, DomainInfo, Hypervisor
from checkpointd.hypervisor.domain_facts import GUEST_TYPES_PAGE
from checkpointd.hypervisor.xen.core.lib import lib
from checkpointd.hypervisor.xen.devices.virtio_config import is_virtio
from checkpointd.hypervisor.xen.toolstack import (
    config_diff,
    config_file,
    conversion,
    guest_files,
    lifecycle,
    permissions,
    requirements,
)
from checkpointd.hypervisor.xen.toolstack.guest_files import XlFile
from checkpointd.util import atomic
from checkpointd.util.check_result import CheckResult, failed
from checkpointd.util.cpu_policy import CpuPolicy, cpuid_setting
from checkpointd.util.definition import Conversion, Edit
from checkpointd.util.errors import HypervisorError, StateError, UnsupportedGuestError, UsageError
from checkpointd.util.fs import open_fd, text_or_empty

log = logging.getLogger(__name__)

INTERFACES: Final = Path("/sys/class/net")
_IMAGES: Final = "/srv/xen"  # in the default storage-paths
POLL: Final = 0.25  # s
# s for the shutdown of the running guest: systemd's own limit. A request cannot be withdrawn, so a guest that ends
# after this time stays down.
SHUTDOWN_TIMEOUT: Final = 1800.0
GRACE: Final = 60.0  # s for the shutdown of a guest that has not come up. It may run, and only lack its network


def plan(
    hypervisor: Hypervisor,
    info: DomainInfo,
    cpus: Sequence[CpuPolicy],
    allowed: AllowLists,
    *,
    restart: bool,
    virtio: bool,
    named: str = "",
    memory: bool = True,
) -> Conversion:
    """Return the edits of the guest's xl file that its protection needs, and whether they need a restart. Changes
    nothing. See Hypervisor.plan_conversion() for the arguments and errors.
    """
    running, files = json.loads(info.restore_config), guest_files.candidates(info)
    restart |= virtio and not is_virtio(running)
    restart |= bool(files and permissions.denied_settings(info.restore_config, allowed))  # a file can be corrected
    file, edits = _select(info, files, named, restart=restart, virtio=virtio, memory=memory)
    links, advice = tuple(map(str, guest_files.autostarts(info, file))), _advice(info.name, running) if memory else ""
    removals = tuple(f"{link}: remove it, because the agents boot the guest" for link in links)
    if file is None:
        return Conversion(info, removals, advice=advice, autostarts=links)
    path, text, new = file.path, file.text, info
    settings: conversion.Settings = {} if file.uuid else {"uuid": f'"{info.uuid}"'}
    if file.name != info.name:  # after `xl rename`
        settings["name"] = json.dumps(info.name, ensure_ascii=False)
    effects: list[str] = []
    refusals: list[CheckResult] = []
    if restart := restart or bool(edits):
        parsed = config_diff.with_macs_of(info.restore_config, config_file.parse(text, info.uuid))
        config = json.loads(parsed)
        if lifecycle.decide(info.restore_config, lib.XEN_SHUTDOWN_POWEROFF).action != lifecycle.ShutdownAction.DESTROY:
            raise UnsupportedGuestError(f"{info.name} has on_poweroff set. Remove that, and restart the guest with xl.")
        settings |= conversion.needed(text, config, virtio=virtio and not is_virtio(config), memory=memory)
        # A PV domain has a different CPU policy than it gets after its conversion to PVH or HVM.
        cpu = replace(info.host_cpu, leaves=info.host_cpu.native) if running["c_info"]["type"] == "pv" else info.cpu
        if memory and not all(cpu.fits(host) for host in cpus if host.vendor == cpu.vendor):
            settings["cpuid"] = cpuid_setting(cpu, (info.host_cpu, *cpus), parsed).removeprefix("cpuid=")
            cpu = replace(cpu, features=(0,), leaves=(0,) * len(cpu.leaves), arch_caps=0)  # only the vendor matters now
        edited = config_file.parse(conversion.edit(text, settings), info.uuid)
        effects += config_diff.differences(parsed, edited)
        if is_virtio(result := json.loads(edited)) and not is_virtio(running):
            _require_convertible(info.name, config, result)
            effects += conversion.renamed_interfaces(result)
        new, refusals = _redefine(hypervisor, info, conversion.edit(text, settings), path, allowed, memory=memory)
        refusals += _missing_boot_files(info, path)
        new = new.requiring(cpu, new.emulator, host_cpu=info.host_cpu)
    else:
        settings |= _unstored(info, text, memory=memory)
    changes = [f"{path}: set {name} = {value}" for name, value in settings.items() if value]
    if removed := [name for name, value in settings.items() if not value]:
        changes.append(f"{path}: remove {', '.join(removed)}")
    changes += [*(f"{path}: apply {each}" for each in edits), *removals]
    if restart and not changes:
        changes.append(f"{path}: only restart the guest")
    text = conversion.edit(text, settings) if settings else ""
    planned = Conversion(new, tuple(changes), restart, str(path), text, advice)
    return replace(planned, refusals=tuple(refusals), effects=tuple(effects), autostarts=links)


def _select(
    info: DomainInfo, files: list[XlFile], named: str, *, restart: bool, virtio: bool, memory: bool
) -> tuple[XlFile | None, tuple[str, ...]]:
    """Return the guest's xl file among `files`, and its differences from the running guest. Only a file that the
    operator has `named` can have any. It is None if no file equals a guest that needs no `restart`. Raises UsageError.
    """
    if named:  # only among the guest's files, because the path may be from another host
        files = [each for each in files if os.path.realpath(each.path) == os.path.realpath(named)]
    compared = {each: each.differences(info) for each in files}
    for file, differences in compared.items():
        if not differences or (not restart and _unstored(info, file.text, memory=memory)):
            return file, ()
    if named and files:
        return files[0], compared[files[0]]
    if not (restart or named):
        return None, ()
    if not files:
        subject = f"{named} is not a file" if named else f"{info.name} needs changes, and there is no file"
        raise UsageError(
            f"{subject} {config_file.DIRECTORY}/*.cfg with the UUID {info.uuid}, or with the name {info.name} and "
            "no uuid. Put the guest's xl configuration there, or a link to it."
        )
    listed = (f"{file.path} differs from the running guest: {'; '.join(each)}." for file, each in compared.items())
    command, options = f"checkpointd protect {shlex.quote(info.name)}", "--restart" + " --virtio" * virtio
    options += " --mode disks" * (not memory)
    path = shlex.quote(str(files[0].path)) if len(files) == 1 else "FILE"
    raise UsageError(
        f"{' '.join(listed)} To keep {info.name} as it runs, correct the file, and run `{command} {options}`. To apply "
        f"the differences, run `{command} {path} {options}` on the guest's host."
    )


def _redefine(
    hypervisor: Hypervisor, info: DomainInfo, text: str, path: Path, allowed: AllowLists, *, memory: bool
) -> tuple[DomainInfo, list[CheckResult]]:
    """Return the guest's description under the new xl configuration `text`, and a list of failed checks. If this host
    does not allow some settings, the list reports that, and the description omits them so that the standbys can still
    check the rest. `path`: the xl file, for messages.
    """
    try:
        return hypervisor.redefine(info, Edit(xl_config=text), memory=memory).info, []
    except UnsupportedGuestError:
        raise
    except HypervisorError as error:
        config = config_file.parse(text, info.uuid)
        omitted: conversion.Settings = {each.name: None for each in permissions.denied_settings(config, allowed)}
        hint = f"The standbys check the guest without `{'`, `'.join(omitted)}`."
        if omitted.keys() & {"kernel", "ramdisk"} and _IMAGES in allowed.storage:
            build, target = json.loads(config)["b_info"], f"{_IMAGES}/{info.name}"
            files = {name: build[name] for name in ("kernel", "ramdisk") if build.get(name)}
            lines = " and ".join(f'`{name} = "{target}/{Path(file).name}"`' for name, file in files.items())
            copy = shlex.join(["install", "-D", "-m600", "-t", target, *files.values()])
            hint = (
                f"Copies of the boot files need no permission. If they contain no key of dom0, run `{copy}`, and for "
                f"each other host `tar -cP {shlex.quote(target)} | ssh HOST tar -xP`. Then set {lines} in {path}, "
                f"and run `checkpointd protect {shlex.join((info.name, str(path)))} --restart` on its host. {hint}"
            )
        if "kernel" in omitted:
            omitted["bootloader"] = '"pygrub"'  # xl requires one of the two
        with suppress(HypervisorError):
            new = hypervisor.redefine(info, Edit(xl_config=conversion.edit(text, omitted)), memory=memory).info
            return new, [replace(failed("configuration", error), hint=hint)]
        raise


def _missing_boot_files(info: DomainInfo, path: Path) -> Iterator[CheckResult]:
    build, name = json.loads(info.restore_config)["b_info"], shlex.quote(info.name)
    for file in requirements.missing(info.restore_config):
        if file in (build.get("kernel"), build.get("ramdisk")):
            message = f"{file} is missing, so {info.name} could not be booted as it was after a failed restart."
            hint = f"Restore it, or first run `xl shutdown -ww {name} && xl create {shlex.quote(str(path))}`."
            yield replace(failed("boot files", HypervisorError(message)), hint=hint)


def _unstored(info: DomainInfo, text: str, *, memory: bool) -> conversion.Settings:
    """Return the settings that an interrupted `protect --restart` has given the running guest, but has not written to
    its xl file `text`. Empty if the file differs from the guest in another way, or not at all.
    """
    running = info.restore_config
    with suppress(HypervisorError, KeyError):  # a guest that needs no restart needs no valid file
        parsed = config_diff.with_macs_of(running, config_file.parse(text, info.uuid))
        config = json.loads(parsed)
        virtio = is_virtio(json.loads(running)) and not is_virtio(config)
        settings = conversion.needed(text, config, virtio=virtio, memory=memory)
        edited = config_file.parse(conversion.edit(text, settings), info.uuid)
        if config_diff.differences(running, parsed) and not config_diff.differences(running, edited):
            return settings
    return {}


def _first_sector(config: Mapping[str, Any]) -> bytes:
    """Return what the guest has last written to the start of its boot disk; b"" if the disk cannot be read."""
    with suppress(OSError), open_fd((conversion.boot_disk(config) or {}).get("pdev_path", ""), os.O_RDONLY) as fd:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # the guest's writes bypass dom0's page cache
        return os.read(fd, dm.SECTOR)
    return b""


def _require_convertible(name: str, config: Mapping[str, Any], edited: Mapping[str, Any]) -> None:
    """Raise UnsupportedGuestError unless the guest would work as the virtio guest `edited`. `config`: its file before
    the edit, which still has its boot settings. If the operator has converted that, the boot is not checked.
    """
    sector, by_hand = _first_sector(config), is_virtio(config)
    obstacles = (found for each in (config, edited) for found in conversion.virtio_obstacles(each, sector))
    for obstacle in conversion.vif_obstacles(edited) if by_hand else obstacles:
        raise UnsupportedGuestError(
            f"{name} cannot become a virtio guest: {obstacle}. Change that, or omit --virtio ({GUEST_TYPES_PAGE})."
        )
    if not (by_hand or conversion.is_prepared(sector)):
        raise UnsupportedGuestError(f"{name} is not prepared for virtio. First run {conversion.PREPARE} in the guest.")


def _advice(name: str, config: Mapping[str, Any]) -> str:
    """Return the operator's advice on the guest's type: how to convert it to virtio, or why that is impossible. "": it
    is already a virtio guest.
    """
    if is_virtio(config):
        return ""
    for obstacle in conversion.virtio_obstacles(config, _first_sector(config)):
        return f"{'HVM' if config['c_info']['type'] == 'hvm' else 'PVH'}. It cannot become a virtio guest: {obstacle}."
    return (
        f"virtio, which has the lowest latency. Run {conversion.PREPARE} in the guest, and then `checkpointd protect "
        f"{shlex.quote(name)} --restart --virtio`."
    )


def store(info: DomainInfo, planned: Conversion) -> str:
    """Write the planned xl configuration file, and remove the guest from xendomains' autostart. Returns the path of the
    old file's backup; "": the file is unchanged. Raises StateError.
    """

    def unused(path: Path) -> Path:
        names = (path.with_name(f"{path.name}.orig{number or ''}") for number in itertools.count())
        return next(each for each in names if not os.path.lexists(each))

    def content(fd: int) -> bytes:
        former = path.stat()
        os.fchown(fd, former.st_uid, former.st_gid)
        os.fchmod(fd, former.st_mode)
        return planned.text.encode(errors="surrogateescape")

    path, backup = Path(planned.file).resolve(), ""
    try:
        if planned.text:
            os.link(path, backup := str(unused(path)))
            atomic.put(path.parent, path.name, content)
        for link in filter(os.path.lexists, map(Path, planned.autostarts)):
            if not link.is_symlink():
                os.link(link, unused(config_file.DIRECTORY / link.name))
            atomic.remove(link.parent, link.name)
    except OSError as error:
        raise StateError(
            f"{info.name} runs, but its files were not updated: {error}. Make the changes above by hand, and repeat "
            "this command."
        ) from error
    return backup


@dataclass(frozen=True, slots=True)
class Restart:
    """Restarts one guest with a new configuration, or with its old one if that fails. The methods raise
    HypervisorError.
    """

    hypervisor: Hypervisor
    old: DomainInfo  # from find()
    timeout: float  # s for the boot
    interfaces: Callable[[int], Sequence[str]]  # the names in dom0 of a domain's vifs and emulated NICs
    probe: Callable[[], bool] | None = None  # returns whether the operator's probe has passed; only for the new domain

    def run(self, new: DomainInfo, file: str) -> None:
        """Shut the guest down, and boot it as `new`. If that does not come up, boot the old configuration, and raise
        HypervisorError. `file`: the path of the guest's xl file, for messages.
        """
        hypervisor, name, uuid = self.hypervisor, self.old.name, self.old.uuid
        way_out = f"If `xl list` does not show it, run `xl create {shlex.quote(file)}`. That file is unchanged."
        log.info("Restarting %s with a new configuration. %s", name, way_out)
        hypervisor.shut_down(self.old)
        if not self._within(SHUTDOWN_TIMEOUT, self._is_gone):
            raise HypervisorError(f"{name} has not shut down in {SHUTDOWN_TIMEOUT:g} s, and may still do so. {way_out}")
        try:
            self._boot(new)
        except HypervisorError as failure:
            log.warning("%s", summary := f"{name} has not come up with the new configuration. {failure}")
            try:
                self._remove()
                lifecycle.create(self.old.restore_config)
            except HypervisorError as error:
                raise HypervisorError(f"{summary} Its old one has failed too. {error} {way_out}") from error
            raise HypervisorError(f"{summary} It was booted with its old one, and {file} is unchanged.") from failure
        finally:
            with suppress(HypervisorError):  # neither domain has xl's monitor process
                hypervisor.keep_shutdown_actions(uuid)

    def _boot(self, new: DomainInfo) -> None:
        """Boot the guest, and wait until it has sent a packet, or without a network has written to a disk, and until
        any probe has passed.

        Connected devices are no evidence: an initramfs that waits for its root has them too.
        """
        ports = self.interfaces(lifecycle.create(new.restore_config))

        def missing() -> str:
            """Return the evidence of a successful boot that is still missing, as a clause; "": none."""
            if ended := self.hypervisor.ended(new.uuid):
                raise HypervisorError(
                    f"Its domain has ended ({ended[1]}). See `xl dmesg` and the logs in /var/log/xen."
                )
            has_passed = self.probe is None or self.probe()  # first: an idle guest replies to the probe
            if ports and not any(int(text_or_empty(INTERFACES / it / "statistics/rx_packets") or 0) for it in ports):
                return "It has sent no packet"
            if not ports and new.disks and not self.hypervisor.written_bytes(new):
                return "It has not written to a disk"
            return "" if has_passed else "The probe has not passed"

        if not self._within(self.timeout, lambda: not missing()) and (clause := missing()):
            raise HypervisorError(
                f"{clause} within {self.timeout:g} s. Watch `xl console` during the next attempt. If it only needs "
                "longer, raise --restart-timeout."
            )

    def _remove(self) -> None:
        """Remove the domain that has failed to come up: request a shutdown, wait for a limited time, and destroy it."""
        if domain := self._domain():
            with suppress(HypervisorError):
                self.hypervisor.shut_down(domain)
                self._within(min(GRACE, self.timeout), lambda: bool(self.hypervisor.ended(domain.uuid)))
            self.hypervisor.remove(domain.uuid)

    def _domain(self) -> DomainInfo | None:
        guest = self.hypervisor.guests().get(self.old.uuid)
        return guest.info if guest else None

    def _is_gone(self) -> bool:
        if ended := self.hypervisor.ended(self.old.uuid):
            self.hypervisor.handle_shutdown(*ended)
        return self._domain() is None

    @staticmethod
    def _within(seconds: float, condition: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + seconds
        while not (is_met := condition()) and time.monotonic() < deadline:
            time.sleep(POLL)
        return is_met
