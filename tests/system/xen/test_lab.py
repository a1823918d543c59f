"""The lab itself, on which the other tests rely."""

from __future__ import annotations

import time

import pytest

from tests.support.lab.clients import Client, numbers
from tests.support.lab.guests import MAC, Guest
from tests.support.lab.machine import Machine
from tests.support.lab.paths import LabError
from tests.support.lab.rig import Rig
from tests.support.lab.switch import Wire


def test_hosts_reach_each_other_and_have_checkpointd(hosts: dict[str, Machine]) -> None:
    for name, other in (("a", "b"), ("b", "a")):
        hosts[name].ssh(f"ping -c 1 -W 30 {hosts[other].address}")
        assert "checkpointd" in hosts[name].ssh("checkpointd --version").out
        assert hosts[name].ssh("hostname").out.strip() == name


def test_guest_workload_exercises_memory_disk_and_network(rig: Rig) -> None:
    running = rig.create(Guest("whole", vcpus=2, network=True, disk=True, pressure=8))
    assert rig.echoes(rig.a)
    _, last = running.console.wait_ticks(4)[-1]
    assert last.ops > 0
    assert last.disk > 0
    assert last.churn > 0
    running.console.wait(lambda _lines: any(tick.echo for _, tick in running.console.ticks), 60, "the echo in a tick")


def test_outside_client_reaches_the_guest_and_receives_all_frames(rig: Rig, wire: Wire) -> None:
    rig.create(Guest("served", network=True, service=True))
    with Client(wire) as client:
        assert [answer.number for answer in client.wait(5)] == [1, 2, 3, 4, 5]
    kinds = {frame.type.hex() for frame in wire.seen(lambda f: f.source == MAC and f.number is not None)}
    assert kinds == {"88b5", "8100", "0806", "0800", "86dd"}, "the protocols of serve.c"
    seen = numbers(wire, "a")
    assert seen == list(range(seen[0], seen[-1] + 1)), "frames are missing"


@pytest.mark.loses_host
def test_fence_responds_only_after_the_host_is_off(hosts: dict[str, Machine]) -> None:
    """Host b fences host a, as its secondary would."""
    a, b = hosts["a"], hosts["b"]
    record = a.record
    assert record
    before = time.monotonic()
    answer = b.ssh(f"CHECKPOINTD_FENCE_HOST={a.address} lab-fence")
    assert time.monotonic() - before < 60
    assert "off" in answer.out
    assert not record.process.alive()
    with pytest.raises(LabError, match="host a is off"):
        a.ssh("true")
    assert "off" in b.ssh("lab-fence a").out, "a host that is already off counts as fenced"
    assert b.ssh("lab-fence unknown", check=False).code != 0
