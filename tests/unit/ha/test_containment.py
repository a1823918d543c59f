"""Only complete evidence on both hosts makes a copy contained."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking.baseline import SyncPoints
from checkpointd.devices.block.tracking.write_evidence import (
    MODIFIED,
    NO_EVIDENCE,
    ContentReport,
    ExtentSample,
    Integrity,
    Reading,
    RecentWrite,
    VolumeEvidence,
)
from checkpointd.ha import start_rules
from checkpointd.ha.containment import Reason, Verdict, VolumeProbe, ancestry, compare, compare_memory, extents_of
from checkpointd.ha.ownership import Copy, Lineage, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.util.domain_info import ArbiterKind
from tests.support.examples.records import failed_over

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SAMPLE = ExtentSample(4096, 512, crc=7)
EVIDENCE = VolumeEvidence(Integrity.INTACT, (SAMPLE,), ("ours",), (RecentWrite(4096, 512, before=6, after=7),))
DISK = VolumeProbe("xvda", "/dev/vg/web", "LVM-1", evidence=EVIDENCE)
ENTRY = VolumeRecord(DISK.path, DISK.identity, VolumeContent.REPLICA, DISK.disk)
RECORD = Ownership(WEB, 1, copy=Copy.STALE, generations=("a", "b"), domain="domain", volumes=(ENTRY,))
SAME, LATER = Lineage(("a", "b"), "domain"), Lineage(("a", "b", "c"))


def read(crc: int | None, *, written: bool = False, since: str = "ours-1", at: int = 4096) -> dict[str, ContentReport]:
    return {"xvda": ContentReport((Reading(at, 512, crc, written),), since)}


def after_third_host(since: str, *clean: int) -> dict[str, ContentReport]:
    """The sample differs, and the source has kept a bitmap that begins in the session `since`."""
    return {"xvda": read(8, since="third-1")["xvda"]._replace(peers=((since, clean),))}


def after_crash(crc: int, peer: str) -> dict[str, ContentReport]:
    """The sample's region is dirty, and the source has crashed while `peer` was its standby."""
    return {"xvda": read(crc, written=True)["xvda"]._replace(crash_peer=peer)}


def labelled(content: VolumeContent) -> Ownership:
    return replace(RECORD, volumes=(replace(ENTRY, content=content),))


# Each kind of evidence, with the verdict if all other evidence is in order.
CONTAINED, DIVERGED, UNKNOWN = Verdict
RECORDS = {
    "replica": (RECORD, CONTAINED),
    "former owner": (labelled(VolumeContent.GUEST), CONTAINED),
    "unbuffered output": (replace(labelled(VolumeContent.GUEST), unbuffered=True), UNKNOWN),
    "missing": (Ownership(WEB), UNKNOWN),
    "restored": (RECORD.restored(), UNKNOWN),
    "corrupt": (Ownership(WEB, copy=Copy.UNKNOWN), UNKNOWN),
    "without generations": (replace(RECORD, generations=()), UNKNOWN),
    "only assigned": (labelled(VolumeContent.UNKNOWN), UNKNOWN),
    "of another disk": (replace(RECORD, volumes=(replace(ENTRY, disk="xvdb"),)), UNKNOWN),
    "failed over": (failed_over(RECORD, 2), DIVERGED),
}
VOLUMES = {
    "intact": (DISK, CONTAINED),
    "journal missing or corrupt": (replace(DISK, evidence=NO_EVIDENCE), UNKNOWN),
    "journal or volume stale": (replace(DISK, evidence=MODIFIED), DIVERGED),
    "replaced": (replace(DISK, identity="LVM-2"), DIVERGED),
}
SOURCES = {
    "same": (SAME, CONTAINED),
    "later": (LATER, CONTAINED),
    "missing or corrupt": (Lineage((), "domain"), UNKNOWN),
    "begun again": (Lineage(("x",), "domain"), UNKNOWN),
    "stale": (Lineage(("a",), "domain"), DIVERGED),
    "stale, then booted": (Lineage(("a", "x")), DIVERGED),
}
CONTENTS = {
    "equal": (read(7), CONTAINED),
    "overwritten by the guest": (read(8, written=True), CONTAINED),
    "synced with a third host": (read(8, since="third-1"), CONTAINED),
    "overwritten before a third host's sync": (after_third_host("ours-1"), CONTAINED),
    "clean only for a fourth host": (after_third_host("fourth-1", 4096), CONTAINED),
    "stale, and synced with a third host": (after_third_host("ours-1", 4096), DIVERGED),
    "equal after a crash": (after_crash(7, "ours"), CONTAINED),
    "different after a crash": (after_crash(8, "ours"), CONTAINED),
    "earlier content after a crash with another standby": (after_crash(6, "third"), CONTAINED),
    "earlier content after a crash": (after_crash(6, "ours"), DIVERGED),
    "missing": ({}, UNKNOWN),
    "of other extents": (read(7, at=0), UNKNOWN),
    "unreadable": (read(None, written=True), UNKNOWN),
    "stale": (read(8), DIVERGED),
    "stale, without a change log": (read(8, since=""), DIVERGED),
}


