"""Control messages round-trip, and an invalid payload raises only FrameError."""

from __future__ import annotations

import json
import re
import uuid
from dataclasses import replace
from random import Random
from types import MappingProxyType
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.devices.block.tracking.baseline import Baseline, SyncPoints
from checkpointd.devices.block.tracking.write_evidence import ContentReport, Reading
from checkpointd.hypervisor.base import DomainInfo, EndReason, HostIdentity
from checkpointd.util.check_result import ok, refused
from checkpointd.util.domain_info import DISKS_MAX, GENERATIONS_MAX, DiskLineage
from checkpointd.util.fitness import FIT, OK, UNKNOWN, Condition, Evidence, Fitness
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import CONTROL_PAYLOAD_MAX, REGIONS_MAX, Channel, FrameError, Header, Kind, pack
from checkpointd.wire.messages import (
    BITMAPS_MAX,
    EVERYTHING,
    POINTS_MAX,
    Ack,
    CheckReply,
    CheckRequest,
    ClientNetwork,
    ColoReport,
    ColoRequest,
    ContentReply,
    ContentRequest,
    End,
    EngineLost,
    EngineLostAck,
    FenceStatus,
    GuestCondition,
    Handover,
    HandoverOutcome,
    HandoverReply,
    Heartbeat,
    HeartbeatAck,
    Hello,
    HelloAck,
    HolesReply,
    HolesRequest,
    Invalidate,
    Invalidated,
    LearnerAck,
    LearnerHello,
    MemoryReport,
    MemoryRequest,
    Message,
    Missing,
    NoReplica,
    Query,
    Refused,
    RegionsReply,
    RegionsRequest,
    ResyncRequest,
    SecondaryVmState,
    Settings,
    ShutdownRequest,
    StartReply,
    StartRequest,
    SwitchoverReply,
    SwitchoverRequest,
    SyncedDisks,
    SyncGrant,
    SyncPoint,
    SyncRequest,
    decode,
    encode,
)
from checkpointd.wire.resync_state import ResumePoint, Span

SESSION, TERM = 0xFEDCBA9876543210, 3
HOST = HostIdentity("0b9f3a2e-boot", 4711, 123456, "/run/checkpointd/4.sock")
INFO = DomainInfo(
    uuid="12345678-1234-4234-8234-123456789abc",
    domid=4,
    name="web server",
    nr_pfns=65536,
    ram_pages=65000,
    hypervisor="embedded",
    host=HOST,
    config={"mac": "00:16:3e:00:00:01", "port": 7000, "auto": True},
)
HELLO = Hello(SESSION, TERM, INFO, 100_000_000, bytes(range(32)), b"static" * 50, first_epoch=1, resume=False)
HELLO_ACK = HelloAck(SESSION, TERM, 7, None, True, 1 << 30, HOST)

CHECK_REPLY = CheckReply(
    "0.1.0",
    (refused("peer restore", "requirements-missing", "/srv/web.img is missing.", "Copy it."),),
    FenceStatus.READY,
    guest_here=False,
    starts_at_boot=True,
    clock_ns=1_700_000_000_000_000_000,
)

u32 = st.integers(0, 2**32 - 1)
u64 = st.integers(0, 2**64 - 1)
text = st.text(st.characters(min_codepoint=33).filter(str.isprintable), max_size=64)
i63 = st.integers(0, 2**63 - 1)
session_ids = st.uuids().map(lambda name: name.hex)
baselines = st.builds(
    Baseline,
    st.lists(st.builds(SyncPoints, session_ids, i63, i63), min_size=1, max_size=3).map(tuple),
    st.lists(st.integers(0, 1)).map(bytes),
)
generations = st.lists(session_ids, max_size=GENERATIONS_MAX).map(tuple)
problems = st.none() | st.builds(Problem, st.sampled_from(["stale", "split-brain"]), text, text)
seeds = st.binary(min_size=32, max_size=32)


