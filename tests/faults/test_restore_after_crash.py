"""With real daemons: both hosts lose power, and the owner's volume is rolled back while it is off.

Each region that the guest has written is dirty, so the owner's own samples show nothing. The evidence is a block that
has returned to its earlier content. test_change_logs.py has the restores after a failover.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterRig
from tests.support.harness.processes import until
from tests.support.rigs.disk_counter import count_on
from tests.support.rigs.embedded_hosts import NAME, Hosts, assert_refused, assert_split_brain, protected, two_hosts
from tests.support.rigs.host_crash import move_to_earlier_boot

pytestmark = pytest.mark.slow

ONE_ROUND = (
    "from checkpointd.hypervisor.embedded import domain; from checkpointd.primary.disk import tracking\n"
    "domain.ERA = tracking.FIRST_PERIOD = 3600"
)


@pytest.fixture
def hosts(short_tmp_path: Path) -> Iterator[Hosts]:
    with two_hosts(short_tmp_path) as both:
        yield both


def write_after_backup(hosts: Hosts) -> bytes:
    """Return the backup. The replica has had its content, which two writes in one flush would prevent."""
    alpha, beta = hosts
    until(lambda: beta.has("old"), "the first flush")
    backup = alpha.volume.read_bytes()
    alpha.write("newest")
    until(lambda: beta.has("newest"), "the second flush")
    return backup


def lose_site(hosts: Hosts, *, restore: bool, unconfirmed: str = "") -> None:
    alpha, beta = hosts
    alpha.patch(ONE_ROUND)
    protected(alpha, beta)
    backup = write_after_backup(hosts)
    beta.power_off()
    if unconfirmed:
        alpha.send_command(f"set other {unconfirmed}")
        alpha.send_command("save other")
        until(lambda: alpha.has(unconfirmed), "the write")
    alpha.power_off()
    move_to_earlier_boot(alpha.state)
    if restore:
        alpha.volume.write_bytes(backup)


def test_restored_owner_with_a_reachable_standby_does_not_boot(hosts: Hosts) -> None:
    alpha, beta = hosts
    lose_site(hosts, restore=True)
    beta.start_secondary()
    assert_refused(alpha.try_boot(), f"checkpointd failover {NAME} --force")
    beta.run("failover", NAME, "--force")
    beta.boot()
    assert beta.read() == "newest"


@pytest.mark.parametrize("restarts", [False, True])
def test_restore_is_detected_if_the_engine_has_ended_between_the_two_failures(hosts: Hosts, *, restarts: bool) -> None:
    alpha, beta = hosts
    alpha.patch(ONE_ROUND)
    _, primary, _ = protected(alpha, beta)
    backup = write_after_backup(hosts)
    beta.power_off()
    primary.kill()
    if restarts:
        alpha.start_primary(beta).state("connecting")
    alpha.power_off()
    move_to_earlier_boot(alpha.state)
    alpha.volume.write_bytes(backup)
    beta.start_secondary()
    assert_refused(alpha.try_boot(), f"checkpointd failover {NAME} --force")


def test_restored_owner_that_has_booted_alone_never_overwrites_the_replica(hosts: Hosts) -> None:
    alpha, beta = hosts
    lose_site(hosts, restore=True)
    alpha.run("standalone", NAME, "--force")
    alpha.boot()
    beta.start_secondary()
    assert_split_brain(alpha, beta, "newest")
    alpha.write("later")  # overwrites the evidence
    assert_split_brain(alpha, beta, "newest")
    beta.run("discard", NAME)
    alpha.shut_down(alpha.protect(beta))
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


@pytest.mark.parametrize("unconfirmed", ["", "later"], ids=["idle", "write in flight"])
@pytest.mark.parametrize("standby", ["first", "after the boot"])
def test_intact_owner_boots_and_is_protected_again(hosts: Hosts, standby: str, unconfirmed: str) -> None:
    alpha, beta = hosts
    lose_site(hosts, restore=False, unconfirmed=unconfirmed)
    if standby == "first":
        beta.start_secondary()
    else:
        alpha.run("standalone", NAME, "--force")
    alpha.boot()
    assert (alpha.read(), alpha.has(unconfirmed)) == ("newest", True)
    if standby != "first":
        beta.start_secondary()
    alpha.shut_down(alpha.protect(beta))
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


def test_restored_owner_of_a_cluster_does_not_overwrite_a_standby_that_returns_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(ONE_ROUND)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("alpha", "beta"), members=1) as rig:
        alpha, beta = rig.hosts.values()
        info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "4MiB")
        alpha.run("protect", "web", "--standby", "beta")
        volume, replica = (host.hypervisor.volume_paths(info)["disk"] for host in (alpha, beta))
        count_on(alpha)
        backup = volume.read_bytes()
        until(lambda: replica.read_bytes() == backup, "the first flush")
        count_on(alpha)
        newest = volume.read_bytes()
        until(lambda: replica.read_bytes() == newest, "the second flush")
        beta.power_off()
        alpha.power_off()
        move_to_earlier_boot(alpha.directory)
        volume.write_bytes(backup)
        alpha.power_on()
        until(alpha.hypervisor.domains, "the boot")
        beta.power_on()
        alpha.wait_for(
            lambda status: any(each["split_brain"] or each["state"] == "protected" for each in status["guests"]),
            "protection or its refusal",
        )
        assert replica.read_bytes() == newest
