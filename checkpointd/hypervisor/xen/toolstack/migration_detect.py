"""Finds out whether somebody else is saving or migrating a domain. Its suspend and its dirty log are then theirs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import is_trusted

PROC: Final = Path("/proc")
# The file name of libxl's helper, as /proc/PID/exe shows it before and after an upgrade of Xen's packages.
_HELPER: Final = ("libxl-save-helper", "libxl-save-helper (deleted)")
# Xl ends the name of a domain in this way if the domain is not the guest (xl_migrate.c): INCOMING while xl still builds
# it, AWAY if its copy may run elsewhere by now and xl destroys it next.
INCOMING: Final = "--incoming"
AWAY: Final = "--migratedaway"
# `xl list` shows this for a domain without a name: xl is creating it, or destroying it, which takes as long as there is
# memory to free.
NAMELESS: Final = "(null)"


def is_guest(name: str, *, promoted: bool) -> bool:
    """Tell a guest's domain by its name from one that xl is bringing here or has sent away. A guest that this host has
    activated may keep the mark of an incoming one, if another domain has the guest's own name. Raises HypervisorError
    while the domain has no name.
    """
    if name == NAMELESS:
        raise HypervisorError("xl is creating or destroying its domain")
    return not name.endswith((AWAY,) if promoted else (INCOMING, AWAY))


def helper_of(domid: int, proc: Path = PROC) -> int | None:
    """Return the pid of the process by which libxl, in whatever toolstack, saves or migrates this domain. None: nobody
    does.

    That process is started with "--save-domain STREAM BACK-CHANNEL DOMID ..." (libxl_save_callout.c of Xen 4.17 to
    4.20), and lives from before the dirty log begins until all memory has left.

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
            continue  # the process has just ended, or is a kernel thread
        if words[1:2] == [b"--save-domain"] and words[4:5] == [b"%d" % domid]:
            return int(entry.name)
    return None
