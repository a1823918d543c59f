"""Applies a guest's on_poweroff, on_reboot and on_crash actions in place of xl.

`xl create` leaves a monitor process that destroys or restarts the domain when it shuts down. Before Xen 4.20, that
process exits when the domain is suspended, which happens at the first checkpoint (or with `xl save -c`). Without this
module, a protected guest would stay down after a reboot.

`rename-restart` is treated as `preserve`, because the old domain would keep the guest's UUID and volumes.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import subprocess
import time
import uuid as uuids
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import IO, Any, Final, Protocol, assert_never

from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.hypervisor.xen.core.lib import ffi, lib
from checkpointd.hypervisor.xen.toolstack import recreate, xl
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import make_private_directory
from checkpointd.util.spawn import module_command
from checkpointd.util.syscalls import memory_file

log = logging.getLogger(__name__)

# Runs a command as a separate unit. Processes that outlive it, such as a QEMU disk backend, belong to the guest and
# must not be killed. It inherits nothing from this unit, so the settings that keep guest data private are repeated.
_PROPERTIES: Final = ("KillMode=process", "MemorySwapMax=0", "LimitCORE=0:infinity", "CoredumpFilter=0", "UMask=0077")
START_UNIT: Final = ("systemd-run", "--quiet", "--collect", *(f"--property={p}" for p in _PROPERTIES))
AS_UNIT: Final = (*START_UNIT, "--pipe", "--wait")
# s; how long to wait for xl's monitor process or libvirt, which act as soon as xenstored reports the shutdown. Short,
# because the guest is down in the meantime, but long enough for a busy dom0.
MONITOR_TIMEOUT: Final = 3.0
POLL: Final = 0.1  # s
# s; libxl waits up to 40 s for each backend or hotplug script in turn, and Xen frees about a terabyte per minute. A
# toolstack that takes longer has hung or died.
TOOLSTACK_TIMEOUT: Final = 300.0
DUMP_DIRECTORY: Final = "/var/lib/xen/dump"  # as for xl


_RECREATE: Final = "checkpointd.hypervisor.xen.toolstack.recreate"


class ShutdownAction(StrEnum):
    """What to do with a domain that has shut down."""

    DESTROY = "destroy"
    RESTART = "restart"
    LEAVE = "leave"


# libxl's action_on_shutdown (libxl_types.idl), as its JSON spells it.
_ACTIONS: Final = {
    "destroy": ShutdownAction.DESTROY,
    "restart": ShutdownAction.RESTART,
    "coredump_destroy": ShutdownAction.DESTROY,
    "coredump_restart": ShutdownAction.RESTART,
    # Only xl can preserve the memory for kexec. A plain restart is better than leaving the guest down.
    "soft_reset": ShutdownAction.RESTART,
}
# libxl's default, which it omits from the JSON. xl's defaults, such as on_reboot=restart, are written explicitly.
_DEFAULT: Final = "destroy"
_KEYS: Final = {
    lib.XEN_SHUTDOWN_POWEROFF: "on_poweroff",
    lib.XEN_SHUTDOWN_REBOOT: "on_reboot",
    lib.XEN_SHUTDOWN_CRASH: "on_crash",
    lib.XEN_SHUTDOWN_WATCHDOG: "on_watchdog",
    lib.XEN_SHUTDOWN_SOFT_RESET: "on_soft_reset",
}


@dataclass(frozen=True, slots=True)
class ShutdownDecision:
    """What to do with a domain that has shut down, and why."""

    action: ShutdownAction
    setting: str  # such as "on_reboot=restart"
    dump_core: bool = False  # before the action


def decide(config: str, code: int) -> ShutdownDecision:
    """Choose the action for Xen's shutdown reason `code`. `config`: libxl's JSON."""
    key = _KEYS.get(code)
    if key is None:
        return ShutdownDecision(ShutdownAction.DESTROY, f"unknown shutdown reason {code}")  # as xl does
    action = str(json.loads(config).get(key, _DEFAULT))
    return ShutdownDecision(
        _ACTIONS.get(action, ShutdownAction.LEAVE), f"{key}={action}", action.startswith("coredump_")
    )


@dataclass(frozen=True, slots=True)
class StoppedDomain:
    """A domain that has shut down but has not been destroyed."""

    code: int  # Xen's shutdown reason
    paused: bool  # libxl pauses a domain first when it destroys it


class Toolstack(Protocol):
    """Queries and acts on a terminated domain. Each method raises HypervisorError on failure."""

    def stopped(self, domid: int, uuid: str) -> StoppedDomain | None:
        """Query a domain that has shut down. None: another toolstack has already handled it."""
        ...

    def configuration(self, domid: int) -> str: ...

    def dump_core(self, domid: int, uuid: str) -> None:
        """Write a core dump of the domain over the guest's previous one. A failure is only logged."""
        ...

    def destroy(self, domid: int) -> None: ...

    def restart(self, domid: int, uuid: str, config: str) -> int:
        """Destroy the domain, and recreate it from `config`. Returns the new domid."""
        ...


