"""Finds the files from which this process has loaded Xen's libraries."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

SELF: Final = Path("/proc/self")
# A line of /proc/PID/maps (proc(5)) with a library that the backend calls (csrc/libs.c).
_MAPPING: Final = re.compile(
    r"^0*(\w+)-0*(\w+) [^/\n]*(/.*/libxen(?:ctrl|guest|foreignmemory|evtchn|devicemodel|store)\.so[.\d]*)"
    r"(?: \(deleted\))?$",
    re.MULTILINE,
)


def loaded(process: Path = SELF) -> dict[Path, Path]:
    """Map the path of each Xen library that `process` has loaded to its entry in /proc/PID/map_files. The entry has the
    loaded content even if an upgrade has replaced the library, and only root may read it. Raises OSError.
    """
    maps = (process / "maps").read_text(encoding="utf-8", errors="replace")
    return {Path(path): process / f"map_files/{start}-{end}" for start, end, path in _MAPPING.findall(maps)}
