"""Other commands and events while C receives the disks as the learner. A is the owner, and B the standby."""

from __future__ import annotations

import pytest

from tests.support.simulation import learner
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import TICK
from tests.support.simulation.schedules import apply_all

pytestmark = pytest.mark.slow

COPY = 5.0  # s
DRAIN, MOVE = "wait 3; drain b", "wait 3; switchover-to c"
STOPPED_DRAIN, STOPPED_MOVE = "stop-guest; wait 8; drain b", "stop-guest; wait 8; switchover-to c"
POWER_CYCLE = "power-off a; power-off b; power-off c; wait 1; power-on c; power-on b; power-on a"


@pytest.mark.parametrize(
    ("work", "event", "hosts"),
    [
        (DRAIN, "guest a reboot", "ac"),
        (DRAIN, "guest a crash", "ac"),
        (DRAIN, "configure larger", "ac"),
        (DRAIN, "stop-guest", "ac"),
        (DRAIN, f"cluster-shutdown; wait 4; {POWER_CYCLE}; wait 1; start-guest", "ac"),
        (DRAIN, "power-off c; undrain b; remove-host c", "ab"),
        (DRAIN, "power-off b; remove-host b", "ac"),
        (DRAIN, "drain c", "ab"),
        (DRAIN, "quorum lost; wait 8; quorum regained", "ac"),
        (MOVE, "guest a reboot", "ca"),
        (MOVE, "stop-guest", "ab"),
        (MOVE, "power-off c; remove-host c", "ab"),
        (STOPPED_DRAIN, "start-guest", "ac"),
        (STOPPED_DRAIN, "volume a ahead", "a"),
        (STOPPED_DRAIN, "volume a modified", "ab"),
        (STOPPED_DRAIN, "volume b unavailable", "ac"),
        (STOPPED_DRAIN, POWER_CYCLE, "ac"),
        (STOPPED_DRAIN, "power-off c; remove-host c", "ab"),
        (STOPPED_DRAIN, "power-off a; remove-host a", "cb"),
        (STOPPED_MOVE, "drain c", "ab"),
        (STOPPED_MOVE, "drain a", "cb"),
        (STOPPED_MOVE, "volume a ahead", "a"),
        (STOPPED_MOVE, "volume a modified", "ab"),
        (STOPPED_MOVE, "start-guest", "ab"),
    ],
)
def test_interrupted_copy_leaves_no_request(monkeypatch: pytest.MonkeyPatch, work: str, event: str, hosts: str) -> None:
    monkeypatch.setattr(learner, "ROUNDS", round(COPY / TICK))
    world = Cluster()
    with world.reporting(event):
        apply_all(world, work)
        world.wait(lambda: world.host("a").learner is not None)
        apply_all(world, f"wait 1; {event}; wait 25")
        record, spec = world.etcd.record, world.etcd.spec
        assert "".join(world.etcd.hosts[each].name for each in (record.owner, record.standby) if each) == hosts
        assert (spec.learner, spec.move_to, spec.move_term) == (None, None, 0)
        assert not any(host.learner for host in world.hosts)
        assert record.is_stopped or world.is_protected()
