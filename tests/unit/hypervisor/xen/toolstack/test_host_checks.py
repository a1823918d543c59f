"""The host checks for a restore through xl, run without Xen."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.xen.toolstack import requirements
from checkpointd.util.errors import HypervisorError, UsageError
from tests.support.fakes.scripts import script

CONFIG: dict[str, Any] = {"c_info": {"type": "pvh"}, "b_info": {"kernel": "/boot/guest", "ramdisk": "/boot/guest.gz"}}


@pytest.fixture(autouse=True)
def _libxl_directory(tmp_path: Path) -> None:
    (tmp_path / "var/lib/xen").mkdir(parents=True)


def missing_on(config: object, root: Path) -> list[str]:
    return requirements.missing(json.dumps(config), str(root))


def test_emulator_installed_returns_its_version(tmp_path: Path) -> None:
    assert requirements.device_model_version("{}", str(tmp_path)) == ""
    (tmp_path / "usr/libexec").mkdir(parents=True)
    script(tmp_path / "usr/libexec/xen-qemu-system-i386", "echo 'QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)'")
    assert requirements.device_model_version("{}", str(tmp_path)) == "7.2.22"
    script(tmp_path / "usr/libexec/own-qemu", "echo 'QEMU emulator version 9.1.0'")
    config = json.dumps({"b_info": {"device_model": "/usr/libexec/own-qemu"}})
    assert requirements.device_model_version(config, str(tmp_path)) == "9.1.0"


def test_kernel_found_by_bootloader_is_not_required(tmp_path: Path) -> None:
    script(tmp_path / "pygrub", "")
    build = {"kernel": "/boot/vmlinuz", "bootloader": "/pygrub"}
    assert missing_on({**CONFIG, "b_info": build, "disks": [], "nics": []}, tmp_path) == []


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"b_info": 1}', '{"disks": [1]}', "[" * 100_000])
def test_malformed_configuration_has_no_requirements(tmp_path: Path, text: str) -> None:
    assert requirements.missing(text, str(tmp_path)) == []


def test_inaccessible_file_is_missing(tmp_path: Path) -> None:
    """For example, a file on a dead mount must not crash the check."""
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    paths = ["/loop/image", "/" + "x" * 5000, "/nul\0"]
    assert missing_on({"disks": [{"pdev_path": path} for path in paths]}, tmp_path) == [
        paths[0],
        "executable hotplug script /etc/xen/scripts/block",
        "writable directory /var/log/xen",
        *paths[1:],
    ]


@pytest.mark.parametrize(
    ("settings", "line", "fixed"),
    [
        ("", "placeholder dom0_mem=1024M,max:1024M", True),
        ("#autoballoon=on", "dom0_mem=max:2G loglvl=all", True),
        ("", "dom0_mem=1G+10%,max:4G", True),
        ("", "loglvl=all", False),
        ("", "xdom0_mem=1G", False),
        ("", "dom0_mem=4096MB", False),  # xl cannot parse it
        ('autoballoon="auto"', "loglvl=all", False),
        ('autoballoon="on"', "dom0_mem=1G", False),
        ("autoballoon = '0'", "loglvl=all", True),
    ],
)
def test_autoballooning_dom0_is_refused_as_secondary(tmp_path: Path, settings: str, line: str, *, fixed: bool) -> None:
    (tmp_path / "etc/xen").mkdir(parents=True)
    (tmp_path / "etc/xen/xl.conf").write_text(f"{settings}\nlockfile=1\n")
    program = script(tmp_path / "xl", f"[ \"$*\" = 'info xen_commandline' ] && echo '{line}'")
    if fixed:
        requirements.require_fixed_dom0(xl=program, root=str(tmp_path))
    else:
        with pytest.raises(UsageError, match="dom0_mem=SIZE"):
            requirements.require_fixed_dom0(xl=program, root=str(tmp_path))


def test_autoballoon_check_with_failing_xl_raises_hypervisor_error(tmp_path: Path) -> None:
    with pytest.raises(HypervisorError, match="xenstored is not there"):
        requirements.require_fixed_dom0(
            xl=script(tmp_path / "xl", "echo 'xenstored is not there' >&2; exit 1"), root=str(tmp_path)
        )


def test_check_can_restore_reports_broken_toolstack(tmp_path: Path) -> None:
    xl, root = tmp_path / "xl", str(tmp_path)
    assert "Cannot run xl" in str(requirements.check_can_restore("{}", xl=str(xl), root=root))
    script(xl, "echo 'libxenlight.so.4.17: cannot open shared object file' >&2; exit 127")
    assert "libxenlight.so.4.17" in str(requirements.check_can_restore("{}", xl=str(xl), root=root))
    script(xl, "[ \"$*\" = 'list 0' ]")
    assert requirements.check_can_restore("{}", xl=str(xl), root=root) is None
    assert "/boot/guest" in str(requirements.check_can_restore(json.dumps(CONFIG), xl=str(xl), root=root))


@pytest.mark.parametrize(("config", "has"), [('{"nics": [{"devid": 0}]}', True), ('{"nics": []}', False), ("{", False)])
def test_has_network_needs_a_nic(config: str, *, has: bool) -> None:
    assert requirements.has_network(config) == has


def test_check_can_restore_names_missing_disk(tmp_path: Path) -> None:
    disk = tmp_path / "web.img"
    config = json.dumps({"c_info": {"type": "pvh"}, "disks": [{"pdev_path": str(disk)}]})
    assert f"requires what this host does not have: {disk}" in str(requirements.check_can_restore(config))
    disk.touch()
    assert str(disk) not in str(requirements.check_can_restore(config))
