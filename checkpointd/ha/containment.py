"""Decides whether another host's copy of a guest, the *source*, contains this host's copy. Pure.

The host that would lose data calls compare(), before a resync overwrites its volumes and before the source boots. The
result is *contained* only with positive evidence for each of these:

    record    this host's last generation is among the source's, and each disk has the same ID there (ownership.py)
    volumes   each volume here still has what its journal or change log describes, so the record applies to it
    position  the source was not booted from a replica that was behind this copy (position.py)
    content   the source has each sample of this host's last writes, or its guest has written to that region since.
              If the source has crashed, no recently written block has returned to an earlier content

A volume needs none of that if it is blank, or still has the data that an operator has discarded (consent.py). The
functions that destroy a volume require the result as a LossProof, which only this module creates.

The source supplies measurements, and no conclusion. Terms and epoch numbers never prove an ancestry, because they
repeat once a state directory is lost.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import NamedTuple

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.proof import LossProof
from checkpointd.devices.block.tracking.write_evidence import (
    NO_EVIDENCE,
    ContentReport,
    Extents,
    Integrity,
    Reading,
    VolumeEvidence,
)
from checkpointd.ha.ownership import (
    REPLICAS,
    TRACKED,
    WITH_LINEAGE,
    Copy,
    Lineage,
    Ownership,
    VolumeContent,
    boots_from_disks,
    origin_of,
)
from checkpointd.util.domain_info import GENERATIONS_MAX, ArbiterKind


class Verdict(StrEnum):
    CONTAINED = "contained"  # the source has every acknowledged write of this copy
    DIVERGED = "diverged"  # this copy has data that the source lacks
    UNKNOWN = "unknown"  # evidence is missing


class Reason(Enum):
    """Why a copy is not contained, most conclusive first. Each `text` follows "The secondary's copy" in a message."""

    NEWER = Verdict.DIVERGED, "is newer than the primary's"
    BOTH_CHANGED = Verdict.DIVERGED, "and the primary's have both changed since they were last identical"
    WRITES_MISSING = Verdict.DIVERGED, "has writes that are missing from the primary's volume, as after a restore"
    NO_RECORD = Verdict.UNKNOWN, "is of unknown origin: no current ownership record describes it"
    UNRELATED = Verdict.UNKNOWN, "has no history in common with the primary's (a clone, a restore, or a forced start)"
    UNBUFFERED = Verdict.UNKNOWN, "may have confirmed writes that were not replicated: its output was not buffered"
    NOT_COMPARED = Verdict.UNKNOWN, "has not been compared with the primary's volume yet"
    MODIFIED = Verdict.DIVERGED, "or its journal was replaced or modified outside checkpointd"
    UNVERIFIED = Verdict.UNKNOWN, "cannot be verified: its volume, journal or change log is missing or damaged"
    SOURCE_UNREADABLE = Verdict.UNKNOWN, "cannot be compared: the primary's volume is missing, changed or unreadable"
    # Last, because it alone is no objection to a boot, and must not hide one.
    OTHER_DISK = Verdict.UNKNOWN, "is of a disk that was removed from the guest, or replaced by another volume"

    def __init__(self, verdict: Verdict, text: str) -> None:
        self.verdict, self.text = verdict, text


class Comparison(NamedTuple):
    """Whether another host's copy of a guest contains this host's copy, and if not, why."""

    reason: Reason | None = None  # None: contained
    path: str = ""  # of the volume that `reason` applies to

    @property
    def verdict(self) -> Verdict:
        return self.reason.verdict if self.reason else Verdict.CONTAINED


@dataclass(frozen=True, slots=True)
class VolumeProbe:
    """The current state of a volume of this host."""

    disk: str  # the guest's name for it
    path: str
    identity: str  # "": it does not exist
    blank: bool = False  # it has no data to lose
    evidence: VolumeEvidence = NO_EVIDENCE
    unreadable: bool = False  # it is absent, fails or hangs; determined only for the other host's boot


@dataclass(frozen=True, slots=True)
class SourceCopy:
    """Another host's description of its copy of a guest, for a containment check outside a session."""

    lineage: Lineage
    content: Mapping[str, ContentReport]  # of each disk whose volume is intact there


