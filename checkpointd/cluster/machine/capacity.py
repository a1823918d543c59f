"""Predicts whether every guest would get a standby again after the loss of one host. Pure.

Only memory counts. The failover itself needs none, because the guest continues in its replica's memory, or boots in
the room that its standby has reserved.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.machine.placement import Placement, memory_bytes
from checkpointd.cluster.reports import HostReport
from checkpointd.ha.schema import ClusterState, Desired
from checkpointd.ha.term import Cause, HostId
from checkpointd.util.problem import Problem


class Shortage(NamedTuple):
    """The guests that would find no new standby after the loss of one host, and the warning about that."""

    guests: tuple[str, ...]  # the UUIDs of those that would stay unprotected
    problem: Problem


def shortages(state: ClusterState, reports: Mapping[HostId, HostReport]) -> list[Shortage]:
    """Return one entry for each host whose loss would leave no memory for some guest's new standby, by host name.

    A guest for which no other host would remain is not listed. That is inherent in a cluster of two hosts, and the
    status already shows a host that is down or drained.
    """
    found = []
    for host in sorted(state.hosts.values(), key=lambda each: each.name):
        if host.id in reports and (uuids := tuple(_without_room(host.id, state, reports))):
            specs = (state.guests[uuid].spec for uuid in uuids)
            names = ", ".join(f"{spec.name} ({memory_bytes(spec) >> 20}MiB)" for spec in specs)
            message = f"After the loss of {host.name}, no host would have the memory for a new standby of {names}."
            hint = "Add memory or a host. See `checkpointd runbook no-spare-capacity`."
            found.append(Shortage(uuids, Problem("no-spare-capacity", message, hint)))
    return found


def _without_room(lost: HostId, state: ClusterState, reports: Mapping[HostId, HostReport]) -> Iterator[str]:
    """Yield the UUIDs of the guests for whose new standby no host would have the memory after the loss of `lost`. The
    owners place their guests in no fixed order, so this assumes a bad one: the largest guest last.
    """
    affected = {}
    for uuid, guest in state.guests.items():
        record = guest.record
        if guest.spec.desired is Desired.RUNNING and record.standby and lost in (record.owner, record.standby):
            survivor = record.standby if record.owner == lost else record.owner
            affected[uuid] = replace(guest, record=record.next(survivor, None, Cause.STANDBY))
    after = replace(state, guests={**state.guests, **affected})
    placement = Placement(View(host=lost, cluster=after, quorum=True, local=HostReport(), peers=reports))
    for uuid, guest in sorted(affected.items(), key=lambda item: (item[1].spec.info.max_pages, item[0])):
        hosts, needed = placement.candidates(uuid), memory_bytes(guest.spec)
        if chosen := next((host for host in hosts if placement.free_memory(host.id) >= needed), None):
            placement.reserve(chosen.id, guest.spec)
        elif hosts:
            yield uuid
