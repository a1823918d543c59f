"""Detects a save or migration of a domain by another program, which then owns its suspend and dirty log."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import is_trusted

PROC: Final = Path("/proc")
# The file name of libxl's helper, as /proc/PID/exe shows it before and after an upgrade of Xen's packages.
_HELPER: Final = ("libxl-save-helper", "libxl-save-helper (deleted)")
# Name suffixes that xl uses during a migration (xl_migrate.c): INCOMING while it builds the destination domain, and
# AWAY on the source domain once the destination may be running.
INCOMING: Final = "--incoming"
AWAY: Final = "--migratedaway"
# The name suffix of COLO's secondary VM, until its promotion (colo/secondary_vm.py).
SECONDARY_VM: Final = "--secondary-vm"
# The name suffix of the paused domain with a PVH guest's replica (shell/replica.py).
REPLICA_SHELL: Final = "--replica-shell"
SHELLS: Final = (SECONDARY_VM, REPLICA_SHELL)
# `xl list` shows this while xl creates or destroys a domain. Destruction lasts until all memory is freed.
NAMELESS: Final = "(null)"


def is_guest(name: str, *, promoted: bool) -> bool:
    """Return whether the domain name `name` is that of a guest, and not of an incoming or migrated-away copy or a
    shell. `promoted`: this host has promoted the guest, so a name that ends in "--incoming" counts too: it stays if
    another domain has the guest's name. Raises HypervisorError while the domain has no name.
    """
    if name == NAMELESS:
        raise HypervisorError(
            "xl is creating or destroying the guest's domain. Its state is not known yet. Try again when `xl list` "
            "no longer shows a domain named (null)."
        )
    return not name.endswith((AWAY, *SHELLS) if promoted else (INCOMING, AWAY, *SHELLS))


def helper_of(domid: int, proc: Path = PROC) -> int | None:
    """Return the pid of the libxl-save-helper that is saving or migrating this domain, if there is one.

    Its arguments are "--save-domain STREAM BACK-CHANNEL DOMID ..." (libxl_save_callout.c of Xen 4.17 to 4.20). It runs
    from before the dirty log is enabled until all memory is sent.

    Any user can start a process with these arguments, so the executable and the user are checked too. They are checked
    first, because a hostile process can make a read of its command line block. csrc/migration_detect.c applies the same
    rule.
    """
    for entry in proc.iterdir():
        if not entry.name.isdecimal():
            continue
        try:
            if os.path.basename(os.readlink(entry / "exe")) not in _HELPER or not is_trusted(entry):
                continue
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue  # the process has just exited, or is a kernel thread
        if words[1:2] == [b"--save-domain"] and words[4:5] == [b"%d" % domid]:
            return int(entry.name)
    return None