def compare(
    record: Ownership, volumes: Sequence[VolumeProbe], source: Lineage, content: Mapping[str, ContentReport]
) -> Comparison:
    """Return whether `source` contains this host's copy, which consists of `record` and `volumes`.

    `content`: the source's checksums at extents_of(volumes), by disk. If some are missing, the result has the reason
    NOT_COMPARED: request them from the source, and call again.
    """
    found = [
        Comparison(reason, volume.path)
        for volume in volumes
        for reason in _compare_volume(record, volume, source, content.get(volume.disk))
    ]
    # The record describes the attached disks together, so it cannot take on another history for only some of them.
    if reason := _compare_generations(record, source):
        paths = {volume.path for volume in volumes}
        others = (each.path for each in record.volumes if each.content in TRACKED and each.path not in paths)
        found += [Comparison(reason, path) for path in others]
    return next((each for reason in Reason for each in found if each.reason is reason), Comparison())


def prove(
    record: Ownership, volumes: Sequence[VolumeProbe], source: Lineage, content: Mapping[str, ContentReport]
) -> LossProof | Comparison:
    """Return the proof that `volumes` may be destroyed, because the copy `source` contains them. Otherwise return the
    Comparison with the reason why they are not known to be contained.
    """
    comparison = compare(record, volumes, source, content)
    return comparison if comparison.reason else LossProof({each.path: each.identity for each in volumes})


def prove_for_removal(record: Ownership, volumes: Sequence[VolumeProbe], source: SourceCopy) -> LossProof | Comparison:
    """Return the proof that `volumes` may be deleted because `source` contains them, or else why they may not.

    `source.content` must list every disk in `volumes` that the guest uses, as evidence that the source still has it.
    That includes a disk whose replica is blank, because its writes may all be in the journal or the overlay log.
    """
    tracked = {each.path for each in record.volumes if each.content in TRACKED}
    volumes = [replace(each, blank=False) if each.path in tracked else each for each in volumes]
    for volume in volumes:
        if volume.path in tracked and volume.disk not in source.content:
            return Comparison(Reason.SOURCE_UNREADABLE, volume.path)
    return prove(record, volumes, source.lineage, source.content)


def temporary_name(uuid: str, disk: str) -> str:
    """Return the name of a volume during its creation. No guest or session uses a volume under that name."""
    return f"checkpointd-{uuid}-{disk}"


def prove_temporary(uuid: str, volume: VolumeProbe) -> LossProof:
    """Return the proof that a volume may be destroyed because it still has its temporary_name(), and so was never used.

    For a volume with any other name, the proof covers nothing.
    """
    is_temporary = volume.path.endswith(f"/{temporary_name(uuid, volume.disk)}")
    return LossProof({volume.path: volume.identity} if is_temporary else {})


def extents_of(volumes: Sequence[VolumeProbe]) -> Extents:
    """Return the extents of each disk whose checksums the other host has to report for compare()."""
    return {volume.disk: volume.evidence.extents for volume in volumes if volume.evidence.extents}


def _compare_volume(
    record: Ownership, volume: VolumeProbe, source: Lineage, report: ContentReport | None
) -> Iterator[Reason]:
    known = record.volume(volume.path)
    same = known is not None and known.identity == volume.identity
    if volume.blank:
        return
    if known and same and known.content is VolumeContent.DISCARDED:
        if volume.evidence.integrity is not Integrity.INTACT:  # the consent was for other data
            yield Reason.MODIFIED
        return
    if known is None or known.content not in WITH_LINEAGE or known.disk != volume.disk:
        yield Reason.NO_RECORD
    elif reason := _compare_generations(record, source):
        yield reason
    elif is_ahead(volume.evidence.position, boots_from_disks(source.generations)):
        yield Reason.BOTH_CHANGED
    elif known.disk_id != source.disks.attached.get(volume.disk, ""):
        yield Reason.OTHER_DISK
    elif not same or volume.evidence.integrity is Integrity.MODIFIED:
        yield Reason.MODIFIED
    elif volume.evidence.integrity is not Integrity.INTACT:
        yield Reason.UNVERIFIED
    elif known.content in REPLICAS and record.not_contained_in in source.generations:
        yield Reason.WRITES_MISSING
    else:
        final = known.content is VolumeContent.FINAL and source.generations[-1] == record.generations[-1]
        yield from _compare_content(volume.evidence, report, final=final)


