"""Reloads --sync-rate, which is the only option that a running secondary can change."""

from __future__ import annotations

import logging
from collections.abc import Callable

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.sync_queue import SyncQueue
from checkpointd.daemon.units import format_size
from checkpointd.util.errors import UsageError

log = logging.getLogger(__name__)


def reload(load: Callable[[], SecondaryOptions], syncs: SyncQueue) -> tuple[int | None, int | None]:
    """Handle a ReloadSyncRate. Raises the UsageError of `load`, and has then changed nothing."""
    old, new = syncs.rate, load().sync_rate
    syncs.rate = new
    log.info("Reloaded --sync-rate: %s. Other options need a restart.", format_size(new) if new else "unlimited")
    return old, new


def on_hangup(load: Callable[[], SecondaryOptions], syncs: SyncQueue) -> None:
    """Reload for SIGHUP. The log has the result."""
    log.info("Received SIGHUP, reloading --sync-rate.")
    try:
        reload(load, syncs)
    except UsageError as error:
        log.error("The reload has failed, and no option was changed. Correct this, and reload again. %s", error)
