"""The comparator matches a frame only if a promotion right after its release would go unnoticed."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.devices.net.packets import parse_ethernet
from checkpointd.secondary.colo.comparator import Comparator, ComparatorLimits
from checkpointd.wire.messages import Divergence
from tests.support.examples.ethernet import ACK, FIN, RST, SYN, V4, V6, sack, virtio

tcp, udp, PEER = V4.tcp, V4.udp, V4.reverse()
OTHER_MAC = replace(V4, destination_mac=b"\2" * 6)


class Rig(Comparator):
    """Numbers the records. The checkpoint of epoch n closes output epoch n + 10."""

    def __init__(self, *before: bytes, limits: ComparatorLimits | None = None) -> None:
        """Start a VM from epoch 1, whose checkpoint follows the primary VM's frames `before`."""
        super().__init__(parse_ethernet, limits)
        self.open, self.number = 11, 0
        self.primary(*before)
        self.start(self.checkpoint())

    def checkpoint(self) -> int:
        self.record(FeedRecord(RecordKind.CHECKPOINT, 0, self.open, self.open - 10))
        self.open, self.number = self.open + 1, 0
        return self.open - 11

    def primary(self, *frames: bytes) -> int:
        for frame in frames:
            self.number += 1
            self.record(FeedRecord(RecordKind.OUTPUT, 0, self.open, self.number, frame))
        return self.matched

    def secondary(self, *frames: bytes, interface: int = 0) -> int:
        for frame in frames:
            self.vm_output(interface, frame)
        return self.matched

    def input(self, *frames: bytes) -> None:
        for frame in frames:
            self.record(FeedRecord(RecordKind.INPUT, 0, self.open, 0, frame))

    def delivered(self) -> list[bytes]:
        frames: list[bytes] = []

        def send(_interface: int, data: bytes) -> bool:
            frames.append(data)
            return True

        self.deliver(send)
        return frames


# The primary VM's frame, output of the secondary VM that is not enough, and the frame that completes the match.
WAITS = {
    "rest of the payload": (tcp(-2, 1, b"abcd"), [tcp(-2, 1, b"abc")], tcp(1, 1, b"de")),
    "hole in the capture": (tcp(0, 1, b"abc"), [tcp(0, 1, b"a"), tcp(2, 1, b"c")], tcp(0, 1, b"abc")),
    "ack with data": (tcp(0, 1, b"a"), [tcp(0, -1, b"a")], tcp(1, 1)),
    "pure ack": (tcp(0, 9), [tcp(0, 8)], tcp(0, 10)),
    "sequence number of a pure ack": (tcp(2, 1), [tcp(0, 1, b"a")], tcp(1, 1, b"b")),
    "SACK by SACK": (
        tcp(0, -9, options=sack((-4, 4))),
        [tcp(0, -9, options=sack((-4, 0), (1, 4)))],
        tcp(0, -9, options=sack((0, 1))),
    ),
    "SACK by ack": (tcp(0, 1, options=sack((5, 9))), [tcp(0, 8)], tcp(0, 9)),
    "FIN": (tcp(0, 1, b"a", FIN | ACK), [tcp(0, 1, b"a")], tcp(1, 1, flags=FIN | ACK)),
    "ack of the peer's FIN": (tcp(1, 6), [tcp(0, 5, flags=FIN | ACK)], tcp(1, 6)),
    "reset": (tcp(5, 0, flags=RST), [tcp(5, 1), tcp(4, 0, flags=RST)], tcp(5, 0, flags=RST)),
    "ack in a reset": (tcp(0, 9), [tcp(0, 1), tcp(0, 9, flags=RST | ACK)], tcp(0, 9)),
    "TCP port": (tcp(0, 1, b"a"), [V4.on_port(1).tcp(0, 1, b"a")], tcp(0, 1, b"a")),
    "TCP MAC address": (tcp(0, 1, b"a"), [OTHER_MAC.tcp(0, 1, b"a")], tcp(1, 1)),
    "UDP addresses": (udp(b"a"), [OTHER_MAC.udp(b"a"), V6.udp(b"a"), V4.on_port(1).udp(b"a")], udp(b"a")),
    "VLAN": (udp(b"a"), [replace(V4, tags=b"\x81\0\0\1").udp(b"a")], udp(b"a")),
    "UDP GSO": (replace(V4, header=virtio(1, 5, 2, 34, 6)).udp(b"aab"), [udp(b"aa")], udp(b"b")),
    "ARP after an announcement": (V4.arp(2), [V4.announcement()], V4.arp(2)),
}


