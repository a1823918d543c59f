"""The agent's heartbeat in etcd, which shows that its host is alive to those that cannot reach it.

It is a key with a lease. etcd measures its age, so no clocks are compared, and a renewal adds no revision. It only
informs `status` and refuses overrides: no failover waits for it, or follows from its expiry.
"""

from __future__ import annotations

import logging
from typing import Final

from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.schema import ClusterState
from checkpointd.cluster.store import ClusterStore
from checkpointd.util.clock import Clock

log = logging.getLogger(__name__)

LEASE_TTL: Final = 10  # s; allows for two failed renewals
RENEW_AFTER_NS: Final = 3_000_000_000  # at every second poll


class Heartbeat:
    """Not thread-safe. `timeout_factor` multiplies LEASE_TTL."""

    def __init__(self, store: ClusterStore, clock: Clock, timeout_factor: int) -> None:
        self._store, self._clock = store, clock
        self._ttl = LEASE_TTL * timeout_factor
        self._lease: str | None = None  # of the key
        self._due_ns = 0

    def renew_if_due(self, state: ClusterState) -> None:
        """`state` has just been read. Blocks for up to three requests. After a failure, the next call retries."""
        if (now := self._clock()) < self._due_ns:
            return
        try:
            lease = self._store.client.renew_lease(self._lease, self._ttl)
            if lease != self._lease or self._store.membership.host not in state.heartbeats:
                self._store.put_heartbeat(lease)
        except EtcdError as error:  # the next poll reports a fault that lasts
            log.debug("Cannot renew this host's heartbeat. %s", error)
        else:
            self._lease, self._due_ns = lease, now + RENEW_AFTER_NS
