"""The level `mirrored` with real daemons: when it begins, what ends only the memory, and the boot after a failure."""

from __future__ import annotations

import errno
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from checkpointd.devices.block.tracking.storage_probe import volume_problem
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import NoSpaceError
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor, EmbeddedRestorer
from checkpointd.primary.machine import yield_policy
from checkpointd.wire.frames import Kind
from tests.support.harness.clock import NEVER_NS, ON_REQUEST_NS
from tests.support.harness.processes import until
from tests.support.rigs.pair import Engine, Guest, Pair, Secondary

pytestmark = pytest.mark.slow

DISK = 2 << 20  # bytes
KEYS = ["a", "b", "c"]


def save_keys(guest: Guest, value: str) -> None:
    client = guest.client(value)
    for key in KEYS:
        client.set(key, value)
        client.save(key)


def assert_boots_with(value: str, guest: Guest, secondary: Secondary) -> None:
    """Fail the owner, and check that the standby boots the guest with each saved key, and without its memory."""
    guest.client("volatile").set("unsaved", value)
    guest.kill()
    secondary.drop_control_messages()
    secondary.expire(guest, "active")
    client = guest.client("reader")
    assert [client.get(key).value for key in KEYS] == [value] * len(KEYS)
    assert client.get("unsaved").value != value


def mirrored(pair: Pair, **options) -> tuple[Guest, Secondary, Engine]:
    guest, secondary = pair.guest(disk=DISK), pair.secondary()
    engine = pair.engine(guest, secondary, **options)
    engine.wait("mirrored")
    return guest, secondary, engine


@pytest.mark.representative
def test_mode_disks_boots_with_each_confirmed_write(pair: Pair) -> None:
    guest, secondary, engine = mirrored(pair, mode="disks")
    save_keys(guest, "one")
    status = secondary.wait(guest, "standby")
    assert (status.copy_to_promote, status.replica_bytes) == ("disks", 0)
    assert "protected" not in engine.states
    assert_boots_with("one", guest, secondary)


def test_output_waits_for_the_ack_of_a_disk_epoch(pair: Pair) -> None:
    guest, secondary, engine = mirrored(pair, mode="disks")
    acks, transport = secondary.acks(guest), guest.transport()
    acks.lose = True
    before = guest.step
    transport.send(b"user 1 set key value")
    until(lambda: guest.step > before and engine.machine.in_flight, "a disk epoch in flight")
    assert transport.receive(0) is None
    acks.stop()
    until(lambda: transport.receive(0.01), "the reply")


@pytest.mark.representative
def test_owner_fails_during_the_memory_sync(pair: Pair) -> None:
    guest, secondary, engine = mirrored(pair, mode="disks")
    engine.machine._next_arena = lambda: None  # disk epochs do not use it, so only the pre-copy stalls
    engine.reload(mode="remus")
    until(lambda: engine.machine._memory.step.name == "REPLICATING", "the memory's replica")
    save_keys(guest, "one")
    assert engine.settle().state == "mirrored"
    assert_boots_with("one", guest, secondary)


def test_mode_changes_without_a_resync(pair: Pair) -> None:
    guest, secondary, engine = pair.protected(disk=DISK)
    states, sent = len(engine.states), engine.gate.disk_bytes
    for _ in range(2):
        engine.reload(mode="disks")
        engine.wait("mirrored")
        until(lambda: secondary.status(guest).replica_bytes == 0, "the release of the replica's memory")
        engine.reload(mode="remus")
        engine.wait("protected")
        engine.committed()
        assert not secondary.replica(guest).difference
    assert engine.states[states:] == ["mirrored", "protected"] * 2
    assert engine.gate.disk_bytes == sent


def test_standby_stores_the_mode_for_the_reverse_direction(pair: Pair) -> None:
    guest, _, engine = mirrored(pair, mode="disks")
    records = OwnershipStore(engine.options.state_dir, "secondary")
    assert records.peer_mode(guest.info.uuid) == "disks"
    engine.reload(mode="remus")
    until(lambda: records.peer_mode(guest.info.uuid) is None, "the new mode")


