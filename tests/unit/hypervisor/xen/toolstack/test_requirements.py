"""A secondary is ready only if its host has what libxl needs after the stream has ended."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.hypervisor.xen.toolstack import requirements
from tests.support.fakes.scripts import script
from tests.support.fakes.xl_configs import xl_config

HVM = "b_info/type.hvm"
QEMU = "a working QEMU (Debian: qemu-system-xen)"
MODULES = f"lib/modules/{os.uname().release}/modules.dep"
SOURCES = 'dir=$(dirname "$0")\n. "$dir/{}"'
PROGRAMS = {
    "etc/xen/scripts/block": "",
    "etc/xen/scripts/block-checkpointd": "",
    "etc/xen/scripts/vif-bridge": SOURCES.format("vif-common.sh"),
    "etc/xen/scripts/vif-openvswitch": SOURCES.format("vif-common.sh"),
    "etc/xen/scripts/vif-common.sh": SOURCES.format("xen-hotplug-common.sh"),
    "etc/xen/scripts/xen-hotplug-common.sh": "",
    "usr/libexec/xen-qemu-system-i386": "",
    "usr/lib/xen-4.17/bin/pygrub": "",
    "bin/checkpointd": "",
    "bin/losetup": "",
    "bin/xenstore-list": "",
    "bin/xenstore-read": "",
    "bin/xenstore-write": "",
    "bin/ovs-vsctl": '[ "$2 $3" = "br-exists ovs0" ]',
}
FILES = {
    **dict.fromkeys(("dev/vg/web", "dev/vg/db", "srv/xen/debian.iso", "usr/share/seabios/bios.bin"), ""),
    **dict.fromkeys(("var/log/xen/xl.log", "var/lib/xen/xenstored", "var/run/xen/domid-history"), ""),
    **{f"sys/class/net/{name}/flags": "0x1003\n" for name in ("br0", "xenbr0", "eth0")},
    **{f"sys/class/net/{name}/bridge/stp_state": "0\n" for name in ("br0", "xenbr0")},
    MODULES: "".join(f"kernel/{name}.ko:\n" for name in ("xen-blkback", "xen-netback", "tun", "dm-mod", "loop")),
}


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root directory of a host that can run both guests. Its eth0 is a NIC, not a bridge."""
    for path in (*FILES, *PROGRAMS):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
    for path, text in FILES.items():
        (tmp_path / path).write_text(text)
    for path, text in PROGRAMS.items():
        script(tmp_path / path, text)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(requirements, "_SCRIPT_PATH", "")
    return tmp_path


def missing(host: Path, name: str, changes: dict[str, Any] | None = None) -> list[str]:
    return requirements.missing(xl_config(name, changes), str(host))


def test_boot_loader_is_searched_as_by_libxl(host: Path) -> None:
    (host / "usr/lib/xen-4.17/bin/pygrub").rename(host / "pygrub")
    assert missing(host, "pvh") == ["the boot loader pygrub"]
    assert missing(host, "pvh", {"b_info/bootloader": "/pygrub"}) == []
    (host / "pygrub").rename(host / "bin/pygrub")
    assert missing(host, "pvh") == []


@pytest.mark.parametrize("name", ["hvm", "pvh"])
def test_complete_host_has_nothing_missing_or_unknown(host: Path, name: str) -> None:
    assert missing(host, name) == []
    assert requirements.unverified(xl_config(name)) == []


@pytest.mark.parametrize(
    ("name", "removed", "expected"),
    [
        ("pvh", "sys/class/net/xenbr0", "bridge xenbr0"),
        ("hvm", "sys/class/net/br0/bridge", "bridge br0"),
        ("pvh", "dev/vg/db", "/dev/vg/db"),
        ("hvm", "srv", "/srv/xen/debian.iso"),
        ("pvh", "etc/xen/scripts/block-checkpointd", "executable hotplug script /etc/xen/scripts/block-checkpointd"),
        ("hvm", "etc/xen/scripts/block", "executable hotplug script /etc/xen/scripts/block"),
        ("pvh", "etc/xen/scripts/xen-hotplug-common.sh", "/etc/xen/scripts/xen-hotplug-common.sh"),
        ("pvh", "bin/xenstore-read", "program xenstore-read"),
        ("pvh", "bin/checkpointd", "program checkpointd"),
        ("hvm", "usr/libexec", QEMU),
        ("hvm", "usr/share/seabios", "the firmware seabios"),
        ("hvm", "var/log", "writable directory /var/log/xen"),
        ("hvm", "var/run", "writable directory /var/run/xen"),
        ("pvh", "var/log", "writable directory /var/log/xen"),
        ("pvh", "var/lib", "4 MiB of writable space in /var/lib/xen"),
    ],
)
def test_host_without_one_requirement_names_it(host: Path, name: str, removed: str, expected: str) -> None:
    (shutil.rmtree if (host / removed).is_dir() else os.unlink)(host / removed)
    assert missing(host, name) == [expected]


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        ("sys/class/net/br0/flags", "0x1002\n", "link state up on bridge br0"),
        ("usr/libexec/xen-qemu-system-i386", "#!/bin/sh\nexit 127", QEMU),
        ("etc/xen/scripts/block", "#!/no/bash", "program /no/bash"),
        *((MODULES, FILES[MODULES].replace(name, "x"), f"kernel module {name}") for name in ("xen-netback", "dm-mod")),
    ],
)
def test_host_with_a_broken_requirement_names_it(host: Path, path: str, text: str, expected: str) -> None:
    (host / path).write_text(text)
    assert missing(host, "hvm") == [expected]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"nics/0/script": "vif-openvswitch", "nics/0/bridge": "ovs0.10"}, None),
        ({"nics/0/script": "vif-openvswitch", "nics/0/bridge": "ovs1"}, "Open vSwitch bridge ovs1"),
        ({"nics/0/script": "fast-vif-bridge"}, "executable hotplug script /etc/xen/scripts/fast-vif-bridge"),
        ({"nics/0/ifname": "eth0"}, "an unused interface name eth0"),
        ({"nics/0/gatewaydev": "eth9"}, "interface eth9"),
        ({f"{HVM}/vnc/listen": "192.0.2.1"}, "VNC address 192.0.2.1"),
        ({f"{HVM}/vnc": {"listen": "192.0.2.1:3"}}, "VNC address 192.0.2.1"),
        ({f"{HVM}/vnc": {"listen": "192.0.2.1", "enable": "False"}}, None),
        (
            {f"{HVM}/spice": {"enable": "True", "host": "192.0.2.1", "port": 9}},
            "SPICE address 192.0.2.1 with free port 9",
        ),
        ({f"{HVM}/keymap": "de"}, "keymap de"),
        ({f"{HVM}/bios": "ovmf"}, "the firmware ovmf"),
        ({f"{HVM}/serial": "file:/srv/logs/web"}, "writable directory /srv/logs"),
        ({"channels": [{"connection.socket": {"path": "/run/agent/web"}}]}, "writable directory /run/agent"),
        ({"b_info/device_model": "/opt/qemu"}, "a working device model /opt/qemu"),
        ({"b_info/device_model_user": "no-such-user"}, "user no-such-user"),
        ({"b_info/kernel": "/boot/guest"}, "/boot/guest"),
    ],
)
def test_guest_setting_adds_its_requirement(host: Path, changes: dict[str, Any], expected: str | None) -> None:
    assert missing(host, "hvm", changes) == [expected] * bool(expected)


