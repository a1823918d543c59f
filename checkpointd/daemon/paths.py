"""Locates the configuration file, the state directory (persistent) and the run directory (volatile).

The directories belong to the host, not to a role: the hotplug script and `status` must find the records of both
daemons. A value in any table of the configuration file therefore applies to every command.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from checkpointd.util.errors import StateError, UsageError
from checkpointd.util.fs import make_private_directory

CONFIG_FILE = Path("/etc/checkpointd.toml")
CONFIG_VARIABLE = "CHECKPOINTD_CONFIG"
STATE_VARIABLE = "CHECKPOINTD_STATE_DIR"
RUN_VARIABLE = "CHECKPOINTD_RUN_DIR"
HOST_KEYS = ("state-dir", "run-dir")  # the keys of the configuration file that apply to every command
ALL_GROUPS = "lvm"  # in storage-paths: every volume group
STORAGE_PATHS = (ALL_GROUPS, "/srv/xen", "/var/lib/xen/images")  # the default; no file of dom0 is in these directories


def config_file(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the configuration file to read if no flag names one: $CHECKPOINTD_CONFIG, otherwise CONFIG_FILE.

    None: CONFIG_FILE does not exist, or this user may not read it. Such a user runs separate daemons, with
    separate directories.
    """
    if given := environ.get(CONFIG_VARIABLE):
        return Path(given)
    try:
        os.close(os.open(CONFIG_FILE, os.O_RDONLY))
    except OSError as error:
        # Any other error, such as a dangling link, is reported when the file is read: the defaults have no fence.
        if not os.path.lexists(CONFIG_FILE) or (isinstance(error, PermissionError) and os.geteuid() != 0):
            return None
    return CONFIG_FILE


def values_of(document: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return the value of `key` in each table of a parsed configuration file that has it, by the table's name."""
    return {name: table[key] for name, table in document.items() if isinstance(table, dict) and key in table}


def host_directory(key: str, values: Mapping[str, Any]) -> Path | None:
    """Return the directory that the configuration file sets for `key`, such as `state-dir`, or None if it is unset.
    `values` has the value of `key` by TOML table. Raises UsageError if one is not a path, or if they differ.
    """
    if not all(isinstance(value, str) and value and "\0" not in value for value in values.values()):
        raise UsageError(f"{key} in the configuration file is not a path. Set it to a directory name in quotes.")
    found = {Path(value).absolute() for value in values.values()}
    if len(found) > 1:
        tables = " and ".join(f"[{name}]" for name in values)
        raise UsageError(f"{key} differs between {tables} in the configuration file. Set it only once per host.")
    return next(iter(found), None)


def default_state_dir() -> Path:
    """Return the state directory without reading the configuration file.

    $CHECKPOINTD_STATE_DIR names it; otherwise it is /var/lib/checkpointd for root, and below the XDG state directory
    for other users. Raises UsageError if such a user has no home directory.
    """
    if given := os.environ.get(STATE_VARIABLE):
        return Path(given).absolute()
    if os.geteuid() == 0:
        return Path("/var/lib/checkpointd")
    try:
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "checkpointd"
    except RuntimeError:
        raise UsageError(f"This user has no home directory for checkpointd's state. Set {STATE_VARIABLE}.") from None


def default_run_dir() -> Path:
    """Return the run directory without reading the configuration file.

    $CHECKPOINTD_RUN_DIR names it; otherwise it is /run/checkpointd for root, and below the XDG run directory for other
    users.
    """
    if given := os.environ.get(RUN_VARIABLE):
        return Path(given).absolute()
    if os.geteuid() == 0:
        return Path("/run/checkpointd")
    if home := os.environ.get("XDG_RUNTIME_DIR"):
        return Path(home) / "checkpointd"
    # private() rejects this directory if another user has created it:
    return Path("/tmp") / f"checkpointd-{os.geteuid()}"  # noqa: S108


def log_file(state_dir: Path, name: str) -> Path:
    """Return the path of the log file of a process that the agent has started without systemd."""
    return state_dir / "logs" / f"{name}.log"


def private(directory: Path) -> Path:
    """Create `directory` if it is missing, and return it. Raises StateError if other users could write to it."""
    try:
        make_private_directory(directory)
        link, found = directory.lstat(), directory.stat()  # check a link, too: its owner could point it elsewhere
    except OSError as error:
        raise StateError(
            f"Cannot create {directory}: {error.strerror}. Create it for this user, or choose another directory."
        ) from error
    others_write = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    if {link.st_uid, found.st_uid} != {os.geteuid()} or others_write:
        raise StateError(
            f"{directory} is writable by other users. Remove it, fix it with chown and chmod 700, or choose another "
            "directory."
        )
    return directory
