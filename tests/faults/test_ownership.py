"""No start and no resync destroys the newest copy of a guest, whatever happened to the hosts' state directories.

The guest is first replicated from alpha to beta. Every step is a real process, started as an operator would.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util.errors import OwnershipError, SplitBrainError
from checkpointd.wire.keys import KeyStore
from deploy.demos.rig import PATIENCE, Daemon, Rig
from tests.support.chaos.volume_changes import replaced
from tests.support.harness.processes import state_of, stop_process, until, wait_stopped
from tests.support.oracles.resources import get, url_of
from tests.support.rigs.daemon_clocks import clock_of, expire
from tests.support.rigs.embedded_hosts import (
    NAME,
    UUID,
    Host,
    Hosts,
    assert_refused,
    assert_split_brain,
    protected,
    two_hosts,
)

pytestmark = pytest.mark.slow

NEWER = "written-on-beta"
FORCE = (NAME, "--force")


@pytest.fixture
def hosts(short_tmp_path: Path) -> Iterator[Hosts]:
    with two_hosts(short_tmp_path) as both:
        yield both


def fail_over(beta: Host, guest: Daemon, primary: Daemon, secondary: Daemon) -> None:
    """Kill guest and primary, while their host stays up, and write newer data on beta."""
    primary.kill()
    guest.kill()
    expire(secondary, "active")
    beta.write(NEWER)


def test_second_domain_before_the_session_is_refused_and_changes_no_record(hosts: Hosts) -> None:
    """The secondary has no replica yet, so it does not object. Without a disk, no volume is in use either."""
    alpha, beta = hosts
    guest, primary, secondary = protected(alpha, beta)
    assert (primary.stop(), secondary.stop()) == (0, 0)
    primary = alpha.start_primary(beta, "--interval=20ms").ready()
    stop_process(primary.pid)
    secondary, before = beta.start_secondary(), alpha.record
    second = alpha.guest(5, "--name", NAME, "--uuid", UUID, "--listen", alpha.address)
    second.wait()
    assert_refused(second, "still has domain")
    assert alpha.record == before
    primary.signal(signal.SIGCONT)
    primary.state("protected")
    fail_over(beta, guest, primary, secondary)
    beside_promoted = beta.guest(9, "--uuid", UUID, "--namespace", beta.namespace)
    assert not beside_promoted.has_booted()
    assert not beta.hypervisor.has_crashed(UUID, NAME, 0)
    alpha.start_secondary()
    beta.protect(alpha)


def test_renamed_volume_of_a_protected_guest_stays_assigned(hosts: Hosts) -> None:
    alpha, beta = hosts
    protected(alpha, beta)
    before = alpha.record
    moved = alpha.volume.rename(alpha.volume.with_suffix(".moved"))
    assert "is protected with" in alpha.call("disk", "unassign", NAME, str(alpha.volume)).stdout
    shutil.copy(moved, alpha.volume)
    assert "is protected with" in alpha.call("disk", "assign", NAME, str(alpha.volume)).stdout
    assert alpha.record == before


# -------------------------------------------------------------------- ancestry


@pytest.mark.parametrize("then", ["failover", "switchover", "failover with buffered output"])
def test_copy_with_unbuffered_output_is_kept_unless_a_later_checkpoint_has_its_writes(hosts: Hosts, then: str) -> None:
    alpha, beta = hosts
    alpha.environment["CHECKPOINTD_UNSAFE_OUTPUT"] = "yes"
    guest, primary, secondary = protected(alpha, beta)
    del alpha.environment["CHECKPOINTD_UNSAFE_OUTPUT"]
    if then == "failover with buffered output":
        assert primary.stop() == 0
        primary = alpha.protect(beta)
    if then == "switchover":
        alpha.run("switchover", NAME)
        primary.wait()
        beta.write(NEWER)
    else:
        fail_over(beta, guest, primary, secondary)
    alpha.start_secondary()
    if then == "failover":
        assert_split_brain(beta, alpha, "old")
        alpha.run("discard", NAME)
    beta.protect(alpha)
    until(lambda: alpha.has(NEWER), "the resync")


@pytest.mark.parametrize("attempt", ["stop", "stop+fail"])
def test_replica_is_not_started_after_a_boot_during_its_promotion(hosts: Hosts, attempt: str) -> None:
    """Its memory is older than the volumes. This applies to the attempt in progress, and to a retry."""
    alpha, beta = hosts
    options = ("--namespace", beta.namespace, "--engine-restart-timeout", "0s")
    secondary = beta.secondary(*options, faults=f"secondary.before-start={attempt}").ready()
    guest = alpha.boot()
    primary = alpha.protect(beta)
    primary.kill()
    guest.kill()
    clock_of(secondary).expire(lambda: state_of(secondary.pid) == "T", "the failpoint")
    assert wait_stopped(secondary.pid)
    guest = beta.boot()
    beta.write(NEWER)
    beta.shut_down(guest)
    secondary.process.send_signal(signal.SIGCONT)
    until(lambda: re.search("Failed over at|was booted from its disks", secondary.log.read_text()), "the result")
    assert "Failed over at" not in secondary.log.read_text()
    beta.boot()
    secondary.state("active")
    assert beta.has(NEWER)


@pytest.mark.parametrize("stale", [True, False])
def test_readded_disk_boots_and_overwrites_only_if_it_has_the_last_writes(hosts: Hosts, stale: bool) -> None:
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    if stale:
        assert primary.stop() == 0
    alpha.write("last-write")
    alpha.shut_down(guest, primary)
    alpha.boot(disk="0B")
    primary = alpha.protect(beta)
    alpha.run("switchover", NAME)
    primary.wait()
    beta.shut_down()
    if stale:
        assert_refused(beta.try_boot(), f"disk accept {NAME} --disk disk")
        beta.run("disk", "accept", NAME, "--disk", "disk", "--yes")
    beta.boot()
    assert beta.read() == ("old" if stale else "last-write")
    alpha.start_secondary()
    if stale:
        assert_split_brain(beta, alpha, "last-write")
        alpha.run("discard", NAME)
    beta.write(NEWER)
    beta.protect(alpha)
    until(lambda: alpha.has(NEWER), "the resync")


def diverge(alpha: Host, beta: Host) -> Daemon:
    """Move the guest to beta and write there, then force it to boot from alpha's stale disk. Returns the secondary."""
    guest, primary, secondary = protected(alpha, beta)
    alpha.shut_down(guest, primary)
    assert "every write up to that shutdown" in beta.run("failover", *FORCE)
    guest = beta.boot()
    beta.write(NEWER)
    beta.shut_down(guest)
    if (stale := alpha.try_boot()).process.poll() is not None:
        assert_refused(stale, "The peer has newer disks")
        assert "WRITES THAT ARE MISSING HERE" in alpha.run("standalone", *FORCE)
        alpha.boot()
    return secondary


