"""The guest's programs and the input log, through replay: no process, no network."""

from __future__ import annotations

import random
import struct
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from checkpointd.hypervisor.embedded.domain_dir import DomainDir
from checkpointd.hypervisor.embedded.host import bind
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.hypervisor.embedded.records import GuestContext, static_records
from checkpointd.util.errors import DomainBusyError, HypervisorError, StateError
from checkpointd.wire.stream.verify import verify
from checkpointd.wire.stream.writer import write_image
from deploy.demos.replay import replay
from tests.support.fakes.bare_guest import UUID, Guest, entry, write_log

DATAGRAM, OUT, IN = lib.STEP_DATAGRAM, lib.STEP_BALLOON_OUT, lib.STEP_BALLOON_IN


def pfns(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}I", *numbers)


@pytest.fixture
def guest():  # type: ignore[no-untyped-def]  # a generator of Guest
    guest = Guest()
    yield guest
    guest.memory.close()


def test_kv_executes_each_verb(guest: Guest) -> None:
    assert guest.ask("a 1 set k hello world") == "a 1 1 ok 1 hello world"
    assert guest.ask("b 1 get k") == "b 1 2 ok 1 hello world"
    assert guest.ask("a 2 incr n") == "a 2 3 ok 1 1"
    assert guest.ask("a 3 incr n\n") == "a 3 4 ok 2 2"
    assert guest.ask("a 4 get nothing") == "a 4 5 ok 0 "
    assert guest.ask("a 5 ping") == "a 5 6 ok"
    assert guest.ask("a 6 dance") == "a 6 7 err unknown verb"
    assert guest.ask("a 7 set") == "a 7 8 err no key"


@pytest.mark.parametrize("load", ["", "x", "5@0", "1000000", "2@1000000000"])
def test_load_that_is_invalid_or_too_large_is_rejected(guest: Guest, load: str) -> None:
    assert guest.ask(f"a 1 load {load}") == "a 1 1 err bad load"
    assert lib.guest_ticks(guest.machine, 1) < 0


def test_kv_retry_is_not_executed_twice(guest: Guest) -> None:
    first = guest.ask("a 1 incr n")
    assert guest.ask("a 1 incr n") == first
    assert guest.ask("a 2 incr n") == "a 2 3 ok 2 2"
    assert guest.ask("a 1 incr n") == ""  # older than the last: its client has moved on
    assert guest.ask("a 3 get n") == "a 3 5 ok 2 2"


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"a",
        b"a 1",
        b"a x ping",
        b"a -1 ping",
        b"a 1  ping",
        b"\xff\0",
        b"a 1 set k " + b"v" * 161,
        b"i" * 64 + b" 1 ping",
        b"a 1 set " + b"k" * 64 + b" v",
        b"a 1 ping" + b" " * 1500,
        b"a 9999999999999999999 ping",
    ],
)
def test_kv_malformed_request_changes_only_step(guest: Guest, data: bytes) -> None:
    before = [guest.memory.page(pfn) for pfn in range(1, 64)]
    assert guest.ask(data).endswith("1 err bad request")
    assert [guest.memory.page(pfn) for pfn in range(1, 64)] == before


def test_kv_full_store_rejects_new_keys_and_keeps_old() -> None:
    guest = Guest(nr_pfns=16)  # eight pages of values
    replies = [guest.ask(f"a {seq} set key{seq} {seq}") for seq in range(1, 200)]
    kept = [seq for seq, reply in enumerate(replies, 1) if " ok " in reply]
    assert len(kept) == 7 * 16 or len(kept) == 8 * 16
    assert all(replies[seq - 1].endswith("err full") for seq in range(1, 200) if seq not in kept)
    for seq in kept:
        assert guest.ask(f"a {seq + 1000} get key{seq}").endswith(f" ok 1 {seq}")
    guest.memory.close()


def test_kv_evicts_least_recently_used_client() -> None:
    guest = Guest(nr_pfns=16)  # two pages of eight clients
    for client in range(40):
        guest.ask(f"c{client} 1 incr n")
    assert guest.ask("c39 1 incr n") == "c39 1 40 ok 40 40"  # still stored
    assert guest.ask("c0 1 incr n").endswith("ok 41 41")  # evicted, so it is executed again
    guest.memory.close()


@pytest.mark.parametrize(
    ("text", "known"),
    [
        ("kv", True),
        ("dirty:1", True),
        ("dirty:10@5", True),
        ("", False),
        ("kv2", False),
        ("dirty:", False),
        ("dirty:0", False),
        ("dirty:-1", False),
        ("dirty:5@", False),
        ("dirty:5@0", False),
        ("dirty:5@1x", False),
        ("dirty:5 ", False),
        ("dirty:" + "1" * 70, False),
        ("compute:2000", True),
        ("compute:", False),
        ("compute:0", False),
        ("compute:5@1", False),
    ],
)
def test_program_parse_accepts_only_valid_programs(text: str, known: bool) -> None:
    assert lib.program_parse(text.encode(), ffi.new("struct program *")) is known


@pytest.mark.parametrize("program", ["dirty:50@10", "compute:50"])
def test_load_program_writes_each_page_once_per_round(program: str) -> None:
    guest = Guest(program, nr_pfns=128)
    for _ in range(50):
        assert lib.guest_ticks(guest.machine, 1) == 0
    written = [pfn for pfn in range(1, 128) if any(guest.memory.page(pfn) or b"")]
    assert len(written) == 50
    gaps = {b - a for a, b in pairwise(written)}
    assert max(gaps) <= 8  # scattered over all of it
    assert guest.ask("a 1 ping") == "a 1 51 ok"
    guest.memory.close()


