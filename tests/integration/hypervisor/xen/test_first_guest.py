"""`check` and `protect --restart` for a running guest as xen-tools creates it, on fake Xen hosts."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from checkpointd.util.errors import HypervisorError, RefusedError, UnsupportedGuestError, WrongHostError
from deploy.demos.cluster_rig import wait_ready
from tests.integration.hypervisor.xen.test_commands import Hosts, cluster, etcd  # noqa: F401 (fixtures)
from tests.support.fakes.dom0 import UUID
from tests.support.fakes.xen_host import cpus
from tests.support.fakes.xen_host.cpus import NEWER, OLDER
from tests.support.harness.files import find_files
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import time_out_owner
from tests.support.rigs.xen_hosts import VOLUME, XenHost

# ruff: noqa: F811 (the imported fixtures)

pytestmark = pytest.mark.slow

PV_GRUB, PVH_GRUB = "/usr/lib/grub-xen/grub-x86_64-xen.bin", "/usr/lib/grub-xen/grub-i386-xen_pvh.bin"
PV = f"""\
# Kernel + memory size
kernel      = '{PV_GRUB}'
vcpus       = '2'
memory      = '4'
disk        = [
                  'file:{VOLUME},xvda,w',
              ]
name        = 'web'
vif         = [ 'mac=00:16:3e:00:00:01,bridge=xenbr0' ]
"""
PVH = f"type = 'pvh'\n{PV.replace(PV_GRUB, PVH_GRUB)}"
READY = PVH.replace(f"file:{VOLUME},xvda,w", f"format=raw,vdev=xvda,script=block-checkpointd,target={VOLUME}")
BOOT_FILES = "boot/vmlinuz-6.1", "boot/initrd.img-6.1"  # of dom0; xen-tools passes them by default
OF_DOM0 = "'/{}'\nramdisk     = '/{}'".format(*BOOT_FILES)


@pytest.fixture
def hosts(request: pytest.FixtureRequest, short_tmp_path: Path) -> Iterator[Hosts]:
    """The parameter is the guest's file, and the CPU of the second host. xendomains starts the guest on the first."""
    text, cpu = request.param
    with XenHost(short_tmp_path / "a", "pvh", 1) as a, XenHost(short_tmp_path / "b", "pvh", 50, cpu) as b:
        for host in (a, b):
            for name in (PV_GRUB.lstrip("/"), PVH_GRUB.lstrip("/"), *BOOT_FILES):
                (file := host.directory / name).parent.mkdir(parents=True, exist_ok=True)
                file.touch()
        a.config = a.directory / "etc/xen/web.cfg"
        a.config.write_text(text)
        autostart(a).parent.mkdir()
        autostart(a).symlink_to(a.config)
        a.boot()
        yield a, b
        for log in find_files(short_tmp_path, "*.log"):
            print(f"--- {log}\n{log.read_text()}")  # noqa: T201 (pytest shows this after a failure)


def guest(text: str, cpu: cpus.Leaves = NEWER) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("hosts", [(text, cpu)], indirect=True, ids=[""])


def autostart(host: XenHost) -> Path:
    return host.directory / "etc/xen/auto/web.cfg"


def call(host: XenHost, line: str) -> tuple[int, str]:
    code, output = host.call(*line.split())
    return code, " ".join(output.split())


def domain_type(host: XenHost) -> str:
    return str(host.toolstack.listing(host.domid)[0]["config"]["c_info"]["type"])


def assert_files_unchanged(hosts: Hosts, text: str) -> None:
    a, b = hosts
    assert (a.config.read_text(), autostart(a).is_symlink()) == (text, True)
    assert not [*a.config.parent.glob("*.orig*"), *b.directory.glob("*.img*")]


