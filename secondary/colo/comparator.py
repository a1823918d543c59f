"""The comparator: decides which of the primary VM's frames the secondary VM matches (docs/design/comparator.md).

A frame matches if no client could notice a promotion of the secondary VM right after its release. The comparator is a
pure state machine, without I/O or a clock. A frame that never matches is released by the primary's next checkpoint.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.devices.net.packets import RST, SYN, Datagram, Packet, Purpose, Segment, Station
from checkpointd.hypervisor.capacity import COMPARATOR_MEMORY
from checkpointd.secondary.colo.neighbours import NeighbourProxy
from checkpointd.secondary.colo.tcp_stream import ITEM_COST, SentState, TcpStream, Verdict, end_of, summarize
from checkpointd.wire.messages import Divergence

_CHECKPOINTS_KEPT: Final = 16  # a VM whose base is older is obsolete
_REPLAYED_MAX: Final = 256  # segments; the slots of a Xen guest's receive ring
_SEARCHED_MAX: Final = 256  # waiting frames that are searched for a next hop; limits the cost of an address request
_MATCHED_MAX: Final = 64  # in one step; a single frame can complete the match of all that wait
_UNPARSED: Final = Datagram(None, (b"",))  # stands for any unparsed frame of the secondary VM, and matches nothing

_Connection = tuple[int, bytes, bytes, bytes]  # interface, VLAN, the guest's address and port, the peer's


@dataclass(frozen=True)
class ComparatorLimits:
    flows: int = 8192  # in each table; every checkpoint empties the table of compared flows
    # Bytes in each of: unmatched output, input for the VM, records that wait for a rollback. Above the largest default
    # TCP window (6 MiB), and at most 32,768 frames, which take a fraction of a second to process.
    size: int = COMPARATOR_MEMORY // 4


class _DatagramFlow:
    """Compares the two VMs' datagrams of one flow, in order. It has the same interface as TcpStream."""

    __slots__ = ("_primary_count", "_unmatched", "progress", "size")

    def __init__(self) -> None:
        self.size = 0
        self.progress = 0  # the number of the secondary VM's datagrams
        self._primary_count = 0
        self._unmatched: deque[bytes] = deque()  # the secondary VM's payloads

    def is_followed(self, progress: int | None) -> bool:
        return progress is None or self._primary_count >= progress

    def add_primary(self, datagram: Datagram) -> None:
        self._primary_count += len(datagram.payloads)

    def add(self, datagram: Datagram) -> None:
        for payload in datagram.payloads:
            self._unmatched.append(payload)
            self.size += len(payload) + ITEM_COST
            self.progress += 1

    def compare(self, datagram: Datagram) -> Verdict:
        if len(self._unmatched) < len(datagram.payloads):
            return Verdict.WAIT
        for payload in datagram.payloads:
            if self._unmatched.popleft() != payload:
                return Verdict.OTHER_PAYLOAD
            self.size -= len(payload) + ITEM_COST
        return Verdict.MATCH


_Flow = TcpStream | _DatagramFlow