@pytest.mark.parametrize("changes", [{"vfbs": [{}]}, {"channels": [{}]}, {"disks/0/backend": "qdisk"}])
def test_pvh_guest_with_a_qemu_backend_needs_qemu(host: Path, changes: dict[str, Any]) -> None:
    shutil.rmtree(host / "usr/libexec")
    assert missing(host, "pvh") == []
    assert missing(host, "pvh", changes) == [QEMU]


def test_virtio_guest_needs_its_script_and_qemu_and_has_nothing_unknown(host: Path) -> None:
    changes = {"b_info/device_model": VIRTIO_DEVICE_MODEL}
    assert requirements.unverified(xl_config("hvm", changes)) == []
    assert missing(host, "hvm", changes) == [f"a working device model {VIRTIO_DEVICE_MODEL}"]
    script(host / VIRTIO_DEVICE_MODEL.lstrip("/"), "")
    assert missing(host, "hvm", changes) == []
    shutil.rmtree(host / "usr/libexec")
    assert missing(host, "hvm", changes) == [QEMU]


def test_only_a_raw_file_needs_a_loop_device(host: Path) -> None:
    (host / "bin/losetup").unlink()
    (host / MODULES).write_text(FILES[MODULES].replace("loop", "x"))
    assert missing(host, "pvh") == ["program losetup", "kernel module loop"]
    (host / "dev/vg/db").unlink()
    (host / "dev/vg/db").symlink_to(os.devnull)
    assert missing(host, "pvh") == []


def test_script_without_execute_permission_is_missing(host: Path) -> None:
    (host / "etc/xen/scripts/vif-bridge").chmod(0o644)
    assert missing(host, "pvh") == ["executable hotplug script /etc/xen/scripts/vif-bridge"]


def test_bridge_eth0_replaces_a_missing_xenbr0(host: Path) -> None:
    shutil.rmtree(host / "sys/class/net/eth0")
    (host / "sys/class/net/xenbr0").rename(host / "sys/class/net/eth0")
    assert missing(host, "pvh") == []


def test_fixed_vnc_port_in_use_is_missing(host: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        vnc = {"display": port - requirements.VNC_PORT}
        assert missing(host, "hvm", {f"{HVM}/vnc": vnc}) == []
        fixed = {f"{HVM}/vnc": {**vnc, "findunused": "False"}}
        assert missing(host, "hvm", fixed) == [f"VNC address 127.0.0.1 with free port {port}"]


def test_full_state_directory_is_missing(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requirements, "STATE_SPACE", 1 << 60)
    (found,) = missing(host, "pvh")
    assert "/var/lib/xen" in found


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"nics/0/script": "vif-route"}, "hotplug script vif-route connects vif 0"),
        ({"nics/0/backend_domname": "net"}, "driver domain net serves vif 0"),
        ({"disks/1/script": "block-iscsi"}, "hotplug script block-iscsi attaches disk hdc"),
        ({"b_info/extra_hvm": ["-foo"]}, "QEMU accepts device_model_args"),
        ({f"{HVM}/serial": "tcp::4444"}, "QEMU opens serial port tcp::4444"),
        ({"vtpms": [{"devid": 0}]}, "libxl attaches the devices in vtpms"),
    ],
)
def test_untestable_setting_is_unknown(changes: dict[str, Any], expected: str) -> None:
    assert requirements.unverified(xl_config("hvm", changes)) == [expected]


def test_bridge_with_stp_is_slow(host: Path) -> None:
    assert requirements.slow_bridges(xl_config("hvm"), str(host)) == []
    (host / "sys/class/net/br0/bridge/stp_state").write_text("1\n")
    assert requirements.slow_bridges(xl_config("hvm"), str(host)) == ["br0"]
