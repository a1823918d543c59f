"""The cluster's arbiter in the secondary. Pure.

The agent and etcd decide, so this only admits sessions by the stored record, and executes the agent's orders. It needs
no rule for stale replicas: the owner's output stays blocked for as long as a replica of its term can win.
"""

from __future__ import annotations

from typing import assert_never

from checkpointd.daemon.states import CLAIMABLE, CLAIMS, SecondaryState
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby import arbiter as a
from checkpointd.ha.standby import problems
from checkpointd.ha.standby.arbiter import Command, FailoverPolicy, Sender, Standby
from checkpointd.ha.standby.record_writes import AdoptRecord
from checkpointd.ha.term import Cause, host_id
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem


class ClusterStandbyArbiter:
    """The arbiter of a secondary in a cluster. It admits sessions by the stored record, and claims on the agent's
    order.

    Once a claim has begun, the secondary sends no reply until it is the standby of a later term. The owner's guest may
    still run, and an ack or any form of "no replica" could release output that the promotion rolls back.
    """

    needs_fence = False
    needs_agent = True
    boots_from_disks = True

    def __init__(self, policy: FailoverPolicy) -> None:
        self._engine_restart_ns = policy.engine_restart_ns
        self._override = a.OverrideTimer()
        self._engine_lost_ns = 0  # when the supervisor first reported the session's engine lost
        self._claimed_term: int | None = None  # also if the claim's write has failed: it may have replaced the record

    def handle(self, event: a.ArbiterEvent, standby: Standby) -> list[Command]:
        state = standby.state
        match event:
            case a.Tick(now_ns, unreachable_ns) if state in (SecondaryState.STANDBY, SecondaryState.ENGINE_LOST):
                if unreachable_ns:
                    return [a.DeclareLost(problems.OWNER_UNREACHABLE)]
                if state is SecondaryState.ENGINE_LOST and now_ns - self._engine_lost_ns >= self._engine_restart_ns:
                    return [a.DeclareLost(problems.ENGINE_RESTART_TIMEOUT)]
            case a.Tick(now_ns) if standby.overridden and self._override.has_expired(now_ns):
                return [a.ExpireOverride()]
            case a.EngineLost(reason, _, now_ns):
                if first_report := not standby.engine_reported_lost:
                    self._engine_lost_ns = now_ns
                # The first report also ends `peer-lost`: the host is up after all, so its agent gets a chance.
                if state in CLAIMABLE and (first_report or state is not SecondaryState.PEER_LOST):
                    return [a.AwaitEngine(reason)]
            case a.RecordLoaded(record):
                return [a.Obey(record)]
            case a.ClaimRequested(term) if state is SecondaryState.PEER_LOST:
                if term == standby.record.term and not standby.defect:
                    return self._claim(standby)
            case a.Tick() | a.ClaimRequested():
                pass  # their conditions above do not hold
            case a.ProbeDone() | a.FenceDone() | a.ContactDuringHold() | a.ReplicaDropped() | a.ReplicaSuspect():
                pass  # a cluster has no fence to start or to cancel
            case a.PeerRebooted():
                pass  # a claim in etcd needs no proof that the old guest has stopped
            case a.SessionStarted() | a.EpochCommitted() | a.EngineAlive():
                pass  # the agent decides by the status and the record in etcd
            case _:
                assert_never(event)
        return []

    def advance(self, standby: Standby) -> list[Command]:
        state, record = standby.state, standby.record
        if not standby.overridden:
            self._override.reset()
        if standby.handed_over and not standby.defect and state in (SecondaryState.SYNCING, *CLAIMABLE):
            return self._claim(standby)
        if state is SecondaryState.PEER_LOST and standby.overridden:
            return self._claim(standby)
        if state is SecondaryState.PEER_LOST and standby.defect:
            return [a.DeclareLost(standby.defect)]
        if state is SecondaryState.CLAIMED and standby.overridden and standby.settled:
            return [AdoptRecord(record.term, record.override_record())]
        return []

    def _claim(self, standby: Standby) -> list[Command]:
        self._claimed_term = standby.record.term
        return [a.Claim(problems.CLAIMING)]

    def accepts_override(self, standby: Standby) -> bool:
        return standby.state in (SecondaryState.PEER_LOST, *CLAIMS)

    def awaits_primary(self, standby: Standby) -> bool:
        """Return False: the secondary may exit at once, because the owner's agent then removes it as the standby."""
        return False

    def mutes(self, record: Ownership) -> bool:
        return not record.is_standby or record.has_claim or record.term == self._claimed_term

    def may_have_stopped_guest(self) -> bool:
        return False

    def may_yet_stop_guest(self, standby: Standby) -> bool:
        return False

    @staticmethod
    def refusal(record: Ownership, sender: Sender) -> Problem | None:
        if sender.arbiter is ArbiterKind.CLUSTER:
            return None
        name = record.display_name
        return Problem(
            "managed",
            f"{name} belongs to the cluster of the secondary's host.",
            f"To protect it in a pair, run `checkpointd unprotect {name}` first.",
        )

    @staticmethod
    def admits(record: Ownership, sender: Sender, *, guest_here: bool = False) -> bool:
        """Return whether to answer a HELLO: only the owner's, in the adopted term, and only if this host is the
        standby.

        It is also ignored during a claim, and while this host has another domain of the guest (`guest_here`). An engine
        repeats an ignored HELLO, until its agent stops it.
        """
        if sender.arbiter is not ArbiterKind.CLUSTER or guest_here or record.has_claim or not record.is_standby:
            return False
        return (host_id(sender.key), sender.term) == (record.owner, record.term)

    @staticmethod
    def admits_learner(record: Ownership, sender: Sender, generations: tuple[str, ...]) -> bool:
        """Return whether this host may receive the guest's disks as a learner: only if `sender` is the owner in the
        record's term, and this host is neither owner nor standby.
        """
        is_owner = (sender.arbiter, host_id(sender.key), sender.term) == (record.arbiter, record.owner, record.term)
        return is_owner and not (record.is_owner or record.is_standby)

    @staticmethod
    def handover_reply(record: Ownership, term: int, *, guest_here: bool | None) -> None:
        """Return no reply to HANDOVER. In a cluster, the next record in etcd shows the result of a switchover."""

    @staticmethod
    def may_boot(record: Ownership) -> bool:
        """Return whether the secondary boots a guest whose memory is lost: only after an operator's override.

        Otherwise the agent decides. It relinquishes the guest if the former owner still has its memory.
        """
        return record.cause is Cause.FORCED