class _Comparison:
    """Compares the frames that the primary VM sends between two checkpoints with those that the secondary VM has sent
    since its last rollback.
    """

    def __init__(self, limits: ComparatorLimits, history: dict[_Connection, SentState]) -> None:
        self.matched = 0
        self.divergence: Divergence | None = None
        self.accepting = True  # whether further frames of the primary VM can match
        self.may_advance = False  # advance() has stopped at _MATCHED_MAX
        self._limits = limits
        self._history = history
        # The primary VM's unmatched frames, with flow, cost and interface. Link maintenance has no flow.
        self._pending: deque[tuple[Segment | Datagram, _Flow | None, int, int]] = deque()
        self._streams: dict[_Connection, TcpStream] = {}
        self._datagrams: dict[Hashable, _DatagramFlow] = {}
        # The flows in which the secondary VM may be ahead, with its progress at a tick and the time of that tick.
        self._ahead: dict[_Flow, tuple[int | None, int] | None] = {}
        self._size = 0

    def diverge(self, cause: Divergence) -> None:
        self.divergence = self.divergence or cause
        self.accepting = False

    def primary_output(self, record: FeedRecord, packet: Packet) -> None:
        """Queue an output frame of the primary VM for comparison. Call this before adding the frame to the TCP
        connections' history, which must still describe the checkpoint that the secondary VM started from.
        """
        if not self.accepting:
            return
        if record.number != self.matched + len(self._pending) + 1:
            self.diverge(Divergence.RECORD_LOST)
            return
        if packet is None:
            self.diverge(Divergence.UNPARSED)
            return
        cost = len(record.data) + ITEM_COST
        flow: _Flow | None = None
        if isinstance(packet, Segment):
            flow = self._stream((record.interface, packet.vlan, packet.source, packet.destination))
            if flow is not None:
                flow.add_primary(packet)
                if packet.flags & (SYN | RST) == SYN and flow.compare(packet) is not Verdict.MATCH:
                    self.diverge(Divergence.NEW_CONNECTION)
        elif packet.purpose is not Purpose.MAINTENANCE:
            flow = self._datagram_flow(record.interface, packet, cost)
            if flow is not None:
                flow.add_primary(packet)
        if self.divergence is None and self._has_space(cost):
            self._size += cost
            self._pending.append((packet, flow, cost, record.interface))
            if self._pending[0][1] is flow:  # an earlier segment may wait for this FIN or reset
                self.advance()

    def vm_output(self, interface: int, packet: Segment | Datagram, length: int) -> None:
        purpose = packet.purpose if isinstance(packet, Datagram) else Purpose.DATA
        if purpose is Purpose.MAINTENANCE or not self._has_space(length + ITEM_COST):
            return
        flow: _Flow | None
        if isinstance(packet, Segment):
            flow = self._stream((interface, packet.vlan, packet.source, packet.destination))
        else:
            flow = self._datagram_flow(interface, packet, length)
        if flow is None:
            return
        self._size -= flow.size
        flow.add(packet)  # type: ignore[arg-type]  # a flow has one type of packet
        self._size += flow.size
        if purpose is Purpose.DATA:
            self._ahead.setdefault(flow)
        if self._pending and self._pending[0][1] is flow:
            self.advance()

    def tick(self, now_ns: int, interval_ns: int) -> None:
        if not self.accepting:
            return
        flows, self._ahead = self._ahead, {}
        for flow, mark in flows.items():
            if mark is not None and not flow.is_followed(mark[0]):
                self._ahead[flow] = mark
                if now_ns - mark[1] >= interval_ns:
                    self.diverge(Divergence.SECONDARY_ONLY)
            elif not flow.is_followed(flow.progress):
                self._ahead[flow] = flow.progress, now_ns

    def waiting(self) -> Iterator[tuple[int, Station]]:
        """Yield the NIC number and receiver (IP and MAC address) of the primary VM's oldest unmatched IP packets."""
        for packet, _, _, interface in islice(self._pending, _SEARCHED_MAX):
            if receiver := packet.receiver:
                yield interface, receiver

    def syn_received(self, connection: _Connection, syn: Segment) -> None:
        """Record a remote peer's SYN. Unless it is a duplicate, mark the connection as reopened, so that the secondary
        VM's later segments on these ports no longer count toward a match. That VM's reply to the SYN would show the
        reuse of the ports too, but may be lost.
        """
        stream = self._stream(connection)
        if stream is not None and not stream.is_opened_by(syn):
            stream.reopened = True

    def _has_space(self, cost: int) -> bool:
        if self._size + cost > self._limits.size:
            self.diverge(Divergence.MEMORY_LIMIT)
            return False
        return True

    def _has_space_for_flow(self) -> bool:
        if len(self._streams) + len(self._datagrams) >= self._limits.flows:
            self.diverge(Divergence.FLOW_LIMIT)
            return False
        return True

    def _stream(self, connection: _Connection) -> TcpStream | None:
        stream = self._streams.get(connection)
        if stream is None and self._has_space_for_flow():
            stream = self._streams[connection] = TcpStream(self._history.get(connection))
        return stream

    def _datagram_flow(self, interface: int, datagram: Datagram, length: int) -> _DatagramFlow | None:
        key = (interface, datagram.flow)
        flow = self._datagrams.get(key)
        if flow is None and self._has_space_for_flow():
            flow = self._datagrams[key] = _DatagramFlow()
            self._size += length - sum(map(len, datagram.payloads))  # the key may contain all the rest of the frame
        return flow

    def advance(self) -> None:
        """Compare the primary VM's oldest unmatched frames with the secondary VM's output, and count each match. Stop
        at a frame that the secondary VM has yet to send, at a divergence, or after _MATCHED_MAX frames.
        """
        pending, self.may_advance = self._pending, False
        for _ in range(min(len(pending), _MATCHED_MAX)):
            packet, flow, cost, _ = pending[0]
            verdict = Verdict.MATCH
            if flow is not None:
                self._size -= flow.size
                verdict = flow.compare(packet)  # type: ignore[arg-type]  # a flow has one type of packet
                self._size += flow.size
            if verdict is Verdict.WAIT:
                return
            if verdict is not Verdict.MATCH:
                self.diverge(Divergence.PAYLOAD if verdict is Verdict.OTHER_PAYLOAD else Divergence.TCP_CLOSE)
                pending.clear()
                return
            pending.popleft()
            self._size -= cost
            self.matched += 1
        self.may_advance = bool(pending)


