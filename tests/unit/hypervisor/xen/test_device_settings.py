"""A failover keeps the settings of a virtio guest's devices: the real engine and QEMU, with a scripted guest."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import ROOT, release
from tests.support.harness.processes import until
from tests.support.rigs import device_model
from tests.support.rigs.virtio_engine import VirtioEngine, VirtioHost
from tests.support.rigs.virtio_guest import BLOCK, VirtioGuest
from tests.support.rigs.virtio_qemu import SCRIPT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())]

MAC = bytes.fromhex("00163e000002")


@pytest.fixture(scope="module")
def released_script(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if reason := release.unavailable():
        pytest.skip(reason)
    release.extract(tree := tmp_path_factory.mktemp("released"))
    return tree / SCRIPT.relative_to(ROOT)


def use_script(host: VirtioHost, script: Path) -> None:
    host.build = replace(host.build, script=script)


def add_vlan(guest: VirtioGuest, vlan: int, *, filters: bool) -> None:
    """Do what Linux does for a VLAN interface. `filters`: whether the guest has negotiated the filter."""
    guest.control_nic(b"\0\0\0")  # not promiscuous
    if filters:
        guest.control_nic(b"\2\0" + vlan.to_bytes(2, "little"))


def receives(guest: VirtioGuest, vlan: int) -> bool:
    frame = MAC + b"\2" * 6 + b"\x81\0" + vlan.to_bytes(2) + b"\x88\xb5" + b"tagged".ljust(46)
    guest.qemu.wire.sendall(len(frame).to_bytes(4) + frame)
    guest.inject(b"end")
    received: list[bytes] = []

    def has_ended() -> bool:
        received.extend(guest.receive())
        return b"end" in received

    until(has_ended, "the untagged frame")
    return any(b"tagged" in each for each in received)


def disk_mode(engine: VirtioEngine) -> tuple[bool, bool, str | None]:
    """Return whether the disk reports a write cache, whether a write is flushed, and the code of the advice."""
    guest, before = engine.guest, engine.qemu.shared.flushes
    guest.write(0, b"w" * BLOCK)
    guest.requests.drain()
    is_flushed = engine.qemu.shared.flushes > before
    engine.settle()
    return guest.has_write_cache(), is_flushed, advice.code if (advice := engine.status.advice) else None


CACHED, UNCACHED = (True, False, None), (False, True, "no-write-cache")


@pytest.mark.parametrize("checkpoint", [VirtioEngine.settle, VirtioEngine.audit], ids=["light", "full"])
def test_vlan_and_write_cache_survive_failovers(
    virtio_host: VirtioHost, checkpoint: Callable[[VirtioEngine], None]
) -> None:
    engine = virtio_host.protect()
    add_vlan(engine.guest, 100, filters=engine.guest.filters_vlans)
    for _ in range(2):
        checkpoint(engine)
        engine = virtio_host.take_over(engine)
        checkpoint(engine)  # the next failover must not need a request of the guest
        engine = virtio_host.take_over(engine)
        assert receives(engine.guest, 100)
        assert disk_mode(engine) == CACHED


def test_cache_that_the_guest_has_just_disabled_stays_disabled(virtio_host: VirtioHost) -> None:
    engine = virtio_host.protect()
    engine.settle()
    engine.guest.set_write_cache(enabled=False)
    engine.checkpoint()
    for _ in range(2):
        engine = virtio_host.take_over(engine)
        assert disk_mode(engine) == UNCACHED


def test_state_that_xl_has_saved_gets_no_write_cache(virtio_host: VirtioHost) -> None:
    engine = virtio_host.protect()
    engine.settle()
    engine.state = engine.state.rpartition(b"cached-disks=")[0]
    assert disk_mode(virtio_host.take_over(engine)) == UNCACHED


def test_guest_of_the_previous_release_keeps_its_vlans_and_its_cache_mode(
    virtio_host: VirtioHost, released_script: Path
) -> None:
    use_script(virtio_host, released_script)
    engine = virtio_host.protect()
    assert engine.guest.filters_vlans
    use_script(virtio_host, SCRIPT)
    for last in (100, 101):
        add_vlan(engine.guest, last, filters=True)
        assert disk_mode(engine) == UNCACHED
        engine = virtio_host.take_over(engine)
        assert all(receives(engine.guest, vlan) for vlan in range(100, last + 1))
    assert disk_mode(engine) == UNCACHED


def test_vlans_whose_filter_resembles_a_section_header_survive(virtio_host: VirtioHost, released_script: Path) -> None:
    """The filter is a bitmap in the NIC's state. Here it has the bytes 4, 0, 0, 0, 0, 2, and a name of two letters."""
    vlans = 10, 49, 62, 70
    use_script(virtio_host, released_script)
    engine = virtio_host.protect()
    for vlan in vlans:
        add_vlan(engine.guest, vlan, filters=True)
    engine.checkpoint()
    use_script(virtio_host, SCRIPT)
    guest = virtio_host.take_over(engine).guest
    assert all(receives(guest, vlan) for vlan in vlans)


def test_guest_moves_to_a_host_of_the_previous_release_and_back(virtio_host: VirtioHost, released_script: Path) -> None:
    """There the guest can learn that its disk has no cache, so it must not get one again."""
    engine = virtio_host.protect()
    add_vlan(engine.guest, 100, filters=engine.guest.filters_vlans)
    engine.settle()
    for script in (released_script, SCRIPT):
        use_script(virtio_host, script)
        engine = virtio_host.take_over(engine)
        assert receives(engine.guest, 100)
        assert disk_mode(engine) == UNCACHED


def test_write_same_is_no_larger_than_a_write(virtio_host: VirtioHost) -> None:
    guest = virtio_host.start()
    guest.boot()
    assert guest.write_same_limit() == 256 << 10
