"""The ownership record, the permits and the start gate of a cluster's guest."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.devices.block.tracking.write_evidence import INTACT
from checkpointd.ha import permits, start_gate, start_rules
from checkpointd.ha.containment import Comparison, Reason, VolumeProbe, compare
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import Copy, FailoverPhase, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.ha.start_rules import RefusalCode, StartAttempt
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util import failpoints
from checkpointd.util.domain_info import GENERATIONS_MAX, ArbiterKind
from checkpointd.util.errors import OwnershipError

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
FIRST = TermRecord(1, "a", None, Cause.PROTECT)
PAIRED = FIRST.next("a", "b", Cause.STANDBY)
ALONE = PAIRED.next("a", None, Cause.STANDBY)
WON = PAIRED.next("b", None, Cause.FAILOVER)
RETURNED = WON.next("a", None, Cause.RELINQUISH)
PROBE = VolumeProbe("xvda", "/dev/web", "web", evidence=INTACT)
BOOT = StartAttempt("")


def volume(content: VolumeContent) -> list[VolumeRecord]:
    return [VolumeRecord(PROBE.path, PROBE.identity, content, PROBE.disk)]


def hosts() -> tuple[Ownership, Ownership]:
    """Return the records of the owner and the standby of PAIRED, while the guest is protected."""
    a = Ownership(UUID).started("a1", volume(VolumeContent.GUEST), inherit=True).adopted_in_cluster("a", FIRST, None)
    a = a.adopted_in_cluster("a", PAIRED, PeerAddress("b")).protected_by(PeerAddress("b"), ["xvda"])
    b = Ownership(UUID).adopted_in_cluster("b", PAIRED, PeerAddress("a"))
    return a, b.standing_by("a", a.lineage, volume(VolumeContent.REPLICA))


def promoted(standby: Ownership) -> Ownership:
    return standby.claimed(PAIRED.term, 7).adopted_in_cluster("b", WON, None)


def overwrite(target: Ownership, source: Ownership) -> str | None:
    comparison = compare(target, [PROBE], source.lineage, {})
    refusal = start_rules.may_overwrite(target, [PROBE], comparison, created=False)
    return refusal.code if refusal else None


def gate(record: Ownership, start: StartAttempt = BOOT) -> str | None:
    refusal = start_rules.may_start(record, start, None)
    return refusal.code if refusal else None


# -------------------------------------------------------------------- transitions


def test_adopted_same_record_changes_nothing_and_earlier_one_is_refused() -> None:
    _, b = hosts()
    claimed = b.claimed(PAIRED.term, 7)
    assert claimed.adopted_in_cluster("b", PAIRED, None) == claimed
    for obsolete in (FIRST, replace(PAIRED, standby="c")):
        with pytest.raises(OwnershipError, match="already in term 2"):
            claimed.adopted_in_cluster("b", obsolete, None)


def test_won_claim_may_overwrite_former_owner_but_not_the_reverse() -> None:
    a, b = hosts()
    a, b = a.adopted_in_cluster("a", WON, None), promoted(b)
    assert (b.term, b.copy, b.never_ran) == (WON.term, Copy.CURRENT, True)
    assert gate(a) == RefusalCode.NOT_OWNER
    assert (overwrite(a, b), overwrite(b, a)) == (None, RefusalCode.SPLIT_BRAIN)


def test_lost_claim_is_cleared_and_volumes_stay_as_basis() -> None:
    a, b = hosts()
    a, b = a.adopted_in_cluster("a", ALONE, None), b.claimed(PAIRED.term, 7).adopted_in_cluster("b", ALONE, None)
    assert (b.has_claim, b.failover, b.replicas) == (False, None, {"xvda": PROBE.path})
    assert (a.replicated, overwrite(b, a)) == (False, None)


@pytest.mark.parametrize("saw_failover", [True, False])
def test_relinquished_failover_leaves_no_generation(saw_failover: bool) -> None:
    a, standby = hosts()
    b = promoted(standby).started("incoming", volume(VolumeContent.GUEST), inherit=True)  # as Xen's gate does
    b = b.promotion_cancelled().adopted_in_cluster("b", RETURNED, None)
    a = (a.adopted_in_cluster("a", WON, None) if saw_failover else a).adopted_in_cluster("a", RETURNED, None)
    assert (b.generations, b.volumes) == (standby.generations, standby.volumes)
    assert (gate(a), a.domain, overwrite(b, a)) == (None, "a1", None)


def test_guest_that_may_have_run_is_not_cancelled_and_keeps_its_generation() -> None:
    a, b = hosts()
    b = promoted(b)
    assert b.failover is not None
    b = replace(b, failover=replace(b.failover, phase=FailoverPhase.FINISHED))
    with pytest.raises(OwnershipError, match="may have run"):
        b.promotion_cancelled()
    assert (
        overwrite(b.adopted_in_cluster("b", RETURNED, None), a.adopted_in_cluster("a", RETURNED, None))
        == RefusalCode.SPLIT_BRAIN
    )


@pytest.mark.parametrize("cause", list(Cause))
def test_restored_or_discarded_record_stays_unbootable_in_any_role(cause: Cause) -> None:
    a, b = hosts()
    claimed = b.claimed(PAIRED.term, 7)
    for host, record in (("a", a.restored()), ("b", claimed.restored()), ("b", claimed.discarded())):
        assert gate(record.adopted_in_cluster(host, TermRecord(3, host, None, cause), None))
        other = record.adopted_in_cluster(host, TermRecord(3, "c", None, Cause.FAILOVER), None)
        assert gate(other.adopted_in_cluster(host, TermRecord(4, host, None, cause), None))


@pytest.mark.parametrize("cause", list(Cause))
def test_standby_without_claim_named_as_owner_is_unbootable(cause: Cause) -> None:
    assert gate(hosts()[1].without_replica().adopted_in_cluster("b", replace(WON, cause=cause), None))


def test_removed_record_named_as_owner_is_unbootable() -> None:
    assert gate(Ownership(UUID).adopted_in_cluster("a", ALONE, None)) == RefusalCode.RESTORED


def test_first_record_is_refused_while_secondary_of_pair_may_have_replica() -> None:
    with pytest.raises(OwnershipError, match="may have a replica"):
        Ownership(UUID).protected_by(PeerAddress("b"), []).adopted_in_cluster("a", FIRST, None)


def test_intent_and_claim_require_role_and_term() -> None:
    a, b = hosts()
    for record, term in ((a, 2), (b, 1)):
        with pytest.raises(OwnershipError, match="not the standby"):
            record.claimed(term, 7)
    for record, term in ((b, 3), (a, 4)):
        with pytest.raises(OwnershipError, match="not the owner"):
            record.with_intent(term)


def test_unmanaged_is_refused_with_claim_and_leaves_other_copies_unbootable() -> None:
    _, b = hosts()
    with pytest.raises(OwnershipError, match="stays in the cluster"):
        b.claimed(PAIRED.term, 7).left_cluster()
    left = b.without_replica(final=True).adopted_in_cluster("b", ALONE, None).left_cluster()
    assert (left.arbiter, gate(left), left.volumes[0].content) == (
        ArbiterKind.PAIR,
        RefusalCode.NOT_OWNER,
        VolumeContent.REPLICA,
    )


def after_many_terms(owner: Ownership) -> Ownership:
    """Return the owner's record after more terms than it lists generations."""
    for _ in range(GENERATIONS_MAX + 1):
        host = owner.host
        owner = owner.adopted_in_cluster(host, owner.term_record.next(host, None, Cause.STANDBY), None)
    return owner


