"""The part of `checkpointd check` that is specific to Xen: its release, and the type and devices of a guest."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from checkpointd.devices.block.capture.nbd_server import RING_BYTES
from checkpointd.devices.net.checks import InterfaceProblems
from checkpointd.hypervisor.base import DomainInfo, EndReason, UnsafeOptions
from checkpointd.hypervisor.domain_facts import GUEST_TYPES_PAGE, DomainFacts, EngineFacts
from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, end_reason, ffi, lib
from checkpointd.hypervisor.xen.core.versions import XenVersion
from checkpointd.hypervisor.xen.devices import device_model, virtio
from checkpointd.hypervisor.xen.devices.attached import (
    DISK,
    NETWORK,
    PASSTHROUGH,
    Device,
    check_devices,
    devices_of,
    grant_problems,
)
from checkpointd.hypervisor.xen.devices.vifs import obstacles_for, policers_for
from checkpointd.hypervisor.xen.devices.virtio_config import is_virtio
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.toolstack import autostart, xl
from checkpointd.hypervisor.xen.toolstack.eligibility import (
    CHECK_NAMES,
    MODE_DISKS,
    POPULATED_ON_DEMAND,
    SMALLER_P2M,
    BuildInfo,
    ahci_problem,
    memory_problems,
    outdated_driver,
    problems,
)
from checkpointd.util.check_result import CheckResult, ok, refused, warning, without_memory
from checkpointd.util.errors import CheckpointdError, UnsupportedGuestError
from checkpointd.util.fs import text_or_empty
from checkpointd.util.problem import Problem

_DEVICE_CHECKS: Final = {DISK: "disk", NETWORK: "output", **dict.fromkeys(PASSTHROUGH, "passthrough")}
_NO_DEVICE: Final = {"disk": "None.", "output": "The guest has no network interface.", "passthrough": "None."}
# dom0 cannot detect a disk that the guest attaches over the network, so every guest that suspends itself, and has a vif
# and no disk, gets this warning.
_POSSIBLE_NETWORK_DISK: Final = warning(
    "disk",
    "possible-network-disk",
    "The guest has no Xen disk. A guest with a network disk (iSCSI, NBD, RBD) cannot be protected: it does not suspend "
    "while it waits for that disk, and its requests are buffered until the next checkpoint is acknowledged.",
    "If it has such a disk, attach the disk in dom0 and pass it to the guest as a Xen disk.",
)


@dataclass(frozen=True, slots=True)
class GuestFacts:
    """What `checkpointd check` has read about one Xen guest, as plain values that tests can build without Xen."""

    info: DomainInfo
    build: BuildInfo
    state: str  # as in DomainFacts
    engine: EngineFacts | None = None
    advertises_suspend: bool = True  # the guest's kernel has set control/feature-suspend
    dirty_log_problem: Problem | None = None  # why the dirty log cannot be enabled
    devices: tuple[Device, ...] = ()
    pod_pages: int = 0  # populate-on-demand pages that are not backed by memory yet
    # The vifs whose output cannot be buffered, by their name in dom0.
    obstacles: InterfaceProblems = field(default_factory=dict)
    boot_file: str = ""  # the file that makes this host start the guest at boot; "": none
    missing_modules: tuple[str, ...] = ()  # kernel modules that dom0 needs to replicate the guest's disks
    # By a vif's name in dom0: the smallest burst of its ingress policers, as a time (ns) at the policer's rate.
    policers: dict[str, int] = field(default_factory=dict, kw_only=True)
    drivers: tuple[str, ...] = ()  # the PV driver versions that a Windows guest reports
    suspends_itself: bool = True  # False: it is an HVM guest without active PV drivers, which Xen stops
    hotplug_problem: Problem | None = None  # see virtio.check_hotplug()

    @property
    def settings(self) -> dict[str, Any]:
        """The guest's build settings, such as its type and memory: `b_info` of its libxl configuration."""
        return dict(json.loads(str(self.info.config.get("xl", "{}"))).get("b_info", {}))


