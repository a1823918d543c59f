"""Executes the reconciler's actions on the agent's own host."""

from __future__ import annotations

from typing import assert_never

from checkpointd.cluster.local import final_disks
from checkpointd.cluster.local.context import HostContext
from checkpointd.cluster.local.daemon_options import per_guest
from checkpointd.cluster.local.daemons import Daemons
from checkpointd.cluster.local.domains import Domains
from checkpointd.cluster.local.peer_requests import PeerRequests
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.reports import DomainState, StoredRecord
from checkpointd.ha import permits, requests
from checkpointd.ha.ownership import PeerAddress
from checkpointd.ha.schema import GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, HypervisorError, OwnershipError, problem_of
from checkpointd.util.problem import Problem


class Executor:
    """Thread-safe, provided that each guest has at most one action at a time."""

    def __init__(self, context: HostContext, daemons: Daemons, domains: Domains, checks: PeerRequests) -> None:
        self._context, self._daemons, self._domains, self._checks = context, daemons, domains, checks
        self._hypervisor, self._records, self._run_dir = context.hypervisor, context.records, context.run_dir

    def execute(self, action: a.Action) -> Problem | None:
        """Execute any action but CompareAndSwap, UpdateSpec, Freeze and PrepareStandby. Returns why it has failed. May
        block for minutes.
        """
        try:
            self._execute(action)
        except CheckpointdError as error:
            return problem_of(error)
        except OSError as error:
            return Problem("local-io-error", f"{error}.", "Check the free space of the run and state directories.")
        finally:
            self._daemons.statuses.invalidate()
        return None

    def _execute(self, action: a.Action) -> None:
        uuid, daemons, domains = action.uuid, self._daemons, self._domains
        match action:
            case a.StoreIntent(term=term):
                self._records.update(uuid, lambda record: record.with_intent(term))
            case a.ClaimDisks(term=term, disks=disks):
                final_disks.claim(self._records, uuid, term, disks)
            case a.ClaimWithoutMemory():
                self._claim_without_memory(action)
            case a.Adopt(record=record, peer=peer):
                self._adopt(uuid, record, peer)
            case a.Unmanage():
                if self._records.load(uuid).arbiter is ArbiterKind.CLUSTER:
                    daemons.forget_engine(uuid)
                    self._hypervisor.keep_shutdown_actions(uuid)
                permits.unmanage(self._records, self._run_dir, uuid)
            case a.StartEngine(spec=spec):
                self._start_engine(uuid, spec)
            case a.ReloadEngine(options=overrides):
                daemons.reload_engine(uuid, per_guest(uuid, overrides))
            case a.StopEngine():
                daemons.stop_engine(uuid)
            case a.StartLearner(spec=spec, host=host):
                self._start_learner(spec, host)
            case a.StopLearner():
                daemons.stop_learner(uuid)
            case a.UnblockOutput():
                self._require_alone(uuid)
                self._hypervisor.unblock_output(domains.info(uuid))
            case a.StartSwitchover(urgent=urgent):
                daemons.start_switchover(uuid, urgent=urgent)
            case a.BootGuest(spec=spec):
                domains.await_boot(spec)
            case a.ShutDownGuest():
                self._hypervisor.shut_down(domains.info(uuid))
            case a.CrashGuest():
                self._hypervisor.crash_if_device_model_lost(uuid)
            case a.CompleteShutdown():
                domains.complete_shutdown(uuid)
            case a.ResumeGuest():
                self._require_alone(uuid)
                domains.resume(uuid)
            case a.Claim(term=term):
                daemons.command_secondary(requests.Claim(uuid, term=term))
            case a.Promote(record=record):
                self._begin_term(uuid, record)
                daemons.command_secondary(requests.Promote(uuid, record))
            case a.CancelPromotion():
                daemons.command_secondary(requests.CancelPromotion(uuid))
            case a.DropReplica(term=term):
                daemons.command_secondary(requests.DropReplica(uuid, ArbiterKind.CLUSTER, term))
            case a.KillSecondary():
                daemons.kill_secondary()
            case a.PauseGuest():
                domains.pause(uuid)
            case a.DestroyGuest():
                domains.destroy(uuid, retains_memory=action.retain_memory)
            case a.CompareAndSwap() | a.UpdateSpec() | a.Freeze() | a.PrepareStandby():
                raise TypeError(f"{type(action).__name__} is not a local action")
            case _:
                assert_never(action)

    def _adopt(self, uuid: str, record: TermRecord, peer: Host | None) -> None:
        context, address = self._context, None
        if peer:
            address = PeerAddress(peer.address, peer.control_port, peer.key, peer.bulk_port, peer.fallbacks)
        self._begin_term(uuid, record)
        permits.adopt(
            self._records, self._run_dir, uuid, context.host.id, record, address, cluster_uuid=context.cluster_uuid
        )

    def _begin_term(self, uuid: str, record: TermRecord) -> None:
        """Before `record` is adopted, delete the stored reason why the guest's last domain has ended, if the new term
        makes it obsolete. The reconciler would otherwise stop the guest again.
        """
        stored = StoredRecord.of(self._records.load(uuid))
        is_new = stored is None or stored.record.term < record.term
        if is_new and (record.owner != self._context.host.id or record.cause is not Cause.STANDBY):
            self._hypervisor.clear_end(uuid)

    def _require_alone(self, uuid: str) -> None:
        """Raise OwnershipError unless this host has adopted a term in which no other host can start the guest, and
        StateError if a power failure could undo that term.
        """
        record = self._records.load(uuid)
        if record.cause is Cause.FORCED:  # etcd may not have it, and its write may have failed after the rename
            self._records.sync()
        if record.arbiter is ArbiterKind.PAIR or not record.is_owner or record.standby is not None:
            raise OwnershipError(
                f"Another host may start {record.display_name}, so it stays blocked here. See `checkpointd status`."
            )

    def _claim_without_memory(self, action: a.ClaimWithoutMemory) -> None:
        from checkpointd.cluster.local import replica_claim  # imported late, because an idle agent does not need it

        if problem := self._checks.check_boot(action.spec, may_block=action.required_epoch is not None):
            raise HypervisorError(f"{action.spec.name} cannot boot here, so it is left to its owner. {problem}")
        replica_claim.claim(self._records, action.uuid, action.term, action.required_epoch or 0)

    def _start_engine(self, uuid: str, spec: GuestSpec) -> None:
        if self._daemons.has_engine(uuid):
            return
        if self._domains.find(uuid).state is DomainState.RUNNING:
            self._domains.release_hold(uuid)  # left by a switchover that was interrupted
        self._daemons.start_engine(uuid, spec)

    def _start_learner(self, spec: GuestSpec, host: Host) -> None:
        record = self._records.load(spec.info.uuid)
        if record.is_stopped and self._domains.find(record.uuid).state is DomainState.ABSENT:
            self._daemons.senders.start(record, spec.info, host)
        else:
            self._daemons.start_learner(spec, host)