class Comparator:
    """The comparator and the input queue for one packet feed, across all rollbacks of the secondary VM.

    Pass every record to record(). Between start() and stop(), also pass the VM's frames to vm_output(). After either,
    and after each tick(), call deliver(), and read `matched` and `divergence`. `parse` reads the backend's frames, and
    must not raise.

    The methods queue their work as *steps* of one frame each, which run in order while `has_time` returns True.
    resume() continues with the rest.
    """

    def __init__(
        self,
        parse: Callable[[bytes], Packet],
        limits: ComparatorLimits | None = None,
        has_time: Callable[[], bool] = lambda: True,
    ) -> None:
        self._parse = parse
        self._has_time = has_time
        self._steps: deque[FeedRecord | Callable[[], None]] = deque()
        self.queued_output = 0  # the VM's frames among the steps; the caller has to bound them
        self._limits = limits or ComparatorLimits()
        self._closed: dict[int, int] = {}  # the output epoch that each recent checkpoint closed

        # Records are *processed* in order. An output epoch's records wait while a VM could start from an earlier base.
        self._waiting: deque[FeedRecord] = deque()
        self._records_size = 0  # of those that wait, or are among the steps
        self._processed = -1  # the highest output epoch whose records do not wait

        # What the processed records have shown.
        self._history: OrderedDict[_Connection, SentState] = OrderedDict()
        self._recent_input: deque[tuple[FeedRecord, _Connection, Segment]] = deque(maxlen=_REPLAYED_MAX)
        self._neighbours = NeighbourProxy(self._limits.flows, self._queue_input)

        # The current run of the secondary VM.
        self._base: int | None = None
        self._comparison: _Comparison | None = None
        self._early_output: list[tuple[int, bytes]] = []  # until the base's CHECKPOINT record arrives
        self._early_size = 0
        self._input: deque[tuple[int, bytes]] = deque()
        self._input_size = 0
        self.output_epoch: int | None = None  # the one being compared; None until the base's CHECKPOINT record arrives

    @property
    def matched(self) -> int:
        """How many leading frames of the output epoch being compared have matched, and so may be released."""
        return self._comparison.matched if self._comparison else 0

    @property
    def divergence(self) -> Divergence | None:
        """The first divergence since start(), or None. It needs a checkpoint; output sent before it may still match."""
        return self._comparison.divergence if self._comparison else None

    @property
    def has_input(self) -> bool:
        return bool(self._input)

    def start(self, base: int) -> None:
        """Start comparing with a VM that runs from the checkpoint of epoch `base`, and queue its input since then."""
        self.stop()
        self._base = base
        if base in self._closed:
            self._begin(self._closed[base])
        self.resume()

    def stop(self) -> None:
        """Stop comparing output until the next start(), and drop the secondary VM's queued input and output."""
        self._neighbours.end_run(self._comparison.waiting() if self._comparison else ())
        self._base = self._comparison = self.output_epoch = None
        self._early_output, self._early_size = [], 0
        self._input.clear()
        self._input_size = 0

    def record(self, record: FeedRecord) -> None:
        """Queue the packet feed's next record, a network packet or a checkpoint marker, and run the queued work. A
        packet is dropped if the queued records already exceed ComparatorLimits.size bytes.
        """
        if record.kind is RecordKind.CHECKPOINT:
            self._checkpoint(record.number, record.output_epoch)
        elif self._records_size <= self._limits.size:
            self._records_size += len(record.data) + ITEM_COST
            (self._steps if record.output_epoch <= self._processed else self._waiting).append(record)
        self.resume()

    def vm_output(self, interface: int, data: bytes) -> None:
        """Queue a network packet that the secondary VM has sent on `interface` for comparison, and run queued work."""
        if self._comparison:
            self._queue_output(self._comparison, interface, data)
        elif self._base is not None and self._early_size < self._limits.size:
            self._early_output.append((interface, data))
            self._early_size += len(data) + ITEM_COST
        self.resume()

    def tick(self, now_ns: int, interval_ns: int) -> None:
        """Queue a check for output that only the secondary VM has sent. It is a divergence if the primary VM has not
        sent the same within `interval_ns`.
        """
        # After the next checkpoint, the primary VM's output is no longer compared.
        if self._comparison and self._base == max(self._closed):
            self._steps.append(partial(self._comparison.tick, now_ns, interval_ns))
        self.resume()

    def resume(self) -> None:
        """Continue the queued comparison work, until none is left or the constructor's `has_time` returns False."""
        while self._has_time():
            if self._comparison and self._comparison.may_advance:
                self._comparison.advance()
            elif self._steps:
                if isinstance(step := self._steps.popleft(), FeedRecord):
                    self._process(step)
                else:
                    step()
            elif self._records_size > self._limits.size:
                self._process_through(self._waiting[0].output_epoch)
            else:
                return

    def deliver(self, send: Callable[[int, bytes], bool]) -> None:
        """Pass the queued input to `send(interface, data)`, in order. If that returns False, the frame stays queued."""
        queue = self._input
        while queue and self._has_time() and send(*queue[0]):
            self._input_size -= len(queue.popleft()[1]) + ITEM_COST

    def _checkpoint(self, epoch: int, closed: int) -> None:
        self._closed[epoch] = closed
        if len(self._closed) > _CHECKPOINTS_KEPT:
            del self._closed[next(iter(self._closed))]
        if epoch == self._base and self._comparison is None:
            self._begin(closed)
        self._process_through(closed - 1)  # a rollback to the previous checkpoint may still be under way

    def _begin(self, closed: int) -> None:
        missed = self._processed > closed
        self._process_through(closed)
        self._comparison = _Comparison(self._limits, self._history)
        self.output_epoch = closed + 1
        if missed:  # the VM's input is gone, and the history is ahead of its base
            self._comparison.accepting = False
            if closed == max(self._closed.values()):  # otherwise the checkpoint that a divergence causes exists already
                self._comparison.diverge(Divergence.RECORD_LOST)
            return
        self._steps.append(partial(self._replay_unacknowledged, self._comparison, closed))
        self._process_through(closed + 1)
        early, self._early_output = self._early_output, []
        for interface, data in early:
            self._queue_output(self._comparison, interface, data)

    def _replay_unacknowledged(self, comparison: _Comparison, closed: int) -> None:
        """Queue as input for the secondary VM the TCP segments that may have been in the guest's receive ring at the
        checkpoint that ended output epoch `closed`, because a restored guest discards that ring.

        An omission costs a checkpoint, but a wrong replay executes a request twice. So a segment other than a reset is
        replayed only if its connection's history proves that to be harmless.
        """
        if comparison is not self._comparison:
            return
        recent = [each for each in self._recent_input if each[0].output_epoch >= closed - 1]
        latest = {connection: segment for _, connection, segment in recent}  # it has the peer's ack and window
        reset = {connection for _, connection, segment in recent if segment.flags & RST}
        for record, connection, segment in recent:
            sent = None if connection in reset else self._history.get(connection)
            needed = end_of(segment) != segment.seq or segment is latest[connection]
            if segment.flags & RST or (needed and sent is not None and sent.permits_replay(segment)):
                self._queue_input(record.interface, record.data)

    def _process_through(self, output_epoch: int) -> None:
        if output_epoch <= self._processed:
            return
        self._processed = output_epoch
        records, self._waiting = self._waiting, deque()
        for record in records:
            (self._steps if record.output_epoch <= output_epoch else self._waiting).append(record)

    def _queue_output(self, comparison: _Comparison, interface: int, data: bytes) -> None:
        self.queued_output += 1
        self._steps.append(partial(self._process_output, comparison, interface, data))

    def _process_output(self, comparison: _Comparison, interface: int, data: bytes) -> None:
        self.queued_output -= 1
        if comparison is not self._comparison:  # that run of the VM has ended
            return
        packet = self._parse(data) or _UNPARSED
        comparison.vm_output(interface, packet, len(data))
        if receiver := packet.receiver:
            self._neighbours.vm_output(interface, receiver)
        elif isinstance(packet, Datagram) and packet.solicited and packet.binding:
            self._neighbours.vm_request(interface, packet.binding, packet.solicited, comparison.waiting())

    def _process(self, record: FeedRecord) -> None:
        self._records_size -= len(record.data) + ITEM_COST
        comparison = self._comparison if record.output_epoch == self.output_epoch else None
        packet = self._parse(record.data)
        if record.kind is RecordKind.INPUT:
            self._process_input(record, packet, comparison)
            return
        if comparison:
            comparison.primary_output(record, packet)
        elif self._comparison and self.output_epoch is not None and record.output_epoch > self.output_epoch:
            self._comparison.accepting = False  # the history is about to get ahead of the base
        if packet and (receiver := packet.receiver):
            waits = comparison is not None and comparison.matched < record.number
            self._neighbours.primary_output(record.interface, receiver, waits=waits)
        elif isinstance(packet, Datagram) and packet.solicited:
            self._neighbours.primary_request(record.interface, packet.solicited)
        if isinstance(packet, Segment):
            connection = (record.interface, packet.vlan, packet.source, packet.destination)
            sent = self._history.pop(connection, None)
            if not packet.flags & RST:
                self._history[connection] = summarize(sent, packet)
                if len(self._history) > self._limits.flows:
                    self._history.popitem(last=False)

    def _process_input(self, record: FeedRecord, packet: Packet, comparison: _Comparison | None) -> None:
        if comparison:
            self._queue_input(record.interface, record.data)
        if isinstance(packet, Datagram) and packet.binding:
            self._neighbours.learn(record.interface, packet.binding)
        if isinstance(packet, Segment):
            connection = (record.interface, packet.vlan, packet.destination, packet.source)
            if not packet.flags & SYN:
                self._recent_input.append((record, connection, packet))
            elif comparison and packet.flags == SYN:
                comparison.syn_received(connection, packet)

    def _queue_input(self, interface: int, data: bytes) -> None:
        cost = len(data) + ITEM_COST
        if self._input_size + cost <= self._limits.size:
            self._input.append((interface, data))
            self._input_size += cost
        elif self._comparison:
            self._comparison.diverge(Divergence.MEMORY_LIMIT)