# ---- the input log ----

steps = st.lists(
    st.one_of(
        st.tuples(st.just(DATAGRAM), st.sampled_from([b"a %d set k v", b"a %d incr n", b"b %d get k", b"\0"])),
        st.tuples(st.sampled_from([OUT, IN]), st.lists(st.integers(0, 80), max_size=9).map(lambda p: pfns(*p))),
    ),
    max_size=12,
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=40, deadline=None)
@given(steps, st.data())
def test_replay_is_identical_for_any_failover_step(
    tmp_path: Path, inputs: list[tuple[int, bytes]], data: st.DataObject
) -> None:
    entries = [entry(step, kind, what % step if b"%d" in what else what) for step, (kind, what) in enumerate(inputs, 1)]
    whole = write_log(tmp_path / "whole", entries)
    cut = data.draw(st.integers(0, len(entries)))
    # The first host died with entries that were never part of an epoch; the second continues from the cut.
    void = [entry(step, DATAGRAM, b"x 1 incr lost") for step in range(cut + 1, cut + 3)]
    first = write_log(tmp_path / "first", entries[:cut] + void)
    second = write_log(tmp_path / "second", entries[cut:], base=cut)
    torn = tmp_path / "torn"
    lost = data.draw(st.integers(1, 40))
    with replay([whole]) as expected, replay([first, second], len(entries)) as chained:
        assert expected.step == len(entries)
        image = b"".join(expected.page(pfn) or bytes(4096) for pfn in range(64))
        assert not chained.diff(image, expected.populated)
        assert chained.context == expected.context
    if entries:
        torn.write_bytes(whole.read_bytes()[:-lost])
        with replay([torn]) as memory:
            assert memory.step == len(entries) - 1


def test_replay_detects_corrupt_log(tmp_path: Path) -> None:
    entries = [entry(step, DATAGRAM, b"a %d incr n" % step) for step in range(1, 6)]
    path = write_log(tmp_path / "log", entries)
    whole = path.read_bytes()
    rng = random.Random(1)
    for _ in range(50):
        at = rng.randrange(len(whole) - len(entries[-1]))
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << rng.randrange(8)]) + whole[at + 1 :])
        with pytest.raises(StateError, match=r"log"):
            replay([path])


def test_replay_refuses_mismatched_logs(tmp_path: Path) -> None:
    first = write_log(tmp_path / "1", [entry(1, DATAGRAM, b"a 1 ping")])
    other = write_log(tmp_path / "2", [], program="dirty:3", base=1)
    skipping = write_log(tmp_path / "3", [entry(2, DATAGRAM, b"a 1 ping")])
    backwards = write_log(tmp_path / "4", [entry(1, DATAGRAM, b"a 1 ping")] * 2)
    nonsense = tmp_path / "5"
    nonsense.write_bytes(b"CKINPLOG")
    for logs, what in (
        ([first, other], "another guest"),
        ([other], "first log"),
        ([skipping], "no input for step 1"),
        ([backwards], "after step 1"),
        ([nonsense], "not an input log"),
        ([tmp_path / "6"], "cannot be read"),
        ([], "first log"),
    ):
        with pytest.raises(StateError, match=what):
            replay(logs)


def test_replay_refuses_unknown_program(tmp_path: Path) -> None:
    with pytest.raises(StateError, match=r"the program .* is unknown"):
        replay([write_log(tmp_path / "log", [], program="quake")])


# ---- records, domain directories, addresses ----


def test_embedded_guest_stream_verifies(tmp_path: Path) -> None:
    with replay([write_log(tmp_path / "log", [entry(1, DATAGRAM, b"a 1 incr n")])]) as memory:
        image, tail = b"".join(memory.page(pfn) or b"" for pfn in range(64)), memory.context
    with (tmp_path / "image").open("wb") as file:
        write_image(file, static_records(), [(range(64), image)], tail)
    report = verify([(tmp_path / "image").read_bytes()])
    assert report.ok, report.findings
    assert GuestContext.parse(tail) == GuestContext(1, 64, UUID, "kv")
    for bad in (b"", tail[:-8], tail[:40] + b"?" + tail[41:], tail + b"12345678"):
        with pytest.raises(HypervisorError):
            GuestContext.parse(bad)


def test_domain_dir_claim_is_exclusive(tmp_path: Path) -> None:
    namespace = tmp_path / "embedded" / "primary"
    domain_dir = DomainDir.claim(namespace, 4)
    with pytest.raises(DomainBusyError, match="Domain 4"):
        DomainDir.claim(namespace, 4)
    following = DomainDir.claim_next(namespace, 4)
    assert following.domid == 5
    domain_dir.close()
    again = DomainDir.claim_next(namespace, 4)
    assert again.domid == 4
    again.close()
    following.close()


def test_bind_reports_used_or_invalid_address() -> None:
    with bind("127.0.0.1:0") as udp, pytest.raises(HypervisorError, match="Cannot bind"):
        bind(f"127.0.0.1:{udp.getsockname()[1]}")
    for address in ("", "nowhere", "127.0.0.1:x", "127.0.0.1:65536"):
        with pytest.raises(HypervisorError, match="HOST:PORT"):
            bind(address)
