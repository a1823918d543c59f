"""The renewal of a device model that has grown, and the warning about it."""

from __future__ import annotations

import mmap
import os

import pytest

from checkpointd.hypervisor.xen.devices import device_model
from checkpointd.util.check_result import MIB
from checkpointd.util.proc import anonymous_memory


@pytest.mark.parametrize(
    ("used", "available", "warns"), [(40, 10, False), (1000, 2000, False), (1600, 1400, True), (200, 700, True)]
)
def test_warning_needs_a_grown_qemu_and_a_shortage_in_dom0(
    monkeypatch: pytest.MonkeyPatch, used: int, available: int, warns: bool
) -> None:
    monkeypatch.setattr(device_model, "anonymous_memory", lambda _: used * MIB)
    monkeypatch.setattr(device_model, "available_memory", lambda: available * MIB)
    monkeypatch.setattr(device_model, "total_memory", lambda: 4096 * MIB)
    assert bool(device_model.check_memory(1)) is warns


@pytest.mark.parametrize("available", [500, 1000, 2000, 3500])
def test_renewal_precedes_the_warning_by_hours_unless_qemu_is_new(
    monkeypatch: pytest.MonkeyPatch, available: int
) -> None:
    """dom0 has `available` MiB left before the leak begins."""
    monkeypatch.setattr(device_model, "total_memory", lambda: 4096 * MIB)

    def leak(size: int) -> None:
        monkeypatch.setattr(device_model, "anonymous_memory", lambda _: (40 + size) * MIB)
        monkeypatch.setattr(device_model, "available_memory", lambda: (available - size) * MIB)

    size, pid = 0, os.getpid()
    leak(size)
    while not device_model.check_memory(pid):
        leak(size := size + 1)
    assert not device_model.needs_renewal(pid), "this process is younger than RENEWAL_AGE"
    monkeypatch.setattr(device_model, "RENEWAL_AGE", 0)
    leak(size - 40)  # 3.6 hours earlier, at 50 checkpoints a second
    assert device_model.needs_renewal(pid)
    leak(0)
    assert not device_model.needs_renewal(pid)


def test_qemu_that_has_exited_has_no_warning() -> None:
    assert device_model.check_memory(1 << 23) is None  # above Linux's PID_MAX_LIMIT


def test_anonymous_memory_is_in_bytes_and_omits_untouched_mappings() -> None:
    with mmap.mmap(-1, 1 << 40, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ):
        assert 8 * MIB < anonymous_memory(os.getpid()) < 1 << 40
