"""A guest with a disk fails over back and forth between two hosts."""

from __future__ import annotations

import os
import shutil
import signal
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.wire.keys import KeyStore
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.ports import free_port
from deploy.demos.rig import Daemon, Rig
from tests.support.harness.processes import until, wait_exited
from tests.support.oracles.leaks import nothing_leaks
from tests.support.rigs.daemon_clocks import ClockedRig, expire

TIMEOUT = 60.0  # s; expires only if the test fails
DOMID = 4
DISK = 8 << 20  # bytes, as are all sizes here
KEYS = 100  # enough to touch most regions of the disk


def protect(host: Rig, other: Rig, namespace: str) -> Daemon:
    """Start a primary on `host` that replicates the guest to `other`."""
    to = f"127.0.0.1:{other.ports['control']}:{other.ports['bulk']}"
    return host.start(
        f"primary-to-{other.directory.name}",
        *("primary", "--domid", str(DOMID), "--namespace", namespace, "--secondary", to, "--interval", "20ms"),
        *("--metrics", f"127.0.0.1:{free_port()}"),
    )


def guest_on(host: Rig, namespace: str) -> DomainInfo:
    return EmbeddedHypervisor(namespace, host.run_dir).find(domid=DOMID)


@pytest.mark.slow
def test_repeated_failovers_lose_no_acknowledged_write(tmp_path: Path) -> None:
    KeyStore(tmp_path / "keys").own()
    for name in ("a", "b"):
        shutil.copytree(tmp_path / "keys", tmp_path / name / "state" / "keys")
    with nothing_leaks(), ClockedRig(tmp_path / "a") as a, ClockedRig(tmp_path / "b") as b:
        address = f"127.0.0.1:{Rig.udp_port()}"
        a.guest_is_up(a.guest(DOMID, "--listen", address, "--disk", f"{DISK >> 20}MiB"))
        standby = {host: host.secondary("--engine-restart-timeout", "0s").ready() for host in (a, b)}
        host, other, namespace = a, b, "primary"
        with closing(UdpTransport(address)) as transport:
            client = KvClient(transport, "c", timeout=TIMEOUT)
            for key in map(str, range(KEYS)):
                client.set(key, "first")
                client.save(key)
            sent = []  # disk bytes sent by each engine
            for turn in range(1, 5):
                since = standby[other].catch_up()
                engine = protect(host, other, namespace)
                engine.state("protected")
                standby[other].state("standby", since=since)
                sent.append(host.status("primary")["disks"]["sent_bytes"])
                assert client.incr("n").value == str(turn)
                assert client.save("n").value == str(turn)
                os.kill(guest_on(host, namespace).host.pid, signal.SIGKILL)
                engine.kill()
                expire(standby[other], "active", since=since)
                host, other, namespace = other, host, "secondary"
                assert client.incr("m").value == str(turn)
                assert guest_on(host, namespace).promoted_term == turn + 1
            # A secondary keeps its disks in a separate namespace, so the first two syncs write to new files.
            assert min(sent[:2]) > DISK // 2
            assert max(sent[2:]) < DISK // 4, "a resync must send only the writes since the failover"
            guest = guest_on(host, namespace)
            client.request("poweroff")
            until(lambda: not EmbeddedHypervisor(namespace, host.run_dir).domains(), "the guest's shutdown")
            wait_exited(guest.host)  # the process keeps the domain ID locked until it exits
            options = ("--uuid", guest.uuid, "--namespace", namespace, "--disk", f"{DISK >> 20}MiB")
            host.guest_is_up(host.guest(DOMID, "--listen", address, *options))
            assert client.get("n").value == "4", "saved by the guest on the other host"
