"""Changed options reach each part of a running engine and its secondary, within one session."""

from __future__ import annotations

from typing import Any

import pytest

from checkpointd.daemon.config import RELOADABLE
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import UsageError
from tests.support.harness.processes import until
from tests.support.rigs.pair import MS, Engine, Pair

pytestmark = pytest.mark.slow

HOUR = 3_600_000 * MS
CHANGES: dict[str, Any] = {
    "mode": "colo",
    "interval": 30 * MS,
    "max_interval": 700 * MS,
    "max_overhead": 0.3,
    "heartbeat": 35 * MS,
    **dict.fromkeys(("ack_timeout", "peer_timeout", "max_output_delay", "suspend_timeout", "stall_timeout"), 99 * HOUR),
    **dict.fromkeys(("fence_delay", "fence_timeout", "hold_down"), 2 * HOUR),
    "on_peer_loss": "fence",
    "fence_command": ("false",),
    "fence_check": ("true",),
    "max_throttle": 0.7,
    "audit_pages": 3,
    "compression": "always",
    "sync_rate": 64 << 20,
}


def parameters(engine: Engine) -> list[object]:
    """Return what the parts of an engine have derived from its options."""
    service: Any = engine.service
    machine = service._machine
    return [
        *(machine.policy, machine.scheduler.policy, machine._next._policy, machine._yield._policy),
        machine._next.stall.limit_ns,
        *(machine.flow._policy, machine.flow.window._policy),
        service._control._session._heartbeat_ns,
        service._control._probe_ns,
        service._memory.suspend_timeout_ns,
        service._memory.audit_rate,
        service._reporter._late_acks._unit,
        service._fencer._options.fence_command,
        service._sender.compressor.mode,
        service._colo._policy._max_grace_ns,
        service._peer.settings,
    ]


@pytest.mark.representative
def test_reloaded_engine_has_the_parameters_of_a_new_one(pair: Pair) -> None:
    assert set(RELOADABLE) - CHANGES.keys() == {"log_level", "fence_devices", "probe_address"}, "add it to CHANGES"
    guest, secondary = pair.guest(disk=1 << 20), pair.secondary()
    engine = pair.engine(guest, secondary, max_output_delay=HOUR)  # a shortened limit would be deferred
    engine.wait("protected")
    before = parameters(engine)
    engine.reload(**CHANGES)
    until(lambda: all(old != new for old, new in zip(before, parameters(engine), strict=True)), "the other threads")
    reloaded = parameters(engine)
    assert vars(engine.machine._arbiter)["_fence_delay_ns"] == 101 * HOUR
    engine.stop()
    fresh = pair.engine(guest, secondary, **CHANGES)
    fresh.wait("protected")
    assert reloaded == parameters(fresh)


def test_changes_in_both_directions_keep_the_guest_protected_and_its_replica_exact(pair: Pair) -> None:
    guest, secondary = pair.guest(disk=1 << 20), pair.secondary()
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    client, records = guest.client("client"), OwnershipStore(engine.options.state_dir, "secondary")
    for interval, compression in ((None, "always"), (10 * MS, "off"), (None, "auto")):
        engine.reload(mode="colo", interval=interval, compression=compression)
        until(lambda: (colo := engine.service.status().colo) and colo.mode == "colo", "COLO")
        until(lambda: records.load(guest.info.uuid).colo, "the mode in the secondary's record")
        client.incr("n")
        engine.reload(mode=None)
        client.incr("n")
        until(lambda: not (engine.service.status().colo or secondary.status(guest).secondary_vm), "the end of COLO")
        until(lambda: not records.load(guest.info.uuid).colo, "the mode in the secondary's record")
    for mode in ("colo", "remus") * 3:  # also while the secondary VM is being created or removed
        engine.reload(mode=mode)
    assert int(client.incr("n").value) == 7
    assert engine.states[engine.states.index("protected") :] == ["protected"]
    assert not secondary.replica(guest).difference


def test_probe_address_reaches_the_secondary_although_a_message_is_lost(pair: Pair) -> None:
    guest, secondary = pair.guest(), pair.secondary()
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    driver: Any = secondary.driver(guest)
    driver._on_settings = lambda _: delattr(driver, "_on_settings")
    followed: list[str] = []
    for monitor in (driver._network_monitor, engine.service._network_monitor):
        vars(monitor)["follow"] = lambda _, network: followed.append(network.probe_address)
    engine.reload(probe_address="192.0.2.1")
    until(lambda: followed == ["192.0.2.1"] * 2, "the probes of both hosts")


def test_heartbeat_that_would_cause_a_failover_is_refused(pair: Pair) -> None:
    engine = pair.engine(pair.guest(), pair.secondary())
    before = engine.wait("protected").options.in_effect
    with pytest.raises(UsageError, match="the secondary's --peer-timeout"):
        engine.reload(heartbeat=HOUR, peer_timeout=3 * HOUR, interval=30 * MS)
    assert engine.settle().options.in_effect == before
