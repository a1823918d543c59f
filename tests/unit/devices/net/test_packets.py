"""The packet parser returns what must be compared, omits what may differ, and rejects all else."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.devices.net.packets import Datagram, Segment, Station, parse_ethernet
from tests.fuzz import fuzz_packets as fuzz
from tests.support.examples.ethernet import ACK, FIN, PSH, SYN, TIMESTAMPS, URG, V4, V6, Flow, sack, virtio

SAMPLES = [frame for group in fuzz.samples() for frame in group]


def changed(frame: bytes, at: int, value: int) -> bytes:
    return frame[:at] + bytes((value,)) + frame[at + 1 :]


@pytest.mark.parametrize("flow", [V4, V6], ids=["ipv4", "ipv6"])
def test_parse_tcp_returns_fields_without_padding(flow: Flow) -> None:
    frame = replace(flow, tags=b"\x81\0\xe0\7").tcp(-1, 5, b"x", ACK | PSH | FIN, TIMESTAMPS + sack((7, 9), (11, 12)))
    ends = (flow.source + b"\0\x50", flow.destination + b"\x9c\x40", flow.destination_mac + flow.source_mac)
    expected = Segment(b"\x81\0\0\7", *ends, 2**32 - 1, 5, ACK | FIN, ((7, 9), (11, 12)), b"x")
    assert parse_ethernet(frame + bytes(6)) == expected
    assert expected.receiver == Station(b"\x81\0\0\7", flow.destination, flow.destination_mac)


@pytest.mark.parametrize(
    ("frame", "ignored"),
    [
        # TOS, id, TTL, checksum; reserved bits, window, checksum, urgent pointer, padding, timestamps
        (V4.tcp(1, 2, b"data"), {27, 30, 31, 34, 36, 37, 58, *range(60, 68), *range(70, 78)}),
        (V6.udp(b"data"), {26, 27, 28, 29, 33, 72, 73}),  # traffic class, flow label, hop limit; checksum
        (V4.ip(1, b"\0\0\0\0idsq"), {27, 30, 31, 34, 36, 37, 48, 49}),
        (V4.arp(), set()),
    ],
    ids=["tcp", "udp", "icmp", "arp"],
)
def test_parse_changed_byte_changes_result_unless_field_is_ignored(frame: bytes, ignored: set[int]) -> None:
    packet = parse_ethernet(frame)
    assert {
        at for at in range(12, len(frame)) if parse_ethernet(changed(frame, at, frame[at] ^ 1)) == packet
    } == ignored


def test_parse_udp_gso_returns_the_datagrams_of_the_same_flow() -> None:
    whole = parse_ethernet(replace(V4, header=virtio(1, 5, 4, 34, 6)).udp(b"aaaabbbbc"))
    single = parse_ethernet(V4.udp(b"aaaa"))
    assert isinstance(single, Datagram)
    assert whole == single._replace(payloads=(b"aaaa", b"bbbb", b"c"))


UNPARSED = {
    "first fragment": V4.ip(50, bytes(8), fragment=0x2000),
    "last fragment": V4.ip(50, bytes(8), fragment=1),
    "IPv6 fragment": V6.ip(44, bytes(16)),
    "IPv6 fragment after options": replace(V6, extension=bytes(6)).ip(44, bytes(16)),
    "long extension header": replace(V6, extension=bytes(262)).udp(b""),
    "short IPv4 header": changed(V4.ip(50, bytes(8)), 26, 0x44),
    "short solicitation": V6.ip(58, b"\x87" + bytes(15)),
    "discovery option of length 0": V6.ip(58, b"\x87" + bytes(31)),
    "three tags": replace(V4, tags=b"\x81\0\0\1" * 3).udp(b""),
    "urgent data": V4.tcp(1, 1, b"!", ACK | URG),
    "no ACK flag": V4.tcp(1, 1, b"x", PSH),
    "Multipath TCP": V4.tcp(1, 1, options=b"\x1e\4\0\0"),
    "option of length 0": V4.tcp(1, 1, options=b"\x08\0\0\0"),
    "partial SACK block": V4.tcp(1, 1, options=b"\1\1\5\6\0\0\0\0"),
    "checksum into the payload": replace(V4, header=virtio(1, 0, 0, 34, 32)).tcp(1, 1, b"data"),
    "checksum from elsewhere": replace(V4, header=virtio(1, 0, 0, 50, 16)).tcp(1, 1, b"data"),
    "checksum of ARP": replace(V4, header=virtio(1, 0, 0, 14, 6)).arp(),
    "GSO of another protocol": replace(V4, header=virtio(1, 4, 2, 34, 16)).tcp(1, 1, b"data"),
    "GSO with padding": replace(V4, header=virtio(1, 1, 2, 34, 16)).tcp(1, 1, b"data") + b"more",
    "GSO of size 0": replace(V4, header=virtio(1, 5, 0, 34, 6)).udp(b"data"),
    "GSO into too many datagrams": replace(V4, header=virtio(1, 5, 1, 34, 6)).udp(bytes(129)),
    "UDP fragmentation offload": replace(V4, header=virtio(1, 3, 2, 34, 6)).udp(b"data"),
}


@pytest.mark.parametrize("name", UNPARSED)
def test_parse_unsupported_frame_returns_none(name: str) -> None:
    assert parse_ethernet(UNPARSED[name]) is None


def test_parse_syn_with_unknown_option_returns_segment() -> None:
    assert isinstance(parse_ethernet(V4.tcp(1, 0, flags=SYN, options=b"\x1e\4\0\0")), Segment)


def test_parse_truncated_frame_returns_none() -> None:
    for frame in SAMPLES:
        assert parse_ethernet(frame) is not None
        if b"\x80\x35" not in frame:  # an unknown ethertype has no length
            assert not any(parse_ethernet(frame[:length]) for length in range(len(frame)))


@settings(max_examples=200, deadline=None)
@given(st.sampled_from(SAMPLES), st.integers(0, 120), st.binary(max_size=40), st.integers(0, 40))
def test_parse_spliced_frame_returns_only_its_bytes(frame: bytes, at: int, new: bytes, removed: int) -> None:
    fuzz.contents(frame[:at] + new + frame[at + removed :])


def test_fuzz_target_finds_nothing_and_reaches_matches() -> None:
    assert fuzz.run(1000, 1) > 500