def test_volume_replaced_under_running_guest_is_reported_and_not_booted(hosts: Hosts) -> None:
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    replaced(alpha.volume)
    until(lambda: "is no longer the volume" in primary.log.read_text(), "the alarm")
    primary.process.terminate()
    primary.process.wait()
    primary = alpha.try_protect(beta)
    alpha.write("after-the-copy")
    status = alpha.call("status")
    assert status.returncode != 0
    assert "volume-path-changed" in status.stdout
    alpha.shut_down(guest, primary)
    assert_refused(alpha.try_boot(), "was replaced")
    assert "every write up to that shutdown" in beta.run("failover", *FORCE)
    assert beta.has("after-the-copy")


def test_stale_disk_overwrites_newer_one_only_after_discard(hosts: Hosts) -> None:
    alpha, beta = hosts
    secondary = diverge(alpha, beta)

    checked = alpha.call("check", *alpha.primary_arguments(beta))
    assert checked.returncode == SplitBrainError.exit_code, checked.stdout
    assert_split_brain(alpha, beta, NEWER)
    for host in hosts:
        status = host.call("status")
        assert status.returncode != 0
        assert "Split brain" in status.stdout
    assert any(
        line.startswith("checkpointd_split_brain{") and line.endswith(" 1.0")
        for line in get(f"{url_of(beta, secondary)}/metrics").splitlines()
    )

    assert f"{beta.volume}: the disk as the guest left it on this host" in beta.run("discard", NAME)
    assert beta.has(NEWER), "discard itself writes nothing"
    primary = alpha.protect(beta)
    for host in hosts:
        until(lambda: host.call("status").returncode == 0, "a healthy status")  # noqa: B023 - called at once
    alpha.shut_down(primary)
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


def test_volume_larger_than_the_disk_allows_failover_and_reboot(hosts: Hosts) -> None:
    alpha, beta = hosts
    running = protected(alpha, beta)
    os.truncate(beta.volume, 2 * beta.volume.stat().st_size)
    fail_over(beta, *running)
    domid = beta.hypervisor.find(uuid=UUID).domid
    beta.send_command("reboot")
    until(lambda: [info for info in beta.hypervisor.domains() if info.domid != domid], "the reboot")
    assert beta.read() == NEWER


def test_failover_and_return_need_no_discard(hosts: Hosts) -> None:
    alpha, beta = hosts
    fail_over(beta, *protected(alpha, beta))
    alpha.start_secondary()
    beta.shut_down(beta.protect(alpha))
    alpha.run("failover", *FORCE)
    alpha.boot()
    assert alpha.read() == NEWER
    alpha.protect(beta)