def test_host_absent_for_more_terms_than_generations_may_be_overwritten() -> None:
    a, b = hosts()
    assert overwrite(b, after_many_terms(a)) is None
    a = after_many_terms(a).standalone(1000, inherit=True)
    b = b.standing_by("a", a.lineage, volume(VolumeContent.REPLICA))
    assert overwrite(b, after_many_terms(a)) is None, "both copies descend from the override"


@pytest.mark.parametrize("override", ["unrelated disks", "related disks", "replica"])
def test_copies_that_an_override_has_separated_stay_a_split_brain_after_many_terms(override: str) -> None:
    a, b = hosts()
    a = a.adopted_in_cluster("a", ALONE, None)
    if override == "replica":
        b = b.claimed(PAIRED.term, 7).adopted_in_cluster("b", TermRecord(4, "b", None, Cause.FORCED), None)
    else:
        b = b.standalone(4, inherit=override == "related disks")
    assert overwrite(a, after_many_terms(b)) == overwrite(b, after_many_terms(a)) == RefusalCode.SPLIT_BRAIN


# -------------------------------------------------------------------- the start gate


def test_standby_objects_only_to_claim_replica_or_later_term() -> None:
    _, b = hosts()

    def objection(record: Ownership, term: int, *, replica: bool = False) -> str | None:
        problem = start_rules.objection(
            record, Comparison(Reason.UNRELATED), running=True, replica=replica, arbiter=ArbiterKind.CLUSTER, term=term
        )
        return problem.code if problem else None

    assert objection(b, 2) is None
    assert objection(b, 2, replica=True) == objection(b.claimed(2, 7), 2) == RefusalCode.REPLICA
    assert objection(b.claimed(2, 7), 3, replica=True) is None
    assert objection(promoted(b), 2) == RefusalCode.LATER_TERM


def test_incoming_domain_passes_only_in_uncancelled_failover() -> None:
    a, b = hosts()
    incoming = StartAttempt("new", incoming=True)
    assert gate(promoted(b), incoming) is None
    assert gate(promoted(b)) == RefusalCode.REPLICA
    assert all(gate(each, incoming) for each in (a, b, b.claimed(2, 7), promoted(b).promotion_cancelled()))


