"""Does the toolstack's part when a guest ends, if nobody else does it.

The process that `xl create` leaves beside a domain, to destroy it when it powers off and to create it anew when it
reboots, ends as soon as it sees the domain suspended, and our first epoch is a suspend. (`xl save -c` has the same
effect.) Without this module a protected guest that reboots would not come back.

The domain's configuration decides, as it would for xl. Core dumps and renaming are not done: such a domain is left
alone, and a log line says so.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import subprocess
import tempfile
import time
import uuid as uuids
from dataclasses import dataclass
from enum import StrEnum
from typing import IO, TYPE_CHECKING, Any, Final, Protocol

from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.lib import ffi, lib
from checkpointd.hypervisor.xen.toolstack import recreate, xl
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import make_private_directory
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from checkpointd.hypervisor.base import DomainInfo

log = logging.getLogger(__name__)

# s; xl's own process, or libvirt, acts as soon as xenstored reports the shutdown. Short, because the guest is down
# meanwhile, and long enough for a busy dom0.
MONITOR_TIMEOUT: Final = 3.0
LOOK: Final = 0.1  # s; between two looks whether somebody else acts
# s; libxl gives up on a device's backend or script after 40 s, one after the other, and Xen frees a terabyte of guest
# in a minute. A toolstack that takes longer hangs, or has died.
TOOLSTACK_TIMEOUT: Final = 300.0


class ShutdownAction(StrEnum):
    """What to do with a domain that has shut down: destroy it, start it again, or leave it to an operator."""

    DESTROY = "destroy"
    RESTART = "restart"
    LEAVE = "leave"


# libxl's action_on_shutdown (libxl_types.idl), as its JSON spells it.
_DEEDS: Final = {
    "destroy": ShutdownAction.DESTROY,
    "restart": ShutdownAction.RESTART,
    # Only libxl within xl keeps the memory for what the guest boots into (kexec): a guest that is up again is better
    # than none.
    "soft_reset": ShutdownAction.RESTART,
}
# What libxl does by default, which it leaves out of the JSON. Xl's own defaults, such as "restart" for on_reboot, are
# written there.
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

    deed: ShutdownAction
    why: str  # the configuration's words, such as "on_reboot=restart"


def decide(config: str, code: int) -> ShutdownDecision:
    """Decide what to do with a domain that shut down with Xen's reason `code`. `config`: as `xl list -l` gives it."""
    key = _KEYS.get(code)
    if key is None:
        return ShutdownDecision(ShutdownAction.DESTROY, f"unknown shutdown reason {code}")  # as xl does
    action = str(json.loads(config).get(key, _DEFAULT))
    return ShutdownDecision(_DEEDS.get(action, ShutdownAction.LEAVE), f"{key}={action}")


@dataclass(frozen=True, slots=True)
class StoppedDomain:
    """A domain that has shut down and is still there."""

    code: int  # Xen's shutdown reason
    paused: bool  # libxl may be destroying the domain, because it pauses it first


class Toolstack(Protocol):
    """Looks at a domain that has ended, and acts on it. Each call raises HypervisorError if it fails."""

    def left(self, domid: int, uuid: str) -> StoppedDomain | None:
        """Look at a domain that has shut down. None: somebody else has dealt with it."""
        ...

    def configuration(self, domid: int) -> str: ...

    def destroy(self, domid: int) -> None: ...

    def restart(self, domid: int, uuid: str, config: str) -> int:
        """Destroy the domain, and create it anew by `config`. Returns the new domid."""
        ...