@pytest.mark.parametrize("accident", ["lost", "restored"])
@pytest.mark.parametrize("where", ["alpha", "beta", "both"])
def test_newer_disk_survives_a_lost_or_restored_state_directory(hosts: Hosts, where: str, accident: str) -> None:
    """The backups are from before the failover: in them alpha is the owner, and beta has an ancestor of its disk."""
    alpha, beta = hosts
    guest, primary, secondary = protected(alpha, beta)
    victims = {"alpha": [alpha], "beta": [beta], "both": [alpha, beta]}[where]
    backups = [host.back_up_state() if accident == "restored" else None for host in victims]
    fail_over(beta, guest, primary, secondary)
    beta.shut_down()
    assert secondary.stop() == 0
    for host, backup in zip(victims, backups, strict=True):
        host.lose_state(backup)

    beta.start_secondary()
    if alpha.try_boot().process.poll() is not None:
        alpha.run("standalone", *FORCE)
        alpha.boot()
    assert_split_brain(alpha, beta, NEWER)


def test_restored_record_does_not_permit_a_boot(hosts: Hosts) -> None:
    alpha, beta = hosts
    alpha.shut_down(alpha.boot())
    backup = alpha.back_up_state()  # of a guest that was never protected
    fail_over(beta, *protected(alpha, beta))
    beta.shut_down()
    alpha.lose_state(backup)
    assert_refused(alpha.try_boot(), "lost, restored or copied")


@pytest.mark.parametrize("disk", ["2MiB", "0B"], ids=["disk", "diskless"])
def test_clone_does_not_displace_the_replica(hosts: Hosts, disk: str, short_tmp_path: Path) -> None:
    """The clone runs on a third host, with a copy of the original's disk. The original's replica stays usable."""
    alpha, beta = hosts
    guest, primary, secondary = protected(alpha, beta, disk=disk)
    keys, address = (alpha.directory / "state/keys").resolve(), f"127.0.0.1:{Rig.udp_port()}"
    with Host(short_tmp_path / "c", "primary", keys, address) as gamma:
        if disk != "0B":
            gamma.volume.parent.mkdir(parents=True)
            shutil.copyfile(alpha.volume, gamma.volume)
        gamma.boot(disk=disk)
        refused = gamma.try_protect(beta)
        assert refused.process.poll() == SplitBrainError.exit_code, refused.tail()
    primary.kill()
    guest.kill()
    expire(secondary, "active")
    assert beta.read() == ("" if disk == "0B" else "old")


# -------------------------------------------------------------------- the start gate


@pytest.mark.representative
def test_old_host_does_not_boot_after_failover(hosts: Hosts) -> None:
    """The old host has not rebooted, which proves nothing about a failover."""
    alpha, beta = hosts
    guest, primary, secondary = protected(alpha, beta)
    fail_over(beta, guest, primary, secondary)
    assert_refused(alpha.try_boot(), "The guest runs on the peer")
    forced = alpha.call("standalone", *FORCE)
    assert forced.returncode == OwnershipError.exit_code
    assert "The guest runs on the peer" in forced.stdout

    assert secondary.stop() == 0
    assert_refused(alpha.try_boot(), f"checkpointd standalone {NAME} --force")
    report = alpha.run("standalone", *FORCE)
    assert "Verified:     nothing" in report
    assert "NOT verified: whether the secondary has failed over: 127.0.0.1 is up, and no secondary listens" in report


def test_secondary_does_not_boot_its_replica(hosts: Hosts) -> None:
    alpha, beta = hosts
    _, primary, _ = protected(alpha, beta)
    elsewhere = "--listen", f"127.0.0.1:{Rig.udp_port()}"
    assert_refused(beta.try_boot(*elsewhere), "This host is the secondary")
    assert beta.call("failover", *FORCE).returncode != 0, "heartbeats arrive"
    assert primary.stop() == 0
    assert_refused(beta.try_boot(*elsewhere), "the disks here may be stale")


@pytest.mark.parametrize("restore", [os.replace, shutil.copyfile], ids=["replaced", "in-place"])
def test_restored_volume_does_not_boot(hosts: Hosts, restore: Callable[[Path, Path], object]) -> None:
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    backup = shutil.copyfile(alpha.volume, alpha.volume.with_name("backup"))
    alpha.write("current")
    alpha.shut_down(guest, primary)
    restore(backup, alpha.volume)
    assert_refused(alpha.try_boot(), "was replaced or modified")
    alpha.run("disk", "accept", NAME)
    alpha.boot()
    assert_split_brain(alpha, beta, "current")


