"""Detects guests that this host starts at boot, which could cause a split brain after a failover."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from xml.sax.saxutils import escape

AUTOSTART: Final = Path("/etc/xen/auto")  # xl configurations that the xendomains service starts
LIBVIRT: Final = Path("/etc/libvirt/libxl/autostart")  # XML that libvirt starts (`virsh autostart`)
# xendomains saves guests here by name at host shutdown. At the next boot it restores every file, and removes only those
# that it could restore.
SAVED: Final = Path("/var/lib/xen/save")


def starts_at_boot(
    uuid: str, name: str, directories: Iterable[Path] = (AUTOSTART, LIBVIRT), saved: Path = SAVED
) -> Path | None:
    """Return the configuration or save file from which this host starts the guest at boot, if there is one."""
    uuid_line = re.compile(
        rf"""^([^#\n]*;)?\s*(uuid\s*=\s*["']{re.escape(uuid)}["']|<uuid>{re.escape(uuid)}</uuid>)""",
        re.MULTILINE | re.IGNORECASE,
    )
    name_line = re.compile(
        rf"""^([^#\n]*;)?\s*(name\s*=\s*["']{re.escape(name)}["']|<name>{re.escape(escape(name))}</name>)""",
        re.MULTILINE,
    )
    for path in sorted(path for directory in directories for path in _files(directory)):
        try:
            text = path.read_text(encoding="utf-8", errors="replace")
        except OSError:
            continue  # a file that root cannot read starts no guest
        if uuid_line.search(text) or (name and name_line.search(text)):
            return path
    return saved / name if "/" not in name and (saved / name).is_file() else None


def _files(directory: Path) -> list[Path]:
    try:
        return [path for path in directory.iterdir() if path.is_file()]
    except OSError:
        return []
