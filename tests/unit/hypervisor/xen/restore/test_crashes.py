"""The secondary is killed while it keeps a replica or promotes a guest, and the next process recovers."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.xen.restore import orphans
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles, UuidReservation
from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify
from checkpointd.util.spawn import module_command
from tests.support import ROOT
from tests.support.fakes import xl_guest
from tests.support.fakes.page_parts import local_replica
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import (
    INFO,
    NR_PFNS,
    PATIENCE,
    SHORT_EXIT,
    UUID,
    Guest,
    assert_restored,
    failover_log_in,
    fenced,
    guest_of,
    runs,
    with_three_epochs,
)
from tests.support.harness.processes import until

EPOCH = 3  # the epoch that is promoted


def die(xen: FakeDomains, point: str) -> None:
    """Run a secondary process that is killed at this failpoint."""
    done = subprocess.run(
        module_command(xl_guest.__name__, str(xen.folder)),
        env={**os.environ, "CHECKPOINTD_FAULTS": f"{point}=kill", "PYTHONPATH": str(ROOT)},
        timeout=60,
        check=False,
    )
    assert done.returncode == -signal.SIGKILL


def expected_guest() -> Guest:
    """Recompute the promoted guest."""
    guest = with_three_epochs(Guest(local_replica(UUID, NR_PFNS, Budget(1 << 24))))
    guest.replica.close()
    return guest


def stored(xen: FakeDomains) -> FailoverRecord:
    found = failover_log_in(xen.folder).load(UUID)
    assert found is not None
    return found


@pytest.mark.representative
@pytest.mark.parametrize(
    ("point", "here"),
    [
        ("xl.created", False),
        ("secondary.mid-commit@2", False),
        ("xl.sealed", False),
        ("xl.stream-ended", True),
        ("xl.before-unpause", True),
    ],
)
def test_crash_never_starts_guest(xen: FakeDomains, restorer: XenRestorer, point: str, here: bool) -> None:
    """The pipe closes, and the domain stays paused or disappears. The next process destroys it."""
    die(xen, point)
    if here:
        until(lambda: (xen.get(UUID) or {}).get("name") == "guest", "xl has not finished it")
        assert not runs(xen)
    else:
        until(lambda: xen.get(UUID) is None, "xl has not aborted")
    guest = guest_of(restorer)
    guest.run()
    restorer.start(INFO, guest.replica)
    assert_restored(xen, guest)


def test_purge_destroys_orphaned_domain(xen: FakeDomains, restorer: XenRestorer) -> None:
    """The orphan would otherwise occupy the guest's memory indefinitely."""
    die(xen, "xl.finished")
    restorer.purge(UUID)
    assert xen.get(UUID) is None
    assert not list((xen.folder / "incoming").iterdir())


@pytest.mark.parametrize(("domid", "pauses"), [(9, 1), (3, 0)])
def test_purge_keeps_migrated_or_running_domain(
    xen: FakeDomains, restorer: XenRestorer, domid: int, pauses: int
) -> None:
    restorer._incoming_files.write(UUID, None, 3)
    xen.put(UUID, domid=domid, name="guest--incoming", pauses=pauses)
    restorer.purge(UUID)
    assert xen.get(UUID) is not None
    assert not list((xen.folder / "incoming").iterdir())


def test_purge_keeps_possible_orphan_and_its_incoming_file(xen: FakeDomains, restorer: XenRestorer) -> None:
    """The process died before it recorded the domid. The next process needs the file to destroy the domain."""
    restorer._incoming_files.write(UUID)
    xen.put(UUID, domid=3, name="guest", pauses=1)
    restorer.purge(UUID)
    assert xen.get(UUID) is not None
    assert restorer._incoming_files.was_ours(UUID)


class RacingDomains:
    """Two paused orphans, which an operator unpauses while the first is being destroyed."""

    def __init__(self) -> None:
        self.here = [DomainEntry(3, "guest", paused=True), DomainEntry(4, "guest", paused=True)]

    def all_of(self, uuid: str) -> list[DomainEntry]:
        return list(self.here)

    def destroy(self, domid: int, timeout: float) -> None:
        assert next(one for one in self.here if one.domid == domid).paused, "it runs"
        self.here = [one for one in self.here if one.domid != domid]
        self.unpause_all()

    def unpause_all(self) -> None:
        self.here = [replace(one, paused=False) for one in self.here]