@pytest.mark.parametrize("restored", [False, True], ids=["untouched", "restored"])
def test_volume_after_a_crash_boots_unless_it_was_restored_in_place(hosts: Hosts, *, restored: bool) -> None:
    """The guest has written only to dirty regions since the backup, so no sample differs."""
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    backup = shutil.copyfile(alpha.volume, alpha.volume.with_name("backup"))
    alpha.write("current")
    assert primary.stop() == 0
    guest.kill()
    if not restored:
        alpha.boot()
        assert alpha.read() == "current"
        return
    crashed_ns = time.time_ns()
    while alpha.volume.stat().st_ctime_ns <= crashed_ns:  # file times are as coarse as the kernel's tick
        shutil.copyfile(backup, alpha.volume)
    assert_refused(alpha.try_boot(), "was replaced or modified")
    alpha.run("disk", "accept", NAME)
    alpha.boot()
    assert_split_brain(alpha, beta, "current")


def reboot_without_primary(alpha: Host, beta: Host) -> Daemon:
    """Reboot the guest while the secondary has a replica and no primary can drop it. Returns the secondary."""
    # A reboot executes a new interpreter, to which the marker `expiring` does not apply.
    alpha.patch("from checkpointd.ha import start_gate; start_gate.REBOOT_TIMEOUT = 0")
    guest, primary, secondary = protected(alpha, beta)
    primary.kill()
    alpha.send_command("reboot")

    def booted() -> bool:
        return guest.log.read_text().count(" runs: ") > 1

    until(lambda: booted() or "The reboot is blocked" in guest.log.read_text(), "the start gate's decision", PATIENCE)
    assert not booted(), "the guest runs with open output, while the secondary may fail over to its earlier state"
    return secondary


def test_reboot_without_primary_waits_until_the_replica_is_dropped(hosts: Hosts) -> None:
    alpha, beta = hosts
    reboot_without_primary(alpha, beta).kill()
    beta.start_secondary()  # a new process has no replica of the guest's memory
    assert alpha.read() == "old"
    until(alpha.hypervisor.domains, "the new domain, which answers before it is listed", PATIENCE)
    assert not toolstack.query(alpha.hypervisor.find(uuid=UUID)).buffering


# -------------------------------------------------------------------- consent


def protect_onto_foreign_file(alpha: Host, beta: Host) -> None:
    beta.volume.parent.mkdir(parents=True, exist_ok=True)
    beta.volume.write_bytes(b"another guest's data".ljust(2 << 20, b"\0"))
    beta.start_secondary()
    alpha.boot()
    alpha.write("old")
    assert_split_brain(alpha, beta, "another guest's data")


def test_foreign_file_is_overwritten_only_after_discard(hosts: Hosts) -> None:
    alpha, beta = hosts
    protect_onto_foreign_file(alpha, beta)
    assert f"{beta.volume}: data of unknown origin" in beta.run("discard", UUID)
    alpha.protect(beta)


# -------------------------------------------------------------------- planted bugs


def protect_stale_disk(alpha: Host, beta: Host) -> None:
    diverge(alpha, beta)
    assert_split_brain(alpha, beta, NEWER)


PLANTED: dict[str, tuple[str, Callable[[Host, Host], object], str]] = {
    "containment-assumed": (
        "from checkpointd.ha import containment; containment.compare = lambda *evidence: containment.Comparison()",
        protect_stale_disk,
        "the only copy was overwritten",
    ),
    "blank-assumed": (
        "from checkpointd.devices.block import volume; volume.is_blank = lambda path: True",
        protect_onto_foreign_file,
        "the only copy was overwritten",
    ),
    "gate-open-during-reboot": (
        "import sys; from checkpointd.ha import start_gate\n"
        "if '\"rebooting\": true' in sys.orig_argv[-1]: start_gate.wait = start_gate.admit = lambda *a, **k: None",
        reboot_without_primary,
        "the guest runs with open output",
    ),
}


@pytest.mark.parametrize("bug", PLANTED)
def test_planted_bug_is_caught(hosts: Hosts, bug: str) -> None:
    """The tests above run the same scenarios without the bug."""
    code, scenario, finding = PLANTED[bug]
    for host in hosts:
        host.patch(code)
    with pytest.raises(AssertionError, match=finding):
        scenario(*hosts)


def test_primary_stops_when_the_key_of_its_secondary_is_removed(hosts: Hosts) -> None:
    alpha, beta = hosts
    (beta.directory / "state/keys").unlink()
    own, other = (KeyStore(each.directory / "state/keys") for each in hosts)
    own.trust("127.0.0.1", other.own().public)
    other.trust("alpha", own.own().public)
    beta.start_secondary()
    guest = alpha.boot()
    primary = alpha.protect(beta)
    alpha.run("keys", "remove", "127.0.0.1")
    assert primary.wait() != 0
    assert "no longer trusts" in primary.tail()
    alpha.write("confidential")
    assert not beta.has("confidential")
    alpha.shut_down(guest)
