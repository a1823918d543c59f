"""Which files `protect --restart` and `status` take for those of a guest, and what a restart may change."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.base import AllowLists, DomainInfo, HostIdentity
from checkpointd.hypervisor.xen import restart
from checkpointd.hypervisor.xen.toolstack import config_file, guest_files, xl
from checkpointd.util import codec
from checkpointd.util.definition import Conversion, Definition, Edit
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError, UsageError
from tests.support.fakes.xen_host import toolstack

UUID, OTHER_UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11", "0f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
MAC = "00:16:3e:00:00:09"
ALLOWED = AllowLists(settings=("*",))
WEB = """\
name = 'web'
kernel = '/srv/xen/vmlinuz'
memory = 1024
maxmem = 4096
vcpus = 2
vif = ['bridge=xenbr0']
disk = ['file:/srv/xen/web.img,xvda,w', 'file:/srv/xen/install.iso,xvdc:cdrom,r']
"""
INSTALLER = WEB.replace("vmlinuz'", "netboot/linux'\nextra = 'auto=true'")


@pytest.fixture(autouse=True)
def xen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return /etc/xen of a host with the fake xl, all boot files, and disks that are prepared for virtio."""

    def run(*words: str, **_: object) -> str:
        try:
            return toolstack.parse(Path(words[-1]).read_text(errors="replace"))
        except ValueError as error:
            raise HypervisorError("Failed to parse config") from error

    monkeypatch.setattr(xl, "run", run)
    monkeypatch.setattr(config_file, "parse", config_file.parse.__wrapped__)
    monkeypatch.setattr(config_file, "DIRECTORY", directory := tmp_path / "xen")
    monkeypatch.setattr(restart, "_missing_boot_files", lambda *_: ())
    monkeypatch.setattr(restart, "_first_sector", lambda _: b"prepare-virtio\x55\xaa")
    (directory / "auto").mkdir(parents=True)
    return directory


def running(text: str = WEB, change: Callable[[Any], object] = id) -> DomainInfo:
    """Return the guest that was created from `text`, after xl has made `change` to its configuration."""
    config = json.loads(config_file.parse(text, UUID))
    config["nics"][0].setdefault("mac", MAC)
    change(config)
    return DomainInfo(
        UUID, 4, config["c_info"]["name"], 1, 1, "xen", HostIdentity("", 0, 0), {"xl": json.dumps(config)}
    )


def plan(guest: DomainInfo, named: Path | str = "", *, restarts: bool = True, virtio: bool = False) -> Conversion:
    def redefine(old: DomainInfo, edit: Edit, *, memory: bool) -> Definition:
        return Definition(replace(old, config={"xl": config_file.parse(edit.xl_config or "", UUID)}), ())

    return restart.plan(Mock(redefine=redefine), guest, [], ALLOWED, restart=restarts, virtio=virtio, named=str(named))


@pytest.mark.parametrize("restarts", [True, False])
@pytest.mark.parametrize("other", ["a.cfg", "web.cfg", "z.cfg"])
@pytest.mark.parametrize("text", [INSTALLER, f"{INSTALLER}uuid = '{UUID}'", f"{WEB}syntax error"], ids=range(3))
def test_file_that_equals_the_guest_is_its_own(xen: Path, other: str, text: str, *, restarts: bool) -> None:
    (xen / other).write_text(text)
    (xen / "auto/web").symlink_to(xen / other)
    (xen / "web-run.cfg").write_text(WEB)
    planned = plan(running(), restarts=restarts)
    assert (planned.file, planned.autostarts) == (str(xen / "web-run.cfg"), (str(xen / "auto/web"),))


def test_of_equal_files_the_target_of_the_autostart_is_rewritten(xen: Path) -> None:
    for path in (xen / "web.cfg", own := xen.with_name("web.conf")):
        path.write_text(WEB)
    (xen / "auto/10-web").symlink_to("../../web.conf")
    (xen / "auto/dangling").symlink_to("absent")
    (xen / "auto/loop").symlink_to("loop")
    assert plan(running()).file == str(own)


# What xl can change in a running guest, by the difference of its file.
CHANGES: dict[str, Callable[[Any], object]] = {
    "disk xvdb: removed (/dev/vg/data)": lambda it: it["disks"].append({"vdev": "xvdb", "pdev_path": "/dev/vg/data"}),
    "disk xvdc: added": lambda it: it["disks"].pop(),
    "disk xvdc pdev_path: none -> /srv/xen/install.iso": lambda it: it["disks"][1].update(pdev_path="", format="empty"),
    "vif 1: removed (dmz)": lambda it: it["nics"].append({"devid": 1, "bridge": "dmz", "mac": "00:16:3e:00:00:0a"}),
    "vif 0: added": lambda it: it["nics"].clear(),
    "memory: 4GiB -> 1GiB": lambda it: it["b_info"].update(target_memkb=4 << 20),
    "vcpus: 1 -> 2": lambda it: it["b_info"].update(avail_vcpus=[0]),
    "cmdline: single -> ": lambda it: it["b_info"].update(cmdline="single"),  # as an argument of `xl create`
}


@pytest.mark.parametrize("difference", CHANGES)
def test_difference_from_the_running_guest_is_applied_only_if_the_file_is_named(xen: Path, difference: str) -> None:
    (file := xen / "web.cfg").write_text(WEB)
    guest = running(change=CHANGES[difference])
    with pytest.raises(UsageError, match=re.escape(difference)) as refusal:
        plan(guest)
    commands = re.findall("`checkpointd (.*?)`", str(refusal.value))
    assert commands == ["protect web --restart", f"protect web {file} --restart"]
    untouched = plan(guest, restarts=False)
    assert (untouched.info, untouched.restarts, untouched.changes, untouched.text) == (guest, False, (), "")
    planned = plan(guest, file, restarts=False)
    assert (planned.restarts, f"{file}: apply {difference}" in "\n".join(planned.changes)) == (True, True)


