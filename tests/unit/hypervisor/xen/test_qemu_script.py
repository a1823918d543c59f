"""deploy/xen/qemu-checkpointd, with the arguments of libxl and the real QEMU."""

from __future__ import annotations

import os
import re
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.rigs import device_model
from tests.support.rigs.virtio_qemu import INTERPOSER, install_interposer, install_script

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())]

COMMAND = str(ROOT / "deploy/xen/qemu-checkpointd"), "-nodefaults", "-display", "none", "-monitor", "stdio"
MACHINE = "-machine", "pc,accel=qtest,suppress-vmdesc=on"
NIC = "-device", "virtio-net,id=nic0,netdev=net0,mac=00:16:3e:00:00:02", "-netdev", "hubport,id=net0,hubid=0"


def run(*arguments: str, monitor: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *arguments], input=f"{monitor}\nquit\n", capture_output=True, text=True, check=False
    )


def volume(path: Path) -> Path:
    path.write_bytes(bytes(4096))
    return path


def test_disks_become_virtio_disks_and_a_cdrom_stays(tmp_path: Path) -> None:
    first, second, last = (volume(tmp_path / name) for name in ("first", "with * and space", "last"))
    result = run(
        *MACHINE,
        *NIC,
        *("-drive", f"file={second},if=ide,index=1,media=disk,format=raw,cache=writeback"),
        *device_model.ide_disk(str(first)),
        *("-drive", "if=ide,index=2,readonly=on,media=cdrom,id=ide-5632"),
        *("-drive", f"file={last},id=scsi0-hd15,format=raw,if=none,readonly=on,cache=writeback"),
        *("-device", "scsi-hd,drive=scsi0-hd15,scsi-id=15"),
        monitor="info block\ninfo qtree",
    )
    assert result.returncode == 0, result.stderr
    drives = re.findall(r"(?m)^(\S+) \(#block\d+\): (.*) \(raw.*\n.*\n +Cache mode: +write\w+$", result.stdout)
    assert dict(drives) == {"disk0": str(first), "disk1": str(second), "scsi0-hd15": str(last)}
    assert sorted(re.findall(r"scsi-id = (\d+)", result.stdout)) == ["0", "1", "15"]
    legacy = re.findall(r"(?s)dev: virtio-(\w+)-pci.*?disable-modern = (\w+)", result.stdout)
    assert dict(legacy) == {"scsi": "false", "net": "true"}
    assert "ioeventfd = true" not in result.stdout  # a light epoch could lose an interrupt
    assert re.findall(r"dev: (ide-\w+)", result.stdout) == ["ide-cd"]


def test_incoming_guest_has_its_disks_open_for_writing_before_qemu_drops_privileges(tmp_path: Path) -> None:
    """With dm_restrict or device_model_user, QEMU cannot open them again after it has loaded the state."""
    ide, scsi = volume(tmp_path / "ide"), volume(tmp_path / "scsi")
    disks = *device_model.ide_disk(str(ide)), "-drive", f"file={scsi},id=scsi0-hd4,format=raw,if=none,cache=writeback"
    command = [*COMMAND, *MACHINE, *disks, "-device", "scsi-hd,drive=scsi0-hd4,scsi-id=4", "-incoming", "defer"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu:
        print("info status", file=qemu.stdin, flush=True)
        assert any("VM status" in line for line in qemu.stdout or ())
        writable = {fd.readlink() for fd in Path(f"/proc/{qemu.pid}/fd").iterdir() if fd.lstat().st_mode & stat.S_IWUSR}
        qemu.kill()
    assert {ide, scsi} <= writable


@pytest.mark.parametrize("name", ["xenfv", "virtio-net", "$(exit 1) *"])
def test_other_arguments_are_unchanged(name: str) -> None:
    assert f"\n{name}\n" in run(*MACHINE, "-name", name, monitor="info name").stdout


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [(("-machine", "xenfv,suppress-vmdesc=on"), "xen_platform_pci=0"), (("-device", "ahci,id=ahci0"), "hdtype")],
)
def test_incomplete_configuration_starts_no_guest(arguments: tuple[str, ...], remedy: str) -> None:
    result = run(*arguments)
    assert (result.returncode, result.stdout, remedy in result.stderr) == (1, "", True)


@pytest.mark.parametrize("directories", [[], ["usr/lib"], ["usr/local/lib"], ["usr/lib", "usr/local/lib"]], ids=str)
@pytest.mark.parametrize("preloaded", [[], ["libm.so.6"]], ids=str)
def test_first_installed_interposer_is_preloaded_and_a_missing_one_is_reported(
    tmp_path: Path, directories: list[str], preloaded: list[str]
) -> None:
    script = install_script(tmp_path, 'printf %s "$LD_PRELOAD"')
    installed = [str(install_interposer(tmp_path, INTERPOSER, directory)) for directory in directories]
    variables = {**os.environ, "LD_PRELOAD": ":".join(preloaded)}
    result = subprocess.run([script, *MACHINE], env=variables, capture_output=True, text=True, check=True)
    assert result.stdout == ":".join([*installed[:1], *preloaded])
    assert result.stderr == "" if installed else "can lose writes" in result.stderr