def gather(libs: Any, info: DomainInfo, run_dir: Path) -> GuestFacts:
    """Read from Xen, xl and xenstore what decides whether a guest can be protected. Does not affect the guest. Raises
    HypervisorError.
    """
    left = engine_state.load(run_dir, info.domid)
    engine = EngineFacts(left.engine.pid, left.engine_running) if left else None
    attached = engine is not None and engine.alive
    described = ffi.new("struct xen_dominfo *")
    status = lib.xen_domain_state(libs, info.domid, described)
    check(status, f"Cannot query domain {info.domid}")
    inspected = inspection.inspect_domain(info.domid, engine_attached=attached)
    config = xl.configuration(info.domid)
    store = Xenstore(libs)
    try:
        devices = devices_of(store, info.domid)
        suspend = store.read(f"/local/domain/{info.domid}/control/feature-suspend")
        drivers = f"/local/domain/{info.domid}/drivers"
        named = tuple(store.read(f"{drivers}/{number}") or "" for number in store.list(drivers))
        hotplug = virtio.check_hotplug(info, device_model.pid_of(store, info.domid))
    finally:
        store.close()
    return GuestFacts(
        info,
        config,
        _state(described.flags, attached=attached),
        engine,
        advertises_suspend=suspend == "1",
        dirty_log_problem=inspected.dirty_log_problem,
        devices=devices,
        pod_pages=inspected.pod_pages,
        obstacles=obstacles_for(info.domid, devices),
        boot_file=str(autostart.starts_at_boot(info.uuid, info.name) or ""),
        missing_modules=missing_modules(),
        drivers=named,
        policers=policers_for(info.domid, devices),
        hotplug_problem=hotplug,
        suspends_itself=config.kind != "hvm"
        or bool(check(lib.xen_can_self_suspend(libs, info.domid), f"Cannot query domain {info.domid}")),
    )


def _state(flags: int, *, attached: bool) -> str:
    """Translate Xen's domain `flags` to "running", "paused", "suspended", "crashed" or "ended". If an engine is
    `attached`, a suspended guest counts as running.
    """
    end = end_reason(flags)
    if end is not None:
        return "crashed" if end is EndReason.CRASH else "ended"
    if flags & lib.XEN_STATE_SHUTDOWN and not attached:
        return "suspended"
    return "paused" if flags & lib.XEN_STATE_PAUSED else "running"


def check_release(
    version: XenVersion, loaded: Sequence[str], self_test_error: CheckpointdError | None, allow: UnsafeOptions
) -> CheckResult:
    """Return the check of this Xen release: it passes if the release was tested in the lab or has passed the self-test.
    `loaded`: the file names of Xen's libraries, for the message. Pure.
    """
    name = "hypervisor"
    libraries = f" Libraries: {', '.join(loaded)}." if loaded else ""
    if version.tested:
        return ok(name, f"Xen {version} was tested in the lab.{libraries}")
    if not self_test_error:
        return ok(name, f"Xen {version} was self-tested on this host, but not tested in the lab.{libraries}")
    message = f"{self_test_error}{libraries}"
    if allow.untested:
        return warning(name, "untested-xen", message, "Allowed by --unsafe-untested-xen.")
    return refused(name, "untested-xen", message, "To accept the risk of a corrupt replica, set --unsafe-untested-xen.")


def evaluate(domain: GuestFacts, allow: UnsafeOptions, interval_ns: int, *, memory: bool = True) -> DomainFacts:
    """Check from these facts whether a guest can be protected. See Hypervisor.inspect() for the arguments. Pure."""
    memory_only = [*_memory_problems(domain)] if _replicates(domain, allow) else []

    def in_mode(result: CheckResult) -> CheckResult:
        if not any(each.message == result.message for each in memory_only):
            return result
        return replace(result, hint=f"{result.hint} {MODE_DISKS}") if memory else without_memory(result)

    return DomainFacts(
        domain.info,
        domain.state,
        domain.engine,
        eligibility=tuple(map(in_mode, _eligibility(domain))),
        resources=tuple(map(in_mode, _resources(domain, allow, interval_ns))),
        write_log=RING_BYTES if _replicates(domain, allow) else 0,
        memory_problem=next(iter(memory_only), None),
    )


