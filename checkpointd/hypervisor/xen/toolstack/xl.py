"""Asks dom0's toolstack, xl, about domains: their configurations, which Xen does not know."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.disks.config import is_replicated
from checkpointd.hypervisor.xen.eligibility import BuildInfo, unsupported
from checkpointd.util.errors import HypervisorError, NoSuchDomainError

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

# s; `xl list -l` takes 0.1 s. Xl waits for the lock of the domain's configuration, which others hold as briefly; a
# process that holds it for longer hangs.
TIMEOUT: Final = 20.0
# s; how long to wait for a domain that is being created, such as one that has just rebooted. Xl lists its configuration
# only once the domain is complete with disks and networks. That takes a second or so; xl allows each device 40 s.
CREATION: Final = 60.0
CREATION_POLL: Final = 0.5  # s between two looks; each starts a process
_CALL_HOOKS: Final = ("vif-bridge", "vif-route", "vif-nat")  # the scripts of Xen that source vif-post.d/*.hook


@dataclass(frozen=True, slots=True)
class XlConfig(BuildInfo):
    """A domain's configuration, as `xl list -l` gives it under "config"."""

    text: str = ""  # JSON
    max_pages: int = 0  # `maxmem`, in pages; 0: not given

    @classmethod
    def of(cls, text: str) -> XlConfig:
        """Parse the JSON of one configuration. Raises ValueError, TypeError, KeyError or AttributeError if `text` is
        something else.
        """
        config = json.loads(text)
        build = config.get("b_info", {})
        hvm = build.get("type.hvm", {})  # has the older spellings of two settings
        return cls(
            kind=str(config["c_info"]["type"]),
            vnuma_nodes=len(build.get("vnuma_nodes", ())),
            nested=_is_on(build.get("nested_hvm")) or _is_on(hvm.get("nested_hvm")),
            altp2m=build.get("altp2m", "disabled") != "disabled" or _is_on(hvm.get("altp2m")),
            stubdomain=_is_on(build.get("device_model_stubdomain")),
            traditional=build.get("device_model_version") == "qemu_xen_traditional",
            unsupported=unsupported(config),
            ungated=_bypasses_start_gate(config),
            text=text,
            max_pages=int(build.get("max_memkb", 0)) * 1024 // PAGE_SIZE,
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
                f"xl's description of domain {domid} is not understood ({error!r}): see what `xl list -l {domid}` says"
            ) from error


def _bypasses_start_gate(config: dict[str, Any]) -> bool:
    """Return whether a guest has a network, but no device whose hotplug script calls the start gate."""
    vif_scripts = [os.path.basename(nic.get("script") or "vif-bridge") for nic in config.get("nics", ())]
    gated = any(script in _CALL_HOOKS or "checkpointd" in script for script in vif_scripts)
    return (
        bool(vif_scripts)
        and not gated
        and not any(is_replicated(disk.get("script")) for disk in config.get("disks", ()))
    )


def _is_on(value: object) -> bool:
    """Read a switch of libxl's (defbool): a text, or not there."""
    return value in (True, "True")


def configuration(
    domid: int,
    *,
    xl: str = "xl",
    timeout: float = TIMEOUT,
    patience: float = CREATION,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> XlConfig:
    """Ask xl for a domain's configuration. Waits up to `patience` s for a domain that is being created, and for an xl
    that answers late because its host is busy. Each question gets at least `timeout` s.

    Raises NoSuchDomainError, or HypervisorError with what xl said.
    """
    deadline, left = clock() + patience, patience
    waits = False
    while (found := XlConfig.parse(_listing(domid, xl, max(timeout, left)), domid)) is None:
        left = deadline - clock()
        if left <= 0:
            raise HypervisorError(
                f"xl does not know the configuration of domain {domid}: it is still being created after "
                f"{patience:g} s, or was not created by xl. See what `xl list -l {domid}` says"
            )
        if not waits:
            log.info("domain %d is being created: waiting for its configuration", domid)
            waits = True
        sleep(CREATION_POLL)
    return found


def _listing(domid: int, xl: str, timeout: float) -> str:
    """Return what `xl list -l` prints about this domain. Raises NoSuchDomainError, HypervisorError."""
    try:
        return run(xl, "list", "-l", str(domid), timeout=timeout)
    except HypervisorError as error:
        if "does not exist" in str(error) or "invalid domain identifier" in str(error):
            raise NoSuchDomainError(f"there is no domain {domid}: {error}") from None
        raise


def run(*command: str, timeout: float) -> str:
    """Run a command of xl's, for `timeout` s at most, and return what it prints. Raises HypervisorError with what xl
    complained of.
    """
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout, text=True, errors="replace"
        )
    except OSError as error:
        raise HypervisorError(
            f"cannot run xl ({error.strerror}): install it (Debian: xen-utils), and put it on the PATH"
        ) from error
    except subprocess.TimeoutExpired:
        raise HypervisorError(
            f"`{' '.join(command)}` has not answered within {timeout:g} s: look who holds /var/lock/xl "
            "or the domain's configuration"
        ) from None
    if done.returncode:
        said = done.stderr.strip() or f"exit code {done.returncode}"
        raise HypervisorError(f"`{' '.join(command)}` failed: {said}")
    return done.stdout