def pairs(numbers: list[int]) -> tuple[tuple[int, int], ...]:
    ordered = sorted(numbers)
    return tuple((4 * n, 4 * n + 2) for n in ordered)


STALLED = Problem("storage-stalled", "It hangs.", "Check it.")
evidence = st.sampled_from([OK, UNKNOWN, *(Evidence(condition, STALLED) for condition in Condition)])
fitnesses = st.builds(Fitness, evidence, evidence, evidence)
messages = st.one_of(
    st.builds(Heartbeat, u64, u64, i63, u64, st.integers(0, 0xFFFF), u32, fitnesses),
    st.builds(Query, i63, u32),
    st.builds(Invalidate, text),
    st.builds(End, st.sampled_from(EndReason), st.booleans()),
    st.builds(
        HelloAck,
        st.just(SESSION),
        st.just(TERM),
        i63,
        st.none() | i63,
        st.booleans(),
        st.integers(1, 2**63 - 1),
        st.builds(HostIdentity, text, st.integers(1, 2**31 - 1), i63, text),
        st.none()
        | st.builds(
            SyncedDisks,
            session_ids,
            i63,
            st.dictionaries(st.integers(0, 15), baselines),
            st.sampled_from([None, ResumePoint(7, (Span(3, 9), Span(8, 0)))]),
        ),
    ),
    st.builds(Refused, st.just(SESSION), st.just(TERM), st.sampled_from(["term", "memory"]), text),
    st.builds(
        HeartbeatAck,
        u64,
        u64,
        st.none() | i63,
        u64,
        st.booleans(),
        ready=st.booleans(),
        fitness=fitnesses,
        commit_ns=u64,
        dropped_epoch=st.none() | i63,
    ),
    st.builds(Ack, i63, u32, st.booleans()),
    st.builds(Missing, i63, u32, st.lists(st.integers(0, 2**29), max_size=20, unique=True).map(pairs)),
    st.builds(ResyncRequest, text),
    st.builds(HolesRequest, u64, u32, u32),
    st.builds(HolesReply, u64, st.binary(max_size=64)),
    st.builds(RegionsRequest, u64, u32, i63, st.integers(1, REGIONS_MAX)),
    st.builds(RegionsReply, u64, i63, st.integers(1, REGIONS_MAX).map(lambda n: bytes(16 * n))),
    st.just(ShutdownRequest(SESSION)),
    st.just(NoReplica(SESSION)),
    st.builds(Invalidated, st.just(SESSION)),
    st.builds(EngineLost, st.uuids().map(str), st.sampled_from(GuestCondition), text),
    st.builds(EngineLostAck, st.just(SESSION)),
    st.builds(CheckRequest, st.just(INFO), generations, st.booleans()),
    st.builds(StartRequest, st.uuids().map(str), generations, text, st.booleans()),
    st.builds(StartReply, problems),
    st.just(ContentRequest({"xvda": ((512, 512),)})),
    st.just(ContentReply({"xvda": ContentReport((Reading(512, 512, 7, written=True),), "a" * 32)})),
    st.just(SwitchoverRequest()),
    st.builds(ColoRequest, i63),
    st.builds(MemoryRequest, i63, st.booleans()),
    st.builds(MemoryReport, st.integers(1, 1 << 62), st.booleans(), problems),
    st.builds(SyncRequest, i63, short=st.booleans(), stalled=st.booleans(), learner=st.booleans()),
    st.builds(LearnerHello, st.just(SESSION), st.just(TERM), st.just(INFO), seeds, generations, st.just(DiskLineage())),
    st.builds(SyncPoint, i63),
    st.builds(LearnerAck, st.just(1), st.none() | st.builds(SyncedDisks, session_ids, i63)),
    st.builds(SyncGrant, i63, st.sampled_from([None, 1])),
    st.builds(Settings, st.just(1), st.booleans(), st.just(ClientNetwork("192.0.2.1"))),
    st.builds(
        ColoReport, i63, st.sampled_from(SecondaryVmState), i63, i63, st.sampled_from([None, "payload"]), problems
    ),
    st.builds(SwitchoverReply, problems),
    st.builds(Handover, st.integers(1, 2**63 - 1), st.uuids().map(str)),
    st.builds(HandoverReply, st.sampled_from(HandoverOutcome), problems),
    generations.map(lambda each: replace(HELLO, generations=each)),
    problems.map(lambda each: replace(CHECK_REPLY, split_brain=each)),
    st.builds(
        CheckReply,
        text,
        st.tuples(st.builds(ok, st.just("peer CPU"), text)),
        st.sampled_from(FenceStatus),
        guest_here=st.booleans(),
        starts_at_boot=st.booleans(),
        announce_problem=problems,
        clock_ns=i63,
        split_brain=problems,
    ),
    st.builds(
        Hello,
        st.just(SESSION),
        st.just(TERM),
        st.builds(
            DomainInfo,
            st.uuids().map(str),
            st.integers(0, 32751),
            text,
            st.integers(2**20, 2**36),
            st.integers(0, 2**20),
            st.sampled_from(["embedded", "xen"]),
            st.just(HOST),
            st.dictionaries(text.filter(bool), text | st.booleans() | st.integers(-(2**63), 2**63 - 1)),
        ),
        st.integers(1, 2**63 - 1),
        seeds,
        st.binary(max_size=256),
        st.integers(1, 2**63 - 1),
        st.booleans(),
    ),
)