@pytest.mark.parametrize("name", WAITS)
@pytest.mark.parametrize("primary_first", [True, False])
def test_frame_waits_until_secondary_vm_has_sent_as_much(name: str, primary_first: bool) -> None:
    frame, insufficient, completion = WAITS[name]
    rig = Rig()
    if primary_first:
        rig.primary(frame)
    rig.secondary(*insufficient)
    if not primary_first:
        rig.primary(frame)
    assert rig.matched == 0
    assert (rig.secondary(completion), rig.divergence) == (1, None)


DIVERGENCES = {
    "TCP payload": (tcp(0, 1, b"abcd"), tcp(0, 1, b"ax"), Divergence.PAYLOAD),
    "UDP payload": (udp(b"a"), udp(b"ab"), Divergence.PAYLOAD),
    "data after FIN": (tcp(0, 1, b"ab"), tcp(0, 1, b"a", FIN | ACK), Divergence.TCP_CLOSE),
    "FIN before data": (tcp(0, 1, b"a", FIN | ACK), tcp(0, 1, b"ab"), Divergence.TCP_CLOSE),
    "accept": (tcp(0, 1, flags=SYN | ACK), tcp(0, 1, flags=SYN | ACK), Divergence.NEW_CONNECTION),
    "connect": (tcp(0, 0, flags=SYN), tcp(0, 0, flags=SYN), Divergence.NEW_CONNECTION),
    "fragment": (V4.ip(17, bytes(8), fragment=1), V4.ip(17, bytes(8), fragment=1), Divergence.UNPARSED),
}


@pytest.mark.parametrize("name", DIVERGENCES)
def test_divergence_names_cause_and_ends_prefix(name: str) -> None:
    primary, secondary, cause = DIVERGENCES[name]
    rig = Rig()
    rig.primary(V6.udp(b"before"), primary, V6.udp(b"after"))
    assert rig.secondary(V6.udp(b"before"), secondary, V6.udp(b"after"), primary) == 1
    assert rig.divergence is cause


@pytest.mark.parametrize("seed", range(100))
def test_any_segmentation_matches_exactly_while_secondary_vm_has_sent_equal_bytes(seed: int) -> None:
    rng = random.Random(seed)
    stream, origin = rng.randbytes(60), rng.choice((-30, 2**31 - 30))
    other = bytearray(stream)
    other[rng.randrange(60)] ^= seed % 2
    rig, sent, spans = Rig(), set[int](), list[range]()
    for _ in range(80):
        start = rng.randrange(60)
        span = range(start, min(60, start + rng.randint(1, 12)))
        if rng.random() < 0.3:
            spans.append(span)
            rig.primary(tcp(origin + start, 1, stream[start : span.stop]))
        else:
            sent.update(span)
            rig.secondary(tcp(origin + start, 1, bytes(other[start : span.stop])))
        safe = [all(at in sent and stream[at] == other[at] for at in span) for span in spans]
        assert rig.matched == [*safe, False].index(False)
    assert seed % 2 or rig.divergence is None


def test_stream_longer_than_sequence_space_keeps_matching() -> None:
    rig = Rig()
    for step in range(10):
        rig.secondary(tcp(step << 30, step << 30, b"%d" % step))
        assert rig.primary(tcp(step << 30, step << 30, b"%d" % step)) == step + 1


def test_other_interface_does_not_match() -> None:
    for frame in (udp(b"a"), tcp(0, 1, b"a")):
        rig = Rig()
        rig.primary(frame)
        assert rig.secondary(frame, interface=1) == 0


def test_datagram_of_secondary_vm_matches_once() -> None:
    rig = Rig()
    rig.secondary(udp(b"a"))
    assert rig.primary(udp(b"a"), udp(b"a")) == 1


def test_waiting_frame_delays_later_frames() -> None:
    rig = Rig()
    rig.primary(udp(b"a"), V6.udp(b"b"))
    assert rig.secondary(V6.udp(b"b")) == 0
    assert rig.secondary(udp(b"a")) == 2


def test_lost_record_ends_prefix() -> None:
    rig = Rig()
    rig.primary(udp(b"a"))
    rig.number += 1
    rig.primary(udp(b"a"))
    assert (rig.secondary(udp(b"a"), udp(b"a"), udp(b"a")), rig.divergence) == (1, Divergence.RECORD_LOST)


REPEATS = {
    "retransmission": tcp(100, 50, b"abcd"),
    "partial retransmission": tcp(101, 50, b"b"),
    "keep-alive or window probe": tcp(99, 50),
    "keep-alive with a garbage byte": tcp(103, 50, b"\0"),
    "duplicate ack or window update": tcp(104, 50),
    "duplicate SACK": tcp(104, 50, options=sack((40, 50), (60, 70))),
}