@guest(PV, OLDER)
def test_check_lists_all_changes_and_one_restart_makes_them(cluster: Hosts) -> None:
    a, b = cluster
    code, check = call(b, "check web --estimate")
    assert code == UnsupportedGuestError.exit_code
    changes = (
        "set uuid",
        'set type = "pvh"',
        PVH_GRUB,
        "script=block-checkpointd",
        "set cpuid",
        "auto/web.cfg: remove",
    )
    others = (
        "protect web --restart`",
        "b accepts the guest",
        "best type PVH",
        "link rate",
        "disk writes",
        "not counted",
    )
    assert [text for text in (*changes, *others) if text not in check] == []
    assert (check.count("refused"), "--unsafe" in check, "Remove that file" in check) == (len(changes), False, False)
    code, refusal = call(b, "protect web")
    assert (code, "Add --restart" in refusal) == (UnsupportedGuestError.exit_code, True)
    assert "Would restart and protect web" in b.run("protect", "web", "--restart", "--dry-run")
    assert_files_unchanged(cluster, PV)
    assert a.domid == 1

    code, output = call(b, "protect web --restart")
    assert (code, "web is protected by b" in output, all(text in output for text in changes)) == (0, True, True)
    assert (a.domid, domain_type(a), autostart(a).is_symlink()) == (2, "pvh", False)
    assert a.config.with_suffix(".cfg.orig").read_text() == PV
    assert "differs from the definition" not in call(a, "status")[1]
    assert not b.json("protect", "web", "--restart")["changed"]

    assert ("type: pv -> pvh" in output, "the only test was that web has sent a packet" in output) == (True, True)
    unprotect, way_back = re.findall("`(.*?)`", output.partition("To return")[2])[:2]
    b.run(*unprotect.split()[1:])
    copy, *commands = map(shlex.split, way_back.split(" && "))
    subprocess.run(copy, check=True)
    for words in commands:
        a.run(*words)
    assert (a.domid, domain_type(a), a.config.read_text()) == (3, "pv", PV)


@guest(f"{PV}uuid = '{UUID}'\n", OLDER)
def test_mode_disks_changes_only_the_disk_and_the_pv_guest_boots_on_its_standby(cluster: Hosts) -> None:
    a, b = cluster
    assert "Add --restart" in call(b, "protect web --mode disks")[1]
    b.run("protect", "web", "--restart", "--mode", "disks")
    old, new = (set(file.read_text().splitlines()) for file in (a.config.with_suffix(".cfg.orig"), a.config))
    assert ["script=block-checkpointd" in line for line in new - old] == [True]
    assert (a.domid, domain_type(a), b.toolstack.domains()) == (2, "pv", {})
    value = a.write()
    a.power_off()
    time_out_owner(b)
    until(lambda: "web" in b.toolstack.domains() and b.xen.host_runs(b.domid) == 1, "the boot")
    assert (domain_type(b), b.on_disk) == ("pv", value)


@guest(PV)
def test_file_that_differs_from_the_guest_is_booted_only_if_it_is_named(cluster: Hosts) -> None:
    a, b = cluster
    installer = PV.replace(PV_GRUB, f"/{BOOT_FILES[0]}")
    a.config.write_text(installer)
    code, refusal = call(b, "protect web --restart")
    assert (code != 0, f"kernel: {PV_GRUB} -> /{BOOT_FILES[0]}" in refusal) == (True, True), refusal
    assert f"`checkpointd protect web {a.config} --restart`" in refusal
    assert call(b, f"protect web {a.config} --restart")[0] == WrongHostError.exit_code
    assert f"/{BOOT_FILES[0]}" in a.run("protect", "web", str(a.config), "--restart", "--dry-run")
    assert_files_unchanged(cluster, installer)

    (own := a.config.with_name("web-run.cfg")).write_text(PV)
    assert "web is protected by b" in b.run("protect", "web", "--restart")
    assert (a.domid, a.toolstack.listing(2)[0]["config"]["b_info"]["kernel"]) == (2, PVH_GRUB)
    assert (a.config.read_text(), PVH_GRUB in own.read_text(), autostart(a).is_symlink()) == (installer, True, False)
    assert "differs from the definition" not in call(a, "status")[1]