def channel(parts: list[bytes]) -> Channel:
    return Channel(parts[0][6] >> 6)


@given(messages)
def test_message_round_trips(message: Message) -> None:
    parts = encode(message, session=SESSION, term=TERM)
    header, decoded = decode(parts, channel(parts))
    assert decoded == message
    assert (header.session, header.term) == (SESSION, TERM)


def round_trip(message: Message) -> Message:
    parts = encode(message, session=SESSION, term=TERM)
    return decode(parts, channel(parts))[1]


@pytest.mark.parametrize("bad", [("a",) * (GENERATIONS_MAX + 1), ("",), ("a" * 65,), (1,), "ab"])
def test_generations_out_of_bounds_are_rejected(bad: Any) -> None:
    for message in (replace(HELLO, generations=bad), StartRequest(INFO.uuid, bad)):
        with pytest.raises(FrameError, match="generations"):
            round_trip(message)


def test_strategy_covers_every_message_class() -> None:
    examples = repr(messages)
    assert [kind for kind in get_args(Message) if not re.search(rf"\b{kind.__name__}\b", examples)] == []


def test_binary_payloads_match_specification() -> None:
    _, beat = encode(Heartbeat(1, 2, 9, 3, 4, 5, FIT), session=1, term=0)
    assert beat.hex() == "01000000000000000200000000000000030000000000000004000000050000007b7d"
    _, echo = encode(HeartbeatAck(1, 2, None, 4, True, (5,), True, FIT, 6), session=1, term=0)
    assert echo[:24].hex() == "010000000000000002000000000000000400000000000000"
    assert echo[24:].hex() == "0600000000000000ffffffffffffffff0000000000000000010001000100000005000000000000007b7d"


def test_encode_free_text_is_reduced_to_one_bounded_line() -> None:
    lost = EngineLost(INFO.uuid, GuestCondition.STRANDED, "no\nmemory")
    parts = encode(lost, session=1, term=0)
    assert decode(parts, channel(parts))[1] == replace(lost, detail="no memory")
    checked = replace(CHECK_REPLY, fence_detail="the command " + 600 * "x" + "\n")
    parts = encode(checked, session=1, term=0)
    assert decode(parts, channel(parts))[1] == replace(checked, fence_detail=checked.fence_detail[:512])
    for name, sent in (("web\nserver", "web server"), ("é" * 300, "é" * 256), ("\udcff\0", "")):
        hello = replace(HELLO, info=replace(INFO, name=name))
        parts = encode(hello, session=SESSION, term=TERM)
        assert decode(parts, channel(parts))[1] == replace(hello, info=replace(INFO, name=sent))
    for make in (Invalidate, ResyncRequest):
        parts = encode(make("disk\nfull\x1b[31m" + 3000 * "x"), session=1, term=0)
        _, message = decode(parts, channel(parts))
        assert isinstance(message, (Invalidate, ResyncRequest))
        assert message.reason.startswith("disk full [31mxxx")
        assert len(message.reason) == 2048


