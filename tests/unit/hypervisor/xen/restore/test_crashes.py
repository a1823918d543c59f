"""The secondary is killed while it feeds xl or promotes a guest, and the next process recovers."""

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
from checkpointd.hypervisor.xen.restore.receiver import DomainEntry, XlTimeouts
from checkpointd.hypervisor.xen.restorer import XlRestorer
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify
from checkpointd.util.spawn import module_command
from tests.support import ROOT
from tests.support.fakes import xl_guest
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import (
    INFO,
    NR_PFNS,
    PATIENCE,
    SHORT_EXIT,
    UUID,
    Guest,
    Pages,
    assert_restored,
    devices,
    dying_guest,
    failover_log_in,
    fenced,
    runs,
)
from tests.support.processes import until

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


def expected_memory() -> Pages:
    """Recompute the memory of the promoted guest."""
    guest = dying_guest()
    guest.run(NR_PFNS)
    for _ in range(EPOCH - 1):
        guest.run(30)
    guest.replica.close()
    return guest.memory


def stored(xen: FakeDomains) -> FailoverRecord:
    found = failover_log_in(xen.folder).load(UUID)
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("point", "epochs", "here"),
    [
        ("xl.pages", 0, False),
        ("xl.before-seal", 0, False),
        ("xl.after-seal", 1, True),
        ("xl.pages@5", 1, True),
        ("xl.before-seal@2", 1, True),
        ("xl.after-seal@2", 2, True),
        ("xl.sealed", 3, True),
        ("xl.finished", 3, True),
        ("xl.before-unpause", 3, True),
    ],
)
def test_crash_never_starts_guest(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], point: str, epochs: int, here: bool
) -> None:
    """The pipe closes, and the domain stays paused or disappears. The next feed destroys it."""
    die(xen, point)
    if here:
        until(lambda: (xen.get(UUID) or {}).get("name") == "guest", "xl has not finished it")
        assert (xen.the(UUID)["epochs"], xen.the(UUID)["pauses"]) == (epochs, 1), "the extra pause"
    else:
        until(lambda: xen.get(UUID) is None, "xl has not aborted")
    guest.run()
    restorer = make()
    restorer.committed(guest.replica)
    until(lambda: restorer.status().applied_epoch == 1, "not warm")
    restorer.start(INFO, guest.replica)
    assert_restored(xen, guest)


@pytest.mark.parametrize("point", ["xl.after-seal", "xl.after-seal@2"])
def test_purge_destroys_orphaned_domain(xen: FakeDomains, make: Callable[..., XlRestorer], point: str) -> None:
    """The orphan would otherwise occupy the guest's memory indefinitely."""
    die(xen, point)
    until(lambda: (xen.get(UUID) or {}).get("name") == "guest", "xl has not finished it")
    restorer = make()
    restorer.discard()
    assert xen.get(UUID) is not None, "it may be all that is left of the guest"
    restorer.purge(UUID)
    assert xen.get(UUID) is None
    assert not list((xen.folder / "incoming").iterdir())


@pytest.mark.parametrize(("domid", "pauses"), [(9, 1), (3, 0)])
def test_purge_keeps_migrated_or_running_domain(
    xen: FakeDomains, restorer: XlRestorer, domid: int, pauses: int
) -> None:
    restorer._incoming_files.write(UUID, None, 3)
    xen.put(UUID, domid=domid, name="guest--incoming", pauses=pauses)
    restorer.purge(UUID)
    assert xen.get(UUID) is not None
    assert not list((xen.folder / "incoming").iterdir())


def test_purge_keeps_possible_orphan_and_its_incoming_file(xen: FakeDomains, restorer: XlRestorer) -> None:
    """The process died before it recorded the domid. The next feed needs the file to destroy the domain."""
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


