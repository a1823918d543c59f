"""The agent's heartbeat in etcd, which shows that its host is alive, and that no other machine has its identity.

It is a key with a lease. etcd measures its age, so no clocks are compared, and a renewal adds no revision. No failover
follows from its expiry.

Its value is the boot ID of the machine that holds it. Another ID is that of this host's previous boot, or of a machine
of which this one is an exact clone. To distinguish them, the agent appends CHALLENGE, which a running holder removes.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.store import ClusterStore
from checkpointd.util.clock import Clock
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

LEASE_TTL: Final = 10  # s; allows for two failed renewals
RENEW_AFTER_NS: Final = 3_000_000_000  # at every second poll
OVERDUE_NS: Final = 2_000_000_000  # after a renewal was due; one poll
CHALLENGE: Final = b"?"
HEARTBEAT_HELD: Final = Problem(
    "heartbeat-held",
    "The host's heartbeat in etcd belongs to its previous boot, or to another machine with the same key.",
    "After a reboot, wait a few seconds until it expires. Otherwise see `checkpointd runbook heartbeat-held`.",
)


class Conflict(Enum):
    """How certain it is that another machine has this host's identity, when its heartbeat has another boot ID."""

    POSSIBLE = auto()  # the ID may be that of this host's previous boot
    CONFIRMED = auto()  # the holder has answered a challenge, so it runs on another machine


def is_foreign(value: bytes | None, boot: str) -> bool:
    """Return whether `value`, this host's heartbeat in etcd, exists and has a boot ID other than `boot`."""
    return value is not None and value.removesuffix(CHALLENGE) != boot.encode()


class Heartbeat:
    """Maintains this host's heartbeat in etcd, and detects a clone that holds it. `timeout_factor` multiplies the
    lease's lifetime of LEASE_TTL seconds.

    Only keep_alive() is thread-safe. Call the other methods after a read of `store`. Each blocks for up to three
    requests, and the next call retries a failure.
    """

    def __init__(self, store: ClusterStore, clock: Clock, timeout_factor: int, boot: str) -> None:
        self._store, self._clock, self._boot = store, clock, boot
        self._ttl = LEASE_TTL * timeout_factor
        self._lease: str | None = None  # of the key
        self._due_ns = 0
        self._previous: bytes | None = None  # the value at the end of the last check()

    def check(self) -> Conflict | None:
        """Return a Conflict if, in the last read of etcd, this host's heartbeat has another boot ID, as from a clone.
        Also mark that heartbeat, to test whether its writer still runs. The agent may act on the read only after None.
        """
        value = self._store.heartbeat()
        if value is None and self._lease is None:  # two clones may start together
            value = self.renew_if_due()
        previous, self._previous = self._previous, value
        if value is None or not is_foreign(value, self._boot):
            return None
        if previous == value + CHALLENGE:
            return Conflict.CONFIRMED
        if not value.endswith(CHALLENGE):
            with suppress(EtcdError):
                self._previous = self._store.swap_heartbeat(value, value + CHALLENGE, None)
        return Conflict.POSSIBLE

    def renew_if_due(self) -> bytes | None:
        """Create or renew this host's heartbeat in etcd if that is due, which also removes a clone's CHALLENGE mark.
        Return the heartbeat's value in etcd, if any. Call this only if check() has found no conflict.
        """
        value, own = self._store.heartbeat(), self._boot.encode()
        if (now := self._clock()) < self._due_ns:
            return value
        try:
            lease = self._store.client.renew_lease(self._lease, self._ttl)
            if lease != self._lease or value != own:
                value = self._store.swap_heartbeat(value, own, lease)
        except EtcdError as error:  # the next poll reports a fault that lasts
            log.debug("Cannot renew this host's heartbeat. %s", error)
        else:
            self._lease, self._due_ns = lease, now + RENEW_AFTER_NS
        return value

    def keep_alive(self) -> None:
        """Renew the heartbeat's lease in etcd if renew_if_due() is overdue. Call this from a separate thread, because
        the caller of renew_if_due() also uses the state directory, and so may hang.
        """
        if self._lease and self._clock() >= self._due_ns + OVERDUE_NS:
            with suppress(EtcdError):
                self._store.client.renew_lease(self._lease, self._ttl)
