"""`check`, the handshake, the choice of a standby and `status` agree on the same facts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.cluster.local import local_host
from checkpointd.devices.net.topology import Interface
from checkpointd.devices.net.uplink import Bridged
from checkpointd.ha.schema import GuestSpec, Host
from checkpointd.hypervisor.base import PAGE_SIZE, Capacity
from checkpointd.secondary.guest import monitor
from checkpointd.util.check_result import Verdict, first_refusal
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.wire import messages as m
from checkpointd.wire.one_shot_client import connect
from checkpointd.wire.sockets import Endpoint
from tests.support.harness.processes import until
from tests.support.harness.timeouts import LONG
from tests.support.rigs.secondary import INFO, OTHER, SecondaryLab

CPU = CpuPolicy((0b11,), (13,))
GUEST = replace(INFO, nr_pfns=4096, ram_pages=4096, config={"xen": "4.17", "vcpus": 64}).requiring(CPU, None)
ENOUGH = Capacity(1 << 40, 1 << 40, "4.17", CPU)
ALMOST = 3 << 20  # bytes; INFO fits with one extent more
STANDBY = Host(name="beta", key="b", address="192.0.2.1", agent_port=1, control_port=2, bulk_port=3)
OWNER = replace(STANDBY, name="alpha", key="a")


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        pytest.param({"memory_free": 2 * GUEST.ram_pages * PAGE_SIZE}, None, id="no memory for buffers"),
        pytest.param({"xen": "", "memory_free": 1 << 20}, "insufficient-memory", id="no memory for the replica"),
        pytest.param({"guest_memory_free": 64 << 20}, "insufficient-memory", id="no memory for 64 vCPUs"),
        pytest.param({"guest_memory_free": 0, "domains": {GUEST.uuid: 1 << 30}}, None, id="existing domain"),
        pytest.param({"xen": "4.16"}, "peer-version-older", id="older Xen"),
        pytest.param({"cpu": replace(CPU, features=(0b01,))}, "cpu-features-missing", id="older CPU"),
    ],
)
def test_all_callers_give_the_same_verdict(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], code: str | None
) -> None:
    hypervisor, capacity = lab.secondary.hypervisor, Mock(return_value=replace(ENOUGH, **changes))
    monkeypatch.setattr(hypervisor, "capacity", capacity)
    constants: dict[str, Any] = {"guests": {}, "unverified": [], "starts_at_boot": False, "check_can_announce": None}
    for method, result in constants.items():
        monkeypatch.setattr(hypervisor, method, Mock(return_value=result), raising=False)
    monkeypatch.setattr(local_host, "choose_hypervisor", lambda *_: hypervisor)
    monkeypatch.setattr(monitor, "CHECK_INTERVAL_NS", 0)

    agent = local_host.LocalHost(run_dir=lab.directory / "run", state_dir=lab.directory / "agent", host=STANDBY)
    placement = agent.requests.prepare_standby(GuestSpec(info=GUEST), OWNER)
    assert (placement.code if placement else None) == code

    endpoint = Endpoint("127.0.0.1", lab.secondary_keys.own().public, *lab.secondary.ports)
    with connect(lab.context, endpoint, lab.primary_keys.own(), LONG) as connection:
        assert first_refusal(connection.request(m.CheckRequest(GUEST), m.CheckReply, LONG).readiness) == placement

    if placement:
        rejected = lab.engine(session=6, info=GUEST)
        refused = rejected.wait(m.Refused)
        is_retried = code != "insufficient-memory"
        assert (refused.code, refused.text) == ("replica-unavailable" if is_retried else code, str(placement))
        rejected.close()
        capacity.return_value = ENOUGH
    lab.engine(info=GUEST).protect()
    until(lambda: lab.secondary.domain()["not_ready"] is None, "the first periodic check")
    if placement:
        capacity.return_value = replace(ENOUGH, **changes)
        until(lambda: lab.secondary.domain()["not_ready"], "the next periodic check")
        assert lab.secondary.domain()["not_ready"]["code"] == code


def test_host_only_bridge_is_a_warning_in_check_status_and_heartbeats(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    constants: dict[str, Any] = {"guests": {}, "unverified": [], "starts_at_boot": False, "check_can_announce": None}
    for method, result in (constants | {"attachments": (Bridged("backend"),)}).items():
        monkeypatch.setattr(lab.secondary.hypervisor, method, Mock(return_value=result), raising=False)
    for module in ("topology", "host_only"):
        interfaces = Mock(return_value={1: Interface("backend", "bridge")})
        monkeypatch.setattr(f"checkpointd.devices.net.{module}.read_interfaces", interfaces)

    endpoint = Endpoint("127.0.0.1", lab.secondary_keys.own().public, *lab.secondary.ports)
    with connect(lab.context, endpoint, lab.primary_keys.own(), LONG) as connection:
        results = connection.request(m.CheckRequest(INFO), m.CheckReply, LONG).readiness
    found = [(each.name, each.verdict) for each in results if each.code == "host-only-bridge"]
    assert found == [("peer bridge", Verdict.WARNING)]

    engine = lab.engine().protect()

    def is_ready_with_warning() -> bool:
        acks = [each for each in list(engine.got) if isinstance(each, m.HeartbeatAck)]
        return any(each.ready and each.fitness.ok and each.fitness.client_network.warning for each in acks)

    until(is_ready_with_warning, "the warning in a heartbeat")
    assert lab.secondary.domain()["fitness"]["client_network"]["problem"]["code"] == "host-only-bridge"


@pytest.mark.parametrize(("retained", "reply"), [(True, m.HelloAck), (False, m.Refused)])
def test_resync_on_a_full_host_is_admitted_only_into_the_retained_pages(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, retained: bool, reply: type[m.Message]
) -> None:
    """After --max-output-delay, the primary invalidates the replica and opens a new session."""
    engine = lab.engine().protect()
    monkeypatch.setattr(lab.secondary.hypervisor, "capacity", lambda: replace(ENOUGH, xen="", memory_free=ALMOST))
    engine.control.send(m.Invalidate("output was delayed"))
    engine.wait(m.Invalidated)
    until(lambda: lab.secondary.service.retentions.sizes() and not lab.secondary.domain()["reserved_bytes"], "the drop")
    if not retained:
        lab.secondary.service.retentions.free([INFO.uuid])
    resync = lab.engine(session=8)

    def replies() -> set[type[m.Message]]:
        return {type(each) for each in list(resync.got)} & {m.HelloAck, m.Refused}

    until(replies, "the reply to HELLO")
    assert replies() == {reply}
    codes = {each.code for each in list(resync.got) if isinstance(each, m.Refused)}
    assert codes <= {"peer-memory-tight"}, "after insufficient-memory the primary would exit, with its output blocked"


@pytest.mark.parametrize(("free", "reply"), [(0, m.Refused), (ALMOST, m.HelloAck), (1 << 30, m.HelloAck)])
def test_retained_memory_is_freed_only_if_another_guest_then_fits(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, free: int, reply: type[m.Message]
) -> None:
    engine, retained = lab.engine().protect(), lab.secondary.service.retentions.sizes
    engine.control.send(m.Invalidate("stopped"))
    until(lambda: retained() and not lab.secondary.domain()["reserved_bytes"], "the retention")
    size = retained()[INFO.uuid]

    def capacity() -> Capacity:
        return replace(ENOUGH, xen="", memory_free=free + size - sum(retained().values()))

    monkeypatch.setattr(lab.secondary.hypervisor, "capacity", capacity)
    lab.engine(session=8, info=OTHER).wait(reply)
    assert bool(retained()) is (free != ALMOST)