def test_compare_all_combinations_of_evidence_permit_only_if_each_is_in_order() -> None:
    owner = Ownership(WEB, 1, replicated=True, peer=PeerAddress("beta", 7070))
    for case in product(RECORDS, VOLUMES, SOURCES, CONTENTS):
        record, volume, source, content = RECORDS[case[0]], VOLUMES[case[1]], SOURCES[case[2]], CONTENTS[case[3]]
        faults = {each[1] for each in (record, volume, source, content)} - {CONTAINED}
        found = compare(record[0], [volume[0]], source[0], content[0])
        assert found.verdict in (faults or {CONTAINED}), case
        assert bool(start_rules.may_overwrite(record[0], [volume[0]], found, created=True)) == bool(faults), case
        objection = start_rules.objection(record[0], found, running=False, replica=False)
        assert bool(start_rules.may_start(owner, start_rules.StartAttempt(""), objection)) == bool(faults), case


def test_compare_blank_or_discarded_volume_is_contained_in_any_source() -> None:
    for (source, _), (content, _) in product(SOURCES.values(), CONTENTS.values()):
        assert compare(RECORD.discarded(), [DISK], source, content).verdict is CONTAINED
        assert compare(Ownership(WEB), [replace(DISK, blank=True)], source, content).verdict is CONTAINED


def test_compare_final_replica_needs_equal_content_until_the_next_boot() -> None:
    final, rewritten = labelled(VolumeContent.FINAL), read(8, written=True)
    assert compare(final, [DISK], SAME, rewritten).reason is Reason.WRITES_MISSING
    assert compare(final, [DISK], LATER, rewritten).verdict is CONTAINED


BEFORE, AFTER, OTHER = 6, 7, 8


@pytest.mark.parametrize(
    ("found", "is_restored"),
    [
        ((AFTER, AFTER, AFTER), False),
        ((OTHER, AFTER, AFTER), False),  # a write was in flight
        ((OTHER, OTHER, OTHER), False),  # the guest has run since
        ((AFTER, BEFORE, OTHER), False),  # no restore keeps a write and undoes an earlier one
        ((BEFORE, AFTER, AFTER), True),
        ((BEFORE, BEFORE, BEFORE), True),
        ((OTHER, OTHER, BEFORE), True),  # the guest has run from the restored volume
    ],
)
def test_compare_after_a_crash_takes_only_a_return_to_earlier_content_for_a_restore(
    found: tuple[int, ...], is_restored: bool
) -> None:
    """`found`: at three recent writes, newest first, whose regions are all dirty."""
    writes = tuple(RecentWrite(number << 20, 512, BEFORE, AFTER) for number in range(3))
    disk = replace(DISK, evidence=EVIDENCE._replace(samples=(), recent_writes=writes))
    readings = tuple(Reading(*each[:2], crc, written=True) for each, crc in zip(writes, found, strict=True))
    assert compare(RECORD, [disk], LATER, {}).reason is Reason.NOT_COMPARED
    result = compare(RECORD, [disk], LATER, {"xvda": ContentReport(readings, "ours-1", crash_peer="ours")})
    assert result.reason is (Reason.WRITES_MISSING if is_restored else None)
    for arbiter in ArbiterKind:
        record = replace(RECORD, arbiter=arbiter)
        objection = start_rules.objection(record, result, running=False, replica=False, arbiter=arbiter, term=2)
        assert (objection and objection.code) == (result.reason and start_rules.RefusalCode.VOLUME_CHANGED)


