"""Guests that write to memory and disk, with real primary machines, on one shared link. Time is simulated, in ns."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from random import Random

from checkpointd.ha.owner.cluster import ClusterOwnerArbiter
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import NEVER, IntervalPolicy, OutputDriven, Trigger
from checkpointd.primary.machine.sizing import BudgetShare, Claim, Sizing
from tests.support.rigs.primary_machine import BASE, MS

MIB, GIB, SECOND = 1 << 20, 1 << 30, 1000 * MS
GIGABIT = 117e6  # bytes/s of payload
COPY_RATE = 4e9  # bytes/s, into an arena
RING = 64 * MIB  # of the write log; writes wait while it is full
THAW = 0.75  # of its suspend time; a guest does no work for this long after a resume
TICK = 50 * MS


@dataclass(frozen=True)
class Load:
    """Sweeps over the working set, so that each write dirties a clean page until all are dirty. Rates are bytes/s."""

    working_set: int = 0
    rate: float = 0
    disk_rate: float = 0


@dataclass
class Guest:
    """A guest, and the driver of its machine. A client sends a request whenever the guest stops."""

    load: Load = field(default_factory=Load)
    ram: int = 2 * GIB
    arena: int = 128 * MIB
    suspend_ns: int = MS // 5
    interval: IntervalPolicy = field(default_factory=OutputDriven)
    max_throttle: float = 1.0
    think_ns: int = 0  # the least time between two requests
    request_ns: int = 0  # the run time that each needs
    max_output_delay_ns: int = BASE.max_output_delay_ns
    thaw_bytes: int = 0  # that each resume dirties
    delta_share: float = 1.0  # of a page, that is sent; below 1, the delta cache has all pages
    in_cluster: bool = False

    def __post_init__(self) -> None:
        pages = {"arena_pages": min(self.arena, self.ram) // PAGE_SIZE, "ram_pages": self.ram // PAGE_SIZE}
        pages |= {"cache_pages": 2 * self.arena // PAGE_SIZE, "max_output_delay_ns": self.max_output_delay_ns}
        policy = replace(BASE, interval=self.interval, max_throttle=self.max_throttle, disks=True, **pages)  # type: ignore[arg-type]
        self.machine = PrimaryMachine(policy, ClusterOwnerArbiter(1) if self.in_cluster else PairOwnerArbiter(), 1, 0)
        self.log: list[e.Instruction] = []  # all instructions but the routine ones
        self.states: list[PrimaryState] = []
        self.waits: list[int] = []  # of the requests
        self.work_ns = self.throttles = 0
        self.suspended = False
        self.unsent = self.sent = 0.0  # bytes: left of the part on the wire, and delivered in total
        self.part: e.SendPart | None = None  # on the wire
        self.part_bytes = 0.0
        self.inbox: list[tuple[int, e.PrimaryEvent]] = [(0, e.HelloAcked(same_process=False, has_image=False))]
        self.failures: list[e.PrimaryEvent] = []  # the results of the next attempts to suspend
        self._unread = 0  # bytes that the first pass has left
        self._dirty = self._writes = 0.0  # bytes
        self._new = 0.0  # bytes that were dirtied since the last capture
        self.hot = 0  # pages that a checkpoint has left in the log; they are written first, and so hide the most
        self._arenas: dict[int, tuple[int, int]] = {}  # the bytes of memory and of writes in each
        self._result: tuple[int, e.PrimaryEvent] | None = None  # of the call in which the epoch loop is blocked
        self._works_from = self._ticked = self._next_request = self._ran_until = 0
        self._served_ns = 0  # run time since the oldest request
        self._request: int | None = None  # the time of the oldest one that the guest has not served
        self._replies: list[tuple[int, int, int]] = []  # output epoch, time of the request, time of the reply
        self._open = 1  # output epoch
        self._log_signalled = False
        self.applied_at = 0  # when the secondary has applied the last part

    def longest_wait(self, now: int) -> int:
        """Return the longest wait of a request, including those that have no reply yet."""
        pending = [request for _, request, _ in self._replies] + ([] if self._request is None else [self._request])
        return max([0, *self.waits, *(now - request for request in pending)])

    @property
    def _pages(self) -> int:
        """In the dirty log."""
        return max(self._changed, self.hot)

    @property
    def _changed(self) -> int:
        return min(self._unread + math.ceil(self._dirty), self.ram) // PAGE_SIZE

    @property
    def _ring_used(self) -> float:
        return self._writes + sum(writes for _, writes in self._arenas.values())

    def wakes_at(self) -> int:
        if self._result:
            return self._result[0]
        deadline, message = self.machine.deadline(), self.inbox[0][0] if self.inbox else NEVER
        serves = self._request is not None and not self.suspended
        reply = max(self._works_from, self._ran_until) + max(self.request_ns - self._served_ns, 1) if serves else NEVER
        count_at = min(self.machine.flow.count_at, self.machine.flow.sample_at)
        return min(NEVER if deadline is None else deadline, count_at, self._ticked + TICK, message, reply)

    def run(self, start: int, end: int) -> None:
        """Let the guest work, unless it is suspended."""
        self._ran_until = end
        if self.suspended or (ns := end - max(start, self._works_from)) <= 0:
            return
        self.work_ns += ns
        if start <= self._works_from:
            self._dirty = max(self._dirty, self.thaw_bytes)
        self._dirty = max(self._dirty, min(self._dirty + self.load.rate * ns / SECOND, self.load.working_set))
        self._new = min(self._new + self.load.rate * ns / SECOND, self.load.working_set)
        self._writes += min(self.load.disk_rate * ns / SECOND, RING - self._ring_used)
        if self._ring_used > RING / 2 and not self._log_signalled:
            self._log_signalled = True
            self.inbox.insert(0, (end, e.CheckpointRequested(Trigger.DISKS_FULL)))
        self._served_ns += ns
        if self._request is not None and self._served_ns >= self.request_ns:
            self._replies.append((self._open, self._request, end))
            self._request = None
            self.machine.handle(e.OutputWaiting(end), end)
            if not self.machine.output.buffering:
                self._release(NEVER, end)

    def step(self, now: int, last_contact: int, round_trip_ns: int, delay_ns: int) -> None:
        """Run one iteration of the epoch loop."""
        if self._result:
            (_, event), self._result = self._result, None
        elif now >= self.machine.flow.sample_at:
            event = e.BurstSampled(int(self._new) // PAGE_SIZE)
        elif now >= self.machine.flow.count_at:
            event = e.BacklogCounted(self._pages, int(self._writes))
        elif self.inbox and self.inbox[0][0] <= now and now < self._ticked + TICK:
            _, event = self.inbox.pop(0)
        else:
            waiting_ns, self._ticked = now - self._replies[0][2] if self._replies else 0, now
            sent = int(self.sent)
            event = e.Tick(last_contact, sent - sent % MIB, waiting_ns, round_trip_ns=round_trip_ns, transmitted=sent)
            event = replace(event, delay_ns=delay_ns)
        for step in self.machine.handle(event, now):
            assert not self._result, "an instruction with an immediate result must be the last of its batch"
            self._execute(step, now)
        self.inbox.sort(key=lambda entry: entry[0])
        if self.states[-1:] != [self.machine.state]:
            self.states.append(self.machine.state)

    def resize(self, sizing: Sizing, granted: int, now: int) -> None:
        """Like BufferDriver.maintain()."""
        if not self._result:
            sizing.measured(self.load.working_set // PAGE_SIZE, self.machine.flow.window.useful_arena_pages)
            self.machine.handle(e.BuffersResized(sizing.step(granted)), now)

    def _execute(self, step: e.Instruction, now: int) -> None:
        match step:
            case e.CaptureDisks(arena):
                self._result = now, self._stage(arena, 0)
            case e.Precopy(arena):
                self.hot = self._new = 0
                pages = min(self._pages, self.machine.policy.arena_pages, step.max_pages or NEVER)
                self._result = now + _copy_ns(pages), self._stage(arena, pages)
            case e.Checkpoint() | e.SuspendGuest() if self.failures and not self.suspended:
                self._result = now, self.failures.pop(0)
            case e.Checkpoint():
                self._checkpoint(step, now)
            case e.SuspendGuest():
                assert not self.suspended
                self.suspended = True
                self._send_request(now)
                self.throttles += 1
                self._result = now + self.suspend_ns, e.GuestSuspended(self._pages, int(self._writes), self.suspend_ns)
            case e.ResumeGuest():
                self.suspended, self._works_from = False, now + round(THAW * self.suspend_ns)
            case e.SendPart(arena):
                memory, writes = self._arenas[arena]
                self.part, self.unsent = step, memory * self.delta_share + writes + PAGE_SIZE
                self.part_bytes = self.unsent
            case e.RetainDirty(arena) | e.ClearDirty(arena):
                del self._arenas[arena]
            case e.ReleaseOutput(closed):
                self._release(closed, now)
            case e.UnplugOutput():
                self._release(NEVER, now)
            case e.DiscardInFlight():
                self.part, self._arenas = None, {}
                self.inbox = [entry for entry in self.inbox if not isinstance(entry[1], e.Sent | e.Acked)]
            case e.StartFullSync():
                self._unread, self._dirty = self.ram, 0
            case e.ProbeGuest():
                self._result = now, e.GuestProbed(alive=True, ended=False)
            case e.StoreHandover(epoch, fault):
                assert fault or (self.suspended and not self._changed)
                self._result = now, e.HandoverStored(epoch)
            case e.SendSwitchoverRequest():
                self.inbox.append((now, e.SwitchoverAnswered(None)))
            case e.SendHello() | e.NewSession():
                self.inbox.append((now, e.HelloAcked(same_process=True, has_image=False)))
            case _:
                self.log.append(step)
                if isinstance(step, e.SendInvalidate):
                    self.inbox.append((now + self.machine.flow.window.round_trip_ns, e.InvalidatedReceived()))

    def _checkpoint(self, step: e.Checkpoint, now: int) -> None:
        assert step.throttled == self.suspended
        end, pages = now + (0 if self.suspended else self.suspend_ns), self._pages
        self._send_request(now)
        if pages > self.machine.policy.arena_pages:
            self.suspended, self._result = False, (end, e.ArenaOverflow(pages))
        else:
            end, pause_ns = end + _copy_ns(pages), self.suspend_ns + _copy_ns(pages)
            part = self._stage(step.arena, self._changed)
            part = replace(part, closed=self._open, pause_ns=pause_ns, suspend_ns=self.suspend_ns, dirty=pages)
            self.hot = pages if step.keep_log else 0
            self.suspended, self._result = step.keep_suspended, (end, part)
            self._open += 1
        self._works_from = end + round(THAW * self.suspend_ns)

    def _stage(self, arena: int, pages: int) -> e.Staged:
        assert arena not in self._arenas
        left, writes = (self._changed - pages) * PAGE_SIZE, int(self._writes)
        self._unread = max(self._unread - pages * PAGE_SIZE, 0)
        self._dirty, self._writes, self._log_signalled = left - self._unread, 0, False
        self._arenas[arena] = pages * PAGE_SIZE, writes
        uncached = max(pages - self.hot, 0) if self.delta_share == 1 else 0
        return e.Staged(arena, pages, self._changed, writes=writes, first_pass=self._unread > 0, uncached=uncached)

    def _send_request(self, now: int) -> None:
        if self._request is None and now >= self._next_request:
            self._request, self._next_request, self._served_ns = now, now + self.think_ns, 0

    def _release(self, closed: int, now: int) -> None:
        while self._replies and self._replies[0][0] <= closed:
            self.waits.append(now - self._replies.pop(0)[1])


def _copy_ns(pages: int) -> int:
    return round(pages * PAGE_SIZE * SECOND / COPY_RATE)


@dataclass
class Host:
    """The guests of one host. Those that send get equal shares of the link, as TCP connections do."""

    guests: list[Guest]
    link: float = GIGABIT  # bytes/s; 0: the secondary reads nothing
    round_trip_ns: int = MS // 5
    heartbeats: bool = True
    apply_rate: float = math.inf  # bytes/s; the secondary acks a part once it has applied it
    ack_ns: int = 0  # that the secondary adds to each ack, as if it were short of CPU time
    delay_ns: int = 0  # by which its replies to heartbeats are late
    first_ack_ns: int = 0  # that it adds to the ack that ends a sync, for its journal and its up-to-date flag
    now: int = 0
    _last_contact: int = 0

    def run(self, seconds: float) -> None:
        end, instant = self.now + round(seconds * SECOND), 0
        while self.now < end:
            senders = [guest for guest in self.guests if guest.part and self.link]
            share = self.link / SECOND / max(len(senders), 1)
            wakes = [guest.wakes_at() for guest in self.guests]
            then = max(self.now, min(end, *wakes, *(self.now + math.ceil(guest.unsent / share) for guest in senders)))
            instant = instant + 1 if then == self.now else 0
            assert instant < 1000, "the epoch loop spins"
            for guest in senders:
                self._send(guest, share * (then - self.now), then)
            if self.heartbeats:
                self._last_contact = then
            for guest, at in zip(self.guests, wakes, strict=True):
                guest.run(self.now, then)
                if at <= then:
                    guest.step(then, self._last_contact, self.round_trip_ns, self.delay_ns)
            self.now = then

    def _send(self, guest: Guest, nbytes: float, now: int) -> None:
        guest.unsent, guest.sent = guest.unsent - nbytes, guest.sent + nbytes
        if guest.unsent < 1 and (part := guest.part):
            guest.part, at = None, now + self.round_trip_ns
            guest.applied_at = max(guest.applied_at, at) + round(guest.part_bytes * SECOND / self.apply_rate)
            ends_sync = part.final and guest.machine.acked_epoch is None
            guest.applied_at += self.ack_ns + ends_sync * self.first_ack_ns
            guest.inbox += [(at, e.Sent(part.epoch, part.part)), (guest.applied_at, e.Acked(part.epoch, part.part))]
            guest.inbox.sort(key=lambda entry: entry[0])

    def protect(self, within_s: float = 600) -> None:
        """Run until every guest is protected."""
        deadline = self.now + within_s * SECOND
        while any(guest.machine.state is not PrimaryState.PROTECTED for guest in self.guests):
            assert self.now < deadline, "a sync does not complete"
            self.run(0.1)

    def measure(self, seconds: float) -> None:
        """Reset the guests' counters, and run."""
        for guest in self.guests:
            guest.waits, guest.work_ns, guest.throttles = [], 0, 0
        self.run(seconds)