def test_cancelled_failover_cannot_be_finished(tmp_path: Path) -> None:
    records = OwnershipStore(tmp_path)
    records.update(UUID, lambda _: promoted(hosts()[1]).promotion_cancelled())
    FailoverLog(records).advance(UUID, FailoverPhase.RESTORING)
    with pytest.raises(OwnershipError, match="cancelled"):
        FailoverLog(records).advance(UUID, FailoverPhase.FINISHED)
    assert records.load(UUID).never_ran


def before_first_boot(standby: Ownership, *causes: Cause) -> Ownership:
    """Return the record of a new owner that has cancelled its promotion, and has then begun terms with these causes."""
    record = standby.claimed(PAIRED.term, 7).adopted_in_cluster("b", replace(WON, previous="a"), None)
    record = record.promotion_cancelled()
    for cause in causes:
        new = TermRecord(record.term + 1, "b", None, cause, "a", record.base_generation)
        record = record.adopted_in_cluster("b", new, None)
    return record


@pytest.mark.parametrize("causes", [[Cause.BOOT], [Cause.BOOT, Cause.BOOT], [Cause.BOOT, Cause.STOP, Cause.BOOT]])
def test_relinquish_before_the_first_boot_leaves_no_generation(causes: list[Cause]) -> None:
    a, standby = hosts()
    b = before_first_boot(standby, *causes)
    a = replace(a, unbuffered=True).adopted_in_cluster("a", b.term_record, None)
    assert (b.never_ran, gate(b), b.base_generation, a.unbuffered) == (True, None, a.base_generation, True)
    returned = b.adopted_in_cluster("b", b.relinquish_record(), None)
    assert (returned.generations, returned.volumes) == (standby.generations, standby.volumes)
    assert gate(a.adopted_in_cluster("a", b.relinquish_record(), None)) is None


def test_boot_or_operator_ends_the_evidence_that_the_guest_has_not_run() -> None:
    b = before_first_boot(hosts()[1], Cause.BOOT)
    booted = b.started("b1", volume(VolumeContent.GUEST), inherit=True)
    late = replace(b.term_record, term=b.term + 1)  # requested before that boot
    changed = [booted, booted.adopted_in_cluster("b", late, None), b.accepted(), b.restored(), b.discarded()]
    assert not any(each.never_ran for each in [*changed, b.standalone(9, inherit=True), b.left_cluster()])


@pytest.mark.parametrize("outcome", ["pending", "applied"])
def test_first_boot_is_admitted_only_if_no_relinquish_can_be_applied(tmp_path: Path, outcome: str) -> None:
    """The record changes while the gate hangs on the storage, after its first check."""
    records, run_dir = OwnershipStore(tmp_path), tmp_path / "run"
    cancelled = records.update(UUID, lambda _: before_first_boot(hosts()[1]))
    boot = TermRecord(cancelled.term + 1, "b", None, Cause.BOOT, "a", cancelled.base_generation)
    record = permits.adopt(records, run_dir, UUID, "b", boot, None)

    def relinquish() -> None:
        records.update(UUID, lambda old: old.with_intent(old.term + 1))
        if outcome == "applied":
            permits.adopt(records, run_dir, UUID, "b", record.relinquish_record(), None)

    with pytest.raises(OwnershipError, match="not started"):
        start_gate.admit(records, UUID, "web", "new", {}, prepare=relinquish, run_dir=run_dir)
    if outcome == "pending":
        assert permits.adopt(records, run_dir, UUID, "b", replace(boot, term=boot.term + 1), None).never_ran
        start_gate.admit(records, UUID, "web", "new", {}, run_dir=run_dir)
        assert not records.load(UUID).never_ran


def test_diskless_guest_needs_permit_from_new_term_in_this_boot(tmp_path: Path) -> None:
    records, run_dir = OwnershipStore(tmp_path), tmp_path / "run"

    def boot() -> None:
        start_gate.admit(records, UUID, "web", "new", {}, run_dir=run_dir)

    records.update(UUID, lambda _: Ownership(UUID, term=9))  # of a pair
    permits.adopt(records, run_dir, UUID, "a", FIRST, None)
    boot()
    shutil.rmtree(run_dir)
    permits.adopt(records, run_dir, UUID, "a", FIRST, None)
    second = FIRST.next("a", None, Cause.BOOT)
    failpoints.arm("ownership.permit-changed=fail")
    try:
        with pytest.raises(failpoints.InjectedFault):
            permits.adopt(records, run_dir, UUID, "a", second, None)
    finally:
        failpoints.arm("")
    with pytest.raises(OwnershipError, match="while this host was down"):
        boot()
    permits.adopt(records, run_dir, UUID, "a", second, None)
    boot()
    assert not permits.is_permitted(records, run_dir, permits.adopt(records, run_dir, UUID, "a", WON, None))
    with pytest.raises(OwnershipError, match="Another host of the cluster"):
        boot()
