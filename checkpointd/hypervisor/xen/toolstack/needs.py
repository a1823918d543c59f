"""Tells whether xl could build a guest here: all that its configuration names is there, and dom0 has fixed memory."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.hypervisor.xen.toolstack import permissions, requirements
from checkpointd.hypervisor.xen.toolstack import xl as commands
from checkpointd.util.errors import HypervisorError, UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence

_SETTINGS: Final = "etc/xen/xl.conf"
_VERSION: Final = re.compile(rb"\bversion (\d+(?:\.\d+)*)")
# Xl looks for this option of Xen's to learn that dom0's memory is fixed, and then takes none of it (xl.conf(5),
# autoballoon): sizes or shares, joined by commas. Xl ignores what it does not understand.
_SIZE: Final = r"-?\d+[bBkKmMgGtT]?"
_DOM0_MEM: Final = re.compile(rf"(^| )dom0_mem=((min:|max:)?({_SIZE}|({_SIZE}\+)?\d{{1,2}}%),?)+($| )")


def trouble(
    config: str, allowed: Sequence[str] = (), *, xl: str = "xl", timeout: float = commands.TIMEOUT, root: str = "/"
) -> str:
    """Say why the guest of this configuration could not be built here; "": it could, as far as can be tried. Xl is
    really run, for `timeout` s at most: `xl list 0` needs its libraries, xenstored and Xen, and changes nothing.
    `allowed`: see permissions.require_allowed(). An empty `config` tests only xl.
    """
    try:
        permissions.require_allowed(config or "{}", allowed)  # first: lacking() executes the device model
    except HypervisorError as error:
        return str(error)
    if missing := lacking(config, root):
        return f"this host lacks what the guest's configuration names: {', '.join(missing)}; provide it here"
    try:
        commands.ask(xl, "list", "0", timeout=timeout)
    except HypervisorError as error:
        return str(error)
    return ""


def lacking(config: str, root: str = "/") -> list[str]:
    """List what this host lacks to run the guest of `config` (JSON, as `xl list -l` has it)."""
    return requirements.missing(config, root)


def emulator(root: str = "/") -> str:
    """Return the version of the device model that HVM guests get here, such as "7.2.22"; "": there is none, or it does
    not say.
    """
    if not (qemu := requirements.first(Path(root), requirements.QEMU)):
        return ""
    try:
        said = subprocess.run(
            [qemu, "--version"], stdin=subprocess.DEVNULL, capture_output=True, timeout=requirements.RUN_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    found = _VERSION.search(said.stdout)
    return found[1].decode() if found else ""


def has_network(config: str) -> bool:
    """Return whether the guest of `config` (JSON, as `xl list -l` has it) has a network. False if that is not clear."""
    try:
        return bool(json.loads(config).get("nics"))
    except (ValueError, AttributeError, RecursionError):
        return False


def require_fixed_dom0(*, xl: str = "xl", timeout: float = commands.TIMEOUT, root: str = "/") -> None:
    """Raise UsageError if xl takes memory from dom0 for each domain that it builds. Xl would hold its lock meanwhile
    (xl_vmcontrol.c, create_domain()): on a standby that is as long as the guest is protected, and nobody could create
    another domain. Raises HypervisorError if xl cannot be asked.
    """
    try:
        with open(os.path.join(root, _SETTINGS), encoding="utf-8", errors="replace") as file:
            found = re.findall(r"""^\s*autoballoon\s*=\s*["']?(\w+)""", file.read(), re.MULTILINE)
    except OSError:
        found = []
    word = found[-1] if found else "auto"
    if word in ("off", "0"):
        return
    if word not in ("on", "1") and _DOM0_MEM.search(
        commands.ask(xl, "info", "xen_commandline", timeout=timeout).strip()
    ):
        return
    raise UsageError(
        "xl takes memory from dom0 for each domain that it builds here, and nobody could create another for as long as "
        "a guest is replicated to this host: boot Xen with dom0_mem=SIZE,max:SIZE (Debian: GRUB_CMDLINE_XEN_DEFAULT in "
        '/etc/default/grub.d/xen.cfg), and have no autoballoon="on" in /etc/xen/xl.conf'
    )
