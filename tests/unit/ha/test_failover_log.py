"""Notes of activations on stable storage, and that nobody is fenced without one."""

from __future__ import annotations

from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import Fence, FenceResult, HostStatus
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor, EmbeddedRestorer
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.util.errors import HypervisorError, StateError
from checkpointd.util.proc import HostIdentity, boot_id

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
NOTE = FailoverRecord(UUID, "web", "192.0.2.1", 2, 8, FailoverPhase.FENCING, "boot")
INFO = DomainInfo(UUID, 4, "web", 64, 64, "fake", HostIdentity("boot", 1, 1))


class FenceThatLooks(Fence):
    """A fence that succeeds as the test wants, and reads the activation's note meanwhile."""

    def __init__(self, activations: FailoverLog, *, fenced: bool) -> None:
        self.fenced = fenced
        self.activations = activations
        self.seen: list[FailoverRecord | None] = []

    def probe(self, timeout: float) -> HostStatus:
        return HostStatus(None, None, "")

    def fence(self, timeout: float) -> FenceResult:
        self.seen.append(self.activations.load(UUID))
        return FenceResult(self.fenced, "so")

    def close(self) -> None: ...


@pytest.fixture
def activations(tmp_path: Path) -> FailoverLog:
    return FailoverLog(OwnershipStore(tmp_path))


def authority(activations: FailoverLog, fence: Fence) -> Fencer:
    made = Fencer(UUID, activations, lambda *_: fence, 1.0, lambda: 0)
    assert made.start_session(INFO, "192.0.2.1") is None
    return made


def test_a_note_comes_back_as_it_was_until_it_is_forgotten(activations: FailoverLog) -> None:
    activations.begin(NOTE)
    assert activations.unfinished() == [NOTE]
    activations.advance(UUID, FailoverPhase.SEALED, domid=5)
    found = activations.load(UUID)
    assert found is not None
    assert (found.phase, found.domid) == (FailoverPhase.SEALED, 5)
    activations.clear(UUID)
    activations.clear(UUID)
    assert activations.unfinished() == []
    activations.advance(UUID, FailoverPhase.FINISHED)
    assert activations.unfinished() == [], "nothing is begun by advancing"


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"uuid": 3}', "\x00" * 5000])
def test_a_note_that_cannot_be_read_stops_the_daemon_and_says_what_to_do(activations: FailoverLog, text: str) -> None:
    activations.begin(NOTE)
    activations.records.path(UUID).write_text(text)
    with pytest.raises(StateError, match="runs on one host only, then remove the file"):
        activations.unfinished()


@pytest.mark.parametrize("fenced", [False, True])
def test_the_note_is_there_before_anybody_is_fenced_and_stays_after_a_failure(
    activations: FailoverLog, fenced: bool
) -> None:
    fence = FenceThatLooks(activations, fenced=fenced)
    done = authority(activations, fence).fence(1, 2, 8, 0)
    assert done.result.fenced is fenced
    (seen,) = fence.seen
    assert seen is not None
    assert (seen.phase, seen.term, seen.epoch, seen.address) == (FailoverPhase.FENCING, 2, 8, "192.0.2.1")
    assert seen.boot_id == boot_id()
    found = activations.load(UUID)
    assert found is not None
    assert found.phase is (FailoverPhase.FEEDING if fenced else FailoverPhase.FENCING)
    assert found.proof == ("so" if fenced else "")


@pytest.mark.parametrize("confirmed", [False, True])
def test_who_is_heard_again_before_the_command_is_run_is_left_alone(activations: FailoverLog, confirmed: bool) -> None:
    """The note before it may take a busy disk seconds. An operator who had looked may be wrong by then, too."""
    fence = FenceThatLooks(activations, fenced=True)
    secondary = authority(activations, fence)
    if confirmed:
        secondary.forced_ns = 1000
    done = secondary.fence(1, 2, 8, 0, returned=lambda: activations.load(UUID) is not None)
    assert not done.result.fenced
    assert "reachable again" in done.result.detail
    assert done.cancelled
    assert fence.seen == []


def test_the_old_host_is_not_switched_off_while_it_may_do_the_same_to_this_one(activations: FailoverLog) -> None:
    """The two hosts take turns. A standby that was told that the old host is off need not wait."""
    fence = FenceThatLooks(activations, fenced=True)
    secondary = authority(activations, fence)
    done = secondary.fence(1, 2, 8, 0, in_window=lambda: activations.load(UUID) is None)
    assert (done.result.fenced, done.deferred) == (False, True)
    assert fence.seen == []
    secondary.forced_ns = 1000
    assert secondary.fence(2, 2, 8, 0, in_window=lambda: False).result.fenced


def test_an_operators_word_is_as_good_as_a_fence_until_the_guest_is_heard(activations: FailoverLog) -> None:
    fence = FenceThatLooks(activations, fenced=False)
    secondary = authority(activations, fence)
    secondary.forced_ns = 1000
    assert not secondary.fence(1, 2, 8, 1000).result.fenced, "the old host was heard since"
    done = secondary.fence(2, 2, 8, 999)
    assert done.result.fenced
    assert len(fence.seen) == 1, "nothing is done to a host that is off"
    found = activations.load(UUID)
    assert found is not None
    assert found.proof == "an operator confirmed that the guest no longer runs on 192.0.2.1"
    assert not secondary.fence(3, 2, 8, 1001).result.fenced, "the old host has sent something since"
    assert not authority(activations, fence).fence(1, 2, 8, 999).result.fenced, "it ends with its process"


def test_without_a_note_nobody_is_fenced(activations: FailoverLog, monkeypatch: pytest.MonkeyPatch) -> None:
    fence = FenceThatLooks(activations, fenced=True)
    made = authority(activations, fence)
    monkeypatch.setattr("checkpointd.ha.store.put", Mock(side_effect=OSError(28, "No space left on device")))
    done = made.fence(1, 2, 8, 0)
    assert not done.result.fenced
    assert "No space left on device" in done.result.detail
    assert "Free space" in done.result.detail
    assert fence.seen == []


def test_a_later_phase_that_cannot_be_noted_stops_nothing_and_is_told(
    activations: FailoverLog, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    activations.begin(NOTE)
    monkeypatch.setattr("checkpointd.ha.store.put", Mock(side_effect=OSError(28, "No space left on device")))
    activations.advance(UUID, FailoverPhase.SEALED)
    assert "cannot store the failover phase sealed" in caplog.text


class Somewhere:
    """A hypervisor with these guests."""

    name = "embedded"

    def __init__(self, *guests: DomainInfo) -> None:
        self.guests = guests

    def domains(self) -> list[DomainInfo]:
        return list(self.guests)


def test_an_embedded_guest_runs_by_itself_or_is_lost() -> None:
    """The guest's new host dies with its creator before the guest is started, and lives on without it afterwards."""
    assert EmbeddedRestorer(cast("EmbeddedHypervisor", Somewhere(INFO))).resume(NOTE) == INFO.domid
    with pytest.raises(HypervisorError, match=r"Epoch 8 was lost .*web is not running on either host"):
        EmbeddedRestorer(cast("EmbeddedHypervisor", Somewhere())).resume(NOTE)
