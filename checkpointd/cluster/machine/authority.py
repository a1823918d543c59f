"""Compares the records that hosts have stored with those in etcd, to find overrides and a restored etcd. Pure."""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import problems
from checkpointd.cluster.machine.placement import NO_REPORT
from checkpointd.cluster.machine.safety import BY_OPERATOR, accounts_for
from checkpointd.cluster.reports import StoredRecord
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.ha.term import PROMOTIONS, Cause, TermRecord


def is_ahead_of_etcd(adopted: TermRecord, record: TermRecord) -> bool:
    """Return whether a host has adopted a later term than that of `record`, or a different record of the same term."""
    return adopted.term >= record.term and adopted != record


def is_forced(stored: StoredRecord, record: TermRecord) -> bool:
    """Return whether `stored` is an operator's override that has made its host the owner, and etcd's `record` is
    neither that override nor a successor of it.
    """
    if stored.record.cause is not Cause.FORCED or not stored.is_owner or record == stored.record:
        return False
    follows = record.cause in BY_OPERATOR or (record.owner == stored.host and accounts_for(stored, record))
    return not (follows and record.term > stored.record.term)


def detect_restore(view: a.View) -> a.Freeze | None:
    """Return a Freeze if etcd has lost a record that this host has adopted, as after a restore from a backup."""
    for uuid, report in view.local.guests.items():
        stored, guest = report.stored, view.cluster.guests.get(uuid)
        if stored is None or uuid in view.cluster.frozen_guests:
            continue
        if guest is None:
            return a.Freeze(uuid, problems.etcd_restored(uuid, stored.record, None))
        if is_ahead_of_etcd(stored.record, guest.record) and not is_forced(stored, guest.record):
            return a.Freeze(uuid, problems.etcd_restored(guest.spec.name, stored.record, guest.record))
    return None


def pending_override(view: a.View, uuid: str, seen: TermRecord | None) -> TermRecord | None:
    """Return the override that some host has stored, and that is to be written to etcd. None also if another host has
    taken over meanwhile: only an operator can choose a copy.

    `seen`: the last result. It still counts while its host is unreachable.
    """
    record = view.cluster.guests[uuid].record
    reports = {host: each.guests.get(uuid, NO_REPORT) for host, each in (*view.peers.items(), (view.host, view.local))}
    stored = (each.stored for each in reports.values() if each.stored and not each.restored)
    forced = [each.record for each in stored if is_forced(each, record)]
    forced = forced or ([seen] if seen and seen.owner not in reports else [])
    if len(forced) != 1 or forced[0].term <= record.term:
        return None
    override, owner = forced[0], reports.get(record.owner, NO_REPORT)
    was_promoted = record.cause in PROMOTIONS and record.term > override.term - OVERRIDE_TERM_STEP
    has_rival = record.owner != override.owner and (owner.is_serving or (was_promoted and not owner.never_ran))
    return None if has_rival else override
