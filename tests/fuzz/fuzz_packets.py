"""Fuzz target for the packet parser and the comparator.

For any frames, nothing may be raised, the comparator must stay within its limits, and it must not match a payload
that the secondary VM has not sent.
"""

from __future__ import annotations

import random
from dataclasses import replace

from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.devices.net.packets import RST, Datagram, Purpose, Segment, parse_ethernet
from checkpointd.secondary.colo.comparator import Comparator, ComparatorLimits
from tests.support.examples.ethernet import ACK, FIN, SYN, TIMESTAMPS, V4, V6, sack, virtio

LIMITS = ComparatorLimits(flows=6, size=24_000)  # small, so that they are reached
BYTES = (0, 1, 2, 4, 5, 6, 8, 17, 43, 44, 58, 60, 0x45, 0x4F, 0x50, 0x80, 0x81, 0x87, 0xF0, 0xFF)


def samples() -> list[list[bytes]]:
    """Return valid frames of every shape, grouped by their addresses."""
    groups = []
    tagged = replace(V4, tags=b"\x88\xa8\0\5\x81\0\0\7")
    for flow in (V4, V6, tagged, replace(V4, extension=b"\x94\4\0\0"), replace(V6, extension=bytes(14))):
        start = len(flow.ip(0, b"")) - 12
        groups.append(
            [
                flow.tcp(-9, 7, flags=SYN | ACK, options=b"\2\4\5\xb4"),
                flow.tcp(-8, 7, b"abcdefgh"),
                flow.tcp(-4, 7, b"efghijkl", options=b""),
                flow.tcp(4, 7, options=TIMESTAMPS + sack((20, 30), (40, 50))),
                flow.tcp(4, 9, b"mn", FIN | ACK),
                flow.tcp(7, 0, flags=RST),
                replace(flow, header=virtio(1, 4 if flow.source == V6.source else 1, 4, start, 16)).tcp(
                    0, 7, b"ijklmn"
                ),
                flow.udp(b"abcd"),
                replace(flow, header=virtio(1, 5, 4, start, 6)).udp(b"abcdabcdab"),
                flow.ip(1, bytes(12)),
                flow.ip(50, b"encrypted"),
                flow.address_request(),
                flow.address_reply(),
                flow.announcement(),
                flow.ethernet(0x8035, bytes(28)),
            ]
        )
    return groups


def mutate(frame: bytes, rng: random.Random) -> bytes:
    data = bytearray(frame)
    for _ in range(rng.choice((0, 0, 1, 1, 3))):
        at = rng.randrange(len(data) or 1)
        match rng.randrange(6):
            case 0:
                del data[at:]
            case 1:
                data[at:at] = rng.randbytes(rng.choice((1, 4, 8)))
            case 2 | 3 if data:
                data[at] ^= 1 << rng.randrange(8)
            case _:
                data[at : at + 1] = (rng.choice(BYTES),)
    return bytes(data)


def contents(frame: bytes) -> set[tuple[object, object]]:
    """Return a frame's data as pairs: a TCP stream position and its byte, or a datagram and None."""
    match packet := parse_ethernet(frame):
        case Segment() if not packet.flags & RST:
            assert packet.payload in frame
            ends = (packet.vlan, packet.source, packet.destination)
            return {((ends, (packet.seq + index) % 2**32), byte) for index, byte in enumerate(packet.payload)}
        case Datagram() if packet.purpose is not Purpose.MAINTENANCE:
            assert all(payload[2:] in frame for payload in packet.payloads)  # ICMP omits the checksum before that
            return {((packet.flow, payload), None) for payload in packet.payloads}
    return set()


def check(frames: list[bytes], rng: random.Random) -> int:
    """Use the frames as input and as output of both VMs. Raises if anything misbehaves. Returns the matched count."""
    comparator = Comparator(parse_ethernet, LIMITS)
    inherited = rng.random() < 0.3
    for number, frame in enumerate(frames if inherited else (), 1):
        comparator.record(FeedRecord(rng.choice((RecordKind.INPUT, RecordKind.OUTPUT)), 0, 1, number, frame))
    comparator.record(FeedRecord(RecordKind.CHECKPOINT, 0, 1, 1))
    comparator.start(1)
    primary: list[bytes] = []
    produced: set[tuple[object, object]] = set()
    known: set[object] = set()  # what has been released; a retransmission is not compared again
    for now, frame in enumerate(frames):
        comparator.tick(now, 12)
        before, roles = comparator.matched, rng.choice(("s", "s", "sp", "sp", "sp", "p", "i"))
        if "i" in roles:
            comparator.record(FeedRecord(RecordKind.INPUT, 0, 2, 0, frame))
        if "s" in roles:
            produced |= contents(frame)
            comparator.vm_output(0, frame)
        if "p" in roles:
            primary.append(frame)
            comparator.record(FeedRecord(RecordKind.OUTPUT, 0, 2, len(primary), frame))
        assert before <= comparator.matched <= len(primary)
        for released in primary[before : comparator.matched]:
            assert parse_ethernet(released) is not None
            new = {(key, value) for key, value in contents(released) if key not in known}
            assert inherited or new <= produced, "matched data that the secondary VM did not send"
            known |= {key for key, _ in new}
        assert comparator._comparison is not None
        assert comparator._comparison._size >= 0
        assert len(comparator._comparison._streams) + len(comparator._comparison._datagrams) <= LIMITS.flows
    matched = comparator.matched
    comparator.stop()
    return matched


def run(iterations: int, seed: int) -> int:
    """Return the number of frames that matched."""
    corpus, matched = samples(), 0
    for number in range(iterations):
        rng = random.Random(f"{seed}/{number}")
        group = rng.choice(corpus)
        try:
            matched += check([mutate(rng.choice(group), rng) for _ in range(rng.randint(1, 24))], rng)
        except BaseException as error:
            error.add_note(f"seed {seed}, iteration {number}")
            raise
    return matched
