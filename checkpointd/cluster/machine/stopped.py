"""Decides who keeps and who boots a stopped guest's disks (docs/design/cluster.md, "A stopped guest"). Pure.

In a term with the cause `stop`, no host has a permit, so the disks are *final*. The standby has their second copy.

    (A, any) -> (A, B)          by A, once B has verified a copy of A's last generation
    (A, B)   -> (B, A)          by B, if A is drained, is lost or cannot boot, or on request; (B, none) unless A has
                                verified its copy
    (A, any) -> (A, none, boot) by A, to start the guest

Safety rests on the compare-and-swap and on the generation in the record, and on no timer. Times are nanoseconds.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, TypeAlias

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, problems
from checkpointd.cluster.machine.standby_choice import REBOOT_LIMIT, StandbyChoice
from checkpointd.cluster.reports import CopyReport, CopyState
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import Desired, Host
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util.problem import Problem

REPLY_LIMIT: Final = 10 * SECOND  # for another agent to reply, or to adopt the record and verify its copy
VOLUME_LIMIT: Final = 30 * SECOND  # for a volume to appear; it may be activated after the agent has started

Decision: TypeAlias = a.Action | TermRecord | None  # a record: the one that is to replace the adopted one


class StoppedGuest:
    """Decides one step for a stopped guest, on a host that has no domain of it and can change its record now."""

    def __init__(self, choice: StandbyChoice) -> None:
        self.problem: Problem | None = None  # why the guest has a single copy, or has not moved yet
        self._choice, self._has_lasted = choice, choice.has_lasted
        self._view, self._uuid, self._spec, self._record = choice.view, choice.uuid, choice.spec, choice.record
        self._hosts = choice.view.cluster.hosts
        self._host = self._hosts[choice.view.host]

    # ------------------------------------------------------------ the owner

    @property
    def can_move(self) -> bool:
        """Whether a guest that has failed to boot here can move instead: it is to run, and another host can take its
        disks. If those here are unavailable, that host must already have them. False while a new `start` requests
        another attempt here.
        """
        own = self._copy_on(self._host.id)
        if not lifecycle.is_to_run(self._spec) or self._spec.is_start_pending:
            return False
        if own and own.state is CopyState.UNAVAILABLE:
            has_copy = any(self._has_disks(host, own.generation) for host in self._view.peers)
            return has_copy or self._awaits_reports()
        return (own is None or own.state is CopyState.INTACT) and bool(
            self._record.standby or self._choice.successors()
        )

    def as_owner(self, *, may_boot: bool) -> Decision:
        """Return the owner's next step: towards a boot if the guest is to run and `may_boot`, and otherwise towards a
        second copy of its disks.
        """
        spec, host = self._spec, self._host
        if spec.shutdown:
            return a.UpdateSpec(self._uuid, spec, lifecycle.shutdown_completed(spec))
        if spec.move_to == host.id:
            return a.UpdateSpec(self._uuid, spec, replace(spec, move_to=None))
        if not host.drain and (action := self._update_origin()):
            return action
        if spec.desired is Desired.RUNNING and may_boot:
            return self._choice.release() or (None if host.is_shutting_down else self._boot())
        own = self._copy_on(host.id)
        return (self._keep_second_copy(own) or self._choice.release()) if own else None

    def _boot(self) -> Decision:
        """Return the next step towards a new term in which the stopped guest boots here. If it has a standby, the
        volumes here are verified first, because that term has no standby that could take the guest over.
        """
        spec, boot = self._spec, self._record.next(self._host.id, None, Cause.BOOT)
        if self._record.standby is None:
            return boot
        used = lifecycle.to_boot(lifecycle.on_owner(spec, self._host.id)).disks
        return self._after_claim(boot, tuple(disk for disk in spec.info.disks if disk in used))

    def _keep_second_copy(self, own: CopyReport) -> Decision:
        record, standby = self._record, self._hosts.get(self._record.standby or "")
        self.problem = own.problem
        if record.standby and (standby is None or self._is_obsolete(standby, own)):
            return self._with_standby(None, "")
        if own.state is CopyState.AHEAD:
            return None
        if standby is None or self._must_replace(standby):
            successors = self._choice.successors()
        elif self._spec.starts_with_cluster or not (successors := self._choice.other_zones()):
            return None
        holders = successors if standby else [*successors, *self._hosts.values()]  # a drained host is better than none
        if self._spec.desired is Desired.RUNNING and own.state is CopyState.INTACT:
            holders = successors[:1]  # its boot has failed here, and perhaps on the host that still has the disks
        for host in holders:
            if host != self._host and self._has_disks(host.id, own.generation):
                return self._with_standby(host.id, own.generation)
        if own.state is not CopyState.INTACT or self._host.is_shutting_down or self._awaits_reports():
            return None
        return self._copy_to(successors, standby)

    def _is_obsolete(self, standby: Host, own: CopyReport) -> bool:
        """Return whether the standby is known not to have the disks from which this host would boot (`own`)."""
        if own.state is not CopyState.INTACT:  # unless it is ahead, the standby may have the only sound copy
            return own.state is CopyState.AHEAD
        copy = self._copy_on(standby.id)
        if own.generation != self._record.generation:
            return True
        if copy is None or self._has_disks(standby.id, own.generation):
            return False
        return copy.state is not CopyState.UNAVAILABLE or self._has_waited("standby's volumes", VOLUME_LIMIT)

    def _must_replace(self, standby: Host) -> bool:
        if standby.after_boot.drain or self._spec.move_to not in (None, standby.id):
            return True
        if self._copy_on(standby.id) and not self._view.peers[standby.id].problem:
            return False
        if self._host.after_boot.drain and not standby.is_shutting_down:
            return True
        return self._has_waited("standby lost", REBOOT_LIMIT)

    def _awaits_reports(self) -> bool:
        """Return whether to delay choosing a learner, for up to REPLY_LIMIT ns, because another host is still verifying
        its copy of the guest's disks. An intact copy would make a sync unnecessary.
        """
        holders = (host for host in self._view.peers if self._choice.placement.report(host, self._uuid).has_volumes)
        is_pending = self._spec.learner is None and not all(map(self._copy_on, holders))
        return is_pending and not self._has_lasted("copies unverified", REPLY_LIMIT)

    def _copy_to(self, successors: list[Host], standby: Host | None) -> a.Action | None:
        """Return the next action that copies the disks to a learner among `successors`. The learner becomes the standby
        only after it has reported a verified copy, and counts as failed if it does not.
        """
        choice = self._choice
        action = choice.copy_disks(successors)
        if (learner := choice.caught_up) and self._has_lasted("learner unverified", VOLUME_LIMIT):
            choice.memory.failed(learner, choice.now, problems.copy_unverified(self._hosts[learner].name))
            return a.StopLearner(self._uuid)
        if successors:
            self.problem = choice.problem or problems.learner_sync(successors[0].name)
        elif standby and self._host.drain:
            self.problem = problems.drain_blocked(choice.refusal())
        elif standby and standby.drain:
            self.problem = problems.standby_drained(standby.name, choice.refusal())
        else:
            self.problem = problems.no_standby(choice.refusal())
        return action

    # ------------------------------------------------------------ the standby

    def as_standby(self) -> Decision:
        """Return the standby's next step towards owning the stopped guest, if that is requested, or the owner is
        drained or has failed.
        """
        record, host = self._record, self._host
        if self._spec.desired is Desired.UNMANAGED or host.is_shutting_down or not self._must_take_over():
            return None
        if not self._has_disks(host.id, record.generation):
            return None
        if action := self._update_origin():  # the drained owner may be down
            return action
        if self._view.peers.get(record.owner) and self._view.peers[record.owner].cannot_boot(self._uuid):
            self._choice.memory.replacement.replaced[record.owner] = self._choice.now  # any other host comes first
        standby = record.owner if self._has_disks(record.owner, record.generation) else None
        return self._after_claim(self._with_standby(standby, record.generation), tuple(self._spec.info.disks))

    def _must_take_over(self) -> bool:
        owner, host = self._hosts.get(self._record.owner), self._host
        if owner is None or (self._spec.move_to == host.id and not host.drain):
            return True
        copy, is_lost = self._copy_on(owner.id), self._is_lost(owner)
        if copy and copy.state in (CopyState.MODIFIED, CopyState.AHEAD):
            return False  # an operator may have changed the volumes on purpose
        if owner.after_boot.drain and not host.drain and (copy or is_lost):
            return True
        if lifecycle.is_to_run(self._spec):
            is_unreachable = owner.id not in self._view.peers and self._has_lasted("owner unreachable", REPLY_LIMIT)
            return is_lost or is_unreachable or owner.is_shutting_down
        # Only an owner sends its disks to a learner.
        return is_lost and self._has_waited("owner lost", REBOOT_LIMIT) and bool(self._view.peers)

    def _is_lost(self, owner: Host) -> bool:
        """Return whether `owner` cannot boot the guest: it reports a fault, or has neither a report nor a heartbeat."""
        report = self._view.peers.get(owner.id)
        if report is None:
            return owner.id not in self._view.cluster.heartbeats
        return report.cannot_boot(self._uuid)

    # ------------------------------------------------------------ primitives

    def _update_origin(self) -> a.Action | None:
        spec = lifecycle.with_origin(self._spec, self._record.owner, self._hosts)
        return None if spec is self._spec else a.UpdateSpec(self._uuid, self._spec, spec)

    def _copy_on(self, host: HostId) -> CopyReport | None:
        return self._choice.placement.report(host, self._uuid).copy_in(self._record)

    def _has_disks(self, host: HostId, generation: str) -> bool:
        return self._copy_on(host) == CopyReport(CopyState.INTACT, generation)

    def _has_waited(self, condition: str, duration: int) -> bool:
        """Return whether a condition has lasted for `duration` ns. Always False after `cluster shutdown`, when hosts
        and their storage may be off for any time.
        """
        return not self._spec.starts_with_cluster and self._has_lasted(condition, duration)

    def _with_standby(self, standby: HostId | None, generation: str) -> TermRecord:
        return replace(self._record.next(self._host.id, standby, Cause.STOP), generation=generation)

    def _after_claim(self, new: TermRecord, disks: tuple[str, ...]) -> Decision:
        stored = self._choice.placement.report(self._host.id, self._uuid).stored
        return new if stored and stored.intent == new.term else a.ClaimDisks(self._uuid, new.term, disks)