@guest(PV)
def test_guest_keeps_its_new_configuration_only_if_the_probe_passes(cluster: Hosts) -> None:
    """The probe runs in the command's process, which is not on the guest's host."""
    a, b = cluster
    code, output = b.call("protect", "web", "--restart", "--restart-timeout", "2s", "--probe", "exit 7")
    output = " ".join(output.split())
    assert (code, "The probe has not passed" in output) == (HypervisorError.exit_code, True), output
    assert (a.domid, domain_type(a)) == (3, "pv")
    assert_files_unchanged(cluster, PV)

    (a.directory / "pvh-hangs").touch()  # the guest sends a packet only in reply to the probe
    packets, tried = a.directory / "interfaces/vif4.0/statistics", b.directory / "tried"
    probe = f"mkdir {tried} && exit 1; mkdir -p {packets}; echo 1 >{packets}/rx_packets; echo $CHECKPOINTD_STATE_DIR"
    output = b.run("protect", "web", "--restart", "--probe", probe)
    assert (f"probe: {b.directory}" in output, "The probe has passed" in output) == (True, True), output
    assert (a.domid, domain_type(a), "To return" in output) == (4, "pvh", False)


@pytest.mark.parametrize(
    "hosts",
    [(PV.replace(f"'{PV_GRUB}'", OF_DOM0), NEWER), (READY.replace(f"'{PVH_GRUB}'", OF_DOM0), NEWER)],
    indirect=True,
    ids=["PV", "ready"],
)
def test_initramfs_of_dom0_is_refused_with_all_changes_and_its_copy_needs_one_restart(cluster: Hosts) -> None:
    a, b = cluster
    repair = FAULTS["bridge xenbr0"](b)
    code, check = call(a, "check web")
    expected = ("'ramdisk=/boot/initrd.img-6.1' is not allowed", "set uuid", "auto/web.cfg: remove", "bridge xenbr0")
    assert (code != 0, [text for text in expected if text not in check]) == (True, []), check
    repair()
    code, output = call(a, "protect web --restart")
    assert (code != 0, expected[0] in output, a.domid) == (True, True, 1), output

    (copy,) = re.findall(r"`(install .*?)`", check)
    for host in cluster:
        subprocess.run(copy.replace(" /", f" {host.directory}/").split(), check=True)
    settings = dict(re.findall(r'`(kernel|ramdisk) = (".*?")`', check))
    a.config.write_text(
        re.sub(r"(kernel|ramdisk) +=.*", lambda it: f"{it[1]} = {settings[it[1]]}", a.config.read_text())
    )
    for name in BOOT_FILES:  # the old configuration needs both
        repair = moved_away(a.directory / name)
        code, output = call(a, f"protect web {a.config} --restart")
        assert (code != 0, f"/{name} is missing" in output, a.domid) == (True, True, 1), output
        repair()
    (command,) = re.findall(r"`checkpointd (protect web /.*?)`", check)
    assert "web is protected by b" in a.run(*command.split())
    assert not a.json(*command.split())["changed"]
    build = a.toolstack.listing(a.domid)[0]["config"]["b_info"]
    assert (a.domid, build["kernel"], build["ramdisk"]) == (
        2,
        "/srv/xen/web/vmlinuz-6.1",
        "/srv/xen/web/initrd.img-6.1",
    )


@guest(PV.replace(VOLUME, VOLUME.replace("/web.img", "/./web.img")))
def test_disk_outside_the_storage_paths_is_refused_with_all_changes(cluster: Hosts) -> None:
    a, _ = cluster
    code, check = call(a, "check web")
    expected = ("`storage-paths = ", 'set type = "pvh"', "script=block-checkpointd", "b accepts", "without `disk`")
    assert (code != 0, [text for text in expected if text not in check]) == (True, []), check
    assert "persistent" not in check
    assert (call(a, "protect web --restart")[0] != 0, a.domid) == (True, 1)


@guest(READY)
def test_standby_with_an_unrelated_replica_is_refused_before_any_change(cluster: Hosts) -> None:
    a, b = cluster
    a.volume.write_bytes(b"y" * (2 << 20))
    a.run("protect", "web", "--restart")
    a.run("unprotect", "web")
    a.run("check", "web")
    a.run("xl", "destroy", "web")
    a.run("disk", "accept", "web")
    a.boot()
    for line in ("check web", "protect web --dry-run", "protect web"):
        code, output = call(a, line)
        assert (code, "`checkpointd discard web`" in output) == (RefusedError.exit_code, True), output
    b.run("discard", "web")
    a.run("check", "web")
    assert "web is protected by b" in a.run("protect", "web")


