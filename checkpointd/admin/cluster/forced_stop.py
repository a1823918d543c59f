"""Stores in etcd, for as long as `stop --force` runs, its consent that the owners destroy the guests' domains.

The spec only requests a clean shutdown. The consent is a separate key with a lease, so it also ends if its command is
killed, and no later command inherits it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.cluster.etcd import EtcdError
from checkpointd.daemon.waiting import Output

LEASE_TTL: Final = 5  # s; allows for two failed renewals
RENEW_INTERVAL: Final = 1.0  # s; a survey can take longer than the lease, so a thread renews it


@contextmanager
def forced_stop(client: ClusterClient, uuids: Sequence[str], output: Output) -> Iterator[None]:
    """Within the context, let the owners destroy these guests if their specs request a stop. Raises EtcdError."""
    store, ttl, ended = client.store, LEASE_TTL * client.factor, threading.Event()

    def renew(lease: str | None) -> str:
        if (renewed := store.client.renew_lease(lease, ttl)) != lease:
            store.force_stops(uuids, renewed)
        return renewed

    def keep_alive(lease: str) -> None:
        while not ended.wait(RENEW_INTERVAL):
            with suppress(EtcdError):  # the command reports the loss of etcd
                lease = renew(lease)

    thread = threading.Thread(target=keep_alive, args=(renew(None),), name="lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        try:
            store.end_forced_stops(uuids)
        except EtcdError:
            output.warn(f"--force could not be withdrawn. It continues until etcd has had a quorum for {ttl} s.")
