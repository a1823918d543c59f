"""With real daemons: missing or stale evidence permits neither a boot past a newer copy nor an overwrite."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.block.volume import user_of
from checkpointd.util.errors import OwnershipError
from tests.support.harness.processes import until
from tests.support.rigs.embedded_hosts import (
    NAME,
    UUID,
    Hosts,
    assert_refused,
    assert_split_brain,
    protected,
    two_hosts,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(short_tmp_path: Path) -> Iterator[Hosts]:
    with two_hosts(short_tmp_path) as both:
        yield both


def test_restore_without_change_log_needs_accept_and_then_discard(hosts: Hosts) -> None:
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    backup = alpha.volume.read_bytes()
    alpha.write("current")
    assert alpha.call("disk", "accept", NAME).returncode != 0, "the guest is running"
    alpha.shut_down(guest, primary)
    next(alpha.state.glob("disks/*.changes")).unlink()
    alpha.volume.write_bytes(backup)
    assert_refused(alpha.try_boot(), f"checkpointd disk accept {NAME}")
    assert beta.call("disk", "accept", NAME).returncode == OwnershipError.exit_code, "beta is not the owner"

    assert str(alpha.volume) in alpha.run("disk", "accept", NAME)
    alpha.boot()
    assert alpha.read() == "old"
    assert_split_brain(alpha, beta, "current")
    beta.run("discard", NAME)
    alpha.shut_down(alpha.protect(beta))
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


def test_volume_restored_under_the_running_guest_does_not_overwrite_the_replica(hosts: Hosts) -> None:
    """All records are in order, and the volume has its identity. Only its content differs."""
    alpha, beta = hosts
    alpha.patch("from checkpointd.hypervisor.embedded import domain; domain.ERA = 3600")  # no era ends after the write
    alpha.patch("from checkpointd.primary.disk import tracking; tracking.FIRST_PERIOD = 3600")
    alpha.patch("from checkpointd.primary import service; service.FLUSH_TIMEOUT = 60")  # the exit awaits the flush
    _, primary, _ = protected(alpha, beta)
    backup = alpha.volume.read_bytes()
    alpha.write("current")
    assert primary.stop() == 0
    alpha.volume.write_bytes(backup)
    assert_split_brain(alpha, beta, "current")


def test_rollback_that_its_own_host_cannot_detect_is_refused_by_the_peer(hosts: Hosts) -> None:
    """As after the rollback of a snapshot with both the volume and the state directory."""
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    backup = alpha.volume.read_bytes()
    alpha.write("current")
    alpha.shut_down(guest, primary)
    alpha.volume.write_bytes(backup)
    alpha.patch(
        "from checkpointd.devices.block.tracking import write_evidence as evidence\n"
        "evidence.matches, evidence.written_since = lambda *_: True, lambda *_, closed: False"
    )
    assert_refused(alpha.try_boot(), "has writes that are missing")
    assert "has WRITES THAT ARE MISSING HERE" in alpha.run("standalone", NAME, "--force")
    alpha.run("disk", "accept", NAME)
    alpha.boot()
    assert_split_brain(alpha, beta, "current")


def test_replica_without_its_journal_is_not_overwritten(hosts: Hosts) -> None:
    alpha, beta = hosts
    _, primary, _ = protected(alpha, beta)
    assert primary.stop() == 0
    until(lambda: beta.has("old"), "the flush")
    next(beta.state.glob("disks/*.journal")).unlink()
    alpha.write("unprotected")
    assert_split_brain(alpha, beta, "old")


def test_closed_replica_that_was_written_outside_all_samples_is_neither_booted_nor_resynced(hosts: Hosts) -> None:
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    alpha.shut_down(guest, primary)
    until(lambda: user_of(beta.volume) is None, "the end of the session")
    with beta.volume.open("r+b") as volume:
        volume.seek(-512, os.SEEK_END)
        volume.write(b"fsck")
    assert "modified by another program" in beta.call("failover", NAME, "--force").stdout
    alpha.boot()
    assert_split_brain(alpha, beta, "old")
    beta.run("discard", NAME)
    alpha.shut_down(alpha.protect(beta))
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


def test_era_map_that_was_rolled_back_under_the_guest_is_complete_after_its_next_write(hosts: Hosts) -> None:
    alpha, _ = hosts
    alpha.boot()
    (eras,) = alpha.state.glob("disks/*.eras")
    backup = eras.read_bytes()
    alpha.write("first")
    complete = eras.read_bytes()
    eras.write_bytes(backup)
    alpha.write("second")
    assert eras.read_bytes() == complete != backup


def test_peer_without_a_current_record_objects_to_a_boot(hosts: Hosts) -> None:
    """alpha's record shows a clean end of protection, and nothing of the move to beta."""
    alpha, beta = hosts
    guest, primary, _ = protected(alpha, beta)
    alpha.shut_down(guest, primary)
    record, link = beta.state / f"guests/{UUID}.json", beta.directory / "link"
    link.hardlink_to(record)
    beta.run("failover", NAME, "--force")
    guest = beta.boot()
    beta.write("newer")
    beta.shut_down(guest)
    for accident in (
        lambda: shutil.copyfile(link, record),
        lambda: link.replace(record),
        lambda: os.truncate(record, 10),
        record.unlink,
        beta.lose_state,
    ):
        accident()
        assert_refused(alpha.try_boot(), "If the disks here are the current ones")
    assert "Verified:     nothing" in alpha.run("standalone", NAME, "--force")


def test_secondary_that_never_had_a_session_does_not_block_a_boot(hosts: Hosts) -> None:
    alpha, beta = hosts
    guest = alpha.boot()
    primary = alpha.start_primary(beta).ready()
    alpha.shut_down(guest)
    primary.wait()
    beta.start_secondary()
    alpha.boot()
