"""The four safety rules of a cluster (docs/design/cluster.md), as one check of every action. Pure.

The check uses only stored records and reports, and no timer. The rules in rules/ never return an action that fails it,
unless they have a bug.
"""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.copies import assess
from checkpointd.cluster.machine.placement import NO_REPORT
from checkpointd.cluster.reports import DomainState, GuestReport, StoredRecord
from checkpointd.ha.term import Cause, TermRecord

BY_OPERATOR = (Cause.PROTECT, Cause.FORCED)


def violated_rule(action: a.Action, view: a.View) -> str | None:
    """Return the safety rule that forbids `action` on the host that has this view; None: it is permitted."""
    local = view.local.guests.get(action.uuid, NO_REPORT)
    stored = local.stored
    match action:
        case a.UnblockOutput() | a.ResumeGuest() | a.BootGuest() if not _is_alone(local):
            return "the owner unblocks output, resumes a domain or boots only in an adopted term without a standby"
        case a.CompareAndSwap() | a.Claim() | a.ClaimWithoutMemory() if not _follows_record(action, local):
            return "a record changes only from the adopted one, by a host with a role in it and a stored intent"
        case a.Adopt(_, record) | a.Promote(_, record) if record.owner == view.host and not may_own(local, record):
            return "a host becomes the owner only if its stored state accounts for that"
        case a.DestroyGuest() if not (stored and (stored.is_owner or has_run_on_owner(view, action.uuid, stored))):
            return "a former owner keeps its domain while the guest can be relinquished"
    return None


def _is_alone(local: GuestReport) -> bool:
    stored = local.stored
    return stored is not None and stored.is_owner and stored.record.standby is None and not local.restored


def _follows_record(action: a.CompareAndSwap | a.Claim | a.ClaimWithoutMemory, local: GuestReport) -> bool:
    stored = local.stored
    if not isinstance(action, a.CompareAndSwap):
        return stored is not None and stored.is_standby and stored.record.term == action.term
    old, new = action.old, action.new
    if new.cause is Cause.FORCED:
        return new.term > old.term  # an operator has decided, and any host may write that to etcd
    if stored is None or stored.record != old or stored.intent < new.term:
        return False
    if new.owner == stored.host:
        return stored.is_owner or stored.is_standby
    return stored.is_owner and local.never_ran and new.owner == old.previous


def accounts_for(stored: StoredRecord | None, record: TermRecord) -> bool:
    """Return whether a host's ownership record `stored` explains why etcd's later `record` names it as the owner,
    normally by an intent for that term. If not, the host has lost state, and its disks may be outdated too.
    """
    if record.cause in BY_OPERATOR:
        return True  # an operator has chosen this host
    if stored is None:
        return False
    if record.cause is Cause.RELINQUISH:
        return stored.record.term >= record.term - 2  # it may have missed the term of the failover
    return stored.intent >= record.term


def may_own(local: GuestReport, record: TermRecord) -> bool:
    """Return whether the host that reports `local` may adopt `record`, which names it as the owner."""
    if local.restored and record.cause is not Cause.FORCED:
        return False
    return accounts_for(local.stored, record) or (local.stored is not None and local.stored.record == record)


def has_run_on_owner(view: a.View, uuid: str, stored: StoredRecord) -> bool:
    """Return whether the owner in a former owner's record `stored` can no longer relinquish the guest."""
    record = stored.record
    if record.cause in (Cause.STANDBY, Cause.STOP):
        return True  # the guest has run on the owner, or its next start is a boot
    owner = assess(view.peers.get(record.owner), uuid, record)
    if not owner.has_adopted or owner.report.restored or owner.report.never_ran:
        return False
    return owner.replica is None or owner.report.domain is DomainState.RUNNING
