"""The safety checks (docs/design/invariants.md). They observe domains, replies and stable storage, and read no state
machine. The text of a violation starts with the name of its check.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from tests.support.simulation.event_loop import SECOND, require

if TYPE_CHECKING:
    from tests.support.simulation.host import Host
    from tests.support.simulation.world import World

OUTAGE_NS = 2 * SECOND  # without a reply; a switchover or a reconnect takes less
# Without an ack: --ack-timeout, after the transfer of a full arena, and a tick each for the engine and for this check.
SUSPENSION_NS = round(6.5 * SECOND)
ROLLBACK_AGE_NS = 2 * SECOND  # of the oldest confirmed write that a rollback undoes; younger ones cannot be detected

Data: TypeAlias = tuple[int, ...]  # the guest's state: the numbers of all writes that it has executed


def contains(data: Data, earlier: Data) -> bool:
    return data[: len(earlier)] == earlier


class Oracles:
    """A client that reaches every host, and remembers each reply."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.replied: set[Host] = set()  # the hosts from which a new reply has arrived
        self.overridden = False  # an operator has promoted a stale replica, so the other copy needs `discard`
        self.diverged: set[Host] = set()  # the hosts that have refused to overwrite such a copy
        self.runs_elsewhere = False  # the guest was migrated to a host outside the simulation
        self.last_runner: Host | None = None  # the host that has last started or unpaused the guest
        self.last_reply_ns = 0
        self.reply_ns: list[int] = []  # when each acknowledged write was confirmed
        # When each host's last ROLLBACK_AGE_NS with power and a writable state directory began.
        self.recordable_ns: dict[Host, int] = {}
        self._unwritable_ns: dict[Host, int] = {}  # when it last lacked either
        # What a newer copy had when a rolled-back one was booted. It must stay until an operator discards it.
        self.abandoned: Data | None = None
        self._acknowledged: Data = ()
        self._checkpoints: dict[Host, Data] = {}  # the last one that each standby has acknowledged
        self._server: Host | None = None  # sent the last new reply
        self._term = 0  # on that host's stable storage at the time
        self._replied_ns: int | None = None  # None: an outage has been published
        self._progress_ns: dict[Host, int] = {}  # see on_progress()

    def is_current(self, data: Data | None) -> bool:
        """Return whether a copy has every acknowledged write. None: it is blank or partly overwritten."""
        return data is not None and contains(data, self._acknowledged)

    def tick(self) -> None:
        if self.abandoned is not None:
            is_kept = any(host.disk and contains(host.disk, self.abandoned) for host in self._world.hosts)
            require(is_kept, "lost write: the newer copy was overwritten, after an older one has booted")
        for host in self._world.hosts:
            if not host.powered or host.store.condition == "dead":
                self._unwritable_ns[host] = self._world.now
            elif self._world.now - self._unwritable_ns.get(host, 0) >= ROLLBACK_AGE_NS:
                self.recordable_ns[host] = self._world.now - ROLLBACK_AGE_NS
            if host.engine and host.engine.is_frozen:  # the supervisor's kill of a hung engine is not simulated
                self.on_progress(host)
            elif host.domain and host.domain.suspended:
                waited_ns = self._world.now - self._progress_ns[host]
                require(waited_ns <= SUSPENSION_NS, f"left suspended: the guest on {host} waits without an ack")
        if self._replied_ns is not None and self._world.now - self._replied_ns > OUTAGE_NS:
            self._replied_ns = None
            self._world.publish("client: no replies")

    def on_progress(self, host: Host) -> None:
        """Restart the time limit of a suspension, because it begins or a part is acknowledged."""
        self._progress_ns[host] = self._world.now

    def on_checkpoint(self, standby: Host, memory: Data) -> None:
        self._checkpoints[standby] = memory

    def on_run(self, host: Host, memory: Data | None) -> None:
        """Check a domain that starts or is unpaused. `memory` None: its copy is blank or partly overwritten."""
        for other in self._world.hosts:
            if other is not host and other.domain and not other.domain.held:
                require(self._world.is_contained(other.domain), f"two copies: the guest runs on {host} and on {other}")
        require(not self.runs_elsewhere, f"two copies: the guest runs on {host} and on the target of its migration")
        self.last_runner = host
        if memory is not None and not self.is_current(memory) and host.undetected_rollbacks:
            self.abandoned, self._acknowledged, self.overridden = self._acknowledged, memory, True
            del self.reply_ns[len(memory) :]
        require(self.is_current(memory), f"lost write: {host} runs the guest without an acknowledged write")

    def on_reply(self, host: Host, data: Data) -> None:
        """Check a reply that reflects `data`. It may be a late one, but may not contradict another."""
        if contains(self._acknowledged, data):
            return
        require(contains(data, self._acknowledged), f"lost write: {host} has replied without an acknowledged write")
        for other in self._world.hosts:
            if other is not host and not other.is_kept_off and (replica := other.promotable_replica()) is not None:
                require(contains(replica, data), f"output commit: a failover to {other} would revoke a reply")
                is_durable = other.disk is not None and contains(other.disk, data)
                require(is_durable, f"durability: a power failure of {other} would lose a confirmed write")
        if host.engine and host.engine.reports_protected:
            checkpoint = self._checkpoints.get(host.engine.peer_process.host, ())
            require(contains(checkpoint, data), f"level: {host} reports `protected`, and has no checkpoint")
        term, moved = host.store.durable.term, self._server not in (None, host)
        if moved:
            require(term > self._term, f"term: {host} replies in term {term}, after {self._server} in {self._term}")
        if moved or self._replied_ns is None:
            self._world.publish(f"client: replies from {host}")
        self._acknowledged, self._server, self._term, self._replied_ns = data, host, term, self._world.now
        self.reply_ns += [self._world.now] * (len(data) - len(self.reply_ns))
        self.replied.add(host)
        self.last_reply_ns = self._world.now

    def on_term_used(self, host: Host, term: int) -> None:
        """Check a host that opens or accepts a session."""
        require(host.store.durable.term >= term, f"term: {host} uses term {term} before it is stored")

    def on_split_brain(self, host: Host, text: str) -> None:
        require(self.overridden, f"split brain: {host} reports one without an override. {text}")
        self.diverged.add(host)
