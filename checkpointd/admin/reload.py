"""Reloads the options of a primary on this host, and waits for the evidence that they are in effect."""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.admin.daemons import DaemonStatus
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.daemon.status import OptionsStatus, PrimaryStatus
from checkpointd.ha import requests
from checkpointd.ha.store import has_primary
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import DaemonError, NoSuchDomainError, UnsupportedGuestError, UsageError
from checkpointd.util.later_effects import continuing

POLL: Final = 0.05  # s; an engine applies a reload after its current checkpoint
APPLY_TIMEOUT: Final = 60.0  # s; covers a guest that is slow to suspend, or that reboots at this moment


def primaries(run_dir: Path, guest: str | None) -> list[DaemonStatus]:
    """Return the primary of `guest`, or all primaries if that is None. Raises CheckpointdError if `guest` has none."""
    if guest is None:
        daemons.check_run_dir(run_dir)
        return [daemon for daemon in daemons.query_all(run_dir) if daemon.role == "primary"]
    if found := daemons.find(run_dir, PrimaryStatus, guest):
        return [found[0]]
    raise NoSuchDomainError(
        f"No primary on this host protects {guest}. Nothing was changed. See `checkpointd status`. If the guest is "
        "rebooting, retry."
    )


def reload(run_dir: Path, primary: DaemonStatus, changes: Mapping[str, str]) -> OptionsStatus:
    """Have a primary reload its options with `changes` as further overrides, and return the options once they are in
    effect. Raises CheckpointdError.
    """
    if (status := _status(primary)) is None:
        raise DaemonError(f"{primary.error} Nothing was changed.")
    if changes and status.arbiter is ArbiterKind.CLUSTER:  # the agent would revert them
        raise UsageError(
            "The cluster keeps this guest's options. Nothing was changed. Use `checkpointd protect "
            f"{shlex.quote(status.name)}`, or the configuration file."
        )
    request = requests.Reload(changes=changes)
    try:
        accepted = send_command(primary, request, tolerant_timeout_factor())
    except (UsageError, UnsupportedGuestError) as error:
        raise type(error)(f"Nothing was changed. {error}") from error
    deadline = time.monotonic() + APPLY_TIMEOUT * tolerant_timeout_factor()
    with continuing("The reload continues."):
        while has_primary(Path(primary.state_dir), status.uuid):
            if time.monotonic() >= deadline:
                raise DaemonError(
                    "The primary has accepted the options, but has not applied them. See `checkpointd status`."
                )
            for entry in registry.running(run_dir):
                now = _status(daemons.query(entry)) if (entry.id, entry.pid) == (primary.id, primary.pid) else None
                if now and now.options.reloads >= accepted.reloads:
                    return replace(now.options, changed=accepted.changed)
            time.sleep(POLL)
    raise DaemonError("The primary has exited during the reload. Start it again, and repeat this command.")


def secondaries(run_dir: Path) -> list[registry.DaemonEntry]:
    """Return this host's secondaries. Raises DaemonError."""
    return [entry for entry in registry.running(run_dir) if entry.role == "secondary"]


def reload_secondary(secondary: registry.DaemonEntry) -> tuple[bool, int | None]:
    """Have a secondary reload its options. Return whether one has changed, and its --sync-rate in bytes/s, which is
    None if unlimited. Raises CheckpointdError.
    """
    return send_command(secondary, requests.ReloadSecondary(), tolerant_timeout_factor())


def _status(primary: DaemonStatus) -> PrimaryStatus | None:
    return next((each for each in primary.domains if isinstance(each, PrimaryStatus)), None)
