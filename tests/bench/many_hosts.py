"""Measures how long a large cluster takes to decide after the loss of a host, with the real reconciler and etcd.

The hosts are simulated in this one process. Each local action takes LOCAL_ACTION, and changes only the host's report.
"""

from __future__ import annotations

import tempfile
import time
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.bench.engine import BenchError
from checkpointd.bench.results import Goal, Measurement, Spread
from checkpointd.bench.runner import Size
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.reconciler import Reconciler
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
)
from checkpointd.cluster.schema import Guest
from checkpointd.ha.cluster_record import StoredRecord
from tests.support.processes import TIMEOUT
from tests.support.rigs import etcd

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.bench.host_info import HostInfo
    from checkpointd.cluster.schema import Host
    from checkpointd.cluster.store import ClusterStore
    from checkpointd.ha.cluster_record import ClusterRecord

TEXT = "the ownership changes after the loss of one of 16 hosts with 200 guests; needs etcd"

SIZES = {Size.SMALL: (3, 6, 1, 1), Size.FULL: (16, 200, 3, 5)}  # hosts, guests, etcd members, rounds
LOCAL_ACTION = 0.01  # s; about two fsyncs
WITHIN = Goal(2.0)  # s


def run(size: Size, _host: HostInfo) -> Iterator[Measurement]:
    hosts, guests, members, rounds = SIZES[size]
    times, steps = [], []
    with tempfile.TemporaryDirectory() as directory, etcd.etcd_cluster(Path(directory), members) as cluster:
        everyone = [etcd.example_host(f"host{n:02}", n) for n in range(hosts)]
        for number in range(rounds):
            etcd.clear(cluster)
            with ExitStack() as stack:
                memberships = [etcd.join(cluster, Path(directory, f"{number}{host.name}"), host) for host in everyone]
                stores = [stack.enter_context(etcd.store_of(membership)) for membership in memberships]
                for n in range(guests):
                    standby = everyone[(n + 1 + n // hosts % (hosts - 1)) % hosts]
                    guest = etcd.example_guest(n, everyone[n % hosts], standby)
                    stores[0].add_guest(guest.spec.info.uuid, guest)
                agents = [_Agent(host, store, everyone[0]) for host, store in zip(everyone, stores, strict=True)]
                times.append(_decide(agents[1:]))
                steps += [seconds * 1e3 for agent in agents for seconds in agent.steps]
    what = f"{hosts} hosts, {guests} guests"
    yield Measurement(f"{what}: from the timeouts until all are served", "s", Spread.of(times), goal=WITHIN)
    yield Measurement(f"{what}: one step of the reconciler", "ms", Spread.of(steps))


def _decide(agents: list[_Agent]) -> float:
    """Run the agents until no guest waits for the lost host. Return the time in s."""
    running: dict[Future[object], tuple[_Agent, a.Action]] = {}
    start, due = time.monotonic(), agents
    with ThreadPoolExecutor(64) as pool:
        while any(agent.waiting for agent in agents):
            for agent in due:
                for action in agent.step({peer.host.id: peer.report for peer in agents if peer is not agent}):
                    running[pool.submit(agent.execute, action)] = agent, action
            done = wait(running, TIMEOUT, FIRST_COMPLETED).done
            if not done:
                raise BenchError("The simulated agents have stopped with guests that are not served.")
            finished = [(*running.pop(future), future.result()) for future in done]
            for agent, action, result in finished:
                agent.completed(action, result)
            due = list({agent for agent, _, _ in finished})
        return time.monotonic() - start


class _Agent:
    """A host whose daemons have just reported the loss of the host `lost`."""

    def __init__(self, host: Host, store: ClusterStore, lost: Host) -> None:
        self.host, self._store, self._reconciler = host, store, Reconciler()
        self._state = store.read()
        self.steps: list[float] = []  # s
        self._busy: set[str] = set()
        records = {uuid: g.record for uuid, g in self._state.guests.items() if host.id in _roles(g.record)}
        self.waiting = {uuid for uuid, record in records.items() if lost.id in _roles(record)}
        guests = {uuid: self._guest_report(record, lost=uuid in self.waiting) for uuid, record in records.items()}
        self.report = HostReport(secondary_ready=True, free_memory=1 << 40, guests=guests)

    def _guest_report(self, record: ClusterRecord, *, lost: bool) -> GuestReport:
        stored = StoredRecord(self.host.id, record)
        if stored.is_standby:
            state = ReplicaState.PEER_LOST if lost else ReplicaState.STANDBY
            return GuestReport(stored=stored, replica=ReplicaReport(state=state, term=record.term))
        engine = EngineReport(state=EngineState.PEER_LOST if lost else EngineState.PROTECTED, term=record.term)
        return GuestReport(stored=stored, domain=DomainState.RUNNING, output_blocked=True, engine=engine)

    def step(self, peers: dict[str, HostReport]) -> list[a.Action]:
        view = a.View(host=self.host.id, cluster=self._state, quorum=True, local=self.report, peers=peers)
        start = time.thread_time()
        actions = self._reconciler.step(view, time.monotonic_ns(), self._busy)
        self.steps.append(time.thread_time() - start)
        self._busy |= {action.uuid for action in actions}
        return actions

    def execute(self, action: a.Action) -> object:
        if isinstance(action, a.Swap):
            return self._store.swap(action.uuid, action.old, action.new)
        if isinstance(action, a.Claim):
            self._store.read()  # as the agent does, to confirm its quorum
        time.sleep(LOCAL_ACTION)
        return None

    def completed(self, action: a.Action, result: object) -> None:
        uuid, report = action.uuid, self.report.guests[action.uuid]
        stored = report.stored
        assert stored is not None
        match action:
            case a.Swap(new=new):
                assert result == new, "no other host swaps"
                guests = {**self._state.guests, uuid: Guest(self._state.guests[uuid].spec, new)}
                self._state = replace(self._state, guests=guests)
            case a.StoreIntent(term=term):
                report = replace(report, stored=replace(stored, intent=term))
            case a.Claim(term=term):
                replica = ReplicaReport(state=ReplicaState.CLAIMED, term=term)
                report = replace(report, stored=replace(stored, intent=term + 1), replica=replica)
            case a.Adopt(record=record):
                report = replace(report, stored=StoredRecord(self.host.id, record))
            case a.Promote(record=record):
                report = GuestReport(stored=StoredRecord(self.host.id, record), domain=DomainState.RUNNING)
            case a.StopEngine():
                report = replace(report, engine=None)
            case a.UnblockOutput():
                report = replace(report, output_blocked=False)
        if report.domain is DomainState.RUNNING and not report.output_blocked:
            self.waiting.discard(uuid)
        self.report = replace(self.report, guests={**self.report.guests, uuid: report})
        self._busy.discard(uuid)
        self._reconciler.completed(action, None, time.monotonic_ns())


def _roles(record: ClusterRecord) -> tuple[str, str | None]:
    return record.owner, record.standby
