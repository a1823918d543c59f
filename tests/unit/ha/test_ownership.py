"""The transitions of a failover, which are the same with either arbiter."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.containment import Comparison
from checkpointd.ha.ownership import Copy, Lineage, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.ha.start_rules import RefusalCode, StartAttempt, may_start, objection
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.errors import OwnershipError
from tests.support.examples.records import promoting

BLANK = Ownership("6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11")
OWNER = BLANK.started("domain", [], inherit=True).protected_by(PeerAddress("b"), [])
REPLICA = VolumeRecord("/web", "identity", VolumeContent.REPLICA, "xvda")
IN_PAIR = BLANK.in_term(1).standing_by("a", Lineage(("first",)), [])
IN_CLUSTER = IN_PAIR.adopted_in_cluster("b", TermRecord(1, "a", "b", Cause.STANDBY), None)
BOOT = StartAttempt("")

either_arbiter = pytest.mark.parametrize("standby", [IN_PAIR, IN_CLUSTER], ids=["pair", "cluster"])


@either_arbiter
def test_claim_promotion_and_relinquish_restore_the_replica(standby: Ownership) -> None:
    claim = standby.with_volumes([REPLICA]).claimed(1, 7, proof="handed over", handover=True)
    won = claim.adopted(claim.claim_record())
    assert won.term_record == TermRecord(2, standby.host, None, Cause.SWITCHOVER, previous="a")
    assert (won.copy, won.never_ran, won.has_claim, won.generations[:-1]) == (Copy.CURRENT, True, False, ("first",))
    assert won.adopted(claim.claim_record()) == won

    returned = won.promotion_cancelled().adopted(won.relinquish_record())
    assert returned.term_record == TermRecord(3, "a", None, Cause.RELINQUISH)
    assert (returned.copy, returned.generations, returned.volumes) == (Copy.STALE, ("first",), (REPLICA,))
    with pytest.raises(OwnershipError):
        returned.adopted(claim.claim_record())
    with pytest.raises(OwnershipError):
        returned.claimed(1, 7, proof="a late retry")


@either_arbiter
def test_claim_without_its_replica_prevents_a_boot_on_both_hosts(standby: Ownership) -> None:
    claim = standby.claimed(1, 7, proof="fenced").without_replica()
    assert may_start(claim, BOOT, None)
    assert objection(claim, Comparison(), running=False, replica=False, arbiter=claim.arbiter, term=1)


@either_arbiter
@pytest.mark.parametrize("incoming", [False, True])
def test_cancelled_promotion_prevents_any_start(standby: Ownership, *, incoming: bool) -> None:
    assert may_start(promoting(standby, 2).promotion_cancelled(), replace(BOOT, incoming=incoming), None)


def test_claim_in_pair_without_proof_is_refused() -> None:
    with pytest.raises(OwnershipError):
        IN_PAIR.claimed(1, 7)


@pytest.mark.parametrize("record", [BLANK, IN_PAIR.restored(), OWNER], ids=["lost", "restored", "shared"])
def test_claim_in_pair_with_proof_needs_no_stored_role(record: Ownership) -> None:
    won = promoting(record, 2)
    assert (won.is_owner, won.copy, won.never_ran) == (True, Copy.CURRENT, True)
    assert not won.adopted(won.relinquish_record()).is_owner


@pytest.mark.parametrize("record", [IN_CLUSTER.restored(), replace(IN_CLUSTER, standby="c")])
def test_claim_in_cluster_with_proof_still_needs_the_stored_role(record: Ownership) -> None:
    with pytest.raises(OwnershipError):
        record.claimed(1, 7, proof="fenced")


def test_term_of_a_hello_leaves_the_copy_bootable_until_a_session_begins() -> None:
    later = OWNER.with_volumes([replace(REPLICA, content=VolumeContent.GUEST)]).in_term(5)
    assert may_start(later, BOOT, None) is None
    standby = later.standing_by("b", Lineage(later.generations), [REPLICA]).without_replica()
    assert (standby.term, standby.owner, standby.is_standby) == (5, "b", True)
    assert (refusal := may_start(standby, BOOT, None))
    assert refusal.code == RefusalCode.NOT_OWNER
