"""Runs the senders that copy stopped guests' disks to their learners. A running guest's sender is in its engine."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.cluster.reports import LearnerReport, LearnerState
from checkpointd.daemon import host_config
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.status import LearnerStatus
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.schema import Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import UsageError
from checkpointd.wire.keys import KeyStore

if TYPE_CHECKING:
    from checkpointd.primary.learner_sender import LearnerSender


class StoppedGuestSenders:
    """Runs at most one sender per stopped guest, which copies its disks to a learner. Calls for different guests may be
    concurrent.
    """

    def __init__(self, records: OwnershipStore, run_dir: Path, environment: Mapping[str, str], clock: Clock) -> None:
        """Start without senders. `environment` has the variables of a primary on this host, for reading --sync-rate."""
        self._records, self._run_dir, self._environment, self._clock = records, run_dir, environment, clock
        self._senders: dict[str, LearnerSender] = {}  # by UUID
        self._rate: int | None = None

    def start(self, record: Ownership, info: DomainInfo, host: Host) -> None:
        """Start to copy a stopped guest's disks to `host`, in place of any earlier copy. Raises KeyFileError."""
        from checkpointd.primary.disk.learner_source import StoppedSource  # late, because an idle agent needs neither
        from checkpointd.primary.learner_sender import LearnerSender

        self.stop(info.uuid)
        source, keys = StoppedSource(self._records, record, info), KeyStore(self._records.state_dir / "keys").own()
        self._senders[info.uuid] = LearnerSender(
            source, host, keys, self._run_dir, lambda: self._sync_rate(info.uuid), self._clock
        )

    def stop(self, uuid: str) -> None:
        if sender := self._senders.pop(uuid, None):
            sender.stop()

    def status(self, uuid: str) -> LearnerStatus | None:
        return sender.status() if (sender := self._senders.get(uuid)) else None

    def _sync_rate(self, uuid: str) -> int | None:
        """Read --sync-rate from the configuration file, in bytes/s, because a stopped guest has no primary to reload
        it. While the file is invalid, return the last valid value.
        """
        with suppress(UsageError):
            self._rate = host_config.load(PrimaryOptions, argparse.Namespace(uuid=uuid), self._environment).sync_rate
        return self._rate


def report_of(status: LearnerStatus) -> LearnerReport:
    state = LearnerState.CAUGHT_UP if status.caught_up else LearnerState.SYNCING
    return LearnerReport(
        host=status.host,
        term=status.term,
        state=LearnerState.FAILED if status.failed else state,
        remaining_bytes=status.remaining_bytes,
        problem=status.problem,
    )
