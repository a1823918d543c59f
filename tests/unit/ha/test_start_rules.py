"""Which host may start a guest and which copy may be overwritten: each case, and a random model of two or three hosts.

The model tracks which writes each volume contains and which were acknowledged. The arbiter has neither fact.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import count

import pytest

from checkpointd.devices.block.tracking.write_evidence import INTACT, MODIFIED, NO_EVIDENCE
from checkpointd.ha import containment, start_rules
from checkpointd.ha.containment import Reason, VolumeProbe, compare
from checkpointd.ha.ownership import (
    OVERRIDE_TERM_STEP,
    Copy,
    FailoverPhase,
    FailoverRecord,
    Lineage,
    Ownership,
    PeerAddress,
    VolumeContent,
    VolumeRecord,
)
from checkpointd.ha.start_rules import RefusalCode, StartAttempt
from checkpointd.util.domain_info import GENERATIONS_MAX, ArbiterKind
from checkpointd.util.problem import Problem, ProblemCode
from tests.support.examples.records import failed_over

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DISK = VolumeProbe("xvda", "/dev/vg/web", "LVM-1", evidence=INTACT)
COPIED = replace(DISK, path="/copy", identity="2")
OWN = VolumeRecord(DISK.path, DISK.identity, VolumeContent.GUEST, DISK.disk)
COPY = replace(OWN, content=VolumeContent.REPLICA)
NEW = Ownership(WEB, name="web")
BOOTED = NEW.started("first domain", [OWN], inherit=True)
PROTECTED = BOOTED.protected_by(PeerAddress("beta", 7070, "key"), ["xvda"])
ENDED = replace(PROTECTED, replicated=False)
PRIMARY = PROTECTED.lineage
STANDBY = NEW.in_term(1).standing_by("alpha", PRIMARY, [COPY])
PROMOTED = replace(
    failed_over(STANDBY, 2), failover=FailoverRecord(WEB, "web", "alpha", 2, 8, FailoverPhase.RESTORING, "boot")
)
FORCED = STANDBY.without_replica().standalone(3, inherit=False)
BOOT = StartAttempt("next domain", [DISK])
INCOMING = replace(BOOT, incoming=True)
UNREACHABLE = Problem(RefusalCode.PEER_UNREACHABLE, "beta is unreachable")
SEEDS = 150  # histories that the model plays; enough to find each planted fault
STEPS = 80  # events in one history; enough for several failovers


def reason(refusal: Problem | None) -> str | None:
    return refusal.code if refusal else None


def may_overwrite(record: Ownership, source: Lineage, volumes: list[VolumeProbe], *, created: bool) -> Problem | None:
    return start_rules.may_overwrite(record, volumes, compare(record, volumes, source, {}), created=created)


STARTS: dict[str, tuple[Ownership, StartAttempt, Problem | None, ProblemCode | None]] = {
    "new guest": (NEW, BOOT, None, None),
    "never protected, new volume": (BOOTED, StartAttempt("d", [replace(DISK, identity="2")]), None, None),
    "protection ended, peer unreachable": (ENDED, BOOT, UNREACHABLE, None),
    "protection ended, peer was forced": (ENDED, BOOT, Problem(RefusalCode.STALE, ""), RefusalCode.STALE),
    "protected, peer agrees": (PROTECTED, BOOT, None, None),
    "protected, peer unreachable": (PROTECTED, BOOT, UNREACHABLE, RefusalCode.PEER_UNREACHABLE),
    "protected, no disks, peer unreachable": (PROTECTED, StartAttempt("d"), UNREACHABLE, RefusalCode.PEER_UNREACHABLE),
    "protected, peer runs it": (PROTECTED, BOOT, Problem(RefusalCode.RUNNING, ""), RefusalCode.RUNNING),
    "superseded": (PROTECTED.superseded(), BOOT, None, RefusalCode.NOT_OWNER),
    "superseded, then failed back": (failed_over(ENDED.standing_by("beta", PRIMARY, [COPY]), 3), BOOT, None, None),
    "standby": (STANDBY, BOOT, None, RefusalCode.REPLICA),
    "replica of the disks": (STANDBY.without_replica(), BOOT, None, RefusalCode.NOT_OWNER),
    "final replica": (STANDBY.without_replica(final=True), BOOT, None, RefusalCode.NOT_OWNER),
    "forced failover": (FORCED, BOOT, None, None),
    "failover": (PROMOTED, INCOMING, None, None),
    "boot after a failover": (PROMOTED, BOOT, None, None),
    "migration after a failover": (replace(PROMOTED, failover=None), INCOMING, None, RefusalCode.MIGRATION),
    "migration": (NEW, INCOMING, None, RefusalCode.MIGRATION),
    "restored record": (ENDED.restored(), BOOT, None, RefusalCode.RESTORED),
    "discarded": (ENDED.discarded(), BOOT, None, RefusalCode.NOT_OWNER),
    "replaced volume": (ENDED, StartAttempt("d", [replace(DISK, identity="2")]), None, RefusalCode.VOLUME_CHANGED),
    "modified volume": (ENDED, StartAttempt("d", [replace(DISK, evidence=MODIFIED)]), None, RefusalCode.VOLUME_CHANGED),
    "blank replacement": (
        ENDED,
        StartAttempt("d", [replace(DISK, identity="2", blank=True)]),
        None,
        RefusalCode.VOLUME_CHANGED,
    ),
    "no change log": (
        ENDED,
        StartAttempt("d", [replace(DISK, evidence=NO_EVIDENCE)]),
        None,
        RefusalCode.VOLUME_UNVERIFIED,
    ),
    "copy at another path": (ENDED, StartAttempt("d", [COPIED]), None, RefusalCode.VOLUME_CHANGED),
    "volume of another disk": (
        ENDED,
        StartAttempt("d", [replace(DISK, disk="xvdb")]),
        None,
        RefusalCode.VOLUME_CHANGED,
    ),
    "renamed volume": (ENDED, StartAttempt("d", [replace(DISK, path="/new")]), None, None),
    "added disk": (ENDED, StartAttempt("d", [VolumeProbe("xvdb", "/new", "2")]), None, None),
    "peer without a record": (ENDED, BOOT, Problem(RefusalCode.PEER_UNKNOWN, ""), RefusalCode.PEER_UNKNOWN),
    "protection ended, broken replica": (ENDED, BOOT, Problem(RefusalCode.PEER_UNVERIFIED, ""), None),
}


@pytest.mark.parametrize("case", STARTS)
def test_may_start_each_case_has_its_reason(case: str) -> None:
    record, start, peer, expected = STARTS[case]
    refusal = start_rules.may_start(record, start, peer)
    assert reason(refusal) is expected
    if refusal and peer in (None, UNREACHABLE):
        command = "switchover web`" if refusal.code == RefusalCode.MIGRATION else "web --force`"
        command = "disk accept web" if refusal.code.startswith("volume-") else command
        assert command in str(refusal), "it names the command to use instead"


def test_must_query_peer_only_for_a_new_domain_with_a_known_secondary() -> None:
    assert start_rules.must_query_peer(PROTECTED, BOOT)
    assert start_rules.must_query_peer(ENDED, StartAttempt(""))
    assert not start_rules.must_query_peer(PROTECTED, StartAttempt(PROTECTED.domain))
    assert not start_rules.must_query_peer(PROMOTED, BOOT)
    assert not start_rules.must_query_peer(PROTECTED.standalone(3, inherit=True), BOOT)


def test_generations_after_many_boots_fit_a_message() -> None:
    record = BOOTED
    for boot in range(2 * GENERATIONS_MAX):
        record = record.started(str(boot), [OWN], inherit=True)
    assert len(set(record.generations)) == len(record.generations) == GENERATIONS_MAX


@pytest.mark.parametrize(
    ("record", "running", "replica", "expected"),
    [
        (NEW, False, False, RefusalCode.PEER_UNKNOWN),
        (STANDBY.restored(), False, False, RefusalCode.PEER_UNKNOWN),
        (STANDBY.without_replica(), False, False, None),
        (PROMOTED.discarded(), False, False, None),
        (STANDBY, False, True, RefusalCode.REPLICA),
        (NEW, True, False, RefusalCode.RUNNING),
        (PROMOTED, False, False, RefusalCode.STALE),
        (FORCED, False, False, RefusalCode.SPLIT_BRAIN),
    ],
)
def test_objection_to_a_boot_of_the_old_primary(
    record: Ownership, expected: ProblemCode | None, *, running: bool, replica: bool
) -> None:
    disks = compare(record, [DISK], PRIMARY, {})
    assert reason(start_rules.objection(record, disks, running=running, replica=replica)) is expected


ASSIGNED = NEW.with_volumes([replace(OWN, content=VolumeContent.UNKNOWN)])
OVERWRITES: dict[str, tuple[Ownership, VolumeProbe, bool, ProblemCode | None]] = {
    "its replica": (STANDBY, DISK, False, None),
    "not assigned": (NEW, replace(DISK, blank=True), False, RefusalCode.NOT_ASSIGNED),
    "replaced": (STANDBY, replace(DISK, identity="2", blank=True), False, RefusalCode.NOT_ASSIGNED),
    "to be created": (NEW, replace(DISK, identity="", blank=True), True, None),
    "unknown data in a file": (NEW, DISK, True, RefusalCode.SPLIT_BRAIN),
    "assigned and blank": (ASSIGNED, replace(DISK, blank=True), False, None),
    "assigned with data": (ASSIGNED, DISK, False, RefusalCode.SPLIT_BRAIN),
    "modified": (STANDBY, replace(DISK, evidence=MODIFIED), False, RefusalCode.SPLIT_BRAIN),
    "restored record": (STANDBY.restored(), DISK, False, RefusalCode.SPLIT_BRAIN),
    "newer": (PROMOTED, DISK, False, RefusalCode.SPLIT_BRAIN),
    "newer, at another path": (PROMOTED, VolumeProbe("xvda", "/other", "", blank=True), True, RefusalCode.SPLIT_BRAIN),
    "forced": (FORCED, DISK, False, RefusalCode.SPLIT_BRAIN),
    "discarded": (FORCED.discarded(), DISK, False, None),
    "discarded, then replaced": (FORCED.discarded(), replace(DISK, identity="2"), True, RefusalCode.SPLIT_BRAIN),
}


@pytest.mark.parametrize("case", OVERWRITES)
def test_may_overwrite_each_case_has_its_reason(case: str) -> None:
    record, probe, created, expected = OVERWRITES[case]
    assert reason(may_overwrite(record, PRIMARY, [probe], created=created)) is expected


# -------------------------------------------------------------------- the model


@dataclass(eq=False)
class Host:
    name: str
    record: Ownership = ASSIGNED
    data: set[int] = field(default_factory=set)  # the writes on its volume
    up: bool = True
    running: bool = False
    blocked: bool = False  # its guest runs with blocked output, because its secondary has failed over
    replica_of: Host | None = None  # the host whose guest it has a complete replica of, memory included
    discarded: bool = False  # the operator has allowed the loss of `data`
    overridden_by: Host | None = None  # the operator has forced that host, and confirmed that this one is off

    @property
    def source(self) -> Lineage:
        return replace(self.record.lineage, domain=self.record.domain if self.running else "")


class World:
    """One guest, its hosts and an operator. A careful operator forces only a host with every acknowledged write, while
    the guest runs nowhere. A careless one forces any host at any time, and restores old records.
    """

    def __init__(self, size: int, dice: random.Random, *, careful: bool) -> None:
        self.hosts = {name: Host(name) for name in "abc"[:size]}
        self.dice, self.careful = dice, careful
        self.numbers = count(1)
        self.acknowledged: set[int] = set()
        self.seen: Counter[str] = Counter()
        first = self.hosts["a"]
        first.record, first.data = NEW, {0}
        self.run(first)

    def peer(self, host: Host) -> Host | None:
        return self.hosts[host.record.peer.host] if host.record.peer else None

    def secondary(self, host: Host) -> Host | None:
        """Return the host that acknowledges the epochs of this one."""
        peer = self.peer(host)
        return peer if peer and peer.replica_of is host and host.record.replicated else None

    def run(self, host: Host) -> None:
        if self.careful:
            assert not any(each.running for each in self.hosts.values()), "it runs on another host"
            assert self.acknowledged <= host.data, "its disk is outdated"
        host.record = replace(
            host.record.started(f"domain {next(self.numbers)}", [OWN], inherit=True), replicated=False
        )
        host.running, host.blocked = True, False
        self.acknowledged |= host.data  # clients can now read all of it

    def boot(self, host: Host) -> None:
        peer, objection = self.peer(host), None
        queries = peer is not None and start_rules.must_query_peer(host.record, BOOT)
        if not host.record.generations and not host.data:
            return  # the guest was never on this host
        if self.careful and host.overridden_by and not (queries and peer is host.overridden_by and peer.up):
            return  # nothing but the operator can keep it from starting
        if queries and peer:
            facts = {"running": peer.running, "replica": peer.replica_of is not None}
            disks = compare(peer.record, [replace(DISK, blank=not peer.data)], host.source, {})
            objection = (
                start_rules.objection(peer.record, disks, arbiter=host.record.arbiter, **facts)
                if peer.up
                else UNREACHABLE
            )
        refusal = start_rules.may_start(host.record, BOOT, objection)
        self.seen[refusal.code if refusal else "boot"] += 1
        if refusal is None:
            self.run(host)

    def write(self, host: Host) -> None:
        if host.blocked:
            return
        number = next(self.numbers)
        host.data.add(number)
        if secondary := self.secondary(host):
            secondary.data.add(number)
        self.acknowledged.add(number)

    def protect(self, host: Host) -> None:
        target = self.dice.choice([each for each in self.hosts.values() if each is not host])
        retries = host.blocked and target is self.peer(host)
        if (
            ((host.record.replicated or host.record.has_replica) and not retries)
            or target.running
            or target.replica_of
            or not target.up
        ):
            return
        host.record = host.record.protected_by(PeerAddress(target.name, 7070), ["xvda"])
        probes = [replace(DISK, blank=not target.data)]
        if may_overwrite(target.record, host.source, probes, created=False):
            self.seen["overwrite refused"] += 1
            if not self.careful and self.dice.random() < 0.7:
                host.record = replace(host.record, replicated=retries)
                return
            target.record, target.discarded = target.record.discarded(), True
            assert may_overwrite(target.record, host.source, probes, created=False) is None
        if target.discarded:
            target.data, target.discarded = set(), False
        assert target.data & self.acknowledged <= host.data, "acknowledged writes are overwritten"
        self.seen["failback" if target.record.volumes[0].content is OWN.content else "overwrite"] += 1
        target.record = target.record.in_term(host.record.term).standing_by(host.name, host.source, [COPY])
        target.overridden_by, host.blocked = None, False
        if self.dice.random() < 0.8:  # otherwise the copy never completes, and is rolled back
            target.data, target.replica_of = set(host.data), host

    def stop_protection(self, host: Host, *, final: bool = False) -> None:
        peer = self.peer(host)
        if host.record.replicated and peer and peer.up and not (peer.running or host.blocked):
            if peer.record.peer == PeerAddress(host.name):
                peer.record = peer.record.without_replica(final=final and peer.replica_of is host)
                peer.replica_of = None
            host.record = replace(host.record, replicated=False)

    def shut_down(self, host: Host) -> None:
        self.stop_protection(host, final=True)
        host.running = False

    def lose(self, host: Host) -> None:
        if host.running and self.secondary(host):
            host.data.add(next(self.numbers))  # output commit has kept it from every client
        host.up = host.running = False
        host.replica_of, host.record = None, host.record.without_replica()

    def fail_over(self, host: Host) -> None:
        """Fence the primary and continue. This host may be lost before or after it has stored the term."""
        assert host.replica_of is not None
        if self.careful or self.dice.random() < 0.5:  # a careless operator forces it beside a primary that runs
            self.lose(host.replica_of)
        old, host.replica_of = host.replica_of, None
        old.blocked = old.blocked or (old.record.replicated and self.peer(old) is host)
        steps = self.dice.choice((0, 1, 2, 2, 2, 2))
        if steps > 0:
            host.record = failed_over(host.record, host.record.term + 1)
        if steps > 1:
            self.seen["failover"] += 1
            self.run(host)
        else:
            self.lose(host)

    def force(self, host: Host) -> None:
        """Run `failover --force` or `standalone --force`, whichever applies to this host."""
        active = any(each.running or each.replica_of for each in self.hosts.values())
        if not host.data or host.replica_of or (self.careful and (active or not self.acknowledged <= host.data)):
            return
        record = host.record
        inherit = (
            record.volumes[0].content is VolumeContent.FINAL if record.replicas else record.copy is not Copy.UNKNOWN
        )
        record = record if record.newest_volume(OWN.disk) else record.with_volumes([OWN])
        host.record = record.standalone(record.term + OVERRIDE_TERM_STEP, inherit=inherit)
        host.blocked = False
        self.seen["force"] += 1
        for other in self.hosts.values():
            other.overridden_by = None if other is host else host

    def restore(self, host: Host) -> None:
        if not (self.careful or host.replica_of):
            host.record = host.record.restored()

    def step(self) -> None:
        host = self.dice.choice(list(self.hosts.values()))
        events: list[Callable[[Host], None]]
        if not host.up:
            host.up = self.dice.random() < 0.6
            return
        if host.running:
            events = [*[self.write, self.protect] * 4, self.stop_protection, self.shut_down, self.lose, self.force]
        elif host.replica_of:
            events = [self.fail_over, self.fail_over, self.boot, self.boot, self.boot, self.lose]
        else:
            events = [*[self.boot] * 6, self.force, self.force, self.lose, self.restore]
        self.dice.choice(events)(host)


def play(size: int, *, careful: bool) -> Counter[str]:
    """Play SEEDS histories, and return how often each outcome has occurred."""
    seen: Counter[str] = Counter()
    for seed in range(SEEDS):
        world = World(size, random.Random(seed), careful=careful)
        for _ in range(STEPS):
            world.step()
        seen += world.seen
    return seen


@pytest.mark.parametrize("size", [2, 3])
def test_no_guest_starts_twice_or_from_an_outdated_disk(size: int) -> None:
    seen = play(size, careful=True)
    outcomes = ("boot", "failover", "failback", "force", RefusalCode.NOT_OWNER, RefusalCode.RUNNING, RefusalCode.STALE)
    assert [outcome for outcome in outcomes if seen[outcome] < SEEDS // 20] == []


@pytest.mark.parametrize("size", [2, 3])
def test_model_careless_operator_loses_no_acknowledged_write_without_discard(size: int) -> None:
    seen = play(size, careful=False)
    outcomes = ("overwrite", "overwrite refused", "failback", "force", RefusalCode.RESTORED)
    assert [outcome for outcome in outcomes if seen[outcome] < SEEDS // 20] == []


MAY_START, ANCESTRY, STANDALONE = start_rules.may_start, containment.ancestry, Ownership.standalone


def permitting(ignored: ProblemCode) -> Callable[[Ownership, StartAttempt, Problem | None], Problem | None]:
    return lambda *facts: None if reason(MAY_START(*facts)) is ignored else MAY_START(*facts)


@pytest.mark.parametrize(
    "ignored",
    [RefusalCode.NOT_OWNER, RefusalCode.REPLICA, RefusalCode.PEER_UNREACHABLE, RefusalCode.RUNNING, RefusalCode.STALE],
)
def test_model_gate_that_ignores_a_reason_is_detected(ignored: ProblemCode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start_rules, "may_start", permitting(ignored))
    with pytest.raises(AssertionError, match=r"it runs on another host|its disk is outdated"):
        play(2, careful=True)


@pytest.mark.parametrize("ignored", [Reason.NEWER, Reason.BOTH_CHANGED, Reason.UNRELATED])
def test_model_overwrite_of_a_copy_that_is_no_ancestor_is_detected(
    ignored: Reason, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        containment, "ancestry", lambda *copies: None if ANCESTRY(*copies) is ignored else ANCESTRY(*copies)
    )
    with pytest.raises(AssertionError, match="acknowledged writes are overwritten"):
        play(3, careful=False)


def test_model_forced_failover_that_inherits_an_incomplete_generation_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Ownership, "standalone", lambda record, term, inherit: STANDALONE(record, term, inherit=True))
    with pytest.raises(AssertionError, match="acknowledged writes are overwritten"):
        play(2, careful=False)


@pytest.mark.parametrize(
    "volume", [replace(DISK, evidence=NO_EVIDENCE), replace(DISK, identity=""), replace(DISK, identity="2", blank=True)]
)
def test_owner_with_a_lost_volume_advises_a_failover_only_to_a_standby_of_a_pair(volume: VolumeProbe) -> None:
    def hint(record: Ownership) -> str:
        refusal = start_rules.may_start(record, StartAttempt("d", [volume]), None)
        assert refusal is not None
        assert "`checkpointd disk accept web`" in refusal.hint
        return refusal.hint

    for record in (PROTECTED, ENDED):
        assert "run `checkpointd failover web --force` on beta" in hint(record)
        assert "may be missing confirmed writes" in hint(record)
    for record in (PROMOTED, FORCED, replace(PROTECTED, arbiter=ArbiterKind.CLUSTER)):
        assert "failover" not in hint(record)


def test_standby_with_only_disks_advises_a_failover_and_names_its_risk() -> None:
    refusal = start_rules.may_start(STANDBY.without_replica(), BOOT, None)
    assert refusal is not None
    assert "run `checkpointd failover web --force` here" in refusal.hint
    assert "may be missing confirmed writes" in refusal.hint