def handle_shutdown(
    info: DomainInfo,
    reason: EndReason | None,
    toolstack: Toolstack,
    *,
    limit: float = MONITOR_TIMEOUT,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Do the toolstack's part of a domain's end if nobody else does (see Hypervisor.settle). `limit`: s; how long
    another toolstack has to do it first.
    """
    who = f"domain {info.domid} ({info.name})"
    if reason is None:
        log.warning(
            "%s lives on, and nobody looks after its end: xl's own process went when an epoch suspended the guest. "
            "Protect it again; or, once it has shut down, `xl destroy %d`, and `xl create` if it is to run again",
            who,
            info.domid,
        )
    if reason not in (EndReason.POWEROFF, EndReason.REBOOT, EndReason.CRASH):
        return
    began = clock()
    while (left := toolstack.left(info.domid, info.uuid)) is not None:
        if clock() - began >= (TOOLSTACK_TIMEOUT if left.paused else limit):
            break
        sleep(LOOK)
    if left is None:
        return
    config = _configuration(info, toolstack)
    if toolstack.left(info.domid, info.uuid) is None:  # looks again, because xl may have taken long to answer
        return
    decision = decide(config, left.code)
    match decision.deed:
        case ShutdownAction.DESTROY:
            toolstack.destroy(info.domid)
            log.info("%s has ended: destroyed (%s), for no xl did it", who, decision.why)
        case ShutdownAction.RESTART:
            domid = toolstack.restart(info.domid, info.uuid, config)
            log.info(
                "%s is domain %d now (%s), for no xl did it: nor will one look after its next end, unless it is "
                "protected again",
                who,
                domid,
                decision.why,
            )
        case ShutdownAction.LEAVE:
            log.warning(
                "%s has ended and is left as it is (%s): look at it, then `xl destroy %d`, and `xl create` if it is to "
                "run again",
                who,
                decision.why,
                info.domid,
            )


def _configuration(info: DomainInfo, toolstack: Toolstack) -> str:
    """Read the configuration as it is now, because devices and memory may have changed; if that fails, take the one
    from the beginning of protection.
    """
    try:
        return toolstack.configuration(info.domid)
    except HypervisorError:
        if "xl" not in info.config:
            raise
        return str(info.config["xl"])


class XlToolstack:
    """Acts on domains of this host, through Xen, xl and libxl."""

    def __init__(self, libs: Any, run_dir: Path) -> None:
        self._libs = libs
        self._run_dir = run_dir

    def left(self, domid: int, uuid: str) -> StoppedDomain | None:
        info = ffi.new("struct xen_dominfo *")
        if lib.xen_domain_state(self._libs, domid, info) < 0:
            return None
        ours = str(uuids.UUID(bytes=bytes(ffi.buffer(info.handle)))) == uuid
        # Xen says "dying" only once it has freed all memory.
        shut_down = info.flags & lib.XEN_STATE_SHUTDOWN and not info.flags & lib.XEN_STATE_DYING
        code = int(info.flags >> 16 & 0xFF)
        if not (ours and shut_down) or code == lib.XEN_SHUTDOWN_SUSPEND:
            return None
        return StoppedDomain(code, bool(info.flags & lib.XEN_STATE_PAUSED))

    def configuration(self, domid: int) -> str:
        # No patience: the domain was complete long ago, or is being destroyed.
        return xl.configuration(domid, patience=0).text

    def destroy(self, domid: int) -> None:
        run(("xl", "destroy", str(domid)))

    def restart(self, domid: int, uuid: str, config: str) -> int:
        """See Toolstack. The configuration is kept on disk until the guest runs again, because xl loses it with the
        domain.
        """
        path = self._run_dir / "xen" / f"{uuid}.ended.json"
        command = module_command("checkpointd.hypervisor.xen.toolstack.recreate")
        try:
            make_private_directory(path.parent)
            path.touch(mode=0o600)  # it may name secrets of the guest
            path.write_text(config, encoding="utf-8")
            said = run((*command, "--replace", str(domid)), config)
            new = int(said)
        except (OSError, ValueError, HypervisorError) as error:
            raise HypervisorError(
                f"domain {domid} has ended and could not be started again: {error}. See what is left by `xl list`, "
                f"then `xl create` it, or, by the configuration that it had, `{' '.join(command)} < {path}`"
            ) from error
        path.unlink()
        if less := recreate.given_up(config):
            log.warning(
                "domain %d began with the memory that the guest had at last, and cannot get the other %d MiB of its "
                "maximum before it is created by `xl create`",
                new,
                less >> 10,
            )
        return new


def run(command: Sequence[str], text: str = "", *, limit: float = TOOLSTACK_TIMEOUT, unit: bool | None = None) -> str:
    """Run `command` with `text` on its input, and return what it prints. Raises HypervisorError if it fails, or takes
    longer than `limit` s.

    `unit`: run it as a systemd unit of its own; None: if this process is one. What libxl starts for a domain has to
    outlive this process, and may write where our unit must not.
    """
    if unit is None:
        unit = "INVOCATION_ID" in os.environ and shutil.which("systemd-run") is not None
    # Processes that the command leaves belong to the guest, such as a QEMU that serves a disk: they are not killed.
    wrapped = (*("systemd-run", "--quiet", "--pipe", "--wait", "--collect", "--property=KillMode=process"), *command)
    words = " ".join(command)
    # Files and not pipes: a pipe stays open as long as a process that outlives the command has it.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        try:
            done = subprocess.run(
                wrapped if unit else command,
                input=text.encode(),
                stdout=output,
                stderr=errors,
                timeout=limit,
                start_new_session=True,  # a Ctrl-C must not reach a domain that is half built
            )
        except OSError as error:
            raise HypervisorError(f"`{words}` cannot be run: {error.strerror}") from error
        except subprocess.TimeoutExpired:
            raise HypervisorError(f"`{words}` has not ended within {limit:g} s") from None
        if done.returncode:
            said = _read(errors).strip() or f"exit code {done.returncode}"
            raise HypervisorError(f"`{words}` failed: {said}")
        return _read(output)


def _read(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")
