"""With real daemons: the stopped guest of a pair is switched over, also after a site failure and with interruptions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.devices.block.tracking.baseline import overlap
from checkpointd.util.errors import DomainBusyError, HypervisorError, OwnershipError, UsageError
from tests.faults.test_restore_after_crash import lose_site
from tests.support.harness.processes import until
from tests.support.rigs.daemon_clocks import expire
from tests.support.rigs.embedded_hosts import NAME, Host, Hosts, assert_refused, protected, two_hosts
from tests.support.rigs.host_crash import change_logs

pytestmark = pytest.mark.slow

OWNER_STEPS = ("learner.sent", "switchover.offered")
STANDBY_STEPS = ("learner.consistent", "learner.final", "learner.recovered", "learner.taken-over")
# Blocks the thread that reaches a failpoint, until the test has opened and closed a FIFO.
HANG = """
import os
from checkpointd.util import failpoints
failpoints.point = lambda name: name == {point!r} and os.path.exists({fifo!r}) and open({fifo!r}).read()
"""
BROKEN_TOOLSTACK = """
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.errors import HypervisorError
def fail(self):
    raise HypervisorError("The toolstack is broken.")
EmbeddedHypervisor.domains = fail
"""
NO_PROCESS_FENCE = """
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
EmbeddedHypervisor.process_fence = None
"""
REBOOTED = """
from checkpointd.util import proc
read = proc.read_attribute
proc.read_attribute = lambda path: b"next-boot" if str(path).endswith("/boot_id") else read(path)
"""


@pytest.fixture
def hosts(short_tmp_path: Path) -> Iterator[Hosts]:
    with two_hosts(short_tmp_path) as both:
        yield both


def address_of(host: Host) -> str:
    return f"127.0.0.1:{host.ports['control']}:{host.ports['bulk']}"


def stop_with_unprotected_write(alpha: Host, beta: Host) -> None:
    """Leave the guest stopped, with a confirmed write that only its owner has."""
    _, primary, _ = protected(alpha, beta)
    primary.stop()
    alpha.write("newest")
    alpha.shut_down()
    assert not beta.has("newest")


def assert_boots_and_is_protected(owner: Host, standby: Host) -> None:
    owner.boot()
    assert owner.read() == "newest"
    owner.write("later")
    owner.shut_down(owner.protect(standby))
    assert standby.volume.read_bytes() == owner.volume.read_bytes()


@pytest.mark.representative
def test_guest_moves_after_a_site_failure_with_a_write_in_flight(hosts: Hosts) -> None:
    alpha, beta = hosts
    lose_site(hosts, restore=False, unconfirmed="in-flight")
    beta.start_secondary()
    assert_refused(beta.try_boot(), f"checkpointd switchover {NAME}")
    assert "Start it there" in alpha.run("switchover", NAME)
    assert "already stopped on" in alpha.run("switchover", NAME)
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()
    assert alpha.call("standalone", NAME, "--force").returncode == OwnershipError.exit_code
    guest = beta.boot()
    assert_refused(alpha.try_boot(), "runs on the peer")
    beta.shut_down(guest)
    assert_refused(alpha.try_boot(), "newer disks")
    assert alpha.call("switchover", NAME).returncode == OwnershipError.exit_code
    alpha.start_secondary()
    assert_boots_and_is_protected(beta, alpha)


def test_guest_moves_there_and_back_with_its_unprotected_writes(hosts: Hosts) -> None:
    alpha, beta = hosts
    stop_with_unprotected_write(alpha, beta)
    alpha.run("switchover", NAME, "--dry-run")
    assert not beta.has("newest")
    alpha.run("switchover", NAME)
    alpha.start_secondary()
    assert beta.call("switchover", NAME, "--to", address_of(alpha)).returncode == OwnershipError.exit_code
    beta.boot()
    assert beta.read() == "newest"
    assert "Nothing was changed" in beta.call("switchover", NAME, "--to", address_of(alpha)).stdout  # it runs
    beta.write("moved")
    beta.shut_down()
    assert beta.call("switchover", NAME).returncode == UsageError.exit_code
    beta.run("switchover", NAME, "--to", address_of(alpha))
    alpha.boot()
    assert alpha.read() == "moved"


@pytest.mark.parametrize("volume_is_lost", [False, True])
def test_former_owner_boots_the_guest_unless_the_new_one_has(hosts: Hosts, *, volume_is_lost: bool) -> None:
    alpha, beta = hosts
    stop_with_unprotected_write(alpha, beta)
    alpha.run("switchover", NAME)
    if volume_is_lost:
        beta.volume.rename(beta.directory / "lost")
    guest = alpha.boot()
    if volume_is_lost:
        (beta.directory / "lost").rename(beta.volume)
    assert_refused(beta.try_boot(), "owns")
    alpha.shut_down(guest)
    alpha.run("switchover", NAME)  # to a host that is in a later term
    assert_boots_and_is_protected(alpha, beta)


@pytest.mark.parametrize("then", ["repeat", "boot"])
@pytest.mark.parametrize("point", [*OWNER_STEPS, *STANDBY_STEPS])
def test_guest_boots_on_one_host_after_a_crash_at_any_step(hosts: Hosts, point: str, then: str) -> None:
    alpha, beta = hosts
    _, primary, secondary = protected(alpha, beta)
    primary.stop()
    secondary.stop()
    alpha.write("newest")
    alpha.shut_down()
    fault = f"{point}=kill"
    secondary = beta.start_secondary(faults=fault)
    command = alpha.start("switchover", "switchover", NAME, faults=fault)
    if point in OWNER_STEPS:
        assert command.wait() != 0
    else:
        secondary.wait()
        command.kill()
        assert_refused(alpha.try_boot(), "no secondary listens")
    secondary.kill()
    beta.start_secondary()
    if then == "repeat":
        alpha.run("switchover", NAME)
        alpha.start_secondary()
        assert_boots_and_is_protected(beta, alpha)
    else:
        assert_boots_and_is_protected(alpha, beta)


def test_restored_volume_is_not_sent(hosts: Hosts) -> None:
    alpha, beta = hosts
    lose_site(hosts, restore=True)
    beta.start_secondary()
    assert alpha.call("switchover", NAME).returncode == OwnershipError.exit_code
    assert beta.has("newest")


@pytest.mark.parametrize("point", ["learner.synced", "learner.consistent", "learner.recovered"])
def test_boot_on_the_owner_prevents_a_takeover_that_hangs(hosts: Hosts, point: str) -> None:
    alpha, beta = hosts
    beta.patch(HANG.format(point=point, fifo=str(fifo := beta.directory / "hang")))
    os.mkfifo(fifo)
    stop_with_unprotected_write(alpha, beta)
    command = alpha.start("switchover", "switchover", NAME)
    with fifo.open("w"):  # returns once the session has reached the point
        assert alpha.call("switchover", NAME).returncode == DomainBusyError.exit_code
        guest = alpha.boot()
        fifo.unlink()
    assert command.wait() == OwnershipError.exit_code
    assert command.text() == f"checkpointd: {NAME} is not moved, because it was started or changed here meanwhile.\n"
    assert_refused(beta.try_boot(), "is not started")
    alpha.shut_down(guest)
    assert_boots_and_is_protected(alpha, beta)


def test_volumes_share_a_sync_point_although_the_standby_has_replayed_its_journal(hosts: Hosts) -> None:
    """Without one, the copy and the next resync would read the entire disks."""
    alpha, beta = hosts
    lose_site(hosts, restore=False)
    beta.start_secondary()
    alpha.run("switchover", NAME)
    ours, theirs = (change_logs(host.state)[0].load() for host in hosts)
    assert ours
    assert theirs
    assert overlap(ours.points, theirs.points)


def test_guest_moves_to_a_standby_that_has_a_new_volume(hosts: Hosts) -> None:
    alpha, beta = hosts
    stop_with_unprotected_write(alpha, beta)
    beta.volume.rename(beta.directory / "lost")
    beta.volume.touch()
    beta.run("disk", "assign", NAME, str(beta.volume), "--namespace", beta.namespace)
    alpha.run("switchover", NAME)
    beta.boot()
    assert beta.read() == "newest"


def test_broken_toolstack_is_needed_only_until_the_host_has_rebooted(hosts: Hosts) -> None:
    alpha, beta = hosts
    stop_with_unprotected_write(alpha, beta)
    alpha.patch(BROKEN_TOOLSTACK)
    refused = alpha.call("switchover", NAME)
    assert (refused.returncode, "reboot this host" in refused.stdout) == (HypervisorError.exit_code, True)
    alpha.patch(REBOOTED)
    alpha.run("switchover", NAME)
    beta.boot()
    assert beta.read() == "newest"


def test_broken_toolstack_is_not_needed_after_a_forced_failover(hosts: Hosts) -> None:
    alpha, beta = hosts
    _, primary, _ = protected(alpha, beta)
    alpha.shut_down(primary)
    beta.run("failover", NAME, "--force")
    beta.patch(BROKEN_TOOLSTACK)
    alpha.start_secondary()
    beta.run("switchover", NAME, "--to", address_of(alpha))
    alpha.boot()
    assert alpha.read() == "old"


def test_standby_whose_fence_has_failed_resumes_the_guest_of_a_rebooted_owner(hosts: Hosts) -> None:
    alpha, beta = hosts
    beta.patch(NO_PROCESS_FENCE)
    secondary = beta.secondary("--namespace", beta.namespace, "--engine-restart-timeout=0s", "--fence-command=false")
    secondary.ready()
    alpha.boot()
    alpha.protect(beta)
    alpha.client().set("key", "in-memory")
    alpha.power_off()
    expire(secondary, "peer-lost")
    until(lambda: "not fenced" in secondary.text(), "the failure of the fence")
    alpha.patch(BROKEN_TOOLSTACK)
    alpha.patch(REBOOTED)
    assert "may be resuming the guest" in alpha.call("switchover", NAME).stdout
    expire(secondary, "active")
    assert beta.read() == "in-memory"


def test_running_guest_moves_although_a_stopped_one_has_its_name(hosts: Hosts) -> None:
    alpha, beta = hosts
    protected(alpha, beta)
    other = replace(alpha.record, uuid="0f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11")
    alpha.records.update(other.uuid, lambda _: other)
    assert "now runs on" in alpha.run("switchover", NAME)


def test_each_failure_is_reported_once_with_its_remedy(hosts: Hosts) -> None:
    def failure() -> str:
        result = alpha.call("switchover", NAME)
        assert (result.returncode != 0, result.stdout.count("\n")) == (True, 1), result
        return result.stdout

    alpha, beta = hosts
    lose_site(hosts, restore=False)
    assert "Start `checkpointd secondary` there" in failure()
    beta.volume.write_bytes(b"x" * beta.volume.stat().st_size)
    beta.start_secondary(faults="learner.taken-over=kill")
    assert f"`checkpointd discard {NAME}` there" in failure()
    beta.run("discard", NAME, "--yes")
    assert "The connection was lost" in failure()
    beta.start_secondary()
    assert "already stopped on" in alpha.run("switchover", NAME)
