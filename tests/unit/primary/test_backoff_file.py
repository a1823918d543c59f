"""The backoff after --max-output-delay, from one engine to the next."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.primary import backoff_file
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.events import Backoff
from checkpointd.primary.peer import SecondaryPeer, SessionMessage
from checkpointd.util.domain_info import HostIdentity
from checkpointd.wire import messages as m

BACKOFF = Backoff(2, 5000, problems.OUTPUT_DELAY_EXCEEDED)
SECONDARY = HostIdentity("boot", 7, 1)


@pytest.fixture(autouse=True)
def _domain_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backoff_file, "identity_of", lambda info: info.identity)


def accepted(
    run_dir: Path, address: str = "b", secondary: HostIdentity = SECONDARY, domain: str = "1", clock_lag: int = 0
) -> tuple[SecondaryPeer, Backoff | None]:
    """Return the session of a new engine that the secondary has accepted, and the backoff that its machine receives."""
    clock = Mock(to_monotonic=lambda ns: ns + clock_lag)
    backoffs = backoff_file.BackoffFile(run_dir, Mock(uuid="guest", identity=domain), address, clock)
    settings = m.Settings(1, False, m.ClientNetwork())
    peer = SecondaryPeer(Mock(), Mock(), Mock(), 0, settings, lossless=True, backoffs=backoffs)
    hello_ack = Mock(m.HelloAck, secondary=secondary, epoch_limit_bytes=1)
    event = peer.to_event(SessionMessage(peer.session.number, hello_ack))
    assert isinstance(event, e.HelloAcked)
    return peer, event.backoff


def test_backoff_outlasts_a_term_with_another_standby(tmp_path: Path) -> None:
    accepted(tmp_path, clock_lag=300)[0].leave_backoff(BACKOFF)
    other, backoff = accepted(tmp_path, "c", HostIdentity("other", 7, 1))
    assert backoff is None
    other.leave_backoff(None)
    peer, backoff = accepted(tmp_path, clock_lag=100)
    assert backoff == replace(BACKOFF, until_ns=5200)
    peer.leave_backoff(None)
    assert accepted(tmp_path)[1] is None


def test_backoff_ends_with_a_restart_of_the_guest_or_of_the_secondary(tmp_path: Path) -> None:
    accepted(tmp_path)[0].leave_backoff(BACKOFF)
    assert accepted(tmp_path, domain="2")[1] is None
    accepted(tmp_path)[0].leave_backoff(BACKOFF)
    assert accepted(tmp_path, secondary=replace(SECONDARY, start_time=2))[1] is None


def test_engine_that_is_killed_leaves_no_outdated_backoff(tmp_path: Path) -> None:
    """It may have protected the guest for weeks."""
    accepted(tmp_path)[0].leave_backoff(BACKOFF)
    assert accepted(tmp_path)[1] == BACKOFF
    assert accepted(tmp_path)[1] is None


def test_unusable_run_directory_only_loses_the_backoff(tmp_path: Path) -> None:
    (tmp_path / "backoffs").touch()
    accepted(tmp_path)[0].leave_backoff(BACKOFF)
    assert accepted(tmp_path)[1] is None
