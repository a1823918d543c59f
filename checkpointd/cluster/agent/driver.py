"""The driver of the reconciler: it collects the View, and executes the actions (docs/design/agent.md).

One thread owns all state and never blocks. etcd, this host and each peer are polled by a dedicated thread, and each
action runs in one. They pass their results to the agent's thread as calls in a queue. After each step it
publishes one snapshot, from which `status`, the metrics and the replies to other hosts are derived.
"""

from __future__ import annotations

import itertools
import logging
import queue
import select
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from checkpointd.cluster import etcd
from checkpointd.cluster.agent import certificate_expiry, member_probe
from checkpointd.cluster.agent.etcd_cache import EtcdCache
from checkpointd.cluster.agent.events import EventLog, describe_action
from checkpointd.cluster.agent.handlers import BlockingHandlers
from checkpointd.cluster.agent.heartbeat import HEARTBEAT_HELD, Conflict, Heartbeat
from checkpointd.cluster.agent.peer import Peer, digest
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, problems
from checkpointd.cluster.machine.placement import NO_REPORT
from checkpointd.cluster.machine.rules.reconciler import Reconciler
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import HostReport, MemberReport
from checkpointd.cluster.rpc import RpcClient, RpcServer
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, summarize
from checkpointd.daemon import host_config
from checkpointd.daemon.dispatch import Handlers
from checkpointd.daemon.history import StateChange
from checkpointd.ha import requests
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.schema import ClusterState, Desired, Host
from checkpointd.ha.term import HostId, TermRecord, host_id
from checkpointd.util import codec
from checkpointd.util.clock import Clock
from checkpointd.util.closing import Closing
from checkpointd.util.errors import (
    BUG_HINT,
    CheckpointdError,
    ClusterError,
    HypervisorError,
    KeyFileError,
    StateError,
    UsageError,
    WireError,
    problem_of,
)
from checkpointd.util.problem import Problem
from checkpointd.util.proc import machine_boot
from checkpointd.util.threads import JobThread, Poller
from checkpointd.util.wake import Wake
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.rate_limit import source_of

if TYPE_CHECKING:
    from checkpointd.cluster.agent.metrics import AgentMetrics
    from checkpointd.cluster.local.local_host import LocalHost
    from checkpointd.cluster.store import ClusterStore
    from checkpointd.daemon.agent_wake import WakeListener
    from checkpointd.daemon.config import AgentOptions

log = logging.getLogger(__name__)

POLL_INTERVAL: Final = 2.0  # s; bounds the delay after a lost wake-up
IDLE_POLL_RATE: Final = 1.5  # polls per second of all peers together; each takes about 1 ms of CPU time
IDLE_POLL_INTERVAL_MAX: Final = 10.0  # s; reached with 16 hosts
CONFIG_INTERVAL: Final = 2.0  # s between two checks of the configuration file; longer than it takes to write one
FILES_INTERVAL: Final = 10.0  # s between two reads of the guests' configuration files, which an operator edits
ETCD_RETRY: Final = 0.25  # s between reads without quorum; a failover may be waiting for the end of an election
PEER_TIMEOUT: Final = 2.0  # s until a peer counts as down; it replies within milliseconds
# An observation or a reply from etcd counts for this long. An agent whose snapshot has no later observation hangs.
# An action that takes longer is overdue.
EVIDENCE_VALID_NS: Final = 10_000_000_000
_STARTED: Final = "agent.started"  # in the run directory: an agent has read etcd since this host booted


@codec.serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class AgentStatus:
    """The reply to `status` on the agent's control socket, for `checkpointd diagnose`."""

    quorum: bool = False
    report: HostReport | None = None
    peers: dict[str, HostReport] = field(default_factory=dict)  # by name, of the hosts that are up
    actions: dict[str, str] = field(default_factory=dict)  # in progress, by UUID


@dataclass(frozen=True, slots=True)
class _EncodedReport:
    """The local report with its encoding and digest, which are computed once per change and sent to other hosts."""

    report: HostReport
    encoded: Any
    digest: str


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """An immutable copy of the agent's state after a step, which other threads read for status, metrics and replies."""

    state: ClusterState
    quorum: bool = False
    own: _EncodedReport | None = None  # None: this host cannot be observed
    reports: Mapping[HostId, HostReport] = field(default_factory=dict)  # of the peers that are up
    running: Mapping[str, a.Action] = field(default_factory=dict)  # by UUID
    expires_ns: int = 0  # by the agent's clock