def handle_shutdown(
    info: DomainInfo,
    reason: EndReason,
    toolstack: Toolstack,
    *,
    limit: float = MONITOR_TIMEOUT,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> ShutdownAction | None:
    """Destroy, restart or preserve a terminated domain as its configuration requires, unless another toolstack acts
    within `limit` seconds. Returns the action if this call has applied it, and otherwise None.
    """
    who = f"Domain {info.domid} ({info.name})"
    if reason not in (EndReason.POWEROFF, EndReason.REBOOT, EndReason.CRASH):
        return None
    began = clock()
    while (stopped := toolstack.stopped(info.domid, info.uuid)) is not None:
        if clock() - began >= (TOOLSTACK_TIMEOUT if stopped.paused else limit):
            break
        sleep(POLL)
    if stopped is None:
        return None
    config = _configuration(info, toolstack)
    if toolstack.stopped(info.domid, info.uuid) is None:  # check again, because xl may have been slow
        return None
    decision = decide(config, stopped.code)
    if decision.dump_core:
        toolstack.dump_core(info.domid, info.uuid)
    match decision.action:
        case ShutdownAction.DESTROY:
            toolstack.destroy(info.domid)
            log.info("%s has shut down and was destroyed (%s).", who, decision.setting)
        case ShutdownAction.RESTART:
            domid = toolstack.restart(info.domid, info.uuid, config)
            log.info(
                "%s was restarted as domain %d (%s). Its next shutdown is handled only if it is protected again.",
                who,
                domid,
                decision.setting,
            )
        case ShutdownAction.LEAVE:
            log.warning(
                "%s has shut down and is preserved (%s). Inspect it, then run `xl destroy %d`, and `xl create` to "
                "restart it.",
                who,
                decision.setting,
                info.domid,
            )
        case _:
            assert_never(decision.action)
    return decision.action


def _configuration(info: DomainInfo, toolstack: Toolstack) -> str:
    """Return the guest's libxl configuration, as the toolstack has it now: devices and memory may have changed. If that
    cannot be read, return the one in `info`, from the start of protection.
    """
    try:
        return toolstack.configuration(info.domid)
    except HypervisorError:
        if "xl" not in info.config:
            raise
        return str(info.config["xl"])


class XlToolstack:
    """Queries, destroys and restarts terminated domains with Xen, xl and libxl. Implements Toolstack."""

    def __init__(self, libs: Any, run_dir: Path) -> None:
        self._libs = libs
        self._run_dir = run_dir

    def stopped(self, domid: int, uuid: str) -> StoppedDomain | None:
        info = ffi.new("struct xen_dominfo *")
        if lib.xen_domain_state(self._libs, domid, info) < 0:
            return None
        ours = str(uuids.UUID(bytes=bytes(ffi.buffer(info.handle)))) == uuid
        # Xen sets the dying flag only after it has freed all memory.
        shut_down = info.flags & lib.XEN_STATE_SHUTDOWN and not info.flags & lib.XEN_STATE_DYING
        code = int(info.flags >> 16 & 0xFF)
        if not (ours and shut_down) or code == lib.XEN_SHUTDOWN_SUSPEND:
            return None
        return StoppedDomain(code, bool(info.flags & lib.XEN_STATE_PAUSED))

    def configuration(self, domid: int) -> str:
        # Do not wait: the domain has long been complete, or is being destroyed.
        return xl.configuration(domid, wait_for=0).text

    def dump_core(self, domid: int, uuid: str) -> None:
        try:
            run(("mkdir", "-p", DUMP_DIRECTORY))
            run(("xl", "dump-core", str(domid), f"{DUMP_DIRECTORY}/{uuid}"))
        except HypervisorError as error:
            log.warning("Domain %d has no core dump. %s", domid, error)

    def destroy(self, domid: int) -> None:
        run(("xl", "destroy", str(domid)))

    def restart(self, domid: int, uuid: str, config: str) -> int:
        """Destroy the domain, recreate it from `config`, and return the new domid. `config` is saved in the run
        directory until the guest runs again, because xl deletes its own copy with the domain.
        """
        path = self._run_dir / "xen" / f"{uuid}.ended.json"
        command = module_command(_RECREATE)
        try:
            make_private_directory(path.parent)
            path.touch(mode=0o600)  # it may contain secrets
            path.write_text(config, encoding="utf-8")
            new = int(run((*command, "--replace", str(domid)), config))
        except (OSError, ValueError, HypervisorError) as error:
            raise HypervisorError(
                f"Could not restart domain {domid} after its shutdown. {error} Check `xl list`. Then start the guest "
                f"with `xl create`, or from its last configuration with `{' '.join(command)} < {path}`."
            ) from error
        path.unlink()
        if less := recreate.lost_kib(config):
            log.warning(
                "Domain %d was restarted at its ballooned size. The remaining %d MiB of its maximum are unavailable "
                "until it is recreated with `xl create`.",
                new,
                less >> 10,
            )
        return new


def create(config: str) -> int:
    """Create and start a domain from libxl's JSON, and return its domid. It has no xl monitor process. Raises
    HypervisorError.
    """
    return int(run(module_command(_RECREATE), config))


def runs_as_unit() -> bool:
    """Return whether this process is part of a systemd unit, and can start another with AS_UNIT."""
    return "INVOCATION_ID" in os.environ and shutil.which("systemd-run") is not None


def run(command: Sequence[str], text: str = "", *, limit: float = TOOLSTACK_TIMEOUT, unit: bool | None = None) -> str:
    """Run `command` with `text` as its input, and return its output. Raises HypervisorError if it fails or exceeds
    `limit` s.

    `unit`: run it as a separate systemd unit; None: only if this process runs as one. That is needed because the
    processes that libxl starts must outlive this process, and may write to paths that are read-only for this unit.
    """
    if unit is None:
        unit = runs_as_unit()
    words = " ".join(command)
    # Use files, because a process that outlives the command would keep a pipe open.
    with memory_file("output") as output, memory_file("errors") as errors:
        try:
            done = subprocess.run(
                (*AS_UNIT, *command) if unit else command,
                input=text.encode(),
                stdout=output,
                stderr=errors,
                timeout=limit,
                start_new_session=True,  # Ctrl-C must not interrupt a half-built domain
            )
        except OSError as error:
            raise HypervisorError(
                f"Cannot run `{words}`: {error.strerror}. Check that the program is installed and in the daemon's PATH."
            ) from error
        except subprocess.TimeoutExpired:
            raise HypervisorError(
                f"`{words}` timed out after {limit:g} s. Check `xl list` and the logs in /var/log/xen."
            ) from None
        if done.returncode:
            cause = _read(errors).strip() or f"exit code {done.returncode}"
            raise HypervisorError(f"`{words}` failed: {cause.removesuffix('.')}. See the logs in /var/log/xen.")
        return _read(output)


def _read(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")
