"""The list of device-mapper devices, with a fake sysfs. tests/system/uml tests the ioctls."""

from __future__ import annotations

import errno
import glob
import io
import os

import pytest

from checkpointd.devices.block import dm


def fail_first_device(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def open_name(path: str, encoding: str) -> io.StringIO:
        if path == "dm-0":
            raise OSError(code, os.strerror(code))
        return io.StringIO("ckpt-web-xvda\n")

    monkeypatch.setattr(glob, "glob", lambda _: ["dm-0", "dm-1"])
    monkeypatch.setattr(dm, "open", open_name, raising=False)


@pytest.mark.parametrize("code", [errno.EIO, errno.EINVAL, errno.ENODEV, errno.ENOENT])
def test_names_while_device_is_removed_omits_it(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    fail_first_device(monkeypatch, code)
    assert dm.names("ckpt-") == ["ckpt-web-xvda"]


def test_names_without_descriptors_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    fail_first_device(monkeypatch, errno.EMFILE)
    with pytest.raises(OSError, match="Too many open files"):
        dm.names("ckpt-")
