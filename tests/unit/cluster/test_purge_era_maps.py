"""`unprotect --purge` on a host whose device-mapper is missing or fails."""

from __future__ import annotations

import errno
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from checkpointd.cluster.local import purge
from checkpointd.devices.block import dm


@pytest.mark.parametrize("code", [errno.ENOENT, errno.ENODEV, errno.EACCES, errno.EIO])
def test_era_maps_are_omitted_only_without_device_mapper(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    monkeypatch.setattr(dm, "read", Mock(side_effect=OSError(code, "planted")))
    info = Mock(uuid="22345678-1234-4234-8234-123456789abc", disks={"xvda": 1 << 20})
    with pytest.raises(OSError, match="planted") if code == errno.EIO else nullcontext():
        assert purge._open_era_maps(info) == {}
