"""Runs xl, and reads domain configurations, which only the toolstack stores."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.devices import virtio_config
from checkpointd.hypervisor.xen.devices.disk_config import is_replicated
from checkpointd.hypervisor.xen.toolstack.eligibility import BuildInfo, pvh_boot_loader, unsupported
from checkpointd.util.errors import HypervisorError, NoSuchDomainError

log = logging.getLogger(__name__)

# s; `xl list -l` takes 0.1 s. xl waits for the domain's configuration lock, which other processes hold just as briefly
# unless they hang.
TIMEOUT: Final = 20.0
# s; how long to wait for a domain under construction, e.g. after a reboot. xl lists its configuration only when all
# devices are attached. That takes about a second, but xl allows each device 40 s.
CREATION_TIMEOUT: Final = 60.0
CREATION_POLL: Final = 0.5  # s; each poll starts a process
_CALL_HOOKS: Final = ("vif-bridge", "vif-route", "vif-nat")  # the scripts of Xen that source vif-post.d/*.hook


@dataclass(frozen=True, slots=True)
class XlConfig(BuildInfo):
    """A domain's configuration: the "config" object of `xl list -l`."""

    text: str = ""  # JSON
    max_pages: int = 0  # `maxmem`, in pages; 0: not given
    vcpus: int = 1  # `maxvcpus`

    @classmethod
    def of(cls, text: str) -> XlConfig:
        """Parse libxl's JSON. Raises ValueError, TypeError, KeyError or AttributeError if it is malformed."""
        config = json.loads(text)
        build = config.get("b_info", {})
        hvm = build.get("type.hvm", {})  # has the older spellings of two settings
        bypassing = unsupported(config, memory=False)
        return cls(
            kind=str(config["c_info"]["type"]),
            vnuma_nodes=len(build.get("vnuma_nodes", ())),
            nested=_is_on(build.get("nested_hvm")) or _is_on(hvm.get("nested_hvm")),
            altp2m=build.get("altp2m", "disabled") != "disabled" or _is_on(hvm.get("altp2m")),
            stubdomain=_is_on(build.get("device_model_stubdomain")),
            traditional=build.get("device_model_version") == "qemu_xen_traditional",
            unsupported=bypassing,
            unsaved=tuple(each for each in unsupported(config) if each not in bypassing),
            ungated=_bypasses_start_gate(config),
            virtio_corrections=tuple(virtio_config.corrections(config)),
            pvh_boot_loader=pvh_boot_loader(config),
            text=text,
            max_pages=int(build.get("max_memkb", 0)) * 1024 // PAGE_SIZE,
            vcpus=int(build.get("max_vcpus", 1)),
        )

    @classmethod
    def parse(cls, listing: str, domid: int) -> XlConfig | None:
        """Find the configuration of domain `domid` in the output of `xl list -l`. None: the domain is not listed.
        Raises HypervisorError.
        """
        try:
            for entry in json.loads(listing):
                if entry["domid"] == domid:
                    return cls.of(json.dumps(entry["config"], separators=(",", ":")))
            return None
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise HypervisorError(
                f"Cannot parse xl's configuration of domain {domid}: {error!r}. Check `xl list -l {domid}`."
            ) from error


def vif_script(nic: Mapping[str, Any]) -> str:
    """Return the file name of the hotplug script of a NIC in xl's JSON configuration."""
    return os.path.basename(str(nic.get("script") or "vif-bridge"))


def _bypasses_start_gate(config: dict[str, Any]) -> bool:
    """Return whether a guest has a network, but no device whose hotplug script calls the start gate."""
    vif_scripts = [vif_script(nic) for nic in config.get("nics", ())]
    gated = any(script in _CALL_HOOKS or "checkpointd" in script for script in vif_scripts)
    return (
        bool(vif_scripts)
        and not gated
        and not any(is_replicated(disk.get("script")) for disk in config.get("disks", ()))
    )


def _is_on(value: object) -> bool:
    """Read a libxl_defbool, which is a string or absent."""
    return value in (True, "True")


def configuration(
    domid: int,
    *,
    xl: str = "xl",
    timeout: float = TIMEOUT,
    wait_for: float = CREATION_TIMEOUT,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> XlConfig:
    """Read a domain's configuration. Waits up to `wait_for` s for a domain under construction, or for a slow xl. Each
    call of xl gets at least `timeout` s. Raises NoSuchDomainError or HypervisorError.
    """
    deadline, left = clock() + wait_for, wait_for
    waits = False
    while (found := XlConfig.parse(_listing(domid, xl, max(timeout, left)), domid)) is None:
        left = deadline - clock()
        if left <= 0:
            raise HypervisorError(
                f"xl has no configuration for domain {domid} after {wait_for:g} s. The domain is still being created, "
                f"or was not created by xl. Check the output of `xl list -l {domid}`."
            )
        if not waits:
            log.info("Domain %d is being created. Waiting for its configuration.", domid)
            waits = True
        sleep(CREATION_POLL)
    return found


def _listing(domid: int, xl: str, timeout: float) -> str:
    """Return the output of `xl list -l` for this domain. Raises NoSuchDomainError or HypervisorError."""
    try:
        return run(xl, "list", "-l", str(domid), timeout=timeout)
    except HypervisorError as error:
        if "does not exist" in str(error) or "invalid domain identifier" in str(error):
            raise NoSuchDomainError(
                f"There is no domain {domid}. Find the guest's current ID with `xl list`. {error}"
            ) from None
        raise


def run(*command: str, timeout: float) -> str:
    """Run xl for at most `timeout` s, and return its output. Raises HypervisorError with xl's error message."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout, text=True, errors="replace"
        )
    except OSError as error:
        raise HypervisorError(
            f"Cannot run xl: {error.strerror}. Install it (Debian: xen-utils), and add it to the PATH."
        ) from error
    except subprocess.TimeoutExpired:
        raise HypervisorError(
            f"`{' '.join(command)}` did not finish within {timeout:g} s. Check which process holds /var/lock/xl "
            "or the domain's configuration lock."
        ) from None
    if done.returncode:
        cause = done.stderr.strip() or f"exit code {done.returncode}"
        raise HypervisorError(
            f"`{' '.join(command)}` failed: {cause.removesuffix('.')}. If this persists, run the command manually as "
            "root, and check the logs in /var/log/xen."
        )
    return done.stdout
