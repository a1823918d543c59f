"""Failover records on stable storage. No host is fenced without one."""

from __future__ import annotations

from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import Fence, FenceResult, FenceTarget, HostProbe
from checkpointd.ha.fencing.command import CommandFence
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor, EmbeddedRestorer
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.util.clock import Clock
from checkpointd.util.errors import HypervisorError, StateError
from checkpointd.util.proc import HostIdentity, boot_id

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
RECORD = FailoverRecord(UUID, "web", "192.0.2.1", 2, 8, FailoverPhase.FENCING, "boot")
INFO = DomainInfo(UUID, 4, "web", 64, 64, "fake", HostIdentity("boot", 1, 1))


class RecordingFence(Fence):
    """A fence with a preset result, which reads the failover record while it runs."""

    def __init__(self, failovers: FailoverLog, *, fenced: bool) -> None:
        self.fenced = fenced
        self.failovers = failovers
        self.seen: list[FailoverRecord | None] = []

    def probe(self, timeout: float) -> HostProbe:
        return HostProbe(alive=None, engine_attached=None, detail="")

    def fence(self, timeout: float) -> FenceResult:
        self.seen.append(self.failovers.load(UUID))
        return FenceResult(self.fenced, "so")

    def close(self) -> None: ...


@pytest.fixture
def failovers(tmp_path: Path) -> FailoverLog:
    return FailoverLog(OwnershipStore(tmp_path))


def started_fencer(failovers: FailoverLog, fence: Fence) -> Fencer:
    made = Fencer(UUID, failovers, lambda *_: fence, 1.0, Clock(lambda: 0))
    assert made.start_session(INFO, "192.0.2.1") is None
    return made


def test_record_round_trips_until_cleared(failovers: FailoverLog) -> None:
    failovers.begin(RECORD)
    assert failovers.unfinished() == [RECORD]
    failovers.advance(UUID, FailoverPhase.SEALED, domid=5)
    found = failovers.load(UUID)
    assert found is not None
    assert (found.phase, found.domid) == (FailoverPhase.SEALED, 5)
    failovers.clear(UUID)
    failovers.clear(UUID)
    assert failovers.unfinished() == []
    failovers.advance(UUID, FailoverPhase.FINISHED)
    assert failovers.unfinished() == [], "advance() creates no record"


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"uuid": 3}', "\x00" * 5000])
def test_damaged_record_raises_with_remedy_only_for_its_guest(failovers: FailoverLog, text: str) -> None:
    failovers.begin(RECORD)
    failovers.records.path(UUID).write_text(text)
    with pytest.raises(StateError, match="Otherwise run `checkpointd discard"):
        failovers.load(UUID)
    assert failovers.unfinished() == []


@pytest.mark.parametrize("fenced", [False, True])
def test_record_is_stored_before_fencing_and_kept_on_failure(failovers: FailoverLog, fenced: bool) -> None:
    fence = RecordingFence(failovers, fenced=fenced)
    done = started_fencer(failovers, fence).fence(1, 2, 8, 0)
    assert done.result.fenced is fenced
    (seen,) = fence.seen
    assert seen is not None
    assert (seen.phase, seen.term, seen.epoch, seen.address) == (FailoverPhase.FENCING, 2, 8, "192.0.2.1")
    assert seen.boot_id == boot_id()
    found = failovers.load(UUID)
    assert found is not None
    assert found.phase is (FailoverPhase.RESTORING if fenced else FailoverPhase.FENCING)
    assert found.proof == ("so" if fenced else "")


def test_fence_peer_reachable_again_is_cancelled(failovers: FailoverLog) -> None:
    """Storing the record may take seconds on a busy disk."""
    fence = RecordingFence(failovers, fenced=True)
    secondary = started_fencer(failovers, fence)
    done = secondary.fence(1, 2, 8, 0, returned=lambda: failovers.load(UUID) is not None)
    assert not done.result.fenced
    assert "reachable again" in done.result.detail
    assert done.cancelled
    assert fence.seen == []


def test_fence_record_not_stored_fences_nothing(failovers: FailoverLog, monkeypatch: pytest.MonkeyPatch) -> None:
    fence = RecordingFence(failovers, fenced=True)
    made = started_fencer(failovers, fence)
    monkeypatch.setattr("checkpointd.ha.store.put", Mock(side_effect=OSError(28, "No space left on device")))
    done = made.fence(1, 2, 8, 0)
    assert not done.result.fenced
    assert "No space left on device" in done.result.detail
    assert "Free space" in done.result.detail
    assert fence.seen == []


def test_advance_store_error_is_logged_not_raised(
    failovers: FailoverLog, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    failovers.begin(RECORD)
    monkeypatch.setattr("checkpointd.ha.store.put", Mock(side_effect=OSError(28, "No space left on device")))
    failovers.advance(UUID, FailoverPhase.SEALED)
    assert "Cannot store the failover phase sealed" in caplog.text


class StubHypervisor:
    """A hypervisor with these guests."""

    name = "embedded"

    def __init__(self, *guests: DomainInfo) -> None:
        self.guests = guests

    def domains(self) -> list[DomainInfo]:
        return list(self.guests)


def test_embedded_resume_finds_running_guest_or_reports_loss() -> None:
    """The guest's new host dies with its creator before the guest is started, and outlives it afterwards."""
    assert EmbeddedRestorer(cast("EmbeddedHypervisor", StubHypervisor(INFO)), Mock()).resume(RECORD) == INFO.domid
    with pytest.raises(HypervisorError, match=r"Epoch 8 was lost .*web is not running on either host"):
        EmbeddedRestorer(cast("EmbeddedHypervisor", StubHypervisor()), Mock()).resume(RECORD)


def test_running_fence_ends_when_peer_returns_and_may_have_stopped_it(failovers: FailoverLog, tmp_path: Path) -> None:
    started = tmp_path / "started"
    command = ("sh", "-c", f"touch {started}; sleep 20")
    fence = CommandFence(command, FenceTarget(UUID, "web", 4, "192.0.2.1", "boot"))
    secondary = Fencer(UUID, failovers, lambda *_: fence, 600.0, Clock(lambda: 0))
    secondary.start_session(INFO, "192.0.2.1")
    done = secondary.fence(1, 2, 8, 0, returned=started.exists)
    assert done.result == FenceResult(False, "192.0.2.1 is reachable again")
    assert not done.cancelled, "the device may have received the request"
    assert failovers.load(UUID) is not None