def _memory_problems(domain: GuestFacts) -> Iterator[Problem]:
    """Yield the problems that only exclude the replication of the guest's memory."""
    yield from memory_problems(domain.build)
    ahci = None if domain.suspends_itself else ahci_problem(domain.settings)
    yield from filter(None, (ahci, POPULATED_ON_DEMAND if domain.pod_pages else None, domain.dirty_log_problem))
    yield from grant_problems(domain.devices)


def _replicates(domain: GuestFacts, allow: UnsafeOptions) -> bool:
    """Return whether the guest needs disk replication: a disk is configured for it, or is writable while --unsafe-disk
    is not set in `allow`.
    """
    return any(device.ours or (device.writable and not allow.disk) for device in domain.devices)


def _eligibility(domain: GuestFacts) -> Iterator[CheckResult]:
    unsupported = problems(domain.build)
    if not any(CHECK_NAMES[problem.code] == "type" for problem in unsupported):
        yield _guest_type(domain)
    for problem in unsupported:
        yield refused(CHECK_NAMES[problem.code], problem.code, problem.message, problem.hint, UnsupportedGuestError)
    if hotplug := domain.hotplug_problem:
        yield refused("device", hotplug.code, hotplug.message, hotplug.hint, UnsupportedGuestError)
    if p2m := domain.info.p2m_problem:
        yield refused("address space", p2m.code, p2m.message, SMALLER_P2M, UnsupportedGuestError)


def _guest_type(domain: GuestFacts) -> CheckResult:
    has_wrapper = is_virtio({"b_info": domain.settings})
    if not domain.suspends_itself:
        if has_wrapper:
            return ok("type", "HVM with virtio devices. Xen stops it for each checkpoint.")
        hint = f"A virtio guest has faster devices. See {GUEST_TYPES_PAGE}."
        return ok("type", "HVM without active PV drivers. Xen stops it for each checkpoint.", hint)
    if has_wrapper:
        return warning(
            "type",
            "pv-drivers-active",
            "HVM with virtio devices, but its kernel uses Xen's PV interfaces. So it still suspends itself for each "
            "checkpoint.",
            f"Add xen_nopv to the guest's kernel command line, and reboot it. See {GUEST_TYPES_PAGE}.",
        )
    kind = "PVH" if domain.build.kind == "pvh" else "HVM with PV drivers"
    hint = f"That cost grows with its threads, and --estimate measures it. See {GUEST_TYPES_PAGE}."
    return ok("type", f"{kind}. It suspends itself for each checkpoint.", hint)


def _emulated_hardware(domain: GuestFacts) -> Iterator[CheckResult]:
    """Yield a refusal if the guest has AHCI disks, and a warning if it has no HPET. For guests without PV drivers."""
    if ahci := ahci_problem(domain.settings):
        yield refused("disk", ahci.code, ahci.message, ahci.hint)
    # acpi_save() in Xen's hvm/pmtimer.c adds the time since `last_gtime` to the timer, and does not update that field.
    if domain.settings.get("type.hvm", {}).get("hpet") == "False":
        yield warning(
            "clock",
            "no-hpet",
            "The guest has no HPET, so it may keep time with the ACPI PM timer. Xen advances that timer at each "
            "checkpoint, and the guest's clock would run fast.",
            "Remove hpet=0 from the guest's configuration, and restart it.",
        )


def _resources(domain: GuestFacts, allow: UnsafeOptions, interval_ns: int) -> Iterator[CheckResult]:
    if not domain.suspends_itself:
        yield from _emulated_hardware(domain)
    elif not domain.advertises_suspend and domain.build.kind != "hvm":
        yield warning(
            "suspend",
            "suspend-not-advertised",
            "The guest's kernel has not advertised support for suspend, which every checkpoint requires.",
            "If the guest is booting, repeat this check. After a failover or a migration this warning is harmless. "
            "Linux needs CONFIG_XEN and CONFIG_HIBERNATE_CALLBACKS.",
        )
    if driver := outdated_driver(domain.drivers):
        yield warning(
            "drivers",
            "outdated-driver",
            f"The Windows driver {driver} reconnects all devices after every checkpoint.",
            "Update the guest's PV drivers to 8.2 or later.",
        )
    if log := domain.dirty_log_problem:
        yield refused("dirty log", log.code, log.message, log.hint or "Stop whatever uses the dirty log, and retry.")
    else:
        yield ok("dirty log", "In use by the primary." if domain.engine and domain.engine.alive else "Available.")
    yield from _devices(domain, allow)
    yield from _policers(domain, interval_ns)
    yield _populate_on_demand(domain)
    yield _autostart(domain)