@pytest.mark.parametrize("point", ["xl.before-seal@3", "xl.after-seal@3"])
def test_resume_with_uncertain_epoch_leaves_domain_paused_and_raises(
    xen: FakeDomains, make: Callable[..., XlRestorer], point: str
) -> None:
    die(xen, point)
    until(lambda: (xen.get(UUID) or {}).get("name") == "guest", "xl has not finished it")
    number = xen.the(UUID)["domid"]
    restorer = make()
    assert stored(xen).phase is FailoverPhase.FEEDING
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


@pytest.mark.parametrize(
    ("point", "phase"),
    [
        ("xl.sealed", FailoverPhase.SEALED),
        ("xl.finished", FailoverPhase.SEALED),
        ("xl.before-unpause", FailoverPhase.FINISHED),
        ("xl.incoming-removed", FailoverPhase.FINISHED),
        ("xl.after-unpause", FailoverPhase.FINISHED),
    ],
)
def test_resume_with_complete_epoch_unpauses_domain(
    xen: FakeDomains, make: Callable[..., XlRestorer], point: str, phase: FailoverPhase
) -> None:
    die(xen, point)
    assert stored(xen).phase is phase
    assert make().resume(stored(xen)) == xen.the(UUID)["domid"]
    assert (xen.the(UUID)["name"], xen.the(UUID)["pauses"]) == ("guest", 0)
    assert xen.the(UUID)["epochs"] == EPOCH
    memory = xen.pages(UUID)
    expected = expected_memory()
    assert {pfn: memory[pfn] for pfn in expected} == expected
    assert xen.devices(UUID) == devices(EPOCH)
    assert not list((xen.folder / "incoming").iterdir())
    assert make().resume(stored(xen)) == xen.the(UUID)["domid"], "idempotent"


@pytest.mark.parametrize("point", ["xl.before-unpause", "xl.incoming-removed", "xl.after-unpause"])
def test_resume_after_second_crash_finishes_failover(
    xen: FakeDomains, make: Callable[..., XlRestorer], point: str
) -> None:
    die(xen, "xl.sealed")
    die(xen, point)
    assert make().resume(stored(xen)) == xen.the(UUID)["domid"]
    assert runs(xen)


def test_resume_kills_hung_xl_and_distrusts_its_domain(xen: FakeDomains, make: Callable[..., XlRestorer]) -> None:
    xen.inject("no-finish")
    die(xen, "xl.sealed")
    restorer = make(SHORT_EXIT)
    builder = restorer._incoming_files.builder(UUID)
    assert builder is not None
    with pytest.raises(HypervisorError, match="incomplete if its name ends in --incoming"):
        restorer.resume(stored(xen))
    assert xen.the(UUID)["pauses"] == 2
    with pytest.raises(ProcessLookupError):
        identify(builder.pid)


def test_resume_without_domain_kills_earlier_xl(
    make: Callable[..., XlRestorer], old_xl: subprocess.Popen[bytes]
) -> None:
    restorer = make(SHORT_EXIT)
    restorer._incoming_files.write(UUID, identify(old_xl.pid))
    with pytest.raises(HypervisorError, match="guest is not running on either host"):
        restorer.resume(fenced(EPOCH))
    assert old_xl.wait(PATIENCE) == -signal.SIGKILL


def test_resume_without_domain_reports_lost_epoch(xen: FakeDomains, make: Callable[..., XlRestorer]) -> None:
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
    xen: FakeDomains, make: Callable[..., XlRestorer], record: FailoverRecord
) -> None:
    xen.put(UUID, domid=3, name="guest", pauses=1)
    with pytest.raises(HypervisorError, match="not started automatically"):
        make().resume(record)
    assert xen.the(UUID)["pauses"] == 1


def test_failed_start_resets_record_to_feeding(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    """The domain is lost after the seal. The record must not claim that a complete domain exists."""
    xen.inject("no-finish")
    guest.run()
    failover_log = failover_log_in(xen.folder)
    failover_log.begin(fenced(guest.epoch))
    with pytest.raises(HypervisorError, match="did not finish the domain"):
        make(SHORT_EXIT).start(INFO, guest.replica)
    assert stored(xen) == fenced(guest.epoch)
