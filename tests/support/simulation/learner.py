"""The copy of the disk to a learner. It overwrites the learner's volume under the real rules."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.cluster.reports import LearnerReport, LearnerState
from checkpointd.ha import start_rules
from checkpointd.ha.containment import compare
from checkpointd.ha.ownership import VolumeContent, VolumeRecord
from checkpointd.util.errors import StateError
from tests.support.simulation.event_loop import Process

if TYPE_CHECKING:
    from tests.support.simulation.cluster import ClusterHost

ROUNDS = 3  # until the learner has caught up; each takes one tick


class LearnerSender(Process):
    def __init__(self, host: ClusterHost, target: ClusterHost) -> None:
        super().__init__(host.world, "engine", host.frozen)
        self.host, self.target, self._rounds = host, target, 0
        self._is_final, self._disk = host.record.is_stopped, host.disk
        self.report = LearnerReport(host=target.id, term=host.record.term, state=LearnerState.SYNCING)

    def tick(self) -> None:
        target, term = self.target, self.report.term
        if self.report.state is LearnerState.FAILED:
            return
        has_storage = self.host.storage == target.storage == "works"
        if not self.host.connect(target.name) or target.record.term > term or not has_storage:
            self._enter(LearnerState.FAILED)
        elif target.record.term == term:  # until then its secondary ignores the sender
            self._rounds += 1
            if self._rounds == 1:
                self._enter(LearnerState.SYNCING if self._open_volume() else LearnerState.FAILED)
            elif self._rounds == ROUNDS:
                self._enter(LearnerState.CAUGHT_UP if self._finish() else LearnerState.FAILED)

    def _open_volume(self) -> bool:
        target, probe, source = self.target, self.target.probe, self.host.record.lineage
        comparison = compare(target.record, [probe], source, {})
        if target.domain or start_rules.may_overwrite(target.record, [probe], comparison, created=True):
            return False
        volume = VolumeRecord(probe.path, probe.identity, VolumeContent.REPLICA, probe.disk)
        try:
            target.update(lambda old: old.standing_by(self.host.name, source, [volume]).without_replica())
        except StateError:
            return False
        target.disk = None  # the copy of a running guest's disk is never consistent
        return True

    def _finish(self) -> bool:
        return not self._is_final or self.target.store_final_disk(self._disk)

    def _enter(self, state: LearnerState) -> None:
        self.report = replace(self.report, state=state)
        self.loop.log(f"{self.host}: learner {state}")
        self.host.on_state_change()
