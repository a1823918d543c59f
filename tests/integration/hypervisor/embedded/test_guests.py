"""Embedded guests as processes: reboots, load, failpoints, and `checkpointd guest`."""

from __future__ import annotations

import errno
import os
import select
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from checkpointd.cli.main import main
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.util import failpoints
from checkpointd.util.errors import UsageError
from checkpointd.util.proc import is_alive
from deploy.demos.kv import KvLoad, UdpTransport
from tests.support.fakes.plain_bitmap import PlainBitmap
from tests.support.harness.processes import until
from tests.support.rigs.embedded_guests import capture, client_of
from tests.support.rigs.host_processes import PATIENCE, SECOND, free_port, wait_exit, wait_step

if TYPE_CHECKING:
    from tests.support.rigs.embedded_guests import Side


def test_reboot_creates_new_domain_in_same_process(primary: Side, transports: list[UdpTransport]) -> None:
    info = primary.guest(domid=4, name="web")
    other = primary.guest(domid=5)
    client = client_of(info, transports)
    client.incr("n")
    fence = EmbeddedFence(info.host)
    domain = primary.hypervisor.attach(4)
    with closing(domain):
        transports[0].send(b"c 2 reboot")
        assert select.select([domain], [], [], PATIENCE)[0]
        assert domain.ended() is EndReason.REBOOT
    answer = client_of(info, transports, "d").incr("n")  # retried until it is up again
    assert (answer.step, answer.value) == (1, "1")  # fresh RAM
    until(lambda: len(primary.hypervisor.domains()) == 2, "its next domain, which answers before it is listed")
    found = primary.hypervisor.find(uuid=info.uuid)
    assert (found.domid, found.name, found.config) == (6, "web", info.config)  # 5 is taken
    assert (found.host.pid, found.host.start_time) == (info.host.pid, info.host.start_time)
    assert primary.hypervisor.domains() == [other, found]
    with closing(EmbeddedFence(info.host)) as blind:  # like a fence that cannot access the guest's files
        assert not blind.probe(PATIENCE).another_engine
    with closing(fence):
        view = fence.probe(PATIENCE)
        assert (view.alive, view.another_engine) == (True, True), "it waits for an engine, and is not stuck"
        heir = primary.guest(domid=4)  # in the old domain directory
        assert fence.probe(PATIENCE) == view
        assert fence.fence(PATIENCE).fenced
    assert primary.hypervisor.domains() == [heir, other]


def test_find_returns_guest_that_appears_between_scans(primary: Side, monkeypatch: pytest.MonkeyPatch) -> None:
    info = primary.guest(domid=4)
    monkeypatch.setattr(primary.hypervisor, "domains", list)
    assert primary.hypervisor.find(uuid=info.uuid) == info


