"""Only complete evidence on both hosts makes a copy contained."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from checkpointd.devices.block.tracking.write_evidence import (
    MODIFIED,
    NO_EVIDENCE,
    ContentReport,
    ExtentSample,
    Integrity,
    Reading,
    VolumeEvidence,
)
from checkpointd.ha import start_rules
from checkpointd.ha.containment import Reason, Verdict, VolumeProbe, ancestry, compare, compare_memory, extents_of
from checkpointd.ha.ownership import Copy, Lineage, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.util.domain_info import ArbiterKind
from tests.support.examples.records import failed_over

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SAMPLE = ExtentSample(4096, 512, crc=7)
EVIDENCE = VolumeEvidence(Integrity.INTACT, (SAMPLE,), ("ours",), (SAMPLE,))
DISK = VolumeProbe("xvda", "/dev/vg/web", "LVM-1", evidence=EVIDENCE)
ENTRY = VolumeRecord(DISK.path, DISK.identity, VolumeContent.REPLICA, DISK.disk)
RECORD = Ownership(WEB, 1, copy=Copy.STALE, generations=("a", "b"), domain="domain", volumes=(ENTRY,))
SAME, LATER = Lineage(("a", "b"), "domain"), Lineage(("a", "b", "c"))


def read(crc: int | None, *, written: bool = False, since: str = "ours-1", at: int = 4096) -> dict[str, ContentReport]:
    return {"xvda": ContentReport((Reading(at, 512, crc, written),), since)}


def after_third_host(since: str, *clean: int) -> dict[str, ContentReport]:
    """The sample differs, and the source has kept a bitmap that begins in the session `since`."""
    return {"xvda": read(8, since="third-1")["xvda"]._replace(peers=((since, clean),))}


def after_crash(crc: int, peer: str, *unwritten: int) -> dict[str, ContentReport]:
    """The sample's region is dirty, and the source has crashed while `peer` was in sync."""
    return {"xvda": read(crc, written=True)["xvda"]._replace(since_crash=(peer, unwritten))}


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
    "differs from a crashed source": (replace(DISK, differs_after_crash=True), UNKNOWN),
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
    "equal after a crash": (after_crash(7, "ours", 4096), CONTAINED),
    "equal in a region that was written since a crash": (after_crash(7, "ours"), CONTAINED),
    "overwritten since a crash that a dated sample has verified": (
        {"xvda": after_crash(8, "ours")["xvda"]._replace(crash_verified=True)},
        CONTAINED,
    ),
    "entirely overwritten since a crash": (after_crash(8, "ours"), UNKNOWN),
    "overwritten before a crash with another standby": (after_crash(8, "third", 4096), CONTAINED),
    "different after a crash": (after_crash(8, "ours", 4096), UNKNOWN),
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


@pytest.mark.parametrize("undone", range(4))
@pytest.mark.parametrize("rewritten", range(4))
def test_compare_after_a_crash_finds_each_undone_write_that_the_guest_has_not_overwritten(
    undone: int, rewritten: int
) -> None:
    """Both count the newest of three samples, whose regions are all dirty."""
    samples = tuple(ExtentSample(number << 20, 512, 7) for number in range(3))
    readings = tuple(Reading(*each[:2], 7 + (n < max(undone, rewritten)), True) for n, each in enumerate(samples))
    report = ContentReport(readings, "ours-1", since_crash=("ours", tuple(each.offset for each in samples[rewritten:])))
    evidence = EVIDENCE._replace(samples=samples, last_writes=samples)
    found = compare(RECORD, [replace(DISK, evidence=evidence)], LATER, {"xvda": report})
    assert found.reason is (Reason.DIFFERS_AFTER_CRASH if undone > rewritten or rewritten == len(samples) else None)
    for arbiter in ArbiterKind:
        record = replace(RECORD, arbiter=arbiter)
        objection = start_rules.objection(record, found, running=False, replica=False, arbiter=arbiter, term=2)
        assert (objection and objection.code) == (found.reason and start_rules.RefusalCode.VOLUME_UNVERIFIED)


@pytest.mark.parametrize("checkpointed", [(), (SAMPLE,)])
@pytest.mark.parametrize("crc", [6, 7])
@pytest.mark.parametrize("crashed", [False, True])
def test_compare_needs_the_last_write_of_a_secondary_vm_only_after_a_crash(
    checkpointed: tuple[ExtentSample, ...], crc: int, crashed: bool
) -> None:
    logged = ExtentSample(1 << 20, 512, 7)
    disk = replace(DISK, evidence=EVIDENCE._replace(samples=checkpointed, last_writes=(logged, *checkpointed)))
    readings = (Reading(*logged[:2], crc, written=False), Reading(*SAMPLE, written=False))
    report = ContentReport(readings, "ours-1", since_crash=("ours" * crashed, (logged.offset, SAMPLE.offset)))
    assert compare(RECORD, [disk], LATER, {}).reason is Reason.NOT_COMPARED
    expected = Reason.DIFFERS_AFTER_CRASH if crashed and crc != logged.crc else None
    assert compare(RECORD, [disk], LATER, {"xvda": report}).reason is expected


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