def test_refusal_names_each_file_and_recommends_none(xen: Path) -> None:
    (xen / "web.cfg").write_text(INSTALLER)
    (xen / "web-run.cfg").write_text(WEB.replace("1024", "512"))
    with pytest.raises(UsageError, match=r"web\.cfg differs.*netboot.*web-run\.cfg differs.*512MiB.*web FILE --rest"):
        plan(running())


@pytest.mark.parametrize(
    ("name", "text"),
    [("xen/db.cfg", WEB.replace("web", "db")), ("xen/web.cfg", f"{WEB}uuid = '{OTHER_UUID}'"), ("web.cfg", WEB)],
    ids=["other-name", "other-uuid", "elsewhere"],
)
def test_named_file_must_be_one_of_the_guest(xen: Path, name: str, text: str) -> None:
    (file := xen.parent / name).write_text(text)
    with pytest.raises(UsageError, match="is not a file"):
        plan(running(), file)


@pytest.mark.parametrize("uuid", ["", f"uuid = '{UUID}'"])
def test_renamed_guest_keeps_its_name_and_its_generated_addresses(xen: Path, uuid: str) -> None:
    (xen / "web.cfg").write_text(WEB + uuid)
    (xen / "auto/web").symlink_to("../web.cfg")
    (xen / "shop.cfg").write_text(WEB.replace("web", "shop"))
    planned = plan(running(change=lambda it: it["c_info"].update(name="shop")))
    assert (planned.file, planned.autostarts) == (str(xen / "web.cfg"), (str(xen / "auto/web"),))
    assert [each for each in ('name = "shop"', UUID, MAC) if each not in planned.text] == []


def test_only_autostarts_of_the_guest_are_listed_and_removed(xen: Path) -> None:
    (xen / "web.cfg").write_text(WEB)
    others = {"db": WEB.replace("web", "db"), "namesake": WEB.replace("web.img", "old.img")}
    others["shares-a-disk"] = INSTALLER.replace("'web'", "'node2'")
    for name, text in {**others, "copy": WEB, "old-uuid": f"{WEB}uuid = '{OTHER_UUID}'"}.items():
        (xen / "auto" / name).write_text(text)
    (xen / "auto/link").symlink_to("../web.cfg")
    restart.store(guest := running(), planned := plan(guest))
    assert re.findall(r"auto/(\S+): remove", "\n".join(planned.changes)) == ["copy", "link", "old-uuid"]
    assert {each.name for each in (xen / "auto").iterdir()} == others.keys()
    assert (xen / "copy.orig").read_text() == WEB


def test_comment_in_another_encoding_is_kept(xen: Path) -> None:
    (file := xen / "web.cfg").write_bytes((comment := "# Büro\n".encode("latin-1")) + WEB.encode())
    planned = plan(guest := running())
    restart.store(guest, codec.decode(Conversion, json.loads(codec.dumps(planned))))
    assert (file.read_bytes().startswith(comment), UUID.encode() in file.read_bytes()) == (True, True)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_rewritten_file_keeps_its_owner_and_mode(xen: Path) -> None:
    (file := xen / "web.cfg").write_text(WEB)
    os.chown(file, 1000, 50)
    file.chmod(0o660)
    restart.store(guest := running(), plan(guest))
    assert (file.stat().st_uid, file.stat().st_gid, file.stat().st_mode & 0o777) == (1000, 50, 0o660)


@pytest.mark.parametrize("order", ["d", "n"])
def test_boot_order_that_a_pv_guest_ignores_does_not_apply_to_the_virtio_guest(xen: Path, order: str) -> None:
    (xen / "web.cfg").write_text(text := f"{WEB}boot = '{order}'")
    planned = plan(running(text), virtio=True)
    assert planned.info
    assert "boot" not in json.loads(planned.info.restore_config)["b_info"]["type.hvm"]
    assert {"type: pv -> hvm", "kernel: /srv/xen/vmlinuz -> none"} <= {*planned.effects}


@pytest.mark.parametrize("kind", ["pv", "hvm"], ids=["by-the-command", "by-hand"])
def test_vifs_of_a_converted_guest_are_checked(xen: Path, kind: str) -> None:
    (file := xen / "web.cfg").write_text(text := f"type = '{kind}'\n{WEB.replace('xenbr0', 'xenbr0,ifname=web0')}")
    assert "vif 0 interface in dom0: web0 -> web0-emu" in plan(running(), file, virtio=True).effects
    file.write_text(text.replace("ifname=web0", "script=vif-nat"))
    with pytest.raises(UnsupportedGuestError, match="vif-nat"):
        plan(running(), file, virtio=True)


@pytest.mark.parametrize("uuid", ["", f"uuid = '{UUID}'"])
def test_status_reports_the_guests_own_file_and_not_its_installer(xen: Path, uuid: str) -> None:
    (xen / "web.cfg").write_text(INSTALLER)
    (own := xen / "run.cfg").write_text(WEB + uuid)
    assert guest_files.edited([running()]) == {}
    own.write_text(WEB.replace("1024", "512") + uuid)
    assert f"configure web {own} --restart" in guest_files.edited([running()])[UUID].hint
