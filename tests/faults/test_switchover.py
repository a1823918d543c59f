"""With real daemons: a guest of a pair is switched over, and a switchover is interrupted."""

from __future__ import annotations

import filecmp
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.daemon.control import send_command
from checkpointd.devices.block.tracking.baseline import REGION_BYTES
from checkpointd.devices.block.tracking.change_log import STOP_SAMPLES
from checkpointd.ha import requests
from checkpointd.ha.ownership import Copy
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util.errors import OwnershipError, UsageError, WrongHostError
from checkpointd.util.proc import boot_id
from deploy.demos import embedded
from deploy.demos.replay import replay
from tests.support.chaos.switchover_kills import ENGINE, SOURCE, START_FAILS, TARGET, interrupt
from tests.support.harness.clock import ON_REQUEST_NS
from tests.support.harness.processes import until
from tests.support.rigs.daemon_clocks import clock_of, expire
from tests.support.rigs.embedded_hosts import NAME, UUID, assert_refused, two_hosts

pytestmark = pytest.mark.slow

METER = Path(__file__).parents[1] / "support" / "measurement" / "disk_meter"
DISK = 64 << 20  # bytes


def test_switchover_round_trips_keep_memory_and_disk_and_read_only_changed_regions(tmp_path: Path) -> None:
    meter = tmp_path / "meter"
    with two_hosts(tmp_path) as (source, target):
        client = source.client()
        source.boot("--disk-data", f"{DISK >> 21}MiB", disk=f"{DISK >> 20}MiB")
        for host in (source, target):
            host.environment |= {"PYTHONPATH": str(METER), "DISK_METER": str(meter), "DISK_METER_PLANT": ""}
            host.start_secondary()
        read = []  # bytes that the daemons of both hosts have read from the volumes, for each resync
        for turn in range(1, 4):
            if turn != 2:  # one session has no disk write at all
                client.set(f"unprotected{turn}", "value")
                client.save(f"unprotected{turn}")
            meter.write_text("")
            mode = ("--mode", "colo") if turn == 2 else ()  # the third primary inherits it
            primary = source.start_primary(target, *mode)
            primary.state("protected")
            lines = map(str.split, meter.read_text().splitlines())
            read.append(sum(int(nbytes) for what, nbytes in lines if what == "read"))
            assert client.incr("n").value == str(turn)  # only in memory
            if turn != 2:
                client.save("n")
            if turn == 1:
                assert source.call("switchover", NAME, "--to", "192.0.2.1").returncode == UsageError.exit_code
                assert target.call("switchover", NAME).returncode == WrongHostError.exit_code
            other_directory = ("--state-dir", str(tmp_path / "unused")) if turn == 1 else ()
            output = source.run("switchover", NAME, "--to", "localhost", *other_directory)
            assert primary.wait() == 0
            assert ("keeps --mode colo" in primary.log.read_text()) == (turn == 3)  # the log is complete only at exit
            assert "(paused for " in output
            assert f"checkpointd primary {NAME} --secondary " in output
            if turn == 1:
                assert "already on localhost" in source.run("switchover", NAME, "--to", "localhost")
            assert source.domain is None
            assert target.runs_guest
            assert (source.record.copy, source.handover) == (Copy.STALE, None)
            filecmp.clear_cache()
            assert filecmp.cmp(source.volume, target.volume, shallow=False)
            until(lambda: target.record.failover is None, "the end of the promotion")  # noqa: B023
            source, target = target, source
        assert client.get("n").value == "3"
        assert read[0] >= DISK // 2, "the meter detects a comparison of all data"
        assert max(read[1:]) <= (2 * STOP_SAMPLES + 8) * REGION_BYTES, read  # the samples are read twice


def test_reversal_sends_only_changed_pages_and_fails_over_to_exact_memory(tmp_path: Path) -> None:
    pages = 6000  # of 8192
    with two_hosts(tmp_path) as (alpha, beta):
        client = alpha.client()
        alpha.boot("--memory", "32MiB", disk="1MiB")
        secondary, first = alpha.start_secondary(), alpha.hypervisor.find(uuid=UUID)
        beta.start_secondary()
        loaded = client.request("load", f"{pages}@10").step + pages
        until(lambda: toolstack.query(first).step > loaded, "the load")
        client.request("load", "0")
        # These pages get other frames, and so are retained at the wrong pfns.
        assert toolstack.balloon_out(first, range(7000, 7040)) == 40
        assert toolstack.balloon_in(first, range(7000, 7020)) == 20
        primary = alpha.start_primary(beta, "--compression", "off")
        primary.state("protected")
        assert alpha.status("primary")["sent_bytes"] > (pages - 40) * 4096
        assert (alpha.call("switchover", NAME).returncode, primary.wait()) == (0, 0)

        # The retained pages become outdated in each way: written, removed, and zeroed.
        second = beta.hypervisor.find(uuid=UUID)
        client.incr("n")
        assert toolstack.balloon_out(second, range(4000, 5200)) == 1200
        assert toolstack.balloon_in(second, range(4000, 4020)) == 20
        beta.start_primary(alpha, "--compression", "off").state("protected")
        secondary.state("standby")
        status = beta.status("primary")
        assert status["sent_bytes"] - status["disks"]["sent_bytes"] < 50 * 4096

        client.incr("n")
        beta.power_off()
        expire(secondary, "active")
        assert client.incr("n").value == "3"
        third = alpha.hypervisor.find(uuid=UUID)
        assert third.ram_pages == 8192 - 1200
        logs = embedded.input_logs([alpha.run_dir, beta.run_dir], UUID)
        with closing(replay(logs)) as expected, open(toolstack.open_memory(third), "rb") as memory:
            difference = expected.diff(memory.read())
        assert (difference.extra, difference.changed) == ([], [])


