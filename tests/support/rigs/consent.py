"""Stands in for a command with --overwrite, without its thread and without real time."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from unittest.mock import Mock, patch

from checkpointd.ha import consent
from checkpointd.ha.ownership import VolumeRecord
from checkpointd.ha.store import OwnershipStore


@contextmanager
def overwriting(records: OwnershipStore, uuid: str, consents: Sequence[VolumeRecord]) -> Iterator[None]:
    """Renew a lease whenever a reader waits. At the end the command is killed: it does not withdraw the lease."""
    lease, seconds = consent.ConsentLease(records, uuid), count(1)

    def renew(_: float) -> None:
        if lease.renew(consents):
            os.utime(lease._path, (0, next(seconds)))  # the kernel's clock may not have advanced

    lease.grant(consents, consent._POLL)
    with patch.object(consent, "time", Mock(sleep=renew)):
        yield
