"""The agent's copy of etcd, with reads and writes that complete in any order."""

from __future__ import annotations

from dataclasses import replace

from checkpointd.cluster.agent.etcd_cache import EtcdCache
from checkpointd.cluster.machine.actions import CompareAndSwap, UpdateSpec
from checkpointd.ha.schema import ClusterState, Desired, Guest
from tests.support.rigs.etcd import example_guest, example_host

ALPHA = example_host("alpha", 1)
FIRST, SECOND, THIRD = (example_guest(1, ALPHA, term=term) for term in (1, 2, 3))
UUID = FIRST.spec.info.uuid
CAS = CompareAndSwap(UUID, FIRST.record, SECOND.record)


def state(guest: Guest) -> ClusterState:
    return ClusterState(guests={UUID: guest})


def test_read_that_began_before_cas_ended_does_not_undo_it() -> None:
    cache = EtcdCache(state(FIRST))
    cache.record_updated(CAS, SECOND.record, ended=2)
    cache.read(state(FIRST), began=1)
    assert cache.state == state(SECOND)


def test_read_that_began_after_cas_ended_shows_restored_etcd() -> None:
    cache = EtcdCache(state(FIRST))
    cache.record_updated(CAS, SECOND.record, ended=1)
    cache.read(state(FIRST), began=2)
    assert cache.state == state(FIRST)


def test_cas_result_that_arrives_after_later_read_is_ignored() -> None:
    cache = EtcdCache(state(FIRST))
    cache.read(state(THIRD), began=1)
    cache.record_updated(CAS, SECOND.record, ended=2)
    assert cache.state == state(THIRD)


def test_lost_cas_shows_winning_record_despite_older_read() -> None:
    cache = EtcdCache(state(FIRST))
    cache.record_updated(CAS, THIRD.record, ended=2)
    cache.read(state(SECOND), began=1)
    assert cache.state == state(THIRD)


def test_updated_spec_survives_older_read_but_not_operators_change() -> None:
    stopped, unmanaged = (replace(FIRST.spec, desired=each) for each in (Desired.STOPPED, Desired.UNMANAGED))
    cache = EtcdCache(state(FIRST))
    cache.updated(UpdateSpec(UUID, FIRST.spec, stopped), stopped, ended=3)
    cache.read(state(FIRST), began=1)
    assert cache.state.guests[UUID].spec == stopped
    cache.read(state(replace(FIRST, spec=unmanaged)), began=2)
    assert cache.state.guests[UUID].spec == unmanaged