class SharedBudget:
    """Resizes the buffers of a host's guests. The steps of their exchanges interleave at random."""

    def __init__(self, host: Host, budget: int, rng: Random) -> None:
        """`budget`: bytes."""
        self._host, self._budget, self._rng = host, budget // PAGE_SIZE, rng
        self.sizings = [Sizing(self._budget, guest.ram // PAGE_SIZE) for guest in host.guests]
        self._shares = [BudgetShare(self._budget, 0) for _ in host.guests]
        self._table = [Claim(each.least.total, each.least.total) for each in self.sizings]
        self._has_claimed = [False] * len(host.guests)
        self.run(0)

    def run(self, seconds: float) -> None:
        """Run the host, and check the total after each step."""
        for _ in range(1 + round(seconds * SECOND / TICK)):
            for index, (guest, sizing, share) in enumerate(
                zip(self._host.guests, self.sizings, self._shares, strict=True)
            ):
                if self._rng.random() < 0.3:
                    self._exchange(index)
                guest.resize(sizing, share.granted, self._host.now)
            total, least = (
                sum(each.total for each in sizes)
                for sizes in zip(*((s.sizes, s.least) for s in self.sizings), strict=True)
            )
            assert total <= max(self._budget, least), "the budget is exceeded"
            self._host.run(TICK / SECOND)

    def _exchange(self, index: int) -> None:
        sizing, share = self.sizings[index], self._shares[index]
        if self._has_claimed[index]:
            share.grant(self._table[:index] + self._table[index + 1 :], NEVER, sizing.sizes.total)
        else:
            self._table[index] = share.claim(sizing.wanted.total, sizing.sizes.total)
        self._has_claimed[index] ^= True
