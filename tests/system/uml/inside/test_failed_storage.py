"""Volumes that fail, hang or fill up, with the real device-mapper, NBD and file systems."""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.devices.block import dm, io_stall
from checkpointd.devices.block.capture.mirror import MirroredDisks
from checkpointd.devices.block.nbd_device import MARGIN
from checkpointd.devices.block.tracking.storage_probe import StorageProbe
from checkpointd.util.errors import HypervisorError
from tests.support.harness.processes import until
from tests.support.rigs.lvm import sh
from tests.system.uml.inside.mirrored_guest import DEVICE, INFO, SIZE, UUID, Guest
from tests.system.uml.inside.test_storage import MIB, Host, loop_device, write

ERRORS = dm.Table(SIZE // dm.SECTOR, "error", "")
EIO = os.strerror(errno.EIO)


@pytest.fixture
def guest(tmp_path: Path) -> Iterator[Guest]:
    guest = Guest(tmp_path)
    guest.disks.write_log.start()
    guest.disks.watch()
    yield guest
    guest.end()


def read_block(device: str, offset: int = 0) -> None:
    with open(os.open(device, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file:
        os.preadv(file.fileno(), [mmap.mmap(-1, 4096)], offset)


def write_block(device: str) -> None:
    with open(os.open(device, os.O_WRONLY | os.O_DIRECT), "wb", buffering=0) as file:
        file.write(mmap.mmap(-1, 4096))


def flush(device: str) -> None:
    with open(device, "rb", buffering=0) as file:
        os.fsync(file.fileno())


def repair(guest: Guest) -> None:
    dm.exchange("volume", dm.linear(SIZE, dm.number_of(guest.loop)))


def fail_writes(guest: Guest) -> None:
    dm.exchange("volume", ERRORS._replace(kind="flakey", params=f"{guest.loop} 0 0 3600 1 error_writes"))


def code(volume: str | Path) -> str | None:
    problem = StorageProbe("the volume", Path(volume)).test()
    return problem.code if problem else None


# ---------------------------------------------------------------- errors that reach the guest


def test_read_error_is_found_before_the_mirror_is_polled(guest: Guest) -> None:
    dm.exchange("volume", ERRORS)
    with guest.disks._lock:
        assert guest.disks.io_error() is None
        with pytest.raises(OSError, match=EIO):
            read_block(guest.disk)
        repair(guest)
        assert guest.disks.io_error()


@pytest.mark.parametrize("request_", [write_block, flush])
def test_write_error_outlasts_the_mirror_and_the_repair(guest: Guest, request_: Callable[[str], None]) -> None:
    fail_writes(guest)
    with pytest.raises(OSError, match=EIO):
        request_(guest.disk)
    repair(guest)
    assert dm.kind(DEVICE) == "linear"
    assert guest.disks.io_error()


def test_read_error_during_a_reload_is_found(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = dm.exchange

    def after_an_error(name: str, table: dm.Table) -> None:
        monkeypatch.setattr(dm, "exchange", exchange)
        exchange("volume", ERRORS)
        with pytest.raises(OSError, match=EIO):
            read_block(guest.disk)
        repair(guest)
        exchange(name, table)
        assert guest.disks.io_error()

    monkeypatch.setattr(dm, "exchange", after_an_error)
    guest.disks._drain(0)
    assert guest.disks.io_error()


def test_read_of_the_nbd_device_by_another_program_is_no_error(guest: Guest) -> None:
    with pytest.raises(OSError, match=EIO):
        read_block(dm.path_of(guest.disks._disks[0].nbd), MARGIN)
    guest.disks._drain(0)
    assert guest.disks.io_error() is None


def test_error_of_second_disk_without_an_engine_is_found_by_the_next(guest: Guest) -> None:
    guest.stop_engine()
    below = dm.path_of(dm.create("failing", ERRORS))
    second = dm.path_of(dm.create_linear(dm.device_name(UUID, "xvdb"), below))
    dm.remove("failing", deferred=True)
    info = replace(INFO, disks={"xvda": SIZE, "xvdb": SIZE})
    guest.disks = guest.attach(info)
    guest.disks.watch()
    guest.stop_engine()
    with pytest.raises(OSError, match=EIO):
        write_block(second)  # waits until the supervisor has detached the mirror
    guest.disks = guest.attach(info)
    assert "disk xvdb" in str(guest.disks.io_error())
    guest.disks.write_log.clear_failed()
    assert guest.disks.io_error() is None


# ---------------------------------------------------------------- with the hotplug script and dm-era


@pytest.fixture
def protected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Host, Path, MirroredDisks]]:
    """A host, its guest's device over the device `volume`, and an engine that the test must end."""
    host = Host(tmp_path)
    monkeypatch.setenv("PATH", f"{host.store.programs}:{os.environ['PATH']}")
    with loop_device(tmp_path / "image", SIZE) as loop, closing(host.primary):
        device = host.add(Path(dm.path_of(dm.create_linear("volume", str(loop)))))
        disks = MirroredDisks(INFO, host.run_dir, print, host.primary.attach().restart)
        disks.write_log.start()
        disks.watch()
        write(device, 0, bytes(4096))
        yield host, device, disks
        until(lambda: not dm.names("ckpt-") and not host.primary.nbd.record(), "the end of the cleanup")
        dm.remove("volume", deferred=True)


def test_failed_volume_is_released_with_the_domain(protected: tuple[Host, Path, MirroredDisks]) -> None:
    host, device, disks = protected
    dm.exchange("volume", ERRORS)
    with pytest.raises(OSError, match=EIO):
        write_block(str(device))
    assert disks.io_error()
    host.remove()
    assert disks.io_error()
    assert disks.stall() is None
    disks.end()


def test_hung_volume_blocks_no_call_and_is_released_once_it_responds(
    protected: tuple[Host, Path, MirroredDisks], monkeypatch: pytest.MonkeyPatch
) -> None:
    host, device, disks = protected
    monkeypatch.setattr(io_stall, "SLOW", 0.05)
    with ThreadPoolExecutor() as threads:
        dm.suspend("volume")
        try:
            threads.submit(write_block, str(device))
            until(disks.stall, "a request in flight")
            with pytest.raises(HypervisorError, match="has hung"):
                disks.watch()
            assert disks.io_error() is None
            disks.end()
            host.primary.detach()
        finally:
            dm.resume("volume")


# ---------------------------------------------------------------- the probe


@contextmanager
def device_of(tmp_path: Path) -> Iterator[str]:
    with loop_device(tmp_path / "image", SIZE) as loop:
        try:
            yield dm.path_of(dm.create_linear("probed", str(loop)))
        finally:
            dm.remove("probed", deferred=True)


def test_probe_of_device_finds_read_only_and_errors(tmp_path: Path) -> None:
    with device_of(tmp_path) as device:
        assert code(device) is None
        sh(f"blockdev --setro {device}")
        assert code(device) == "volume-read-only"
        sh(f"blockdev --setrw {device}")
        dm.exchange("probed", ERRORS)
        assert code(device) == "volume-io-error"


def test_probe_of_file_finds_frozen_full_read_only_and_failed_file_system(tmp_path: Path) -> None:
    root, view = tmp_path / "mounted", tmp_path / "view"
    sparse, allocated = root / "sparse", root / "allocated"
    with device_of(tmp_path) as device, ThreadPoolExecutor() as threads:
        sh(f"mkfs.ext4 -q {device}; mkdir {root}; mount {device} {root}; fallocate -l 1M {allocated}")
        sh(f"truncate -s 4M {sparse}; echo data >>{sparse}; fsfreeze -f {root}")
        frozen = threads.submit(code, sparse)
        try:
            with pytest.raises(TimeoutError):
                frozen.result(0.5)
        finally:
            sh(f"fsfreeze -u {root}")
        assert frozen.result() is None
        sh(f"cat /dev/zero >{root}/filler || true")
        assert (code(sparse), code(allocated)) == ("volume-full", None)
        sh(f"rm {root}/filler; mkdir {view}; mount -o bind,ro {root} {view}")  # as ProtectSystem= does
        assert code(view / "sparse") is None
        sh(f"mount -o remount,ro {root}")
        assert code(sparse) == code(view / "sparse") == "volume-read-only"
        sh(f"umount {view}; mount -o remount,rw {root}")
        assert code(sparse) is None
        dm.exchange("probed", ERRORS)
        assert code(sparse) == "volume-io-error"
        sh(f"umount {root}")


def test_probe_of_thin_volume_finds_full_pool(tmp_path: Path) -> None:
    with loop_device(tmp_path / "metadata", 4 * MIB) as metadata, loop_device(tmp_path / "data", MIB) as data:
        pool = dm.create("pool", dm.Table(2048, "thin-pool", f"{metadata} {data} 128 0 1 error_if_no_space"))
        dm.message("pool", "create_thin 0")
        thin = dm.path_of(dm.create("thin", dm.Table(8192, "thin", "{}:{} 0".format(*pool))))
        assert code(thin) is None
        sh(f"dd if=/dev/zero of={thin} bs=64k oflag=direct || true")
        assert code(thin) == "volume-full"
        dm.remove("thin")
        dm.remove("pool")