@pytest.mark.parametrize("name", REPEATS)
@pytest.mark.parametrize("covered_by", ["checkpoint", "older checkpoint", "output ack"])
def test_frame_without_new_information_matches_without_counterpart(name: str, covered_by: str) -> None:
    earlier = tcp(100, 50, b"abcd", options=sack((60, 70)))
    rig = Rig() if covered_by == "output ack" else Rig(earlier)
    if covered_by == "output ack":
        rig.secondary(earlier)
        rig.primary(earlier)
    elif covered_by == "older checkpoint":
        rig.checkpoint()
        rig.start(rig.checkpoint())
    assert rig.primary(REPEATS[name]) == rig.number


@pytest.mark.parametrize(
    "frame", [tcp(100, 50, b"abcde"), tcp(100, 51, b"abcd"), tcp(104, 50, flags=FIN | ACK), tcp(104, 50, flags=RST)]
)
def test_frame_beyond_base_checkpoint_waits(frame: bytes) -> None:
    rig = Rig(tcp(100, 50, b"abcd"))
    assert (rig.primary(frame), rig.divergence) == (0, None)


@pytest.mark.parametrize("frame", [tcp(7, 1, flags=SYN | ACK), tcp(7, 1, b"a", FIN | ACK)])
def test_retransmitted_syn_or_fin_of_base_checkpoint_matches(frame: bytes) -> None:
    assert Rig(frame).primary(frame) == 1


def test_retransmission_of_hole_between_acked_frames_is_compared() -> None:
    rig = Rig(tcp(0, 1))
    rig.secondary(tcp(0, 1, b"abc"))
    assert rig.primary(tcp(0, 1, b"a"), tcp(2, 1, b"c"), tcp(1, 1, b"x")) == 2
    assert rig.divergence is Divergence.PAYLOAD


@pytest.mark.parametrize("syn_recorded", [True, False])
def test_earlier_connection_on_same_ports_covers_nothing(syn_recorded: bool) -> None:
    rig = Rig(tcp(9000, 9000, b"old"), *[tcp(99, 50, flags=SYN | ACK)] * syn_recorded)
    assert rig.primary(tcp(100, 50, b"new")) == 0
    rig.secondary(tcp(100, 50, b"new"))
    assert rig.primary(tcp(103, 51)) == 1


@pytest.mark.parametrize("syn_captured", [True, False])
def test_new_connection_of_secondary_vm_acknowledges_nothing_of_old_one(syn_captured: bool) -> None:
    rig = Rig(tcp(100, 50))
    if syn_captured:
        rig.secondary(tcp(500, 900, flags=SYN | ACK))
    else:
        rig.input(PEER.tcp(899, 0, flags=SYN))
    rig.secondary(tcp(501, 900, b"fast open"))
    assert rig.primary(tcp(100, 60)) == 0


def test_duplicate_syn_of_peer_does_not_end_comparison() -> None:
    rig = Rig(tcp(99, 50, flags=SYN | ACK))
    rig.input(PEER.tcp(49, 0, flags=SYN))
    rig.secondary(tcp(100, 50, b"a"))
    assert rig.primary(tcp(100, 50, b"a")) == 1


def test_later_output_epoch_is_not_acked_and_gets_no_input() -> None:
    rig = Rig()
    rig.checkpoint()
    rig.input(PEER.udp(b"request"))
    rig.secondary(udp(b"a"))
    assert (rig.primary(udp(b"a")), rig.output_epoch, rig.delivered()) == (0, 12, [])


def test_obsolete_base_matches_nothing_and_reports_no_divergence() -> None:
    rig = Rig()
    base = rig.checkpoint()
    rig.primary(tcp(0, 1, b"a"))
    rig.checkpoint()
    rig.checkpoint()
    rig.start(base)
    rig.record(FeedRecord(RecordKind.OUTPUT, 0, base + 11, 1, tcp(0, 1, b"a")))
    assert (rig.matched, rig.divergence) == (0, None)


def test_second_start_from_same_base_diverges() -> None:
    rig = Rig()
    rig.primary(tcp(0, 1, b"a"))
    rig.start(1)
    assert (rig.primary(tcp(0, 1, b"a")), rig.divergence) == (0, Divergence.RECORD_LOST)


@pytest.mark.parametrize("start_first", [True, False])
def test_rollback_replays_records_that_preceded_it_and_drops_old_output(start_first: bool) -> None:
    rig = Rig()
    rig.input(PEER.udp(b"old"))
    rig.secondary(udp(b"stale"))
    rig.stop()
    rig.open += 1
    rig.input(PEER.udp(b"1"), PEER.udp(b"2"))
    rig.primary(udp(b"a"))
    checkpoint = FeedRecord(RecordKind.CHECKPOINT, 0, 12, 2)
    if not start_first:
        rig.record(checkpoint)
    rig.start(2)
    rig.secondary(udp(b"a"))
    rig.record(checkpoint)
    assert (rig.output_epoch, rig.matched, rig.delivered()) == (13, 1, [PEER.udp(b"1"), PEER.udp(b"2")])