def test_stalled_pages_drop_only_the_memory(pair: Pair) -> None:
    guest, secondary, engine = pair.protected(disk=DISK, max_output_delay=ON_REQUEST_NS, peer_timeout=NEVER_NS)
    states = len(engine.states)
    engine.gate.hold(lambda header: header.kind is Kind.CONTEXT)
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(guest.client("user").set, "key", "value")
        until(lambda: engine.gate.waiting and engine.service._stats.output_waiting(), "a waiting client")
        engine.clock.advance(ON_REQUEST_NS * 2 // 3)
        assert reply.result().version == 1
    engine.gate.let_go()
    engine.wait("protected")
    engine.committed()
    assert engine.states[states:] == ["mirrored", "protected"]
    assert not secondary.replica(guest).difference


def test_guest_that_does_not_suspend_is_mirrored(pair: Pair) -> None:
    guest, secondary = pair.guest(disk=DISK), pair.secondary()
    engine = pair.engine(guest, secondary, tap=lambda table: table.replace("suspend", lambda *_: -errno.ECANCELED))
    engine.wait("mirrored")
    until(lambda: engine.machine.suspend_problem, "a refused suspension")
    save_keys(guest, "one")
    assert_boots_with("one", guest, secondary)


def test_standby_without_memory_mirrors_until_it_has_some(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_):
        raise NoSpaceError("The host has too little free memory.")

    with monkeypatch.context() as patched:
        patched.setattr(EmbeddedRestorer, "open_memory", refuse)
        guest, secondary, engine = mirrored(pair)
        until(lambda: "too little free memory" in str(engine.settle().reason), "the cause in the status")
        save_keys(guest, "one")
    engine.wait("protected")
    engine.committed()
    assert engine.states.count("syncing") == 1
    assert not secondary.replica(guest).difference


@pytest.mark.representative
def test_switchover_of_a_mirrored_guest_keeps_its_memory(pair: Pair) -> None:
    guest, secondary, engine = mirrored(pair, mode="disks")
    client = guest.client("user")
    client.set("unsaved", "value")
    engine.service.switchover()
    secondary.wait(guest, "active")
    assert client.get("unsaved").value == "value"


def test_new_engine_continues_with_the_mirrored_disks(pair: Pair) -> None:
    guest, secondary, engine = mirrored(pair, mode="disks")
    save_keys(guest, "one")
    engine.stop()
    pair.engine(guest, secondary, mode="disks").wait("mirrored")
    save_keys(guest, "two")
    assert_boots_with("two", guest, secondary)


def test_failed_disk_moves_a_mirrored_guest_by_a_boot(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    guest, secondary, engine = mirrored(pair, mode="disks")
    until(lambda: engine.machine.fitness.ok and engine.machine.peer_fitness.ok, "evidence from both hosts")
    save_keys(guest, "one")
    monkeypatch.setattr(engine.domain.disks, "retries_errors", False)
    monkeypatch.setattr(engine.domain.disks, "io_error", lambda: volume_problem("the volume", errno.EIO))
    until(lambda: engine.service.status().yield_obstacle, "the fault's detection")
    engine.clock.jump(yield_policy.CONFIRMATION_NS)
    assert secondary.wait(guest, "active").promoted_copy == "disks"
    assert [guest.client("reader-" + key).get(key).value for key in KEYS] == ["one"] * len(KEYS)


def limit_memory(monkeypatch: pytest.MonkeyPatch, free: list[int]) -> None:
    """Make the host report `free[0]` bytes of free memory."""
    capacity = EmbeddedHypervisor.capacity
    monkeypatch.setattr(EmbeddedHypervisor, "capacity", lambda self: replace(capacity(self), memory_free=free[0]))


def test_standby_does_not_fence_the_owner_until_it_can_boot(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    guest, secondary, _ = mirrored(pair, mode="disks")
    save_keys(guest, "one")
    limit_memory(monkeypatch, free := [0])
    secondary.drop_control_messages()
    secondary.clock.expire(lambda: "A boot of the guest needs" in str(secondary.status(guest).reason), "the refusal")
    assert guest.process.poll() is None
    free[0] = 1 << 30
    secondary.expire(guest, "active")
    assert guest.client("reader").get(KEYS[0]).value == "one"


def test_standby_with_room_for_one_of_two_guests_protects_one(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    memory, secondary = 32 << 20, pair.secondary()
    guests = [pair.guest(memory=memory, domid=domid, disk=DISK) for domid in (4, 5)]
    engines = [pair.engine(guest, secondary, mode="disks") for guest in guests]
    for engine in engines:
        engine.wait("mirrored")
    limit_memory(monkeypatch, [memory * 3 // 2])
    for engine in engines:
        engine.reload(mode="remus")
    until(lambda: any(engine.service.status().state == "protected" for engine in engines), "one protected guest")