@guest(READY)
def test_guest_of_the_cluster_is_converted_after_unprotect(cluster: Hosts) -> None:
    a, b = cluster
    a.volume.write_bytes(b"prepare-virtio".ljust(510) + b"\x55\xaa" + a.volume.read_bytes()[512:])
    a.run("protect", "web")
    assert "run `checkpointd unprotect web`" in call(b, "protect web --restart --virtio")[1]
    b.run("unprotect", "web")
    assert "web is protected by b" in b.run("protect", "web", "--restart", "--virtio")
    assert domain_type(a) == "hvm"
    assert not b.json("protect", "web", "--restart", "--virtio")["changed"]


@guest(READY)
def test_guest_that_the_start_gate_would_refuse_is_not_shut_down(cluster: Hosts) -> None:
    """It was protected before, and has since run without the hotplug script."""
    a, _ = cluster
    a.run("protect", "web", "--restart")
    a.run("unprotect", "web", "--purge")
    a.run("xl", "destroy", "web")
    ready = a.config.read_text()
    a.config.write_text(ready.replace(",script=block-checkpointd", ""))
    a.boot()
    with a.volume.open("r+b") as volume:
        volume.write(b"data")
    for line in ("check web", "protect web --restart --dry-run", "protect web --restart"):
        code, output = call(a, line)
        assert (code != 0, "`checkpointd disk accept web`" in output, a.domid) == (True, True, 2), output

    a.run("xl", "destroy", "web")
    a.run("disk", "accept", "web")
    a.config.write_text(ready)
    a.boot()
    assert "web is protected by b" in a.run("protect", "web")


@guest(PVH)
def test_guest_is_sampled_as_it_is_and_converted_to_virtio_once_it_is_prepared(cluster: Hosts) -> None:
    a, _ = cluster
    assert "no partition table" in call(a, "protect web --restart --virtio")[1]
    volume = os.open(a.volume, os.O_WRONLY)
    os.pwrite(volume, b"\x55\xaa", 510)
    check = call(a, "check web --estimate")[1]
    expected = ("dirty pages", "pause", "not counted The pages into which", "best type virtio", "--restart --virtio")
    assert [text for text in expected if text not in check] == []
    os.pwrite(volume, b"GRUB", 384)  # as in a cloud image
    assert "First run checkpointd-prepare-virtio" in call(a, "protect web --restart --virtio")[1]
    assert_files_unchanged(cluster, PVH)
    os.pwrite(volume, b"prepare-virtio", 64)
    os.close(volume)
    assert "web is protected by b" in a.run("protect", "web", "--restart", "--virtio")
    assert (a.domid, domain_type(a)) == (2, "hvm")


@guest(PV)
def test_file_that_is_converted_by_hand_is_applied_with_one_restart(cluster: Hosts) -> None:
    a, _ = cluster
    (saved := a.directory / "var/lib/xen/save/web").parent.mkdir(exist_ok=True)
    saved.touch()
    a.config.write_text(text := READY.replace("'pvh'", "'hvm'").replace(f"kernel      = '{PVH_GRUB}'", ""))
    assert "Correct this first" in call(a, "check web")[1]
    a.config.write_text(text.replace("xenbr0", "xenbr0,model=virtio-net"))
    autostart(a).unlink()
    assert "save/web" in call(a, "check web")[1], "no change removes this autostart"
    saved.unlink()
    assert "web is protected by b" in a.run("protect", "web", str(a.config), "--restart", "--virtio")
    assert (a.domid, domain_type(a)) == (2, "hvm")


@guest(PV)
def test_guest_that_does_not_come_up_is_booted_as_it_was(cluster: Hosts) -> None:
    a, _ = cluster
    before = a.toolstack.listing(a.domid)[0]["config"]
    for fault, cause in (("pvh-hangs", "sent no packet"), ("pvh-crashes", "has ended (crash)")):
        (a.directory / fault).touch()
        code, output = call(a, "protect web --restart --restart-timeout 2s")
        assert (code, cause in output, "booted with its old one" in output) == (HypervisorError.exit_code, True, True)
        assert (a.toolstack.listing(a.domid)[0]["config"], a.xen.host_runs(a.domid)) == (before, 1)
        assert_files_unchanged(cluster, PV)
        (a.directory / fault).unlink()
    assert "web is protected by b" in a.run("protect", "web", "--restart")


