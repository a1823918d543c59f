"""Kills an engine at each step of configuring a guest's interface. No packet may leave early, and the state file must
match the interface.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.net import state, tc
from checkpointd.devices.net.buffer import NetworkOutput, unplug_orphaned
from tests.support.harness.processes import wait_stopped
from tests.support.rigs.network import Network, frame, next_text

LIMIT = 1 << 20  # bytes

# An engine that performs the given steps, with a failpoint after each. The step "engine" is its start.
ENGINE = f"""
import sys
from pathlib import Path
from checkpointd.util import failpoints
from checkpointd.devices.net.buffer import NetworkOutput, unplug_orphaned

path = Path(sys.argv[1])
for step in sys.argv[2:]:
    if step == "engine":
        output = NetworkOutput({{"vif1.0": 0}}, path, {LIMIT}, uuid="8a5e", domid=1, name="web")
    elif step == "follow":
        output.sync_interfaces({{"vif1.0": 0, "vif1.1": 1}})
    elif step == "open-left":
        unplug_orphaned(path)
    else:
        getattr(output, step)()
    failpoints.point(step)
"""

# What an earlier engine left, this engine's steps, the failpoint of the kill, and the expected result: is the interface
# blocked, and may it be unblocked?
FULL_CYCLE = ["engine", "plug", "unplug", "close"]
KILLS = [
    ("nothing", FULL_CYCLE, "output.recorded", False, True),
    ("nothing", FULL_CYCLE, "output.tap", False, True),
    ("nothing", FULL_CYCLE, "output.redirected", True, True),
    ("nothing", FULL_CYCLE, "engine", True, True),
    ("nothing", FULL_CYCLE, "output.plug-recorded", True, False),
    ("nothing", FULL_CYCLE, "plug", True, False),
    ("nothing", FULL_CYCLE, "output.unplug-recorded", True, True),
    ("nothing", FULL_CYCLE, "unplug", True, True),
    ("nothing", FULL_CYCLE, "output.passing", False, True),
    ("nothing", FULL_CYCLE, "output.cleared", False, True),
    ("nothing", FULL_CYCLE, "output.closed", False, True),
    ("nothing", ["engine", "plug", "close"], "close", True, False),
    ("held output", FULL_CYCLE, "output.recorded", True, False),
    ("held output", FULL_CYCLE, "output.blocked", True, False),
    ("held output", FULL_CYCLE, "output.tap", True, False),
    ("held output", FULL_CYCLE, "output.redirected", True, False),
    ("held output", ["open-left"], "output.orphan-cleared", False, True),
    ("open output", FULL_CYCLE, "output.recorded", True, True),
    ("open output", FULL_CYCLE, "output.tap", True, True),
    ("open output", FULL_CYCLE, "output.redirected", True, True),
]


@pytest.fixture
def net(net: Network) -> Network:
    """The guest sends only the test's frames."""
    net.guest.disable_ipv6()
    return net


@pytest.fixture
def client(net: Network) -> Iterator[socket.socket]:
    with net.client.wire() as packets:
        packets.settimeout(60)
        yield packets


def engine(path: Path) -> NetworkOutput:
    return NetworkOutput({"vif1.0": 0}, path, LIMIT, uuid="8a5e", domid=1, name="web")


def leave_behind(path: Path, what: str) -> None:
    """Create the state that a killed engine leaves: everything except its tap devices."""
    output = engine(path)
    if what == "held output":
        output.plug()
    output._require_open().close()


def kill_at(path: Path, steps: list[str], point: str, guest: socket.socket) -> None:
    """Run the steps in another process in this thread's network namespace, and kill it at the failpoint. The guest
    sends one frame before the kill and one after it.
    """
    command = [sys.executable, "-c", ENGINE, str(path), *steps]
    with subprocess.Popen(command, env={**os.environ, "CHECKPOINTD_FAULTS": f"{point}=stop"}) as process:
        assert wait_stopped(process.pid), "the engine exited before the failpoint"
        guest.send(frame(b"as it is killed"))
        process.kill()
    guest.send(frame(b"afterwards"))


@pytest.mark.representative
@pytest.mark.parametrize(("left", "steps", "point", "blocked", "may_unplug"), KILLS)
def test_killed_engine_leaks_no_output_and_leaves_an_accurate_state_file(
    net: Network,
    client: socket.socket,
    tmp_path: Path,
    left: str,
    steps: list[str],
    point: str,
    blocked: bool,
    may_unplug: bool,
) -> None:
    path, vif = state.path_of(tmp_path, 1), tc.index_of("vif1.0")
    assert vif is not None
    with net.guest.wire() as guest:
        if left != "nothing":
            leave_behind(path, left)
        kill_at(path, steps, point, guest)
        assert tc.is_redirected(vif) == blocked
        found = state.load(path)
        assert found is not None
        assert found.may_unplug == may_unplug

        # The next process finds the same state, and can clean up.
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
    passes = [b"open"] if blocked else [b"as it is killed", b"afterwards", b"open"]
    assert [next_text(client) for _ in passes] == passes


@pytest.mark.parametrize("point", ["output.blocked", "output.tap", "output.redirected"])
def test_hotplugged_interface_is_blocked_at_every_step_after_the_first(
    net: Network, client: socket.socket, tmp_path: Path, point: str
) -> None:
    path = state.path_of(tmp_path, 1)
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03")
    net.guest.disable_ipv6()
    with net.guest.wire("eth1") as guest:
        kill_at(path, ["engine", "plug", "follow"], f"plug>{point}", guest)
        found = state.load(path)
        assert found is not None
        assert (sorted(found.links), found.may_unplug) == (["vif1.0", "vif1.1"], False)
        assert sorted(unplug_orphaned(path)) == ["vif1.0", "vif1.1"]
        guest.send(frame(b"open"))
    assert next_text(client) == b"open"
