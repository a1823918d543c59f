"""The warning that the loss of a host would leave a guest without room for a standby."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.admin.status import LocalFacts, status_of
from checkpointd.cli.status_page import page
from checkpointd.cluster.machine.capacity import shortages
from checkpointd.cluster.reports import HostReport
from checkpointd.cluster.summary import EtcdSummary, summarize
from checkpointd.ha.schema import ClusterState, Desired, Drain, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util.domain_info import DomainInfo, HostIdentity

HOSTS = {name: Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3) for name in "abcd"}


def cluster(free: list[int], names: str) -> tuple[ClusterState, dict[HostId, HostReport]]:
    """`free`: the GiB of each host. A guest's name is its owner, its standby and its GiB."""
    hosts = dict(zip(HOSTS.values(), free, strict=False))
    guests = {}
    for name in names.split():
        pages = int(name[2]) << 18
        spec = GuestSpec(info=DomainInfo(name, 4, name, pages, pages, "embedded", HostIdentity("", 1, 1)))
        guests[name] = Guest(spec, TermRecord(2, HOSTS[name[0]].id, HOSTS[name[1]].id, Cause.STANDBY))
    reports = {host.id: HostReport(secondary_ready=True, free_memory=gib << 30) for host, gib in hosts.items()}
    return ClusterState(hosts={host.id: host for host in hosts}, guests=guests), reports


@pytest.mark.parametrize(
    ("free", "guests", "expected"),
    [
        pytest.param([0, 0], "ab4", [], id="two hosts"),
        pytest.param([0, 0, 4], "ab4", [], id="exact fit"),
        pytest.param([9, 9, 3], "ab4", [("ab4",)] * 2, id="the survivor is no candidate"),
        pytest.param([0, 0, 5], "ab4 ba2", [("ab4",)] * 2, id="guests compete"),
        pytest.param([0, 0, 3, 3], "ab4", [("ab4",)] * 2, id="memory of two hosts does not add up"),
        pytest.param([0, 0, 4, 2], "ab4 ab2", [("ab4",)] * 2, id="placement is not optimal"),
        pytest.param([4, 4, 4], "ab4 bc4 ca4", [], id="only one host is lost"),
    ],
)
def test_guests_without_room(free: list[int], guests: str, expected: list[tuple[str, ...]]) -> None:
    assert [each.guests for each in shortages(*cluster(free, guests))] == expected


def test_drained_host_offers_no_memory_and_stopped_guest_needs_none() -> None:
    state, reports = cluster([0, 0, 0, 9], "ab4")
    assert not shortages(state, reports)
    state = replace(state, hosts={**state.hosts, HOSTS["d"].id: replace(HOSTS["d"], drain=Drain.OPERATOR)})
    assert shortages(state, reports)
    guest = state.guests["ab4"]
    stopped = replace(guest, spec=replace(guest.spec, desired=Desired.STOPPED))
    assert not shortages(replace(state, guests={"ab4": stopped}), reports)


@pytest.mark.parametrize("selection", [[], ["ab4"], ["bc1"]])
def test_status_warns_about_the_guests_that_it_shows(selection: list[str]) -> None:
    state, reports = cluster([9, 9, 3], "ab4 bc1")
    summary = summarize(state, reports, EtcdSummary(quorum=True))
    status = status_of(LocalFacts("a", 0), summary, selection, shortages(state, reports))
    warning = "After the loss of b, no host would have the memory for a new standby of ab4 (4096MiB)."
    assert (warning in " ".join(" ".join(page(status, 0)).split())) == (selection != ["bc1"])
