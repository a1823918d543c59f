"""The replay oracle recomputes a guest's memory from its input log."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from deploy.demos.kv import UdpTransport
from deploy.demos.replay import replay
from tests.support.rigs.embedded_guests import Side, capture, client_of
from tests.support.rigs.host_processes import PATIENCE, wait_exit, wait_step


def test_replay_matches_kv_guest_memory(primary: Side, transports: list[UdpTransport]) -> None:
    info = primary.guest(pages=2048)
    client = client_of(info, transports, retry=PATIENCE)
    rng = random.Random(11)
    for turn in range(150):
        verb = rng.choice(["set", "incr", "get", "ping", "nonsense"])
        key = f"{'n' if verb == 'incr' else 's'}{rng.randrange(40)}"
        client.request(verb, key, *([f"value {turn}"] if verb == "set" else []))
    transports[0].send(b"\0\xff garbage")
    out = rng.sample(range(2048), 300)
    moved = toolstack.balloon_out(info, out)
    assert 0 < moved < 300  # the store's pages are kept
    assert toolstack.balloon_in(info, out[:100]) > 0
    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
    client.set("after", "the image")
    with replay([primary.log(info)], image.step) as memory:
        assert (memory.context, memory.devices) == (image.context, image.devices)
        assert not memory.diff(image.memory, image.populated)
        damaged = bytearray(image.memory)
        damaged[0] ^= 1
        assert memory.diff(damaged, image.populated).changed == [0]
        fewer = bytes([image.populated[0] & ~2]) + image.populated[1:]
        assert memory.diff(image.memory, fewer).missing == [1]
    with replay([primary.log(info)]) as memory:
        assert memory.step == image.step + 1
        assert memory.diff(image.memory, image.populated).changed  # the memory differs one step later
    with pytest.raises(StateError, match=f"no input for step {image.step + 2}"):
        replay([primary.log(info)], image.step + 2)


def test_replay_matches_dirty_guest_memory(primary: Side) -> None:
    info = primary.guest("dirty:500@100")
    wait_step(info, 1000)
    pfns = random.Random(3).sample(range(1, 1024), 400)
    assert toolstack.balloon_out(info, pfns) == 400
    wait_step(info, toolstack.query(info).step + 500)
    assert toolstack.balloon_in(info, pfns[:200]) == 200
    wait_step(info, toolstack.query(info).step + 500)
    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
        later = capture(domain)
    for state in (image, later):
        with replay([primary.log(info)], state.step) as memory:
            assert (memory.context, memory.devices) == (state.context, state.devices)
            assert not memory.diff(state.memory, state.populated)


@pytest.mark.parametrize("program", ["kv", "dirty:1"])
def test_replay_matches_after_loads_begin_and_end(primary: Side, transports: list[UdpTransport], program: str) -> None:
    info = primary.guest(program)
    client = client_of(info, transports, retry=PATIENCE)
    for load in ("300@100", "100@10000000"):  # the second saturates the guest
        wait_step(info, client.request("load", load).step + 1000)
    ended = client.request("load", "0").step
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        image = capture(domain)
    assert image.step == ended
    with replay([primary.log(info)], image.step) as memory:
        assert not memory.diff(image.memory, image.populated)


def test_input_is_logged_before_guest_receives_it(
    primary: Side, transports: list[UdpTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(failpoints.ENVIRONMENT, "host.input-logged@3=kill")
    info = primary.guest()
    monkeypatch.delenv(failpoints.ENVIRONMENT)
    client = client_of(info, transports, retry=PATIENCE)
    for _ in range(2):
        client.incr("n")
    transports[0].send(b"c 3 incr n")
    wait_exit(info.host.pid)
    path = primary.log(info)
    with replay([path]) as memory:
        assert memory.step == 3
    whole = path.read_bytes()
    path.write_bytes(whole[:-3])  # as if it had died while writing
    with replay([path]) as memory:
        assert memory.step == 2
    path.write_bytes(whole[:-80] + b"?" + whole[-79:])
    with pytest.raises(StateError, match="damaged"):
        replay([path])
