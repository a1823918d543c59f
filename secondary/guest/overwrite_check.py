"""Checks that a session may overwrite this host's copy of a guest, and keeps the ownership record up to date.

ha.arbiter.may_overwrite() decides. This module probes the volumes for it, and stores the result.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.ha import arbiter, start_gate
from checkpointd.ha.arbiter import RefusalCode
from checkpointd.ha.ownership import REPLICAS, Lineage, Side, VolumeContent, VolumeRecord
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import SplitBrainError, StateError, VolumeError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from checkpointd.block.open_volume import OpenVolume
    from checkpointd.ha.arbiter import VolumeProbe
    from checkpointd.ha.ownership import Ownership
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.base import DomainInfo, Hypervisor
    from checkpointd.secondary.disk.replica import GuestDisks
    from checkpointd.wire.messages import Hello

log = logging.getLogger(__name__)


class OverwriteCheck:
    """The overwrite check for one guest. The methods may block on the guest's volumes."""

    def __init__(self, records: OwnershipStore, hypervisor: Hypervisor, uuid: str) -> None:
        self._records = records
        self._hypervisor = hypervisor
        self._uuid = uuid

    def check(self, info: DomainInfo, source: Lineage, held: Collection[Path]) -> list[VolumeProbe]:
        """Raise SplitBrainError or VolumeError unless `source` may overwrite the guest's volumes. Return their current
        state, and change nothing. `held`: the volumes that this process has open.
        """
        volumes = self._probe(info, held)
        self._require(self._records.load(self._uuid), source, volumes)
        for volume in volumes:
            if volume.identity and Path(volume.path) not in held:
                start_gate.require_unused(Path(volume.path))
        return volumes

    def begin(self, hello: Hello, address: str, disks: GuestDisks) -> None:
        """Open `disks` for a session whose primary is at `address`, and record this host as the secondary. No data is
        written before this returns. Raises what check() and GuestDisks.begin() raise.
        """
        info, source = hello.info, Lineage(hello.generations, identity_of(hello.info))

        def approve(exchanged: bool) -> None:
            # A volume may just have been created, and only the journal shows that one was overwritten in place.
            now = disks.opened
            opened = [replace(_as_opened(each, now[each.disk]), modified=exchanged) for each in volumes]
            self._records.update(self._uuid, lambda record: self._as_secondary(record, hello, address, source, opened))

        try:
            with disks.calls.timing("the guest's volumes"):
                volumes = self.check(info, source, disks.paths.values())
            before = self._records.load(self._uuid)
            contents = {_content(before, volume) for volume in volumes}
            untouched = contents <= set(REPLICAS) and len(volumes) == len(before.replicas)
            booted = contents == {VolumeContent.GUEST}
            disks.begin(info, hello.term, hello.first_epoch, untouched=untouched, booted=booted, approve=approve)
        except SplitBrainError:
            self._record_volumes(info)
            raise

    def end(self, *, final: bool = False) -> None:
        """Record that the memory replica is gone. `final`: see Ownership.without_replica(). An error is only logged,
        because it merely makes the start gate stricter than necessary.
        """
        try:
            if final or self._records.load(self._uuid).secondary is Side.LOCAL:
                self._records.update(self._uuid, lambda record: record.without_replica(final=final))
        except StateError as error:
            log.error(
                "%s: Cannot record that the replica is gone, so a start of the guest may be refused. %s",
                self._uuid,
                error,
            )

    def _probe(self, info: DomainInfo, held: Collection[Path]) -> list[VolumeProbe]:
        record = self._records.load(self._uuid)
        paths = self._hypervisor.volume_paths(info)
        volumes = start_gate.probe_running(paths)
        # A file that is not assigned to this guest is not even read.
        readable = [each for each in volumes if self._hypervisor.creates_volumes or record.volume(each.path)]
        return [
            start_gate.with_fingerprint(self._records, record, start_gate.probe(each.disk, paths[each.disk]))
            if each in readable and paths[each.disk] not in held
            else each
            for each in volumes
        ]

    def _require(self, record: Ownership, source: Lineage, volumes: Sequence[VolumeProbe]) -> None:
        refusal = arbiter.may_overwrite(record, source, volumes, created=self._hypervisor.creates_volumes)
        if refusal is not None:
            raise (SplitBrainError if refusal.code == RefusalCode.SPLIT_BRAIN else VolumeError)(str(refusal))

    def _as_secondary(
        self, record: Ownership, hello: Hello, address: str, source: Lineage, volumes: Sequence[VolumeProbe]
    ) -> Ownership:
        info = hello.info
        if record.cluster_term != (hello.term if hello.managed else 0):
            raise StateError(f"The ownership of {info.name} has changed since the session began. Nothing is written.")
        if record.owner is Side.LOCAL and record.domain == source.domain:
            return record  # an embedded guest in this secondary's own namespace: its primary keeps the record
        self._require(
            record, source, volumes
        )  # again under the record's lock: the guest may have booted here meanwhile
        replicas = (VolumeRecord(each.path, each.identity, VolumeContent.REPLICA, each.disk) for each in volumes)
        return replace(
            record.standing_by(address, source, replicas), name=info.name, colo=hello.colo and not hello.managed
        )

    def _record_volumes(self, info: DomainInfo) -> None:
        """List the volumes of a split brain in the record, so that `checkpointd discard` can name them."""
        volumes = start_gate.probe_running(self._hypervisor.volume_paths(info))

        def listed(record: Ownership) -> Ownership:
            unknown = [each for each in volumes if not record.volume(each.path) or arbiter.is_changed(record, each)]
            if not unknown:
                return record
            found = (
                VolumeRecord(each.path, each.identity, VolumeContent.UNKNOWN, each.disk)
                for each in unknown
                if each.identity
            )
            return replace(record.with_volumes(found), owner=Side.PEER if record.owner is Side.PEER else None)

        if self._hypervisor.creates_volumes:  # other volumes are listed already, because they were assigned
            self._records.update(self._uuid, listed)


def _content(record: Ownership, volume: VolumeProbe) -> VolumeContent:
    """Return the recorded content of a volume, provided that its identity and its disk are unchanged."""
    known = record.volume(volume.path)
    same = known is not None and (known.identity, known.disk) == (volume.identity, volume.disk)
    return known.content if known and same else VolumeContent.UNKNOWN


def _as_opened(checked: VolumeProbe, volume: OpenVolume) -> VolumeProbe:
    """Return a probe with the identity of the open volume. Raises VolumeError unless that is the volume that was
    checked, or a blank one where there was none.
    """
    same = checked.identity == volume.identity if checked.identity else start_gate.probe("", volume.source).blank
    if not same:
        raise VolumeError(
            f"{checked.path} was replaced while the secondary opened it. Nothing is written. Check the volume, and "
            "protect the guest again."
        )
    return replace(checked, identity=volume.identity)
