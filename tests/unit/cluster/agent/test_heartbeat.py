"""The heartbeat distinguishes an exact clone from a reboot, and from a restart of the agent."""

from __future__ import annotations

import itertools
from unittest.mock import Mock

from checkpointd.cluster.agent.heartbeat import OVERDUE_NS, RENEW_AFTER_NS, Conflict, Heartbeat
from checkpointd.cluster.etcd import EtcdError
from checkpointd.util.problem import Problem


class Key:
    value: bytes | None = None
    writable = True

    def swap(self, old: bytes | None, new: bytes, lease: str | None) -> bytes | None:
        if not self.writable:
            raise EtcdError(Problem("etcd-unreachable", "No reply."))
        if self.value == old:
            self.value = new
        return self.value


class Agent:
    def __init__(self, key: Key, boot: str) -> None:
        self._key, self._store = key, Mock(swap_heartbeat=key.swap)
        self._heartbeat = Heartbeat(self._store, Mock(side_effect=itertools.count(0, RENEW_AFTER_NS)), 1, boot)

    def poll(self) -> Conflict | None:
        return self.after_read(self._key.value)

    def after_read(self, value: bytes | None) -> Conflict | None:
        self._store.heartbeat.return_value = value
        if (conflict := self._heartbeat.check()) is None:
            self._heartbeat.renew_if_due()
        return conflict


def test_clone_is_confirmed_and_the_original_is_not_disturbed() -> None:
    key = Key()
    original, clone = Agent(key, "a"), Agent(key, "b")
    assert [each.poll() for each in (original, clone) * 2] == [None, Conflict.POSSIBLE, None, Conflict.CONFIRMED]
    assert key.value == b"a"


def test_restarted_agent_does_not_wait_and_answers_a_challenge() -> None:
    key = Key()
    assert [Agent(key, boot).poll() for boot in "aba"] == [None, Conflict.POSSIBLE, None]
    assert key.value == b"a"


def test_rebooted_host_is_no_clone_however_long_its_old_lease_lasts() -> None:
    key = Key()
    Agent(key, "a").poll()
    rebooted = Agent(key, "b")
    for writable in (False, True):
        key.writable = writable
        assert {rebooted.poll() for _ in range(100)} == {Conflict.POSSIBLE}
    key.value = None
    assert rebooted.poll() is None
    assert key.value == b"b"


def test_one_of_two_clones_that_start_together_acts() -> None:
    key = Key()
    assert [Agent(key, boot).after_read(None) for boot in "ab"] == [None, Conflict.POSSIBLE]


def test_lease_is_kept_alive_only_while_the_polls_hang() -> None:
    store, clock = Mock(), Mock(return_value=0)
    heartbeat = Heartbeat(store, clock, 1, "a")
    heartbeat.renew_if_due()
    for now, renewals in ((RENEW_AFTER_NS, 1), (RENEW_AFTER_NS + OVERDUE_NS, 2)):
        clock.return_value = now
        heartbeat.keep_alive()
        assert store.client.renew_lease.call_count == renewals