def test_hello_repr_omits_digest_seed() -> None:
    assert "digest_seed" not in repr(HELLO)
    assert "secret" not in repr(HELLO)
    assert str(bytes(range(4)))[2:-1] not in repr(HELLO)


def test_hello_config_accepts_any_mapping() -> None:
    hello = replace(HELLO, info=replace(INFO, config=MappingProxyType({"a": 1})))
    parts = encode(hello, session=SESSION, term=TERM)
    assert decode(parts, Channel.CONTROL_TO_SECONDARY)[1] == hello


def test_encode_mismatched_session_or_term_raises_frame_error() -> None:
    with pytest.raises(FrameError, match="session and term"):
        encode(HELLO, session=SESSION + 1, term=TERM)
    with pytest.raises(FrameError, match="session and term"):
        encode(HELLO_ACK, session=SESSION, term=TERM + 1)


@pytest.mark.parametrize(
    ("field", "hello"),
    [
        ("HELLO.digest_seed", replace(HELLO, digest_seed=b"short")),
        ("HELLO.static_records", replace(HELLO, static_records=bytes((128 << 10) + 1))),
        ("HELLO.interval_ns", replace(HELLO, interval_ns=0)),
        ("HELLO.first_epoch", replace(HELLO, first_epoch=0)),
        ("HELLO.info.uuid", replace(HELLO, info=replace(INFO, uuid=uuid.UUID(INFO.uuid).hex))),
        ("HELLO.info.uuid", replace(HELLO, info=replace(INFO, uuid="me"))),
        ("HELLO.info.ram_pages", replace(HELLO, info=replace(INFO, ram_pages=65537))),
        ("HELLO.info.nr_pfns", replace(HELLO, info=replace(INFO, nr_pfns=1 << 37))),
        ("HELLO.info.host.pid", replace(HELLO, info=replace(INFO, host=replace(HOST, pid=-1)))),
        ("HELLO.info.config.big", replace(HELLO, info=replace(INFO, config={"big": 1 << 64}))),
        ("HELLO.info.config", replace(HELLO, info=replace(INFO, config={str(n): n for n in range(65)}))),
    ],
)
def test_encode_hello_out_of_bounds_names_field(field: str, hello: Hello) -> None:
    with pytest.raises(FrameError) as caught:
        encode(hello, session=SESSION, term=TERM)
    assert caught.value.field == field


def receive(kind: Kind, payload: bytes) -> Message:
    header = Header(kind, SESSION, TERM, length=len(payload))
    return decode([pack(header), payload], kind.channel)[1]


def fault(kind: Kind, payload: bytes) -> str:
    with pytest.raises(FrameError) as caught:
        receive(kind, payload)
    return caught.value.field


@pytest.mark.parametrize(
    ("what", "payload"),
    [
        ("not JSON", b"{]"),
        ("not UTF-8", b'{"reason":"\xff"}'),
        ("byte order mark", b"\xef\xbb\xbf{}"),
        ("a list", b"[1,2]"),
        ("a number", b"12"),
        ("deep lists", b"[" * 100_000),
        ("deep objects", b'{"a":' * 50_000),
        ("a huge integer", b'{"reason":' + b"9" * 200_000 + b"}"),
        ("a float", b'{"reason":1e999}'),
        ("not a number", b'{"reason":NaN}'),
        ("a field twice", b'{"reason":"a","reason":"b"}'),
        ("thousands of objects", b'{"reason":[' + b"{}," * 80_000 + b"{}]}"),
    ],
)
@pytest.mark.parametrize("kind", [Kind.INVALIDATE, Kind.HELLO, Kind.HELLO_ACK, Kind.MISSING])
def test_decode_invalid_json_names_message(what: str, payload: bytes, kind: Kind) -> None:
    assert fault(kind, payload) == kind.name, what