def _compare_content(evidence: VolumeEvidence, report: ContentReport | None, *, final: bool) -> Iterator[Reason]:
    """Yield each reason why another host's checksums (`report`) do not show that it contains a volume of this host.

    `evidence`: this volume's samples. `final`: the guest has shut down and not booted since, so no later write exists.
    """
    readings = {(each.offset, each.length): each for each in report.readings} if report else {}
    if not evidence.extents:
        return
    if report is None or not readings.keys() >= {*evidence.extents}:
        yield Reason.NOT_COMPARED
        return
    for sample in evidence.samples:
        reading = readings[sample[:2]]
        if reading.crc is None:
            yield Reason.SOURCE_UNREADABLE
        elif reading.crc != sample.crc and (final or _is_unwritten(reading, report, evidence)):
            yield Reason.WRITES_MISSING
    # A crashed host may have been restored without a trace. That undoes the newest writes first. Any other content is
    # no evidence: a write was in flight, or the guest has run since.
    for write in evidence.recent_writes if report.crash_peer in evidence.sessions else ():
        crc = readings[write[:2]].crc
        if crc == write.before:
            yield Reason.WRITES_MISSING
        if crc == write.after:
            return


def _is_unwritten(reading: Reading, report: ContentReport, evidence: VolumeEvidence) -> bool:
    """Return whether the other host's dirty bitmaps, in `report`, prove that the guest has not written to the extent of
    `reading` since this host's volume was last synced.

    A bitmap is no proof if a sync with a third host has cleared it, or if this volume was rolled back to before it.
    """
    point, first = evidence.point, dict(report.first_epochs)

    def reaches_back(since: str) -> bool:
        is_behind = point and first.get(since) and point.last < first.get(point.session, math.inf)
        return since.startswith(evidence.sessions) and not is_behind

    if not reading.written and (report.since == "" or reaches_back(report.since)):
        return True
    return any(reaches_back(since) and reading.offset in clean for since, clean in report.peers)


# -------------------------------------------------------------------- generations


def ancestry(ours: tuple[str, ...], theirs: tuple[str, ...]) -> Reason | None:
    """Return why the list of generations `ours` is neither an ancestor of `theirs` nor equal to it, or else None."""
    if ours and ours[-1] in theirs:
        return None
    if theirs and theirs[-1] in ours:
        return Reason.NEWER
    return Reason.BOTH_CHANGED if set(ours) & set(theirs) else Reason.UNRELATED


def is_ahead(position: EpochId | None, boots: Iterable[EpochId]) -> bool:
    """Return whether a copy at `position` has confirmed writes that a standby lacked when it booted from its disks.

    `boots`: the epochs at which standbys have done so, from boots_from_disks().
    """
    return position is not None and any(each.term == position.term and each < position for each in boots)


def compare_memory(ours: Lineage, source: Lineage) -> Reason | None:
    """Return why the copy `source` does not contain `ours`, a replica of memory or a running guest.

    Returns None if `ours` is contained. That is always so if both name the same domain, whatever their generations are,
    because a domain contains all of its checkpoints.
    """
    if ours.domain and ours.domain == source.domain:
        return None
    return ancestry(ours.generations, source.generations)


def _compare_generations(record: Ownership, source: Lineage) -> Reason | None:
    ours, theirs = record.generations, source.generations
    if record.copy is Copy.UNKNOWN or not ours:
        return Reason.NO_RECORD
    reason = ancestry(ours, theirs)
    # Every term of a cluster adds a generation, so the source may have dropped all common ones but its origin.
    truncated = (
        record.arbiter is ArbiterKind.CLUSTER and reason is Reason.BOTH_CHANGED and len(theirs) == GENERATIONS_MAX
    )
    if truncated and set(ours) & set(theirs) == {origin_of(ours)} == {origin_of(theirs)}:
        reason = None
    return reason or (Reason.UNBUFFERED if record.unbuffered else None)