def _devices(domain: GuestFacts, allow: UnsafeOptions) -> Iterator[CheckResult]:
    for device in domain.devices:
        name = _DEVICE_CHECKS.get(device.kind, "device")
        check = check_devices((device,), allow, domain.obstacles)
        for problem in check.refused:
            yield refused(name, problem.code, problem.message, problem.hint, UnsupportedGuestError)
        for problem in check.unprotected:
            yield warning(
                name,
                problem.code,
                problem.message,
                "`checkpointd status` will report this as unsafe. To avoid the risk, remove the device or the "
                "--unsafe option.",
            )
        if not check.refused and not check.unprotected:
            yield _supported_device(name, device)
    if domain.missing_modules and _replicates(domain, allow):
        yield refused(
            "disk",
            "missing-modules",
            f"Disk replication needs kernel modules that dom0 does not have: {', '.join(domain.missing_modules)}.",
            "Install and boot a kernel that has them (Debian: linux-image-amd64).",
            UnsupportedGuestError,
        )
    present = {_DEVICE_CHECKS.get(device.kind) for device in domain.devices}
    for name, message in _NO_DEVICE.items():
        if name not in present:
            may_block = name == "disk" and "output" in present and domain.suspends_itself
            yield _POSSIBLE_NETWORK_DISK if may_block else ok(name, message)


def _supported_device(name: str, device: Device) -> CheckResult:
    if device.kind == DISK and device.ours:
        return ok(name, f"{device} is replicated.")
    if device.kind == DISK:
        return ok(name, str(device), "The other host needs the same image at the same path.")
    if device.kind == NETWORK:
        return ok(name, f"{device} is buffered at {device.interface} in dom0 until its epoch is acknowledged.")
    return ok(name, str(device))


def _policers(domain: GuestFacts, interval_ns: int) -> Iterator[CheckResult]:
    """Warn about each tc policer on the guest's vifs whose burst is shorter than two checkpoint intervals. An epoch's
    packets are released together, and the second interval allows for a late epoch.
    """
    for name, burst_ns in domain.policers.items():
        if burst_ns < 2 * interval_ns:
            yield warning(
                "policer",
                "policer-burst",
                f"The tc policer on {name} has a burst of {burst_ns // 1_000_000} ms at its rate. An epoch's packets "
                "are released together, so the policer drops packets even if the guest stays below that rate.",
                f"Raise the burst to {2 * interval_ns // 1_000_000} ms at that rate, or limit the guest with `rate=` "
                "in its vif configuration instead.",
            )


def _populate_on_demand(domain: GuestFacts) -> CheckResult:
    if not domain.pod_pages:
        return ok("populate on demand", "Not in use.")
    problem = POPULATED_ON_DEMAND
    return refused("populate on demand", problem.code, problem.message, problem.hint)


def _autostart(domain: GuestFacts) -> CheckResult:
    if not domain.boot_file:
        return ok("autostart", "This host does not start the guest at boot.")
    return warning(
        "autostart",
        "autostart",
        f"This host starts the guest at boot ({domain.boot_file}). After a failover it would run on both hosts.",
        "Remove that file.",
    )


def missing_modules(root: Path = Path("/")) -> tuple[str, ...]:
    """Return the modules for disk replication that are neither loaded nor installed. `root` contains sys and lib."""
    installed = root / "lib/modules" / os.uname().release
    known = "".join(text_or_empty(installed / name) for name in ("modules.dep", "modules.builtin"))
    return tuple(
        name
        for name in ("dm-mirror", "nbd")
        if not (root / "sys/module" / name.replace("-", "_")).exists() and f"/{name}.ko" not in known
    )