@pytest.mark.parametrize(
    ("field", "payload"),
    [
        ("INVALIDATE.reason", b"{}"),
        ("INVALIDATE.reason", b'{"reason":1}'),
        ("INVALIDATE.reason", b'{"reason":null}'),
        ("INVALIDATE.reason", b'{"reason":"\\ud800"}'),
        ("INVALIDATE.reason", b'{"reason":"a\\nb"}'),
        ("INVALIDATE.reason", b'{"reason":"' + b"x" * 2049 + b'"}'),
        ("INVALIDATE.more", b'{"reason":"a","split_brain":null,"more":1}'),
    ],
)
def test_decode_invalid_reason_names_field(field: str, payload: bytes) -> None:
    assert fault(Kind.INVALIDATE, payload) == field


@pytest.mark.parametrize(
    ("field", "change"),
    [
        ("uuid", {"uuid": "me"}),
        ("uuid", {"uuid": uuid.UUID(INFO.uuid).hex}),
        ("guest", {"guest": "gone"}),  # that is reported by End
        ("guest", {"guest": None}),
        ("detail", {"detail": "x" * 2049}),
        ("detail", {"detail": "two\nlines"}),
        ("more", {"more": 1}),
    ],
)
def test_decode_invalid_engine_lost_names_field(field: str, change: dict[str, object]) -> None:
    good = {"uuid": INFO.uuid, "guest": "running", "detail": "", "output_open": False}
    assert fault(Kind.ENGINE_LOST, json.dumps({**good, **change}).encode()) == f"ENGINE_LOST.{field}"


@pytest.mark.parametrize(
    "ranges",
    [
        "1",
        '["a"]',
        "[[1]]",
        "[[1,2,3]]",
        "[[2,1]]",
        "[[-1,1]]",
        "[[0,4294967296]]",
        "[[0,1],[2,3]]",
        "[[0,5],[3,9]]",
        "[[true,2]]",
        "[[0,null]]",
        str([[4 * n, 4 * n] for n in range(4097)]),
    ],
)
def test_decode_invalid_ranges_names_field(ranges: str) -> None:
    assert fault(Kind.MISSING, b'{"ranges":' + ranges.encode() + b"}").split(".")[:2] == ["MISSING", "ranges"]


def test_missing_everything_encodes_full_range() -> None:
    parts = encode(Missing(1, 0, EVERYTHING), session=1, term=0)
    assert parts[1] == b'{"ranges":[[0,4294967295]]}'


def test_decode_invalid_reserved_enum_or_flag_names_field() -> None:
    assert fault(Kind.END, b'{"reason":"boredom"}') == "END.reason"
    assert fault(Kind.REFUSED, b'{"code":"NO WAY","text":""}') == "REFUSED.code"
    echo = Header(Kind.HEARTBEAT_ACK, 1, 1, epoch=5, length=56)
    with pytest.raises(FrameError, match="epoch"):
        decode([pack(echo), bytes(56)], Channel.CONTROL_TO_PRIMARY)


def test_decode_oversized_payload_raises_frame_error() -> None:
    assert fault(Kind.INVALIDATE, b" " * (CONTROL_PAYLOAD_MAX + 1)) == "length"


