"""Virtio devices in QEMU: a disk that grows."""

from __future__ import annotations

import itertools
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.xen.devices import virtio
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.libxen import DOMID
from tests.support.rigs import device_model


@pytest.mark.slow  # only that tier installs the device model
@pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())
def test_set_disk_sizes_changes_only_the_given_disks(tmp_path: Path) -> None:
    volumes, arguments = [tmp_path / "a", tmp_path / "b"], ["-device", "ide-cd"]
    for volume in volumes:
        volume.write_bytes(bytes(4096))
        arguments += ["-drive", f"file={volume},if=none,id={volume.name},format=raw"]
        arguments += ["-device", "virtio-scsi-pci", "-device", f"scsi-hd,drive={volume.name}"]
    qemu, monitor = device_model.DeviceModel(tmp_path, arguments), tmp_path / f"qmp-libxl-{DOMID}"
    try:
        for volume in volumes:
            os.truncate(volume, 8192)
        virtio.set_disk_sizes(monitor, {str(volumes[1]): 8192})
        drives = (each for each in qemu.ask("query-block") if "inserted" in each)
        assert {each["device"]: each["inserted"]["image"]["virtual-size"] for each in drives} == {"a": 4096, "b": 8192}
        with pytest.raises(HypervisorError, match="Parameter 'size'"):
            virtio.set_disk_sizes(monitor, {str(volumes[1]): -1})
    finally:
        qemu.kill()
    with pytest.raises(HypervisorError, match="may still see the old sizes"):
        virtio.set_disk_sizes(monitor, {})


@pytest.mark.parametrize("data", [b'{"event": "RTC_CHANGE"}\n', b" ", b"1\n", b'{"return": [1]}\n', b'{"error": {}}\n'])
def test_resize_with_endless_or_invalid_replies_fails(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    clock = Mock(monotonic=itertools.count(0, virtio.QMP_TIMEOUT / 10).__next__)
    monkeypatch.setattr("checkpointd.hypervisor.xen.devices.device_model.time", clock)
    with pytest.raises((TimeoutError, ValueError), match="QEMU has"):
        virtio._resize(Mock(recv=Mock(side_effect=[data] * 20)), {})
