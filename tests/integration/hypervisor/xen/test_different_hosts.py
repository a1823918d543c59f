"""A guest is never protected by a standby whose CPU or QEMU cannot run it, on fake Xen hosts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from checkpointd.util.errors import RefusedError
from deploy.demos.cluster_rig import wait_ready
from deploy.demos.etcd import EtcdCluster
from tests.integration.hypervisor.xen.test_commands import (  # noqa: F401 (fixtures)
    Hosts,
    assert_resumed,
    cluster,
    etcd,
    start_primary,
    wait_protected,
    xen_pair,
)
from tests.support.fakes.scripts import script
from tests.support.fakes.xen_host import cpus
from tests.support.fakes.xen_host.cpus import NEWER, NONE, OLDER
from tests.support.harness.files import find_files
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import time_out_owner
from tests.support.rigs.xen_hosts import XenHost

# ruff: noqa: F811 (the imported fixtures)

SETTING = re.compile(r"cpuid=\[[^]]*]")
WITHOUT_AES = {**NEWER, (0x1, NONE): (0x806F8, 0, 0xF5FA3203, 0x1FCBFBFF)}


@pytest.fixture
def hosts(request: pytest.FixtureRequest, short_tmp_path: Path) -> Iterator[Hosts]:
    """The parameter is the kind of guest, and the CPUs of both hosts. The guest runs on the first."""
    kind, first, second = request.param
    with XenHost(short_tmp_path / "a", kind, 1, first) as a, XenHost(short_tmp_path / "b", kind, 50, second) as b:
        a.boot()
        yield a, b
        for log in find_files(short_tmp_path, "*.log"):
            print(f"--- {log}\n{log.read_text()}")  # noqa: T201 (pytest shows this after a failure)


def paste(output: str, host: XenHost) -> None:
    """Add the first setting in a command's output to the guest's file, with its line breaks."""
    host.config.write_text(f"{host.config.read_text()}{SETTING.findall(output)[0]}\n")


def await_cause(host: XenHost, pattern: str) -> str:
    """Return the output of `status` once it matches. It must not be healthy then."""
    until(lambda: re.search(pattern, host.call("status").stdout), "the cause")
    code, output = host.call("status")
    assert code != 0
    return str(output)


@pytest.mark.parametrize("hosts", [("pvh", NEWER, OLDER)], indirect=True)
def test_pair_refuses_an_older_cpu_until_the_guest_has_the_printed_setting(xen_pair: Hosts) -> None:
    a, _ = xen_pair
    code, check = a.call("check", "web")
    assert code == RefusedError.exit_code
    primary = a.start("primary", "primary", "web", "--no-metrics")
    status = await_cause(a, "CPU")
    a.write()
    assert SETTING.findall(status)[0].split() == SETTING.findall(check)[0].split()
    paste(status, a)
    a.run("xl", "shutdown", "-F", "web")
    primary.wait()
    a.boot()
    start_primary(a)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("pvh", NEWER, NEWER)], indirect=True)
def test_pair_guest_serves_when_its_secondary_returns_with_an_older_cpu(xen_pair: Hosts) -> None:
    a, b = xen_pair
    start_primary(a)
    b.power_off()
    (b.directory / "cpu").write_bytes(cpus.pack(OLDER))
    b.secondary("--fence-command", "false").ready()
    assert SETTING.search(await_cause(a, "CPU"))
    a.write()


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("virtio", NEWER, NEWER)], indirect=True)
def test_pair_guest_is_only_mirrored_with_an_older_qemu(xen_pair: Hosts) -> None:
    a, b = xen_pair
    script(b.directory / "usr/libexec/xen-qemu-system-i386", "echo 'QEMU emulator version 7.1.0'")
    primary = a.start("primary", "primary", "web", "--no-metrics")
    await_cause(a, r"is\s+older")
    primary.state("mirrored")
    a.write()
    until(lambda: b.status("secondary")["domains"][0]["copy_to_promote"] == "disks", "a disk epoch")
    until(lambda: not b.status("secondary")["domains"][0]["not_ready"], "a standby that could boot the guest")


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("virtio", NEWER, NEWER)], indirect=True)
def test_pair_guest_is_unprotected_with_a_qemu_without_its_machine(xen_pair: Hosts) -> None:
    a, b = xen_pair
    script(b.directory / "etc/xen/scripts/qemu-checkpointd", "echo 'Supported machines are:'")
    a.start("primary", "primary", "web", "--no-metrics").state("protected")
    await_cause(b, r"machine\s+type")
    assert a.call("status").returncode != 0
    a.write()


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("pvh", OLDER, NEWER)], indirect=True)
def test_cluster_guest_that_boots_on_the_newer_cpu_is_only_mirrored_until_it_is_configured(cluster: Hosts) -> None:
    a, b = cluster
    a.run("protect", "web")
    a.run("stop", "web", "--force")
    a.run("switchover", "web", "--to", "b")
    a.start("start", "start", "web")  # it keeps waiting for the protection
    paste(await_cause(a, r"(?s)mirrored.*CPU"), b)
    b.write()
    assert "is protected by a" in b.run("configure", "web", str(b.config), "--restart")
    value = b.write()
    b.power_off()
    time_out_owner(a)
    until(lambda: "web" in a.toolstack.domains(), "the failover")
    assert_resumed(a, value)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("pvh", OLDER, NEWER)], indirect=True)
def test_cluster_guest_keeps_its_cpu_in_a_switchover_but_not_in_a_reboot(cluster: Hosts) -> None:
    a, b = cluster
    a.run("protect", "web")
    assert "is protected by a" in a.run("switchover", "web")
    b.xen.xc_domain_shutdown(None, b.domid, 1)  # SHUTDOWN_reboot
    assert SETTING.search(await_cause(a, r"(?s)mirrored.*CPU"))
    b.write()
    # A new domain gets the CPU of its host.
    a.run("stop", "web", "--force")
    a.run("switchover", "web", "--to", "a")
    assert "is protected by b" in a.run("start", "web")


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [("pvh", NEWER, OLDER)], indirect=True)
def test_cluster_setting_covers_every_host(cluster: Hosts, etcd: EtcdCluster, short_tmp_path: Path) -> None:
    a, b = cluster
    with ExitStack() as stack:
        c = stack.enter_context(XenHost(short_tmp_path / "c", "pvh", 80, WITHOUT_AES))
        c.volume.unlink()
        c.join(etcd.endpoints)
        c.power_on()
        wait_ready(a, b, c)
        paste(a.call("protect", "web", "--standby", "b").stdout, a)
        a.run("xl", "destroy", "web")
        a.boot()
        assert "is protected by c" in a.run("protect", "web", "--standby", "c")
        a.run("switchover", "web", "--to", "b")
        wait_protected(b)
