"""Entry point of the agent. Until its host has joined a cluster, it only serves metrics and runs the event hook."""

from __future__ import annotations

import logging
import select
import time
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from checkpointd.cluster.agent.metrics import AgentMetrics, metrics_of_host
from checkpointd.cluster.agent.status_warnings import StatusWarnings, read_warnings
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import logs, stop_markers, systemd
from checkpointd.daemon.agent_wake import WakeListener, wake_agent
from checkpointd.daemon.event_hook import EventHook
from checkpointd.daemon.history import HistoryWriter
from checkpointd.daemon.lifecycle import StopRequest, serve, stop_on_signal
from checkpointd.devices.block.tracking.change_log import close_after_host_crash
from checkpointd.ha import requests
from checkpointd.ha.schema import ClusterState
from checkpointd.ha.store import DaemonLock
from checkpointd.hypervisor.factory import blocked_outputs
from checkpointd.util.clock import Clock
from checkpointd.util.errors import ClusterError
from checkpointd.util.threads import JobThread

if TYPE_CHECKING:
    from checkpointd.cluster.agent.driver import Agent
    from checkpointd.cluster.store import ClusterStore
    from checkpointd.daemon.config import AgentOptions

log = logging.getLogger(__name__)

WAIT: Final = 2.0  # s between two checks for a membership, or for etcd


def run_agent(options: AgentOptions) -> int:
    """Run until SIGTERM or SIGINT, or until this host has left its cluster. Return the exit code."""
    with ExitStack() as stack:
        writer = stack.enter_context(logs.started(options.log_level))
        stack.enter_context(DaemonLock(options.state_dir, agent=True))
        process = _Process(options, stack)
        process.metrics.follow_logs(lambda: writer.lost)
        try:
            process.run()
        finally:
            systemd.notify(systemd.STOPPING)
    return 0


class _Process:
    """The agent's process: serves metrics, waits for a membership, and runs the Agent. `stack` owns its resources."""

    def __init__(self, options: AgentOptions, stack: ExitStack) -> None:
        self._options, self._stack = options, stack
        self._agent: Agent | None = None
        self._waiting = ""  # why a host with a membership has no Agent
        self._wakeups = stack.enter_context(WakeListener(options.run_dir))
        self._stop: StopRequest = stack.enter_context(stop_on_signal("no guest is affected"))
        self._stop.serving(partial(wake_agent, options.run_dir))
        self.metrics = AgentMetrics()
        self.metrics.blocked_guests = lambda: [(guest.name, guest.uuid) for guest in blocked_outputs(options.run_dir)]
        self.metrics.stopped_guests = lambda: stop_markers.recent(options.run_dir, time.time())
        self.metrics.warnings = StatusWarnings(partial(read_warnings, options.run_dir, options.state_dir)).codes
        host_metrics = partial(metrics_of_host, options.run_dir, self.metrics)
        serve(
            stack,
            options,
            "host",
            (options.metrics.host, options.metrics.port or 0),
            role="agent",
            domid=None,
            metrics=host_metrics,
            ready=self._not_ready,
            commands={requests.Metrics: host_metrics, requests.Status: self._status},
        )
        stack.enter_context(EventHook(options.event_hook, options.state_dir, self.metrics.hook_failed)).start()

    def _status(self) -> Any:
        return self._agent.status() if self._agent else None

    def _not_ready(self) -> list[str]:
        """Return why `checkpointd status` would not show the cluster's guests as protected."""
        if self._agent is None:
            return [self._waiting] if self._waiting else []
        summary = self._agent.summary()
        guests = (
            f"{each.name}: {each.state}: {each.split_brain or each.detail}"
            for each in summary.guests
            if not each.is_safe
        )
        return [*map(str, summary.problems), *guests]

    def run(self) -> None:
        # The owner of a pair may run no secondary, which does the same.
        JobThread("change-logs").start(partial(close_after_host_crash, self._options.state_dir))
        membership = Membership.load(self._options.state_dir)
        if membership is None:
            log.info("This host is not a member of a cluster. The agent only serves metrics, and runs any event hook.")
        elif problem := membership.clone_problem():
            log.error("%s", problem)
            self._waiting = str(problem)
        while membership is None or membership.clone_problem():  # an interface may also appear late
            if not self._wait():
                return
            membership = Membership.load(self._options.state_dir)
        membership.mark_loaded(self._options.run_dir)
        self.metrics.host, self.metrics.cluster = membership.name, membership.cluster_id
        self._waiting = "The agent waits for etcd."
        self._run_member(membership)

    def _wait(self) -> bool:
        """Wait for a wake-up, at most WAIT seconds. Return False if the agent is to exit."""
        systemd.notify(systemd.READY)
        if not self._stop.requested:
            select.select([self._wakeups], [], [], WAIT)
            self._wakeups.drain()
        return not self._stop.requested

    def _run_member(self, membership: Membership) -> None:
        # Imported late, because a pair may not have the etcd client.
        from checkpointd.cluster import etcd
        from checkpointd.cluster.agent.driver import Agent, removed_message
        from checkpointd.cluster.local.local_host import LocalHost
        from checkpointd.cluster.store import ClusterStore
        from checkpointd.wire.sockets import raise_file_limit

        options, stack = self._options, self._stack
        store = stack.enter_context(ClusterStore(membership, timeout=etcd.TIMEOUT * options.timeout_factor))
        state = self._first_state(store)
        if state is None:
            return
        host = state.hosts.get(membership.host)
        if host is None:
            log.warning("%s", removed_message(membership.name))
            systemd.notify(systemd.READY)
            return
        raise_file_limit()
        clock = Clock()
        local = LocalHost(
            run_dir=options.run_dir,
            state_dir=options.state_dir,
            host=host,
            cluster_uuid=membership.cluster_uuid,
            config=options.config,
            timeout_factor=options.timeout_factor,
            clock=clock,
        )
        history = stack.enter_context(HistoryWriter(options.state_dir))
        agent = Agent(
            options, host, state, store=store, local=local, metrics=self.metrics, record=history.add, clock=clock
        )
        self._agent = stack.enter_context(agent)
        self.metrics.follow_cluster(agent.summary, lambda: {each.url: each.healthy for each in store.health()})
        self._stop.serving(agent.stop)
        log.info("This host is %s.", host.name)
        systemd.notify(systemd.READY)
        agent.run(self._wakeups)

    def _first_state(self, store: ClusterStore) -> ClusterState | None:
        """Return the cluster's state with which the agent starts: the copy on disk if that lists this host, otherwise a
        read of etcd, for which it waits. Return None if the agent is stopped meanwhile.
        """
        host, logged = store.membership.host, ""
        if (state := store.cached()) and host in state.hosts:
            return state
        while True:
            try:
                state = store.read()
                if host in state.hosts or not state.frozen:
                    return state
                reason = str(state.frozen)
            except ClusterError as error:
                reason = str(error)
            if reason != logged:
                log.error("This host has no copy of the cluster's state, so the agent waits for etcd. %s", reason)
                logged = reason
            if not self._wait():
                return None
