"""Reloads the options that a running secondary can change: --sync-rate and the allow-lists."""

from __future__ import annotations

import logging
from collections.abc import Callable

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.sync_queue import SyncQueue
from checkpointd.daemon.units import format_size
from checkpointd.hypervisor.base import AllowLists
from checkpointd.util.errors import UsageError

log = logging.getLogger(__name__)


def reload(load: Callable[[], SecondaryOptions], syncs: SyncQueue, lists: AllowLists) -> tuple[bool, int | None]:
    """Read the options again with `load`, and apply --sync-rate and the allow-lists. Return whether they have changed,
    and the new rate. If `load` raises UsageError, nothing is changed.
    """
    options = load()
    rate = options.sync_rate
    changed = lists.update(options) or rate != syncs.rate
    syncs.rate = rate
    log.info(
        "Reloaded --storage-paths, --allow-guest-settings and --sync-rate (%s). Other options need a restart.",
        format_size(rate) if rate else "unlimited",
    )
    return changed, rate


def on_hangup(load: Callable[[], SecondaryOptions], syncs: SyncQueue, lists: AllowLists) -> None:
    """Reload the options after a SIGHUP, and log the result. Invalid options change nothing."""
    log.info("Received SIGHUP, reloading.")
    try:
        reload(load, syncs, lists)
    except UsageError as error:
        log.error("The reload has failed, and no option was changed. Correct this, and reload again. %s", error)
