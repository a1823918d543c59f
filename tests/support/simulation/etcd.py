"""etcd, as a linearizable register whose writes can be applied late, or never."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, assert_never

from checkpointd.cluster.machine import actions as a
from checkpointd.ha.schema import ClusterState, Guest, GuestSpec, Host
from checkpointd.ha.term import TermRecord
from checkpointd.util.problem import Problem
from tests.support.simulation.etcd_members import Members
from tests.support.simulation.event_loop import LATENCY, EventLoop
from tests.support.simulation.host import UUID


class Etcd:
    def __init__(
        self, loop: EventLoop, hosts: list[Host], spec: GuestSpec, record: TermRecord, members: Members
    ) -> None:
        self._loop, self.members = loop, members
        self.hosts, self.spec, self.history = {host.id: host for host in hosts}, spec, [record]
        self.frozen: Problem | None = None
        self.leases: dict[str, int] = {}  # ns; when each agent's heartbeat expires
        self.forced_until = 0  # ns; when the lease of `stop --force` expires
        self.quorum = True  # False: an outage, whichever members run
        self.alarm = False  # NOSPACE: reads succeed, and writes are refused
        self.delay = 0.0  # s until a write that is sent now is applied
        self.pending = 0  # compare-and-swaps that were sent, and are not applied yet

    @property
    def record(self) -> TermRecord:
        return self.history[-1]

    def read(self) -> ClusterState:
        return ClusterState(
            hosts=dict(self.hosts),
            guests={UUID: Guest(self.spec, self.record)},
            frozen=self.frozen,
            heartbeats=tuple(host for host, until in self.leases.items() if self._loop.now < until),
            forced_stops=(UUID,) if self._loop.now < self.forced_until else (),
        )

    def edit_spec(self, **changes: Any) -> None:
        self.spec = replace(self.spec, **changes)

    def restore(self, record: TermRecord) -> None:
        self.history.append(record)

    def matches(self, old: TermRecord) -> bool:
        return old == self.record

    def write(self, action: a.CompareAndSwap | a.UpdateSpec | a.Freeze, applied: Callable[[], object]) -> None:
        def apply() -> None:
            has_quorum = self.quorum and bool(self.members.quorum())
            if not has_quorum and self._loop.rng.random() < 0.9:
                self._loop.after(1, apply)  # it may be committed when the quorum returns
                return
            self.pending -= isinstance(action, a.CompareAndSwap)
            if has_quorum and not self.alarm:
                self._apply(action)
                applied()

        self.pending += isinstance(action, a.CompareAndSwap)
        self._loop.after(self.delay + 10 * LATENCY, apply)

    def _apply(self, action: a.CompareAndSwap | a.UpdateSpec | a.Freeze) -> None:
        match action:
            case a.CompareAndSwap(_, old, new):
                if self.matches(old) and not self.frozen:
                    self.history.append(new)
                    owner, standby = self.hosts[new.owner].name, self.hosts[new.standby].name if new.standby else "none"
                    self._loop.publish(f"etcd: term {new.term}, owner {owner}, standby {standby} ({new.cause})")
            case a.UpdateSpec(_, old_spec, new_spec):
                if old_spec == self.spec:
                    self.spec = new_spec
            case a.Freeze(_, reason):
                self.frozen = reason
            case _:
                assert_never(action)
