"""An engine is killed at each step of its work on a guest's interface: nothing leaves early, and its note says how
things are.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.net import state, tc
from checkpointd.net.buffer import NetworkOutput, unplug_orphaned
from tests.support.processes import wait_stopped
from tests.support.rigs.network import Network, frame, next_text

LIMIT = 1 << 20  # bytes

# An engine that does what it is told, with a fault point after each step. "engine" stands for its beginning.
ENGINE = f"""
import sys
from pathlib import Path
from checkpointd.util import failpoints
from checkpointd.net.buffer import NetworkOutput, unplug_orphaned

path = Path(sys.argv[1])
for step in sys.argv[2:]:
    if step == "engine":
        output = NetworkOutput(["vif1.0"], path, {LIMIT}, uuid="8a5e", domid=1, name="web")
    elif step == "follow":
        output.sync_interfaces(["vif1.0", "vif1.1"])
    elif step == "open-left":
        unplug_orphaned(path)
    else:
        getattr(output, step)()
    failpoints.point(step)
"""

# What an earlier engine has left, what this one does, at which point it is killed, and what is so then: is the
# interface shut, may it be opened?
FROM_THE_START = ["engine", "hold", "open", "close"]
DEATHS = [
    ("nothing", FROM_THE_START, "output.recorded", False, True),
    ("nothing", FROM_THE_START, "output.tap", False, True),
    ("nothing", FROM_THE_START, "output.redirected", True, True),
    ("nothing", FROM_THE_START, "engine", True, True),
    ("nothing", FROM_THE_START, "output.plug-recorded", True, False),
    ("nothing", FROM_THE_START, "hold", True, False),
    ("nothing", FROM_THE_START, "output.unplug-recorded", True, True),
    ("nothing", FROM_THE_START, "open", True, True),
    ("nothing", FROM_THE_START, "output.passing", False, True),
    ("nothing", FROM_THE_START, "output.cleared", False, True),
    ("nothing", FROM_THE_START, "output.closed", False, True),
    ("nothing", ["engine", "hold", "close"], "close", True, False),
    ("held output", FROM_THE_START, "output.recorded", True, False),
    ("held output", FROM_THE_START, "output.blocked", True, False),
    ("held output", FROM_THE_START, "output.tap", True, False),
    ("held output", FROM_THE_START, "output.redirected", True, False),
    ("held output", ["open-left"], "output.orphan-cleared", False, True),
    ("open output", FROM_THE_START, "output.recorded", True, True),
    ("open output", FROM_THE_START, "output.tap", True, True),
    ("open output", FROM_THE_START, "output.redirected", True, True),
]


@pytest.fixture
def net(net: Network) -> Network:
    """The guest sends nothing but what the test does."""
    net.guest.silence()
    return net


@pytest.fixture
def client(net: Network) -> Iterator[socket.socket]:
    with net.client.wire() as packets:
        packets.settimeout(60)
        yield packets


def engine(path: Path) -> NetworkOutput:
    return NetworkOutput(["vif1.0"], path, LIMIT, uuid="8a5e", domid=1, name="web")


def leave(path: Path, what: str) -> None:
    """Leave what a killed engine leaves: its taps are gone, and everything else stays."""
    output = engine(path)
    if what == "held output":
        output.plug()
    output._attached().close()


def kill_at(path: Path, steps: list[str], point: str, guest: socket.socket) -> None:
    """Have another process work on the output, in this thread's network namespace, and kill it at this point. The guest
    sends a frame before the kill and one after it.
    """
    command = [sys.executable, "-c", ENGINE, str(path), *steps]
    with subprocess.Popen(command, env={**os.environ, "CHECKPOINTD_FAULTS": f"{point}=stop"}) as process:
        assert wait_stopped(process.pid), "the engine has not come to this point"
        guest.send(frame(b"as it is killed"))
        process.kill()
    guest.send(frame(b"afterwards"))


@pytest.mark.parametrize(("left", "steps", "point", "shut", "may_unplug"), DEATHS)
def test_a_killed_engine_lets_nothing_out_and_leaves_a_true_note(
    net: Network,
    client: socket.socket,
    tmp_path: Path,
    left: str,
    steps: list[str],
    point: str,
    shut: bool,
    may_unplug: bool,
) -> None:
    path, vif = state.path_of(tmp_path, 1), tc.index_of("vif1.0")
    assert vif is not None
    with net.guest.wire() as guest:
        if left != "nothing":
            leave(path, left)
        kill_at(path, steps, point, guest)
        assert tc.is_redirected(vif) == shut
        found = state.load(path)
        assert found is not None
        assert found.may_unplug == may_unplug

        # Whoever comes next finds out the same, and can put everything right.
        if may_unplug:
            unplug_orphaned(path)
        else:
            output = engine(path)
            assert output.stats().buffering
            output.unplug()
            output.close()
        assert not path.exists()
        assert not tc.has_qdisc(vif)
        guest.send(frame(b"open"))
    passes = [b"open"] if shut else [b"as it is killed", b"afterwards", b"open"]
    assert [next_text(client) for _ in passes] == passes


@pytest.mark.parametrize("point", ["output.blocked", "output.tap", "output.redirected"])
def test_an_interface_that_comes_later_is_shut_at_each_step_after_the_first(
    net: Network, client: socket.socket, tmp_path: Path, point: str
) -> None:
    path = state.path_of(tmp_path, 1)
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03")
    net.guest.silence()
    with net.guest.wire("eth1") as guest:
        kill_at(path, ["engine", "hold", "follow"], f"hold>{point}", guest)
        found = state.load(path)
        assert found is not None
        assert (sorted(found.links), found.may_unplug) == (["vif1.0", "vif1.1"], False)
        assert sorted(unplug_orphaned(path)) == ["vif1.0", "vif1.1"]
        guest.send(frame(b"open"))
    assert next_text(client) == b"open"