@pytest.mark.parametrize(
    ("session", "epoch", "is_evidence"),
    [("ours-0", 90, False), ("ours-1", 49, False), ("ours-1", 50, True), ("ours-2", 70, True)],
)
def test_compare_takes_no_evidence_from_a_replica_that_is_behind_the_sources_bitmap(
    session: str, epoch: int, is_evidence: bool
) -> None:
    disk = replace(DISK, evidence=EVIDENCE._replace(point=SyncPoints(session, epoch, epoch)))
    report = read(8)["xvda"]._replace(first_epochs=(("ours-1", 50), ("ours-2", 60)))
    assert compare(RECORD, [disk], LATER, {"xvda": report}).reason is (Reason.WRITES_MISSING if is_evidence else None)


@pytest.mark.parametrize(
    ("generation", "verdict"), [("c@3.49", DIVERGED), ("c@3.50", CONTAINED), ("c@2.7", CONTAINED), ("c", CONTAINED)]
)
def test_compare_keeps_a_copy_whose_position_a_boot_from_disks_has_not_reached(
    generation: str, verdict: Verdict
) -> None:
    """The source's guest has overwritten every sample."""
    disk = replace(DISK, evidence=EVIDENCE._replace(position=EpochId(3, 50)))
    source = Lineage(("a", "b", generation, "d"))
    assert compare(labelled(VolumeContent.GUEST), [disk], source, read(8, written=True)).verdict is verdict


def test_compare_with_a_source_that_was_refused_for_its_content_needs_a_discard() -> None:
    record = replace(RECORD, not_contained_in="c")
    assert compare(record, [DISK], Lineage(("b", "c", "d")), read(8, written=True)).reason is Reason.WRITES_MISSING
    assert compare(record, [DISK], Lineage(("b", "x")), read(7)).verdict is CONTAINED
    assert compare(record.discarded(), [DISK], LATER, read(8)).verdict is CONTAINED


def test_compare_one_stale_disk_of_two_names_its_volume() -> None:
    data = replace(DISK, disk="xvdb", path="/dev/vg/data", identity="LVM-2")
    record = RECORD.with_volumes([VolumeRecord(data.path, data.identity, VolumeContent.REPLICA, data.disk)])
    assert extents_of([DISK, data]) == {"xvda": ((4096, 512),), "xvdb": ((4096, 512),)}
    assert compare(record, [DISK, data], SAME, read(7) | {"xvdb": read(8)["xvda"]}) == (
        Reason.WRITES_MISSING,
        data.path,
    )


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        ("ab", "ab", None),
        ("ab", "bcd", None),
        ("abc", "ab", Reason.NEWER),
        ("abc", "abd", Reason.BOTH_CHANGED),
        ("ab", "cd", Reason.UNRELATED),
        ("", "ab", Reason.UNRELATED),
        ("ab", "", Reason.UNRELATED),
        ("", "", Reason.UNRELATED),
    ],
)
def test_ancestry_follows_generations(ours: str, theirs: str, expected: Reason | None) -> None:
    assert ancestry(tuple(ours), tuple(theirs)) is expected


def test_compare_memory_same_domain_with_a_lost_record_is_contained() -> None:
    assert compare_memory(SAME, Lineage(("new",), SAME.domain)) is None