def test_orphan_unpaused_concurrently_is_not_destroyed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log message offers `xl unpause` to the operator."""
    files = IncomingFiles(tmp_path)
    files.write(UUID)
    domains: Any = RacingDomains()
    with pytest.raises(HypervisorError, match=r"Domain 4 .* already exists"):
        UuidReservation(domains, files, UUID, XlTimeouts()).acquire()

    files.write(UUID, identify(), 3)
    domains = RacingDomains()
    monkeypatch.setattr(orphans, "stop_builder", lambda *_: domains.unpause_all())  # stop_builder() takes time
    UuidReservation(domains, files, UUID, XlTimeouts()).cancel()
    assert len(domains.here) == 2


# ---------------------------------------------------------------- during a failover


@pytest.mark.parametrize("pauses", [1, 0])
def test_resume_destroys_domain_without_registers(xen: FakeDomains, restorer: XenRestorer, pauses: int) -> None:
    """xl was killed with the secondary."""
    restorer._incoming_files.write(UUID, None, 3)
    xen.put(UUID, domid=3, name="guest--incoming", pauses=pauses)
    with pytest.raises(HypervisorError, match="not started automatically"):
        restorer.resume(replace(fenced(EPOCH, phase=FailoverPhase.SEALED), domid=3))
    with pytest.raises(HypervisorError, match="not running on either host"):
        restorer.resume(fenced(EPOCH))
    assert xen.get(UUID) is None


def test_resume_with_uncertain_epoch_leaves_domain_paused_and_raises(
    xen: FakeDomains, make: Callable[..., XenRestorer]
) -> None:
    die(xen, "xl.finished")
    failover_log_in(xen.folder).advance(UUID, FailoverPhase.RESTORING, domid=None)  # SEALED could not be stored
    number = xen.the(UUID)["domid"]
    restorer = make()
    assert stored(xen).phase is FailoverPhase.RESTORING
    for _ in range(2):
        with pytest.raises(
            HypervisorError,
            match=rf"guest is not running\. .*192\.0\.2\.1.*epoch 3, .*`xl unpause {number}`\. "
            rf"Otherwise run `xl destroy {number}`",
        ):
            restorer.resume(stored(xen))
        assert xen.the(UUID)["pauses"] == 1
    xen.add_pauses(UUID, -1)
    assert restorer.resume(stored(xen)) == number, "the operator has unpaused it"


@pytest.mark.representative
@pytest.mark.parametrize(
    ("point", "phase"),
    [
        ("xl.stream-ended", FailoverPhase.SEALED),
        ("xl.finished", FailoverPhase.SEALED),
        ("xl.before-unpause", FailoverPhase.FINISHED),
        ("xl.incoming-removed", FailoverPhase.FINISHED),
        ("xl.after-unpause", FailoverPhase.FINISHED),
    ],
)
def test_resume_with_complete_epoch_unpauses_domain(
    xen: FakeDomains, make: Callable[..., XenRestorer], point: str, phase: FailoverPhase
) -> None:
    die(xen, point)
    assert stored(xen).phase is phase
    assert make().resume(stored(xen)) == xen.the(UUID)["domid"]
    assert (xen.the(UUID)["name"], xen.the(UUID)["pauses"]) == ("guest", 0)
    assert_restored(xen, expected_guest())
    assert not list((xen.folder / "incoming").iterdir())
    assert make().resume(stored(xen)) == xen.the(UUID)["domid"], "idempotent"


@pytest.mark.parametrize("point", ["xl.before-unpause", "xl.incoming-removed", "xl.after-unpause"])
def test_resume_after_second_crash_finishes_failover(
    xen: FakeDomains, make: Callable[..., XenRestorer], point: str
) -> None:
    die(xen, "xl.stream-ended")
    die(xen, point)
    assert make().resume(stored(xen)) == xen.the(UUID)["domid"]
    assert runs(xen)


def test_resume_kills_hung_xl_and_distrusts_its_domain(xen: FakeDomains, make: Callable[..., XenRestorer]) -> None:
    xen.inject("no-finish")
    die(xen, "xl.stream-ended")
    restorer = make(SHORT_EXIT)
    builder = restorer._incoming_files.builder(UUID)
    assert builder is not None
    with pytest.raises(HypervisorError, match="incomplete if its name ends in --incoming"):
        restorer.resume(stored(xen))
    assert xen.the(UUID)["pauses"] == 1
    with pytest.raises(ProcessLookupError):
        identify(builder.pid)


def test_resume_without_domain_kills_earlier_xl(
    make: Callable[..., XenRestorer], old_xl: subprocess.Popen[bytes]
) -> None:
    restorer = make(SHORT_EXIT)
    restorer._incoming_files.write(UUID, identify(old_xl.pid))
    with pytest.raises(HypervisorError, match="guest is not running on either host"):
        restorer.resume(fenced(EPOCH))
    assert old_xl.wait(PATIENCE) == -signal.SIGKILL


def test_resume_without_domain_reports_lost_epoch(xen: FakeDomains, make: Callable[..., XenRestorer]) -> None:
    with pytest.raises(HypervisorError, match=r"lost because the secondary died.*guest is not running on either host"):
        make().resume(fenced(EPOCH))
    with pytest.raises(HypervisorError, match=r"lost because this host was rebooted"):
        make().resume(replace(fenced(EPOCH), boot_id="before"))


@pytest.mark.parametrize(
    "record",
    [
        replace(fenced(EPOCH, phase=FailoverPhase.SEALED), domid=4),
        replace(fenced(EPOCH, phase=FailoverPhase.FINISHED), domid=4),
        replace(fenced(EPOCH, phase=FailoverPhase.FINISHED), domid=3, boot_id="before"),
        replace(fenced(EPOCH, phase=FailoverPhase.SEALED), domid=3, boot_id="before"),
    ],
)
def test_resume_does_not_unpause_domain_unknown_to_record(
    xen: FakeDomains, make: Callable[..., XenRestorer], record: FailoverRecord
) -> None:
    xen.put(UUID, domid=3, name="guest", pauses=1)
    with pytest.raises(HypervisorError, match="not started automatically"):
        make().resume(record)
    assert xen.the(UUID)["pauses"] == 1


def test_failed_start_resets_record_to_restoring(xen: FakeDomains, guest: Guest, restorer: XenRestorer) -> None:
    """The domain is lost after the seal. The record must not claim that a complete domain exists."""
    xen.inject("bad-device")
    failover_log = failover_log_in(xen.folder)
    failover_log.begin(fenced(guest.epoch))
    with pytest.raises(HypervisorError, match="unable to add vif"):
        restorer.start(INFO, guest.replica)
    assert stored(xen) == fenced(guest.epoch)