def test_rollback_replays_unacknowledged_segments_and_last_ack_but_no_datagram() -> None:
    rig = Rig()
    unacknowledged = [PEER.tcp(1, 0, b"b"), PEER.tcp(2, 0, flags=FIN | ACK), PEER.tcp(3, 5)]
    rig.input(PEER.tcp(0, 0, b"a"), PEER.tcp(1, 0), PEER.udp(b"once"), *unacknowledged)
    rig.primary(tcp(0, 1))
    rig.start(rig.checkpoint())
    assert rig.delivered() == unacknowledged


def test_deliver_keeps_input_that_vm_does_not_accept() -> None:
    rig = Rig()
    rig.input(b"unparsed", PEER.udp(b"2"))
    rig.deliver(lambda _interface, data: data == b"unparsed")
    assert rig.has_input
    assert (rig.delivered(), rig.has_input) == ([PEER.udp(b"2")], False)


def test_too_many_flows_diverge_and_history_is_bounded() -> None:
    rig = Rig(limits=ComparatorLimits(flows=4))
    frames = [V4.on_port(port).tcp(0, 1, b"a") for port in range(9)]
    rig.secondary(*frames[:4])
    assert (rig.primary(*frames), rig.divergence, len(rig._history)) == (4, Divergence.FLOW_LIMIT, 4)


@pytest.mark.parametrize("source", ["primary", "secondary", "input"])
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_too_much_unmatched_data_diverges(source: str, protocol: str) -> None:
    rig = Rig(limits=ComparatorLimits(size=20_000))
    getattr(rig, source)(*(tcp(at, 1, b"a") if protocol == "tcp" else udp(b"") for at in range(30)))
    assert rig.divergence is Divergence.MEMORY_LIMIT


def test_matched_data_is_freed() -> None:
    rig = Rig(limits=ComparatorLimits(size=20_000))
    for at in range(0, 400, 4):
        rig.input(PEER.udp(b"request"))
        rig.delivered()
        rig.secondary(tcp(at, 1, b"abc"), tcp(at + 3, 1, b"d"), udp(b"a"))
        rig.primary(tcp(at, 1, b"a"), tcp(at + 1, 1, b"bcd"), udp(b"a"))
    assert (rig.matched, rig.divergence) == (300, None)


def test_too_many_records_during_rollback_diverge_and_next_rollback_recovers() -> None:
    rig = Rig(limits=ComparatorLimits(size=20_000))
    base = rig.checkpoint()
    rig.input(*[PEER.udp(b"")] * 30)
    rig.start(base)
    assert (rig.divergence, rig.delivered()) == (Divergence.RECORD_LOST, [])
    rig.start(rig.checkpoint())
    rig.secondary(udp(b"a"))
    assert rig.primary(udp(b"a")) == 1


def allow_steps(rig: Rig, count: int) -> None:
    left = iter([True] * count)
    rig._has_time = lambda: next(left, False)
    rig.resume()


def test_frame_that_completes_many_matches_takes_several_steps() -> None:
    rig = Rig()
    rig.primary(*[tcp(0, 9)] * 200)
    allow_steps(rig, 0)
    rig.secondary(tcp(0, 9))
    for matched in (64, 128, 192, 200):
        allow_steps(rig, 1)
        assert rig.matched == matched


def test_records_without_time_are_bounded_and_their_loss_is_a_divergence() -> None:
    rig = Rig(limits=ComparatorLimits(size=10_000))
    allow_steps(rig, 0)
    rig.input(*[PEER.udp(b"a")] * 5)
    rig.primary(*[udp(b"a")] * 100)
    assert len(rig._steps) == 10
    allow_steps(rig, 100)
    rig.primary(udp(b"a"))
    assert rig.divergence is Divergence.RECORD_LOST


def test_tick_does_not_overtake_queued_output_of_the_primary_vm() -> None:
    rig = Rig()
    rig.secondary(udp(b"a"))
    rig.tick(0, 10)
    allow_steps(rig, 0)
    rig.primary(udp(b"a"))
    rig.tick(20, 10)
    allow_steps(rig, 100)
    assert (rig.matched, rig.divergence) == (1, None)


@pytest.mark.parametrize(("options", "parsed"), [(180, True), (8000, False)])
def test_options_of_one_frame_are_bounded(options: int, parsed: bool) -> None:
    solicitation = b"\x85" + bytes(7) + (b"\1\1" + bytes(6)) * options
    ipv6 = b"\x60\0\0\0" + len(solicitation).to_bytes(2) + b"\x3a\xff" + bytes(32)
    assert (parse_ethernet(bytes(24) + b"\x86\xdd" + ipv6 + solicitation) is not None) == parsed
