"""Checks that a session may overwrite this host's copy of a guest, and keeps the ownership record up to date.

ha.containment.compare() decides. This module collects the evidence for it, and stores the result.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.block.proof import LossProof
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.write_evidence import (
    INTACT,
    MODIFIED,
    ContentReport,
    Extents,
    Integrity,
    VolumeEvidence,
)
from checkpointd.devices.block.volume import set_label
from checkpointd.ha import consent, containment, start_gate, start_rules
from checkpointd.ha.containment import Comparison, Reason, VolumeProbe
from checkpointd.ha.inspection import inspect
from checkpointd.ha.ownership import REPLICAS, WITH_LINEAGE, Copy, Lineage, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.stored_state import scan_journal
from checkpointd.secondary.guest.record_writer import store_mode
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import CheckpointdError, SplitBrainError, StateError, VolumeError, VolumeReadError
from checkpointd.wire.messages import Hello

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.secondary.disk.replica import GuestDisks

log = logging.getLogger(__name__)

_ERRORS: Final[Mapping[str, type[CheckpointdError]]] = {
    RefusalCode.SPLIT_BRAIN: SplitBrainError,
    RefusalCode.UNREADABLE: VolumeReadError,
}
_UNNAMED: Final = VolumeProbe("", "its disks", "")  # stands for the volumes of a host that has lost its record


class OverwriteCheck:
    """Checks that a session may overwrite one guest's volumes on this host. The methods may block on the volumes."""

    def __init__(self, records: OwnershipStore, hypervisor: Hypervisor, uuid: str) -> None:
        self._records = records
        self._hypervisor = hypervisor
        self._uuid = uuid
        # Whether end() has to be repeated. At first, that of an earlier process or driver may have failed.
        self.is_end_pending = True

    def check(self, info: DomainInfo, source: Lineage, disks: GuestDisks | None) -> None:
        """Check whether a session from `source` could overwrite the volumes, without changing anything. Raises
        SplitBrainError or VolumeError if begin() would do so regardless of the content of the source's volumes. `disks`
        are those of the guest's driver, if it has one.
        """
        self._records.check_versions(self._uuid)
        record = self._records.load(self._uuid)
        volumes = self.probe(record, self._hypervisor.volume_paths(info), disks)
        unsampled = [replace(each, evidence=each.evidence._replace(samples=(), recent_writes=())) for each in volumes]
        self._require(record, unsampled, containment.compare(record, unsampled, source, {}))
        _require_unused(volumes, disks)

    def probe_for_boot(self, disks: GuestDisks | None) -> list[VolumeProbe]:
        """Probe and return this host's volumes of the guest. The other host may boot the guest only if its copy
        contains the data of these volumes.
        """
        try:
            self._records.check_versions(self._uuid)
            record = self._records.load(self._uuid)
        except StateError:
            return [_UNNAMED]
        follows = record.copy is Copy.STALE and record.generations  # then other volumes are not part of the guest
        listed = [each for each in record.volumes if each.content in WITH_LINEAGE or not follows]
        if not listed and not record.generations:
            return [_UNNAMED]
        paths = {each.disk or each.path: Path(each.path) for each in listed}
        try:
            found = self.probe(record, paths, disks)
        except (VolumeError, OSError):
            found = [VolumeProbe(each.disk, each.path, each.identity) for each in listed if not consent.is_valid(each)]
        # An inactive or unmounted volume still has its data.
        return [replace(each, blank=each.blank and each.identity != "", unreadable=_is_dead(each)) for each in found]

    def begin(
        self, hello: Hello, address: str, disks: GuestDisks, content: Mapping[str, ContentReport]
    ) -> Extents | None:
        """Open `disks` for a session whose primary is at `address`, and record this host as the secondary. No data is
        written before this returns None. Raises SplitBrainError, VolumeError, and what GuestDisks.begin() raises.

        `content` is what the primary has reported about its own volumes so far. If the check needs more of that, this
        changes nothing, and returns the extents that the primary has to read.
        """
        info, source = hello.info, Lineage(hello.generations, identity_of(hello.info), hello.disks)
        opened: list[VolumeProbe] = []

        def confirm(now: Mapping[str, OpenVolume]) -> None:
            # Since the probe, a volume may have been created or overwritten, and the term may have ended.
            # That must show before the journal is reset, which destroys the replica and the evidence about it.
            opened.extend(_probe_again(before, each, now[each.disk]) for each in volumes)

            def confirmed(record: Ownership) -> Ownership:
                self._as_secondary(record, hello, address, opened, content)
                return record

            self._records.update(self._uuid, confirmed)

        def approve(exchanged: bool) -> None:
            found = [
                replace(each, evidence=MODIFIED) if exchanged and _content(before, each) in WITH_LINEAGE else each
                for each in opened
            ]

            def admitted(record: Ownership) -> Ownership:
                record = self._as_secondary(record, hello, address, found, content)
                # After the last check, because a volume without its change log does not boot.
                for volume in volumes:
                    if _kept_content(before, volume, source) is VolumeContent.UNKNOWN:
                        ChangeLog(self._records.host_dir, self._uuid, volume.disk).remove()
                return record

            record = self._records.update(self._uuid, admitted)
            if record.is_standby and hello.disks_only != (self._records.peer_mode(self._uuid) == "disks"):
                store_mode(self._records, hello)
            for each in leaving:  # the session reuses the journal, which has their samples
                disks.baselines.close_replica(each.disk, Path(each.path), each.evidence.extents)
            for volume in disks.opened.values():
                set_label(volume.source, self._uuid)

        self._records.check_versions(self._uuid)
        with disks.calls.timing("the guest's volumes"):
            paths = self._hypervisor.volume_paths(info)
        before = self._records.load(self._uuid)
        with disks.calls.timing("the guest's volumes"):
            volumes = self.probe(before, paths, disks)
        proof = containment.prove(before, volumes, source, content)
        comparison = proof if isinstance(proof, Comparison) else Comparison()
        if comparison.reason is Reason.NOT_COMPARED:
            return containment.extents_of(volumes)
        try:
            self._require(before, volumes, comparison)
            assert isinstance(proof, LossProof), "a copy that is not contained was refused"
            with disks.calls.timing("the guest's volumes"):
                _require_unused(volumes, disks)
                leaving = self._probe_leaving(before, info, disks)
            contents = {_kept_content(before, volume, source) for volume in volumes}
            untouched = contents <= set(REPLICAS) and len(volumes) == len(before.replicas)
            booted = contents == {VolumeContent.GUEST}
            disks.begin(
                info,
                hello.term,
                hello.first_epoch,
                proof,
                untouched=untouched,
                booted=booted,
                confirm=confirm,
                approve=approve,
            )
        except SplitBrainError:
            self._record_volumes(volumes)
            if comparison.reason is Reason.WRITES_MISSING and before.not_contained_in not in source.generations:
                self._records.update(self._uuid, lambda old: replace(old, not_contained_in=source.generations[-1]))
            raise
        return None

    def end(self, *, final: bool = False, quiet: bool = False) -> None:
        """Store in the ownership record that the memory replica is gone. `final`: the guest has shut down, and the
        volumes have all its writes. An error is logged unless `quiet`, and sets `is_end_pending`.
        """
        try:
            if final or self._records.load(self._uuid).has_replica:
                self._records.update(self._uuid, lambda record: record.without_replica(final=final))
        except StateError as error:
            self.is_end_pending = True
            log.log(
                logging.DEBUG if quiet else logging.ERROR,
                "%s: Cannot record that the replica is gone, so a start of the guest may be refused. %s",
                self._uuid,
                error,
            )
        else:
            self.is_end_pending = False

    def probe(self, record: Ownership, paths: Mapping[str, Path], disks: GuestDisks | None) -> list[VolumeProbe]:
        """Return the state of the volumes at `paths`, by disk, each with the evidence of its journal or change log."""
        host_dir, journal = self._records.host_dir, disks.journal if disks else None
        unreadable = ""
        if journal is None and record.replicas:
            try:
                journal = scan_journal(journal_of(host_dir, self._uuid), record.replicas)
            except OSError as error:
                unreadable = str(error.strerror)
        found = []

        def replica(disk: str, path: Path) -> VolumeEvidence:
            evidence = Baselines(host_dir, self._uuid).evidence(journal, disk, path)
            return evidence._replace(error=unreadable) if unreadable else evidence

        for volume in start_gate.probe_paths(paths):
            path, known = Path(volume.path), record.volume(volume.path)
            evidence = INTACT if consent.is_valid(known) else inspect(host_dir, record, volume.disk, path, replica)
            assigned = self._hypervisor.creates_volumes or known is not None  # any other volume is not even read
            scan = assigned and not evidence.extents and not (disks and path in disks.paths.values())
            blank = scan and start_gate.probe(volume.disk, path, known).blank
            found.append(replace(volume, blank=blank, evidence=evidence))
        return found

    def _probe_leaving(self, record: Ownership, info: DomainInfo, disks: GuestDisks) -> list[VolumeProbe]:
        """Probe this host's volumes of disks that were removed from the guest, and return those that are intact."""
        found = []
        for disk in record.replicas.keys() - info.disks.keys():
            with suppress(VolumeError, OSError):  # its storage may be gone too
                found += self.probe(record, {disk: Path(record.replicas[disk])}, disks)
        return [each for each in found if each.evidence.integrity is Integrity.INTACT]

    def _require(self, record: Ownership, volumes: Sequence[VolumeProbe], comparison: Comparison) -> None:
        refusal = start_rules.may_overwrite(record, volumes, comparison, created=self._hypervisor.creates_volumes)
        if refusal is not None:
            raise _ERRORS.get(refusal.code, VolumeError)(str(refusal))

    def _as_secondary(
        self,
        record: Ownership,
        hello: Hello,
        address: str,
        volumes: Sequence[VolumeProbe],
        content: Mapping[str, ContentReport],
    ) -> Ownership:
        info, source = hello.info, Lineage(hello.generations, identity_of(hello.info), hello.disks)
        if record.is_past(hello.arbiter, hello.term) or (record.has_claim and record.is_promotion_cancelled):
            raise StateError(f"The ownership of {info.name} has changed since the session began. Nothing is written.")
        if record.copy is Copy.CURRENT and record.domain == source.domain:
            return record  # an embedded guest in this secondary's own namespace: its primary keeps the record
        # Again under the record's lock: the guest may have booted here meanwhile.
        self._require(record, volumes, containment.compare(record, volumes, source, content))
        replicas = (VolumeRecord(each.path, each.identity, VolumeContent.REPLICA, each.disk) for each in volumes)
        return replace(record.standing_by(address, source, replicas, colo=hello.colo), name=info.name)

    def _record_volumes(self, volumes: Sequence[VolumeProbe]) -> None:
        """List the volumes of a split brain in the record, so that `checkpointd discard` can name them."""

        def listed(record: Ownership) -> Ownership:
            known = {(each.path, each.identity) for each in record.volumes}
            unknown = [each for each in volumes if (each.path, each.identity) not in known]
            if not unknown:
                return record
            found = (
                VolumeRecord(each.path, each.identity, VolumeContent.UNKNOWN, each.disk)
                for each in unknown
                if each.identity
            )
            return replace(record.with_volumes(found), copy=Copy.STALE if record.copy is Copy.STALE else Copy.UNKNOWN)

        if self._hypervisor.creates_volumes:  # other volumes are listed already, because they were assigned
            self._records.update(self._uuid, listed)


