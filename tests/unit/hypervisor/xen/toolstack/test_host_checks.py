"""Finds, without Xen, what xl needs of a host to build a guest there."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.xen.toolstack import requirements
from checkpointd.util.errors import HypervisorError, UsageError
from tests.support.fakes.scripts import script

CONFIG: dict[str, Any] = {"c_info": {"type": "pvh"}, "b_info": {"kernel": "/boot/guest", "ramdisk": "/boot/guest.gz"}}


def lacking(config: object, root: Path) -> list[str]:
    return requirements.missing(json.dumps(config), str(root))


def test_emulator_installed_returns_its_version(tmp_path: Path) -> None:
    assert requirements.device_model_version(str(tmp_path)) == ""
    (tmp_path / "usr/libexec").mkdir(parents=True)
    script(tmp_path / "usr/libexec/xen-qemu-system-i386", "echo 'QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)'")
    assert requirements.device_model_version(str(tmp_path)) == "7.2.22"


def test_readiness_device_model_not_allowed_is_not_executed(tmp_path: Path) -> None:
    script(tmp_path / "qemu", f"touch {tmp_path}/executed")
    config = json.dumps({"c_info": {"type": "hvm"}, "b_info": {"device_model": "/qemu"}})
    assert "device_model_override=/qemu" in str(requirements.check_can_restore(config, root=str(tmp_path)))
    assert not (tmp_path / "executed").exists()
    assert "allow-guest-settings" not in str(
        requirements.check_can_restore(config, ["device_model_override=/qemu"], root=str(tmp_path))
    )
    assert (tmp_path / "executed").exists()


def test_what_a_boot_loader_finds_in_the_guests_disk_is_not_looked_for(tmp_path: Path) -> None:
    build = {"kernel": "/boot/vmlinuz", "bootloader": "pygrub"}
    assert lacking({**CONFIG, "b_info": build, "disks": [], "nics": []}, tmp_path) == []


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"b_info": 1}', '{"disks": [1]}', "[" * 100_000])
def test_of_what_is_no_configuration_nothing_is_missing(tmp_path: Path, text: str) -> None:
    assert requirements.missing(text, str(tmp_path)) == []


def test_a_file_that_cannot_be_looked_at_is_not_there(tmp_path: Path) -> None:
    """A file behind a mount that has gone, for one, must not end the process that looks for it."""
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    paths = ["/loop/image", "/" + "x" * 5000, "/nul\0"]
    assert lacking({"disks": [{"pdev_path": path} for path in paths]}, tmp_path) == [
        paths[0],
        "executable hotplug script /etc/xen/scripts/block",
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
        ("", "dom0_mem=4096MB", False),  # xl does not understand it
        ('autoballoon="auto"', "loglvl=all", False),
        ('autoballoon="on"', "dom0_mem=1G", False),
        ("autoballoon = '0'", "loglvl=all", True),
    ],
)
def test_where_xl_takes_memory_from_dom0_nobody_stands_by(
    tmp_path: Path, settings: str, line: str, *, fixed: bool
) -> None:
    (tmp_path / "etc/xen").mkdir(parents=True)
    (tmp_path / "etc/xen/xl.conf").write_text(f"{settings}\nlockfile=1\n")
    program = script(tmp_path / "xl", f"[ \"$*\" = 'info xen_commandline' ] && echo '{line}'")
    if fixed:
        requirements.require_fixed_dom0(xl=program, root=str(tmp_path))
    else:
        with pytest.raises(UsageError, match="dom0_mem=SIZE"):
            requirements.require_fixed_dom0(xl=program, root=str(tmp_path))


def test_an_xl_that_does_not_answer_is_no_verdict(tmp_path: Path) -> None:
    with pytest.raises(HypervisorError, match="xenstored is not there"):
        requirements.require_fixed_dom0(
            xl=script(tmp_path / "xl", "echo 'xenstored is not there' >&2; exit 1"), root=str(tmp_path)
        )


def test_a_toolstack_that_is_gone_is_told_before_a_failover(tmp_path: Path) -> None:
    xl, root = tmp_path / "xl", str(tmp_path)
    assert "cannot run xl" in str(requirements.check_can_restore("{}", xl=str(xl), root=root))
    script(xl, "echo 'libxenlight.so.4.17: cannot open shared object file' >&2; exit 127")
    assert "libxenlight.so.4.17" in str(requirements.check_can_restore("{}", xl=str(xl), root=root))
    script(xl, "[ \"$*\" = 'list 0' ]")
    assert requirements.check_can_restore("{}", xl=str(xl), root=root) is None
    assert "/boot/guest" in str(requirements.check_can_restore(json.dumps(CONFIG), xl=str(xl), root=root))


@pytest.mark.parametrize(("config", "has"), [('{"nics": [{"devid": 0}]}', True), ('{"nics": []}', False), ("{", False)])
def test_a_guest_without_a_network_is_announced_to_none(config: str, *, has: bool) -> None:
    assert requirements.has_network(config) == has