@guest(PV)
def test_agent_completes_the_restart_of_an_interrupted_command(cluster: Hosts) -> None:
    a, b = cluster
    (a.directory / "pvh-hangs").touch()
    command = b.start("protect", "protect", "web", "--restart")
    until(lambda: a.xen.host_runs(2) == 1, "the new domain")
    command.process.send_signal(signal.SIGINT)
    output = " ".join(b.finish(command, b.command_limit).stdout.split())
    assert f"run `xl create {a.config}` there" in output
    assert "a continues with the changes" in output
    assert_files_unchanged(cluster, PV)
    a.toolstack.send_packet(2)
    assert "web is protected by b" in b.run("protect", "web", "--restart")
    assert (a.domid, autostart(a).is_symlink()) == (2, False)


@pytest.mark.parametrize("option", ["", "--virtio"])
@guest(PV)
def test_repetition_updates_the_file_after_the_agent_has_failed_in_the_restart(cluster: Hosts, option: str) -> None:
    a, b = cluster
    a.volume.write_bytes(b"prepare-virtio".ljust(510) + b"\x55\xaa" + a.volume.read_bytes()[512:])
    (a.directory / f"{(kind := 'hvm' if option else 'pvh')}-hangs").touch()
    command = b.start("protect", *f"protect web --restart {option}".split())
    until(lambda: a.xen.host_runs(2) == 1, "the new domain")
    agent = a.running("agent")
    assert agent
    agent.kill()
    assert "repeat this command" in " ".join(b.finish(command, b.command_limit).stdout.split())
    a.power_on()
    wait_ready(a, b)
    assert "web is protected by b" in call(b, f"protect web --restart {option}")[1]
    assert (a.domid, a.config.with_suffix(".cfg.orig").read_text()) == (2, PV)
    assert [text for text in (f'type = "{kind}"', "script=block-checkpointd") if text not in a.config.read_text()] == []


def moved_away(path: Path) -> Callable[[], object]:
    shutil.move(path, away := path.with_name("away"))
    return lambda: shutil.move(away, path)


def occupied(path: Path) -> Callable[[], object]:
    path.write_bytes(b"data")
    return path.unlink


def drained(host: XenHost) -> Callable[[], object]:
    host.run("drain", "b")
    return lambda: host.run("undrain", "b")


# Each breaks the second host, and returns the repair.
FAULTS: dict[str, Callable[[XenHost], Callable[[], object]]] = {
    "bridge xenbr0": lambda host: moved_away(host.directory / "sys/class/net/xenbr0/bridge"),
    PVH_GRUB: lambda host: moved_away(host.directory / PVH_GRUB.lstrip("/")),
    "was not created for web": lambda host: occupied(host.volume),
    "No other host is up": drained,
}


@pytest.mark.parametrize("hosts", [(PV, NEWER), (READY, NEWER)], indirect=True, ids=["PV", "ready"])
def test_check_and_dry_run_refuse_what_protect_refuses(cluster: Hosts) -> None:
    a, b = cluster
    text = a.config.read_text()
    for cause, apply in FAULTS.items():
        repair = apply(b)
        for line in ("check web", "protect web --restart --dry-run", "protect web" + " --restart" * (text == PV)):
            code, output = call(a, line)
            assert (code != 0, cause in output) == (True, True), output
        repair()
    assert_files_unchanged(cluster, text)
    assert a.domid == 1
    assert call(a, "check web")[0] == (UnsupportedGuestError.exit_code if text == PV else 0)
    a.run("protect", "web", "--restart", "--dry-run")
    assert "web is protected by b" in a.run("protect", "web", "--restart")
    assert (a.domid, autostart(a).is_symlink()) == (2 if text == PV else 1, False)


@guest(PV, {**OLDER, (0x0, cpus.NONE): (0x10, 0x68747541, 0x444D4163, 0x69746E65)})
def test_guest_is_not_restarted_for_a_standby_of_another_vendor(cluster: Hosts) -> None:
    a, _ = cluster
    for line in ("check web", "protect web --restart"):
        code, output = call(a, line)
        assert (code != 0, "another vendor" in output) == (True, True), output
    assert a.domid == 1