def test_guest_destroyed_during_ended_is_not_reported_as_host_lost(
    primary: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the secondary would start the destroyed guest again."""
    info = primary.guest()

    class Between:
        """Wraps the library, and destroys the guest after the first of the two checks."""

        def __getattr__(self, name: str) -> Any:
            return lambda *arguments: self._call(name, arguments)

        def _call(self, name: str, arguments: tuple[Any, ...]) -> Any:
            found = getattr(lib, name)(*arguments)
            if name in ("client_hung_up", "control_read_stats") and primary.hypervisor.domains():
                toolstack.destroy(info)
                wait_exit(info.host.pid)
            return found

    with closing(primary.hypervisor.attach(info.domid)) as engine, monkeypatch.context() as patched:
        patched.setattr("checkpointd.hypervisor.embedded.domain.lib", Between())
        assert engine.ended() is EndReason.DESTROYED


@pytest.mark.parametrize("disk", [0, 1 << 20])
def test_destroy_returns_once_the_domid_and_the_disk_are_free(primary: Side, disk: int) -> None:
    """The domain is no longer listed before its host has synced and closed the disk."""
    info = primary.guest(domid=4, disk=disk)
    toolstack.destroy(info)
    assert not is_alive(info.host)
    assert primary.guest(domid=4, disk=disk, uuid=info.uuid, address=info.config["address"]).domid == 4


def test_several_guests_run_independently(primary: Side, transports: list[UdpTransport]) -> None:
    guests = [primary.guest(pages=64) for _ in range(6)]
    assert [info.domid for info in primary.hypervisor.domains()] == [1, 2, 3, 4, 5, 6]
    for turn in range(1, 4):
        for index, info in enumerate(guests):
            assert client_of(info, transports, f"c{turn}").incr(f"k{index}").value == str(turn)


def test_kv_load_reports_no_violations_or_timeouts(primary: Side, transports: list[UdpTransport]) -> None:
    info = primary.guest()
    transports += [UdpTransport(str(info.config["address"])) for _ in range(3)]
    loads = [KvLoad(transport, seed=seed) for seed, transport in enumerate(transports)]
    for load in loads:
        load.start()
    until(lambda: all(load.answered > 150 for load in loads), "the requests of each client")
    for load in loads:
        report = load.stop()
        assert report.violations == ()
        assert report.unanswered == 0
        assert report.answered > 50


@pytest.mark.skipif("jitter.so" in os.environ.get("LD_PRELOAD", ""), reason="--jitter makes threads sleep")
def test_guest_behind_schedule_does_not_sleep(primary: Side) -> None:
    """After a pause its steps are overdue. Sleeping then would be measured as the overhead of protection."""
    info = primary.guest("compute:16")
    toolstack.pause(info)
    toolstack.unpause(info)
    begin = toolstack.query(info).step + 1
    wait_step(info, begin)
    before = _threads(info.host.pid)
    wait_step(info, begin + 5_000)
    after = _threads(info.host.pid)
    ran = {thread: after[thread][0] - before[thread][0] for thread in after}
    # The control thread may use as much CPU time, and sleeps after each reply.
    busy = [thread for thread, ns in ran.items() if ns > max(ran.values()) / 4]
    assert 0 in [after[thread][1] - before[thread][1] for thread in busy]


def _threads(pid: int) -> dict[str, tuple[int, int]]:
    """Return each thread's CPU time in ns and its number of voluntary context switches."""
    found = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        ran = int((thread / "schedstat").read_text().split()[0])
        status = dict(line.split(":\t", 1) for line in (thread / "status").read_text().splitlines())
        found[thread.name] = ran, int(status["voluntary_ctxt_switches"])
    return found


def test_table_failpoints_trigger_on_configured_hit(primary: Side) -> None:
    info = primary.guest()
    failpoints.arm("hv.harvest@2=fail,hv.suspend@2=fail+again,hv.map@3=kill-host")
    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        domain.enable_dirty_log()
        table = ffi.cast("struct ck_hypervisor *", domain.table)
        bitmap = PlainBitmap(ffi, 1024)
        results = [table.harvest(table.domain, bitmap.pointer, 1) for _ in range(3)]
        assert results == [0, -errno.EIO, 0]
        suspends = [table.suspend(table.domain, 10 * SECOND) for _ in range(3)]
        assert suspends == [0, -errno.EIO, -errno.EIO]
        base = ffi.new("void **")
        for _ in range(2):
            assert table.map(table.domain, 0, 1, base) == 0
        assert table.map(table.domain, 0, 1, base) == -errno.EHOSTDOWN
        assert domain.ended() is EndReason.HOST_LOST


def test_unknown_failpoint_or_action_is_refused(primary: Side) -> None:
    info = primary.guest()
    for spec in ("hv.harwest=fail", "hv.map=kill-unknown"):
        failpoints.arm(spec)
        with pytest.raises(UsageError):
            primary.hypervisor.attach(info.domid)
    assert not toolstack.query(info).engine


def test_domid_is_exclusive_until_host_dies(primary: Side, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    info = primary.guest(domid=9)
    assert main(["guest", "--domid", "9", "--run-dir", str(tmp_path)]) == 1
    assert "Domain 9 is already running" in capsys.readouterr().err
    wait_exit(info.host.pid, signal.SIGKILL)
    first = primary.log(info).read_bytes()
    again = primary.guest(domid=9)
    assert again.uuid != info.uuid
    assert primary.log(info).with_name("input.log.old").read_bytes() == first


def test_guest_command_reports_all_bad_arguments(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["guest", "--program", "vk", "--memory", "5kB", "--domid", "0", "--run-dir", str(tmp_path)]
    assert main(arguments) == 2
    stderr = capsys.readouterr().err
    assert "--program 'vk'" in stderr
    assert "--memory" in stderr
    assert "--domid" in stderr


def test_guest_command_runs_until_sigterm(primary: Side, tmp_path: Path, transports: list[UdpTransport]) -> None:
    command = [sys.executable, "-m", "checkpointd.cli.main", "guest", "--domid", "3", "--memory", "1MiB"]
    address = f"127.0.0.1:{free_port()}"
    with subprocess.Popen(
        [*command, "--listen", address, "--run-dir", str(tmp_path)], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert "domid 3" in process.stdout.readline()
        info = primary.hypervisor.find(domid=3)
        client_of(info, transports, retry=PATIENCE).set("k", "v")
        domain = primary.hypervisor.attach(3)
        with closing(domain):
            process.send_signal(signal.SIGHUP)  # its terminal closes
            capture(domain)
            process.send_signal(signal.SIGTERM)
            assert process.communicate(timeout=PATIENCE)[0] == "guest stopped: destroyed\n"
            assert domain.ended() is EndReason.DESTROYED
    assert process.returncode == 0
    assert primary.hypervisor.domains() == []