class Agent(Closing):
    """The main loop of the agent on `host`, which polls etcd, this host and its peers, and runs the reconciler's
    actions. `state` is the last known content of etcd, and `record` adds an event to the history.

    The constructor starts to serve requests, and raises WireError or KeyFileError. Fields that other threads read are
    replaced, and never modified.
    """

    def __init__(
        self,
        options: AgentOptions,
        host: Host,
        state: ClusterState,
        *,
        store: ClusterStore,
        local: LocalHost,
        metrics: AgentMetrics,
        record: Callable[[StateChange], None],
        clock: Clock,
    ) -> None:
        self._options, self._host, self._clock = options, host, clock
        self._store, self._local, self._metrics = store, local, metrics
        self._record = record
        self._changes: list[StateChange] = []  # for the history, since the last publication
        self._events = EventLog(self._changes.append)
        self._reconciler = Reconciler()
        self._keys = KeyStore(options.state_dir / "keys")
        self._tick = itertools.count(1).__next__  # orders the events of all threads
        self._inbox: queue.Queue[Callable[[], None]] = queue.Queue()
        self._stopping = False

        self._cache = EtcdCache(state)
        self._heartbeat = Heartbeat(store, clock, options.timeout_factor, machine_boot())
        self._etcd_problem: Problem | None = problems.ETCD_UNRESPONSIVE  # of the last write
        self._members: Mapping[str, MemberReport] = {}  # see HostReport.etcd_members
        self._addresses: tuple[str, ...] = ()  # see HostReport.addresses
        self._etcd_expires_ns = self._observed_expires_ns = self._members_expire_ns = 0  # see EVIDENCE_VALID_NS
        self._secondary_expires_ns = clock() + self._validity_ns  # from when a secondary that is not ready is reported
        self._read_began = 0  # the tick of the last read
        self._observed: HostReport | None = None  # None: this host cannot be observed, so nothing is decided
        self._snapshot = _Snapshot(state)
        self._peers: Mapping[HostId, Peer] = {}
        self._reports: Mapping[HostId, HostReport] = {}
        self._running: Mapping[str, a.Action] = {}  # by UUID
        self._overdue_ns: dict[str, int] = {}  # by UUID: from when its running action is overdue
        self._unobserved: dict[str, int] = {}  # by UUID: the tick of a completion or request, until it is observed
        self._unconfirmed: list[tuple[a.Action, int]] = []  # see _confirmed()
        self._errors: dict[str, str] = {}  # see _log_once()
        self._expiries: Mapping[str, int] = {}  # see HostReport.certificates
        self._edited: Mapping[str, Problem] = {}  # see HostReport.edited_files
        self._config_problem: Problem | None = None  # see HostReport.config_problem
        self._config_text: str | None = None  # the last valid one; only for _check_config()
        self._denied: Mapping[str, Problem] = {}  # by UUID: why the allow-lists would refuse its next boot here
        self._trusted: object = None  # the hosts and the removals that the key directory reflects

        self._etcd = Poller("etcd", self._read, self._fail)
        self._lease = Poller("lease", self._keep_alive, self._fail)
        self._prober = Poller("members", self._probe_members, self._fail)
        self._certificates = Poller("certificates", self._check_certificates, self._fail)
        self._files = Poller("files", self._check_files, self._fail)
        self._config = Poller("config", partial(self._check_config, options), self._fail)
        self._observer = Poller("observer", self._observe, self._fail)
        self._secondary = JobThread("secondary")
        keys = self._keys.own()
        if keys.public.decode() != host.key:
            raise KeyFileError(
                f"The key in {self._keys.directory} is not the one with which {host.name} has joined the cluster. "
                "Restore that key, or reboot and repeat `checkpointd cluster join` with --replace."
            )
        fast: Handlers = {requests.Report: self._report, requests.Wake: self._wake}
        self._blocking = BlockingHandlers(options, local, lambda: self._cache.state)
        slow = self._blocking.handlers()
        with ExitStack() as stack:
            self._signal = Wake()
            stack.callback(self._signal.close)
            timeout = member_probe.TIMEOUT * options.timeout_factor
            self._probe = stack.enter_context(member_probe.MemberProbe(host.addresses[0], timeout))
            self._client = stack.enter_context(RpcClient(keys, options.timeout_factor))
            self._server = stack.enter_context(RpcServer({**fast, **slow}, keys, fast=fast, on_fatal=self._fail))
            self._listen(host)
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Stop polling and serving. Running actions are not waited for, because each may be interrupted."""
        for poller in (self._etcd, self._lease, self._prober, self._certificates, self._files, self._observer):
            poller.stop()
        self._config.stop()
        for peer in self._peers.values():
            peer.close()
        self._stack.close()

    # ------------------------------------------------------------ for any thread

    def stop(self) -> None:
        """Make run() return."""
        self._stopping = True
        self._signal.set()

    def status(self) -> AgentStatus:
        snapshot = self._snapshot
        hosts = snapshot.state.hosts
        return AgentStatus(
            quorum=snapshot.quorum,
            report=snapshot.own.report if snapshot.own else None,
            peers={hosts[host].name: report for host, report in snapshot.reports.items() if host in hosts},
            actions={uuid: type(action).__name__ for uuid, action in snapshot.running.items()},
        )

    def summary(self) -> ClusterSummary:
        """Summarize the cluster from the last polls."""
        snapshot = self._current()
        own = {self._host.id: snapshot.own.report} if snapshot.own else {}
        return summarize(snapshot.state, {**snapshot.reports, **own}, EtcdSummary(quorum=snapshot.quorum))

    def _current(self) -> _Snapshot:
        """Return the agent's state as published after its last step. If that has expired, because the main thread or
        the observation of this host hangs, return only the content of etcd, without reports, heartbeats or quorum.
        """
        snapshot = self._snapshot
        return snapshot if self._clock() < snapshot.expires_ns else _Snapshot(replace(snapshot.state, heartbeats=()))

    def _agent_poll(self) -> AgentPoll:
        """Return the request that informs the secondary which guests this agent could not claim now."""
        snapshot = self._current()
        if snapshot.own is None:
            return AgentPoll(problems.AGENT_HUNG, self._validity_ns)
        report, state = snapshot.own.report, snapshot.state
        guests = {uuid: obstacle for uuid, guest in report.guests.items() if (obstacle := guest.obstacle)}
        return AgentPoll(report.problem or state.frozen, self._validity_ns, {**guests, **state.frozen_guests})

    def _report(self, known: str = "") -> Any:
        published = self._current().own
        if published is None:
            raise ClusterError(f"The agent of {self._host.name} is starting or hangs. If this lasts, see its log.")
        return None if known == published.digest else published.encoded

    def _wake(self, caller: str = "") -> None:
        """Read etcd now, and poll the host `caller`, whose report has changed. An empty `caller` means that a command
        has changed etcd; then poll all hosts, including this one.
        """
        self._etcd.wake()
        if not caller:
            self._files.wake()
            self._observer.wake()
        for host, peer in self._peers.items():
            if caller in ("", host):
                peer.poller.wake()

    def _post(self, call: Callable[..., None], *arguments: object) -> None:
        self._inbox.put(partial(call, *arguments))
        self._signal.set()

    def _fail(self, error: BaseException) -> None:
        def fail() -> None:
            raise error

        self._post(fail)

    def _log_once(self, subject: str, error: str | None) -> None:
        """Log `error` unless it equals the last one for `subject`, which None clears. Use one thread per subject."""
        if error and error != self._errors.get(subject):
            log.error("%s", error)
        self._errors[subject] = error or ""

    # ------------------------------------------------------------ the agent's thread

    def run(self, wakeups: WakeListener) -> None:
        """Reconcile until stop(), or until this host has left the cluster."""
        self._update_peers()
        self._etcd.start()
        self._lease.start()
        self._prober.start()
        self._observer.start()
        self._certificates.start()
        self._files.start()
        self._config.start()
        poll = select.poll()
        poll.register(wakeups, select.POLLIN)
        poll.register(self._signal.fd, select.POLLIN)
        while not self._stopping:
            deadline = self._reconciler.deadline() if self._observed else None
            timeout = 2 * POLL_INTERVAL  # evidence must also expire if all pollers hang
            if deadline is not None:
                timeout = min(timeout, self._clock.seconds_until(deadline * self._factor))
            due_ns = self._clock() + round(timeout * 1e9)
            while wakeups.fileno() in (ready := dict(poll.poll(timeout * 1000))):
                wakeups.drain()
                self._observer.wake()  # its result causes the step
                timeout = (due_ns - self._clock()) / 1e9
                if len(ready) > 1 or timeout <= 0:
                    break
            self._signal.clear()
            for _ in range(self._inbox.qsize()):
                self._inbox.get()()
            if self._clock() >= self._etcd_expires_ns:
                self._etcd_problem = self._etcd_problem or problems.ETCD_UNRESPONSIVE
                self._cache.read_failed()
            if self._observed and not self._stopping:
                self._step(self._observed)
            self._publish()

    @property
    def _factor(self) -> int:
        return self._options.timeout_factor

    @property
    def _validity_ns(self) -> int:
        return EVIDENCE_VALID_NS * self._factor

    @property
    def _quorum(self) -> bool:
        return self._etcd_problem is None

    @property
    def _recent_members(self) -> Mapping[str, MemberReport]:
        return self._members if self._clock() < self._members_expire_ns else {}

    def _now(self) -> int:
        """Return the reconciler's time in ns. It is divided by the timeout factor, which lengthens all its timers."""
        return self._clock() // self._factor

    def _step(self, observed: HostReport) -> None:
        state = self._cache.state
        local = replace(observed, etcd_members=self._recent_members, addresses=self._addresses)
        view = a.View(host=self._host.id, cluster=state, quorum=self._quorum, local=local, peers=self._reports)
        actions = self._reconciler.step(view, self._now(), {*self._running, *self._unobserved})
        for action in self._confirmed(actions):
            self._start(action)
        # A removed host first stops its stale domains. A frozen etcd may only have lost this host's entry.
        is_removed = self._quorum and not state.frozen and self._host.id not in state.hosts
        if is_removed and not (actions or self._running or self._unobserved):
            log.warning("%s", removed_message(self._host.name))
            self._stopping = True

    def _confirmed(self, actions: list[a.Action]) -> list[a.Action]:
        """Return those of the reconciler's `actions` that may start now. An action for which needs_new_read() is true
        is deferred: it starts only if the reconciler repeats it after a new read of etcd, which this method triggers.
        """
        waiting: list[tuple[a.Action, int]] = []  # with the tick of each decision; an action need not be hashable
        ready = []
        for action in actions:
            if a.needs_new_read(action):
                decided = next((tick for each, tick in self._unconfirmed if each == action), None) or self._tick()
                if decided > self._read_began:
                    waiting.append((action, decided))
                    continue
            ready.append(action)
        if any(each not in self._unconfirmed for each in waiting):
            self._etcd.wake()
        self._unconfirmed = waiting
        return ready

    def _publish(self) -> None:
        """Publish the agent's current state for its other threads. If this host's report has changed, wake the affected
        hosts. Then write the pending events to the history.
        """
        observed = self._observed if self._clock() < self._observed_expires_ns else None
        old, new = self._snapshot.own, self._own_report(observed) if observed else None
        before = self._agent_poll()
        self._snapshot = _Snapshot(
            self._cache.state, self._quorum, new, self._reports, self._running, self._observed_expires_ns
        )
        after = self._agent_poll()
        if (before.obstacle is None, before.guests.keys()) != (after.obstacle is None, after.guests.keys()):
            self._observer.wake()  # which passes it to the secondary
        if new is not old:
            self._notify_change(old.report if old else None, new.report if new else None)
        for change in self._changes:
            self._record(change)
        self._changes.clear()

    def _own_report(self, observed: HostReport) -> _EncodedReport:
        """Return this host's report for the other hosts: `observed`, plus the agent's own findings, such as the
        reconciler's problems and etcd's health. If it equals the last report, that object is returned.
        """
        guests = dict(observed.guests)
        for uuid, guest in observed.guests.items():
            problem = guest.problem
            if self._read_began:  # before the first read, "no quorum" would be a false alarm
                problem = problem or self._reconciler.problem(uuid) or self._denied.get(uuid)
                self._events.problem(self._cache.state, uuid, problem)
            crashes = self._reconciler.recent_crashes(uuid)
            self._events.crashes(self._cache.state, uuid, crashes)
            self._events.split_brain(self._cache.state, uuid, guest.split_brain)
            failure = self._reconciler.last_failure(uuid)
            if crashes or failure or problem is not guest.problem:
                guests[uuid] = replace(guest, problem=problem, recent_crashes=crashes, last_failure=failure)
        for uuid, action in self._running.items():
            # A PrepareStandby has its own timeout, and is abandoned when the guest needs the agent.
            if self._clock() >= self._overdue_ns[uuid] and not isinstance(action, a.PrepareStandby):
                overdue = problems.action_overdue(describe_action(self._cache.state, action))
                guests[uuid] = replace(guests.get(uuid, NO_REPORT), overdue=overdue)
        failed_links = tuple(sorted(each for host in self._reports for each in self._peers[host].failed_links))
        old = self._snapshot.own
        new = replace(
            observed,
            failed_links=failed_links,
            guests=guests,
            certificates=self._expiries,
            edited_files=self._edited,
            config_problem=self._config_problem,
            peers=tuple(sorted(self._reports)),
            removed=self._cache.state.removed,
            etcd_problem=self._etcd_problem,
            etcd_members=self._recent_members,
            addresses=self._addresses,
            secondary_problem=problems.SECONDARY_DOWN if self._clock() >= self._secondary_expires_ns else None,
        )
        if old and old.report == new:
            return old
        encoded = codec.encode(new)
        return _EncodedReport(new, encoded, digest(encoded))

    def _notify_change(self, old: HostReport | None, new: HostReport | None) -> None:
        if old is None or new is None or _health_of(old) != _health_of(new):
            self._notify(self._peers)
            return
        for uuid in {*old.guests, *new.guests}:
            if old.guests.get(uuid) != new.guests.get(uuid):
                self._notify(self._concerned(uuid))

    def _concerned(self, uuid: str) -> set[HostId | None]:
        """Return the hosts to wake after a change of a guest: its owner, standby and learner, and any host that still
        reports a role, a replica or a paused domain for it.
        """
        guest = self._cache.state.guests.get(uuid)
        hosts = {guest.record.owner, guest.record.standby, guest.spec.learner} if guest else set()
        for host, report in self._reports.items():
            if (part := report.guests.get(uuid)) and (
                part.replica or part.held or (part.stored and (part.stored.is_owner or part.stored.is_standby))
            ):
                hosts.add(host)
        return hosts

    def _notify(self, hosts: Iterable[HostId | None]) -> None:
        for host in hosts:
            if host and host in self._peers:
                self._peers[host].notify()

    # ------------------------------------------------------------ etcd

    def _read(self) -> float:
        """Read etcd, test that it accepts writes, and renew the heartbeat. Return the seconds to the next read."""
        if self._has_left():
            log.info("This host has left the cluster. The agent exits.")
            self.stop()
            return POLL_INTERVAL
        began, began_ns = self._tick(), self._now()
        with self._metrics.etcd_request():
            state, problem = self._store.probe()
        duration_ns = self._now() - began_ns
        if state and (conflict := self._heartbeat.check()):
            # A machine that has acted as the member since its boot came first. It continues when the other one is off.
            if conflict is Conflict.CONFIRMED and not (self._options.run_dir / _STARTED).exists():
                self._exit_as_clone()
            state, problem = None, HEARTBEAT_HELD
        self._trust(state)  # before the agent adopts a record that names a new host
        if state is None:
            self._post(self._on_read, began, None, problem, duration_ns)
            return ETCD_RETRY
        if self._end_shutdown_drain(state):
            return 0
        self._post(self._on_read, began, state, problem, duration_ns)
        self._heartbeat.renew_if_due()
        return POLL_INTERVAL

    def _keep_alive(self) -> float:
        self._heartbeat.keep_alive()
        return POLL_INTERVAL

    def _probe_members(self) -> float:
        """Probe the health and connections of etcd's members. Return the seconds until the next probe."""
        self._post(self._on_members, *self._probe.run(self._store.membership, zones=self._cache.state.has_zones))
        return member_probe.INTERVAL

    def _on_members(self, members: Mapping[str, MemberReport], addresses: tuple[str, ...]) -> None:
        if not members:  # as during an election; the last result counts until it expires
            return
        self._members, self._addresses = members, addresses
        self._members_expire_ns = self._clock() + round(member_probe.INTERVAL * 1e9) + self._validity_ns

    def _has_left(self) -> bool:
        """Return whether this host's membership file was deleted. An unreadable file counts as present, so that the
        agent keeps running and can report the I/O error.
        """
        try:
            return Membership.load(self._options.state_dir) is None
        except StateError as error:
            log.debug("%s", error)
            return False

    def _exit_as_clone(self) -> None:
        """Mark the membership as a duplicate, and raise ClusterError to end the agent. The stored mark keeps this clone
        out of the cluster even after the original's heartbeat has expired.
        """
        membership = replace(self._store.membership, is_duplicate=True)
        try:
            membership.save()
        except OSError as error:  # the next agent repeats the challenge
            log.warning("Cannot write to %s: %s.", membership.directory, error.strerror)
        raise ClusterError(str(membership.clone_problem()))

    def _listen(self, host: Host) -> None:
        """Listen for requests at the addresses in this host's entry. A failure is only logged: the entry may be from an
        old copy of etcd, and a failover needs no requests from other hosts.
        """
        try:
            self._server.listen(host.addresses, host.agent_port)
        except WireError as error:
            self._log_once("listen", f"Other hosts cannot reach this agent. It keeps trying. {error}")
        else:
            self._log_once("listen", None)

    def _check_certificates(self) -> float:
        """Read the expiry dates of the certificates for etcd. Return the seconds until the next check."""
        try:
            found = certificate_expiry.read_expiries(self._store.membership, etcd.TIMEOUT * self._factor)
        except ClusterError as error:
            self._log_once("certificates", str(error))
        else:
            self._post(self._on_expiries, found)
        return certificate_expiry.CHECK_INTERVAL

    def _on_expiries(self, found: Mapping[str, int]) -> None:
        self._expiries = {**self._expiries, **found}

    def _trust(self, state: ClusterState | None) -> None:
        """Have this host's daemons accept connections only from the hosts in `state`, which was just read from etcd.

        If the read has failed (None), the last known state is used. Then, and in a frozen cluster, hosts that any peer
        reports as removed are excluded too, but not permanently, because that peer may itself have been removed.
        """
        known = state or self._cache.state
        reports = self._reports.values() if state is None or state.frozen else ()
        hosts = known.without(host for report in reports for host in report.removed).hosts
        if (hosts, known.removed) == self._trusted:
            return
        self._server.set_hosts(hosts.values())
        names = ((name, host) for id_, host in hosts.items() for name in (id_, *map(source_of, host.addresses)))
        try:
            self._keys.remove_if(lambda key: host_id(key.decode()) in known.removed)  # trusted as part of a pair
            self._keys.set_cluster_keys({name: host.key.encode() for name, host in names if name})
        except KeyFileError as error:
            self._log_once("keys", f"This host cannot be the standby of a host that has joined recently. {error}")
        else:
            self._trusted = hosts, known.removed
            self._log_once("keys", None)

    def _end_shutdown_drain(self, state: ClusterState) -> bool:
        """Undrain this host if it was drained for a shutdown before this boot. Return whether etcd was changed."""
        marker, host = self._options.run_dir / _STARTED, state.hosts.get(self._host.id)
        if host is None or marker.exists():
            return False
        try:
            if not host.is_shutting_down:
                marker.touch()
                return False
            self._store.update_host(host, host.after_boot)
        except (ClusterError, OSError) as error:
            self._log_once("drain", f"Cannot end the drain of this host's last shutdown. It is retried. {error}")
            return False
        log.info("This host has booted, so the drain for its shutdown has ended.")
        return True

    def _on_read(self, began: int, state: ClusterState | None, problem: Problem | None, duration_ns: int = 0) -> None:
        now = self._now()
        self._reconciler.read_completed(now - duration_ns, now, quorum=problem is None)
        self._events.etcd_read(str(problem) if problem else None)
        self._listen((state or self._cache.state).hosts.get(self._host.id, self._host))
        if not problem and (self._etcd_problem or not self._recent_members):
            self._prober.wake()  # etcd is back
        if not self._read_began:
            self._notify(self._peers)  # their polls were denied until now
        self._etcd_problem, self._read_began = problem, began
        self._etcd_expires_ns = self._clock() + self._validity_ns
        if state is None:
            self._cache.read_failed()
            return
        old = self._cache.state
        self._cache.read(state, began)
        self._events.state_changed(old, state)
        for uuid, guest in state.guests.items():
            if uuid in old.guests and guest.spec != old.guests[uuid].spec:
                self._unobserved[uuid] = self._tick()  # an observation from before a request must not complete it
                self._observer.wake()
        if (self._edited or self._denied) and state.guests != old.guests:
            self._files.wake()
        if state.hosts != old.hosts:
            self._update_peers()
        if state.hosts != old.hosts or _options_of(state) != _options_of(old):
            self._observer.wake()

    # ------------------------------------------------------------ peers

    def _update_peers(self) -> None:
        hosts = {id_: host for id_, host in self._cache.state.hosts.items() if id_ != self._host.id}
        peers = {}
        for id_, peer in self._peers.items():
            if id_ in hosts and replace(hosts[id_], drain=None) == replace(peer.host, drain=None):
                peers[id_] = peer
            else:
                peer.close()
        self._reports = {id_: report for id_, report in self._reports.items() if id_ in peers}
        added = [id_ for id_ in hosts if id_ not in peers]
        for id_ in added:
            peers[id_] = Peer(
                hosts[id_],
                self._host.id,
                self._client,
                interval=self._peer_interval,
                timeout=PEER_TIMEOUT * self._factor,
                on_change=partial(self._post, self._on_peer),
                on_fatal=self._fail,
            )
        self._peers = peers  # before the first polls, so that _wake() loses no wake-up that follows them
        for id_ in added:
            peers[id_].notify()  # its last poll may have failed, because this host did not have its key yet
            peers[id_].start()

    def _peer_interval(self, replied: bool) -> float:
        """Return the seconds until the next poll of a peer, given whether it has `replied` to the last one."""
        is_waiting = self._running or self._unobserved or self._reconciler.deadline() is not None
        return peer_interval(len(self._peers), idle=replied and not is_waiting)

    def _on_peer(self, peer: Peer, result: HostReport | str) -> None:
        host = peer.host
        if self._peers.get(host.id) is not peer:
            return
        was_up = host.id in self._reports
        if isinstance(result, HostReport):
            self._reports = {**self._reports, host.id: result}
            self._blocking.cpus[host.id] = result.cpu
            if not was_up:
                self._events.host_up(host)
            return
        self._reports = {id_: report for id_, report in self._reports.items() if id_ != host.id}
        self._events.host_down(host, result, was_up=was_up)
        for action in self._running.values():  # another standby can be chosen without waiting for PREPARE_TIMEOUT
            if isinstance(action, a.PrepareStandby) and action.host.id == host.id:
                self._on_completed(action, problem_of(ClusterError(result)))

    # ------------------------------------------------------------ this host

    def _observe(self) -> float:
        """Collect this host's report, and pass it to the agent's main thread. Return the seconds until the next run."""
        began, poll = self._tick(), self._agent_poll()
        if poll.obstacle is problems.AGENT_HUNG and self._snapshot.own:  # the agent's thread cannot wake them
            self._notify(self._peers)
        try:
            report = self._local.observer.observe(self._cache.state, poll)
        except (CheckpointdError, OSError) as error:
            self._log_once("observe", f"The agent does nothing until it can observe this host. {error}")
            self._post(self._on_observed, began, None)
        else:
            self._log_once("observe", None)
            self._post(self._on_observed, began, report)
        return POLL_INTERVAL

    def _check_files(self) -> float:
        """Find the guests whose configuration file was edited, or whose settings this host does not allow, and pass
        them to the agent's main thread. Return the seconds until the next check.
        """
        guests = [each for each in self._cache.state.guests.values() if each.spec.desired is not Desired.UNMANAGED]
        hypervisor, denied = self._local.hypervisor, {}
        for guest in guests:
            record = guest.record
            try:
                # The secondary checks for the standby of a running guest.
                if self._host.id == record.owner or (record.is_stopped and self._host.id == record.standby):
                    hypervisor.require_allowed(lifecycle.to_boot(guest.spec), resolve=False)
            except HypervisorError as error:
                message = f"{self._host.name} could not boot the guest. {error}"
                denied[guest.spec.info.uuid] = Problem("guest-settings-denied", message)
        edited = hypervisor.edited_files(lifecycle.to_boot(each.spec) for each in guests)
        self._post(self._on_files_checked, edited, denied)
        return FILES_INTERVAL

    def _check_config(self, options: AgentOptions) -> float:
        """Check and back up the configuration file, and apply its allow-lists. Return the seconds to the next run."""
        specs = (each.spec for each in self._cache.state.guests.values() if each.spec.desired is not Desired.UNMANAGED)
        problem = None
        try:
            text = host_config.read_valid(options.config, {spec.name: spec.options for spec in specs})
            previous, self._config_text = self._config_text, text
            if previous in (None, text):  # a file that is being written may be valid, and incomplete
                self._local.reload_allow_lists()
                host_config.store(options.config, text, options.state_dir)
            self._log_once("config", None)
        except UsageError as error:
            problem = host_config.problem_of(error, options.config)
            self._log_once("config", str(problem))
        except StateError as error:
            self._log_once("config", str(error))
        if problem != self._config_problem:
            self._post(self._on_config_checked, problem)
        return CONFIG_INTERVAL

    def _on_config_checked(self, problem: Problem | None) -> None:
        self._config_problem = problem

    def _on_files_checked(self, edited: Mapping[str, Problem], denied: Mapping[str, Problem]) -> None:
        self._edited, self._denied = edited, denied

    def _on_observed(self, began: int, report: HostReport | None) -> None:
        old, self._observed = self._observed, report
        self._observed_expires_ns = self._clock() + self._validity_ns
        if report is None:
            return
        if report.secondary_ready:
            self._secondary_expires_ns = self._observed_expires_ns
        self._unobserved = {uuid: ended for uuid, ended in self._unobserved.items() if ended > began}
        for uuid, action in self._running.items():  # clients must not wait for PREPARE_TIMEOUT
            if isinstance(action, a.PrepareStandby) and report.guests.get(uuid, NO_REPORT).awaits_unblocking:
                self._on_completed(action, problems.PREPARATION_ABANDONED)
        if not (old and old.secondary_ready and report.secondary_ready):
            self._secondary.start(self._ensure_secondary)
        for uuid, guest in report.guests.items() if old else ():
            before = old.guests[uuid].stored if old and uuid in old.guests else None
            if guest.stored and guest.stored.is_owner and not (before and before.record == guest.stored.record):
                self._events.term_began(self._cache.state, uuid, before.record if before else None, guest.stored.record)
            self._events.learner(self._cache.state, uuid, guest.learner)
            self._events.protection(self._cache.state, uuid, guest.engine, self._clock())

    def _ensure_secondary(self) -> None:
        if self._has_left():
            return  # `cluster leave` has stopped it
        problem = self._local.daemons.ensure_secondary(may_restart=self._quorum)
        self._log_once("secondary", str(problem) if problem else None)

    # ------------------------------------------------------------ actions

    def _start(self, action: a.Action) -> None:
        self._events.action_started(self._cache.state, action)
        self._running = {**self._running, action.uuid: action}
        self._overdue_ns[action.uuid] = self._clock() + self._validity_ns
        if isinstance(action, a.PrepareStandby) and (peer := self._peers.get(action.host.id)):
            peer.poller.wake()  # the host may have failed since its last poll; see _on_peer()
        try:
            threading.Thread(target=self._run_action, args=(action,), name="action", daemon=True).start()
        except RuntimeError as error:
            problem = Problem(
                "no-thread", f"Cannot start a thread: {error}.", "Check this host's memory and task limit."
            )
            self._on_completed(action, problem)

    def _run_action(self, action: a.Action) -> None:
        problem: Problem | None
        try:
            problem = self._execute(action)
        except CheckpointdError as error:
            problem = getattr(error, "problem", None) or problem_of(error)
        except Exception as error:  # a bug, which must not affect the other guests
            log.exception("An action failed with an internal error.")
            problem = Problem("internal-error", f"An internal error has occurred: {error!r}.", BUG_HINT)
        self._post(self._on_completed, action, problem)

    def _execute(self, action: a.Action) -> Problem | None:
        """Execute one action of the reconciler, on that action's thread. Return the problem with which a host has
        refused it, if any. Raises CheckpointdError.
        """
        match action:
            case a.CompareAndSwap(uuid, old, new):
                self._local.records.sync()  # the write of its intent or claim may have failed after the rename
                with self._metrics.etcd_request():
                    record = self._store.compare_and_swap(uuid, old, new)
                self._post(self._on_cas_result, action, record)
            case a.UpdateSpec(uuid, old_spec, new_spec):
                with self._metrics.etcd_request():
                    spec = self._store.update_spec(uuid, old_spec, new_spec)
                self._post(lambda: self._cache.updated(action, spec, self._tick()))
            case a.Freeze():
                self._store.freeze(action.reason)
            case a.PrepareStandby(_, spec, host):
                sparse = self._local.requests.sparse_disks(spec.info)
                return self._client.call(host, requests.PrepareStandby(spec, self._host, sparse))
            case _:
                return self._local.executor.execute(action)
        return None

    def _on_cas_result(self, cas: a.CompareAndSwap, found: TermRecord) -> None:
        self._cache.record_updated(cas, found, self._tick())
        self._metrics.compare_and_swap(cas.new.cause, "won" if found == cas.new else "lost")
        if found != cas.new:
            self._events.cas_lost(self._cache.state, cas.uuid, found)

    def _on_completed(self, action: a.Action, problem: Problem | None) -> None:
        if self._running.get(action.uuid) is not action:
            return  # it was abandoned
        del self._overdue_ns[action.uuid]
        self._running = {uuid: each for uuid, each in self._running.items() if each is not action}
        self._unobserved[action.uuid] = self._tick()
        self._observer.wake()
        self._reconciler.completed(action, problem, self._now())
        if problem:
            self._events.action_failed(self._cache.state, action, problem)
            self._metrics.action_failed(type(action).__name__)
            if isinstance(action, a.CompareAndSwap):
                self._metrics.compare_and_swap(action.new.cause, "failed")
        if isinstance(action, a.CompareAndSwap | a.UpdateSpec | a.Freeze):
            self._etcd.wake()  # a write that has failed may have been applied
            if not problem:
                self._notify(self._peers if isinstance(action, a.Freeze) else self._concerned(action.uuid))


def _health_of(report: HostReport) -> object:
    """Return the fields of a report whose change must wake every other host, because idle agents poll too rarely."""
    protecting = {uuid for uuid, guest in report.guests.items() if guest.is_protecting}
    return (
        report.secondary_ready,
        bool(report.problem),
        report.etcd_members,
        report.addresses,
        report.removed,
        protecting,
    )


def _options_of(state: ClusterState) -> dict[str, Mapping[str, str]]:
    return {uuid: guest.spec.options for uuid, guest in state.guests.items()}


def peer_interval(peers: int, *, idle: bool) -> float:
    """Return the seconds between two polls of one peer, given the number of `peers`. An `idle` agent polls less often
    in a larger cluster, which bounds its CPU time.
    """
    return max(POLL_INTERVAL, min(peers / IDLE_POLL_RATE, IDLE_POLL_INTERVAL_MAX)) if idle else POLL_INTERVAL


def removed_message(name: str) -> str:
    return (
        f"{name} was removed from the cluster, so its agent exits. It starts no guest of the cluster. Run "
        "`checkpointd cluster leave` here. The host can then join again."
    )