def test_hello_ack_with_largest_baselines_fits_frame_and_omits_excess() -> None:
    points = (SyncPoints("f" * 32, 2**63, 2**63),) * POINTS_MAX
    bitmap = b"".join(Random(0).choices((bytes(8), b"\1" * 8), k=BITMAPS_MAX // 2))
    disks = SyncedDisks("f" * 32, 1, dict.fromkeys(range(DISKS_MAX), Baseline(points, bitmap)))
    decoded = round_trip(replace(HELLO_ACK, disks=disks))
    assert isinstance(decoded, HelloAck)
    assert decoded.disks is not None
    assert 0 < len(decoded.disks.baselines) < DISKS_MAX
    assert set(decoded.disks.baselines.values()) == {Baseline(points, bitmap)}


@pytest.mark.parametrize(
    ("field", "change"),
    [
        ("session", {"session": "F" * 32}),
        ("resume", {"resume": "AAAA"}),
        ("baselines", {"baselines": {str(DISKS_MAX): {}}}),
        ("baselines", {"baselines": {"0": {"points": [["f" * 32, 1, 1]], "dirty": "AAAA"}}}),
        ("baselines.0.points", {"baselines": {"0": {"points": [], "dirty": "AAAA"}}}),
        ("baselines.0.points.0.1", {"baselines": {"0": {"points": [["f" * 32, -1, 1]], "dirty": "AAAA"}}}),
    ],
)
def test_decode_invalid_synced_disks_names_field(field: str, change: dict[str, object]) -> None:
    document = json.loads(encode(replace(HELLO_ACK, disks=SyncedDisks("f" * 32, 1)), session=SESSION, term=TERM)[1])
    document["disks"] |= change
    assert fault(Kind.HELLO_ACK, json.dumps(document).encode()) == f"HELLO_ACK.disks.{field}"


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=8,
)
json_kinds = st.sampled_from(
    [
        Kind.START_REQUEST,
        Kind.START_REPLY,
        Kind.HELLO,
        Kind.INVALIDATE,
        Kind.END,
        Kind.ENGINE_LOST,
        Kind.HELLO_ACK,
        Kind.REFUSED,
        Kind.MISSING,
        Kind.CHECK_REQUEST,
        Kind.CHECK_REPLY,
    ]
)
GOOD: dict[Kind, Message] = {
    Kind.HELLO: HELLO,
    Kind.INVALIDATE: Invalidate("why"),
    Kind.END: End(EndReason.POWEROFF),
    Kind.ENGINE_LOST: EngineLost(INFO.uuid, GuestCondition.RUNNING, "killed by signal 9"),
    Kind.HELLO_ACK: HELLO_ACK,
    Kind.REFUSED: Refused(SESSION, TERM, "busy", "text"),
    Kind.MISSING: Missing(0, 0, ((0, 3), (9, 9))),
    Kind.CHECK_REQUEST: CheckRequest(INFO),
    Kind.CHECK_REPLY: CHECK_REPLY,
    Kind.CONTENT_REQUEST: ContentRequest({"xvda": ((512, 512),)}),
    Kind.CONTENT_REPLY: ContentReply({"xvda": ContentReport((Reading(512, 512, 7, written=True),), "a" * 32)}),
    Kind.START_REQUEST: StartRequest(INFO.uuid, ("a", "b"), "boot 0 0 4"),
    Kind.START_REPLY: StartReply(Problem("stale", "text")),
}


@given(json_kinds, st.data())
@settings(max_examples=300)
def test_decode_mutated_field_is_accepted_or_named(kind: Kind, data: st.DataObject) -> None:
    """Replaces, removes or adds one field at any depth of a valid message."""
    document = json.loads(encode(GOOD[kind], session=SESSION, term=TERM)[1])
    place = document
    while True:
        field = data.draw(st.sampled_from([*place, "new"]))
        inner = place.get(field)
        if not isinstance(inner, dict) or not inner or data.draw(st.booleans()):
            break
        place = inner
    if data.draw(st.booleans()):
        place[field] = data.draw(json_values)
    else:
        place.pop(field, None)
    payload = json.dumps(document).encode()
    named = ""
    try:
        message = receive(kind, payload)
    except FrameError as error:
        named = error.field
    if named:
        assert named.split(".")[0] == kind.name
    else:
        parts = encode(message, session=SESSION, term=TERM)
        assert decode(parts, kind.channel)[1] == message


@given(json_kinds, st.binary(min_size=2, max_size=200))
def test_decode_random_bytes_raises_frame_error(kind: Kind, payload: bytes) -> None:
    with pytest.raises(FrameError):
        receive(kind, payload)