def _is_dead(volume: VolumeProbe) -> bool:
    """Return whether a volume cannot be read. False if its journal still supplies the evidence for a comparison."""
    with suppress(OSError):
        if volume.evidence.integrity is not Integrity.INTACT:
            write_evidence.sample(Path(volume.path), [(0, write_evidence.SAMPLE_BYTES)])
        return False
    return True


def _require_unused(volumes: Sequence[VolumeProbe], disks: GuestDisks | None) -> None:
    held = disks.paths.values() if disks else ()
    for volume in volumes:
        if volume.identity and Path(volume.path) not in held:
            start_gate.require_unused(Path(volume.path))


def _probe_again(record: Ownership, volume: VolumeProbe, opened: OpenVolume) -> VolumeProbe:
    """Return `volume`, an earlier probe's result, updated for the file or device that was actually `opened`. If it may
    be overwritten because it is blank or discarded, verify that again. Raises VolumeError.
    """
    known = record.volume(volume.path)
    is_void = known is not None and known.content is VolumeContent.DISCARDED and not consent.is_valid(known)
    return replace(
        volume,
        identity=opened.identity,
        blank=volume.blank and start_gate.probe(volume.disk, opened.source, known).blank,
        evidence=MODIFIED if is_void else volume.evidence,
    )


def _content(record: Ownership, volume: VolumeProbe) -> VolumeContent:
    """Return what kind of data `record` lists for a volume; UNKNOWN if the volume's identity or disk has changed."""
    known = record.volume(volume.path)
    same = known is not None and (known.identity, known.disk) == (volume.identity, volume.disk)
    return known.content if known and same else VolumeContent.UNKNOWN


def _kept_content(record: Ownership, volume: VolumeProbe, source: Lineage) -> VolumeContent:
    """Return the kind of content to keep in `record` for a volume that a resync from `source` may overwrite. This is
    the listed kind, unless the overwrite is allowed only because the volume is discarded or blank. It is then UNKNOWN,
    which makes the resync compare all regions.
    """
    content = _content(record, volume)
    only_blank = volume.blank and containment.ancestry(record.generations, source.generations)
    return content if content in WITH_LINEAGE and not only_blank else VolumeContent.UNKNOWN