@pytest.mark.parametrize("mode", ["remus", "colo"])
def test_owner_without_its_state_directory_yields_and_the_history_names_the_cause(tmp_path: Path, mode: str) -> None:
    with two_hosts(tmp_path) as (source, target):
        client = source.client()
        source.boot()
        target.start_secondary()
        primary = source.start_primary(target, "--mode", mode)
        primary.state("protected")
        until(lambda: mode == "remus" or source.status("primary")["colo"]["mode"] == "colo", "the mode")
        (source.directory / "state").rename(tmp_path / "lost")
        until(lambda: source.status("primary")["yield_obstacle"], "the fault")
        client.incr("n")
        clock_of(primary).jump(ON_REQUEST_NS // 4)
        assert primary.wait() == 0
        assert (source.domain, client.incr("n").value) == (None, "2")
        assert target.record.yield_since_boot(boot_id())
        until(lambda: "unfit: The state" in " ".join(target.call("history").stdout.split()), "the cause")


def test_switchover_that_the_secondary_cannot_complete_resumes_the_guest_and_its_protection(tmp_path: Path) -> None:
    with two_hosts(tmp_path) as (source, target):
        client = source.client()
        source.boot()
        target.start_secondary(START_FAILS)
        source.start_primary(target).state("protected")
        client.incr("n")
        done = source.call("switchover", NAME)
        assert done.returncode == OwnershipError.exit_code
        assert "the guest stays on this host" in done.stdout
        assert client.incr("n").value == "2"
        client.save("n")
        until(lambda: source.status("primary").get("state") == "protected", "protection")
        assert (source.runs_guest, target.domain) == (True, None)
        assert target.record.generations == source.record.generations, "the promotion has left no generation"


@pytest.mark.parametrize(
    "restart", [pytest.param(False, marks=pytest.mark.campaign), True], ids=["without a primary", "with a new primary"]
)
def test_handed_over_guest_stays_paused_without_its_secondary_until_standalone_force(
    tmp_path: Path, restart: bool
) -> None:
    with two_hosts(tmp_path) as (source, target):
        client = source.client()
        source.boot()
        secondary = target.start_secondary("secondary.handover=kill")
        primary = source.start_primary(target)
        primary.state("protected")
        client.incr("n")
        send_command(source.entries("primary")[0], requests.Switchover())
        secondary.wait()
        assert primary.stop() == 1
        if restart:
            primary = source.start_primary(target, "--on-peer-loss", "fence", "--fence-command", "true")
            primary.state("handed-over")
            clock_of(primary).advance()
        assert source.call("standalone", NAME).returncode == UsageError.exit_code
        assert not source.runs_guest
        output = source.run("standalone", NAME, "--force")
        assert "has not run the guest since the switchover" in output
        assert client.incr("n").value == "2"
        assert source.handover is None


@pytest.mark.parametrize("forced", [False, True])
def test_handed_over_domain_prevents_a_boot_on_the_new_owner_only_once_it_is_resumed(
    tmp_path: Path, forced: bool
) -> None:
    with two_hosts(tmp_path) as (source, target):
        source.boot()
        secondary = target.start_secondary("secondary.after-start=kill")
        primary = source.protect(target)
        send_command(source.entries("primary")[0], requests.Switchover())
        secondary.wait()
        target.write("new")
        target.start_primary(source)  # only at its exit would it remove the port that the start gate queries
        until(lambda: (peer := target.record.peer) and peer.port, "the stored port")
        target.power_off()
        source.start_secondary()
        if forced:
            assert primary.stop() == 1
            source.run("standalone", NAME, "--force")
            free = f"127.0.0.1:{target.udp_port()}"  # the resumed guest has bound its address again
            assert_refused(target.try_boot("--listen", free), "The guest runs on the peer")
            return
        target.boot()
        target.start_secondary()
        assert (primary.wait(), source.domain) == (0, None)
        target.protect(source)
        assert target.read() == "new"


@pytest.mark.parametrize(
    ("point", "victim", "owner"),
    [("primary.handover-stored", ENGINE, TARGET), ("secondary.after-term", TARGET, SOURCE)],
)
def test_interrupted_switchover_leaves_one_guest_and_loses_nothing(
    tmp_path: Path, point: str, victim: str, owner: str
) -> None:
    """tests/campaign/test_switchover_kills.py has all combinations."""
    assert interrupt(tmp_path, point, victim) == owner
