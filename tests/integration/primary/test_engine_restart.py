"""Engine restarts: with pages that the secondary already has, after a reboot, and after errors."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from checkpointd import native
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Copy
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.native import CaptureResult
from checkpointd.primary import main, service
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.primary.reload import Reloader
from checkpointd.primary.watchdog import Watchdog
from checkpointd.util.errors import NoSuchDomainError, RefusedError
from checkpointd.util.proc import identify
from checkpointd.wire import messages
from checkpointd.wire.frames import BytesLike, Header
from tests.support.examples.records import failed_over
from tests.support.harness.clock import NEVER_NS
from tests.support.harness.processes import until
from tests.support.rigs.pair import LIMIT, MS, Pair

pytestmark = pytest.mark.slow

ARENA_PAGES = 512  # all of the guest's memory


@pytest.mark.representative
def test_restart_with_idle_guest_protects_without_sending_pages(pair: Pair) -> None:
    """Every page is known, so pre-copy stages no part. Its dirty bits must not stay in the arena."""
    guest = pair.guest()
    secondary = pair.secondary()
    first = pair.engine(guest, secondary)
    first.wait("protected")
    first.committed()
    first.service._events.put(RuntimeError("the engine dies"))
    first.thread.join()
    assert first.service.status().role == "primary"  # the HTTP thread stops later, and may still call this
    first.stop()
    second = pair.engine(guest, secondary)
    second.wait("protected")
    second.committed()
    assert secondary.replica(guest).equal
    guest.client("after").set("k", "v")
    second.committed()
    assert secondary.replica(guest).equal


def test_newly_attached_engine_is_not_treated_as_stuck(pair: Pair, tmp_path: Path) -> None:
    """The secondary probes the host after the new engine has attached, but before its HELLO arrives."""
    guest = pair.guest()
    secondary = pair.secondary(engine_restart_timeout=NEVER_NS)
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    engine.committed()
    engine.service._events.put(RuntimeError("the engine dies"))
    engine.thread.join()
    engine.stop()
    secondary.drop_control_messages()
    with closing(EmbeddedHypervisor("primary", tmp_path / "run").attach(guest.info.domid)):
        secondary.expire(guest, "engine-lost", "claiming", "active")
        assert secondary.state(guest) == "engine-lost"


def test_checkpoint_clears_replica_digests(pair: Pair, tmp_path: Path) -> None:
    """A page changes, is checkpointed, and changes back. With the old digests, a later pre-copy would skip the page,
    although the secondary has the intermediate version.
    """
    guest = pair.guest()
    hypervisor = EmbeddedHypervisor("primary", tmp_path / "run")
    with closing(hypervisor.attach(guest.info.domid)) as domain:
        nr_pfns = domain.info.nr_pfns
        capture = MemoryCapture(
            domain.table,
            nr_pfns,
            native.DigestKey(bytes(32)),
            arenas=1,
            arena_pages=ARENA_PAGES,
            mapping_budget=64 << 20,
            audit_pages=0,
            suspend_timeout_ns=int(LIMIT * 1e9),
        )
        with closing(capture):
            domain.enable_dirty_log()
            capture.dirty.mark_all()
            capture.known = bytearray(nr_pfns * native.DIGEST_SIZE)
            assert capture.take(0).status == 0
            assert capture.known is None


@pytest.mark.representative
def test_after_reboot_returns_new_domain(pair: Pair, tmp_path: Path) -> None:
    """The new domain does not exist yet when the old one ends."""
    guest = pair.guest()
    secondary = pair.secondary()
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    guest.transport().send(b"c 1 reboot")
    engine.thread.join()
    assert engine.thread.ending is not None
    assert engine.thread.ending.guest is EndReason.REBOOT
    engine.stop()
    found = main._after_reboot(EmbeddedHypervisor("primary", tmp_path / "run"), guest.info, lambda: False)
    assert found is not None
    assert (found.uuid, found.domid) == (guest.info.uuid, guest.info.domid + 1)


def test_refusal_after_failover_skips_toolstack_and_records_peer_as_owner(pair: Pair, tmp_path: Path) -> None:
    """The local toolstack's shutdown action is skipped, because it might restart the guest."""
    guest = pair.guest()
    uuid, records = guest.info.uuid, OwnershipStore(tmp_path / "state", "primary")
    old = records.update(uuid, lambda record: start_gate.adopted(record, guest.info, []))
    OwnershipStore(tmp_path / "state", "secondary").update(uuid, lambda _: failed_over(old, 2))
    engine = pair.engine(guest, pair.secondary())
    engine.thread.join()
    ending = engine.thread.ending
    assert ending is not None
    assert ending.exit_code == RefusedError.exit_code
    assert toolstack.query(guest.info).paused
    hypervisor = Mock(find=lambda **_: guest.info, records=lambda _: records)
    options = PrimaryOptions(domid=guest.info.domid, state_dir=tmp_path / "locks", run_dir=tmp_path / "run")
    with (
        patch.object(main, "choose_hypervisor", return_value=hypervisor),
        patch.object(main, "_protect", return_value=ending),
    ):
        assert main.run_primary(Reloader(lambda _: options, {})) == RefusedError.exit_code
    hypervisor.handle_shutdown.assert_not_called()
    assert records.load(uuid).copy is Copy.STALE


def test_after_reboot_without_new_domain_raises(pair: Pair, tmp_path: Path) -> None:
    guest = pair.guest()  # it has not rebooted
    with pytest.raises(NoSuchDomainError, match="shut down for a reboot"):
        main._after_reboot(EmbeddedHypervisor("primary", tmp_path / "run"), guest.info, lambda: False, 0.1)


def test_messages_of_discarded_session_are_ignored(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    """Messages queue up while the loop is busy. One failed audit that is reported twice must not end two sessions, and
    a HELLO_ACK of the old session must not start the full sync in the new one.
    """
    guest = pair.guest()
    secondary = pair.secondary()
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    service = engine.service
    busy, go = threading.Event(), threading.Event()
    take = service._memory.take

    def held(*arguments: Any, **options: Any) -> CaptureResult:
        busy.set()
        assert go.wait(LIMIT)
        return take(*arguments, **options)

    service._memory.take = held  # type: ignore[method-assign]  # keeps the loop busy
    assert busy.wait(LIMIT)
    me = identify()  # the secondary runs in this process
    discarded = service._peer.session.number
    welcome = messages.HelloAck(discarded, 1, 1, 1, False, 1 << 30, me)
    for word in (messages.ResyncRequest("audit"), welcome, messages.ResyncRequest("audit")):
        service._deliver(word)
    go.set()
    until(lambda: service._peer.session.number != discarded, "a new session")
    engine.wait("protected")
    engine.committed()
    assert (
        sum(record.message.startswith("The secondary invalidated its replica: audit") for record in caplog.records) == 1
    )
    assert secondary.replica(guest).equal


def test_arena_larger_than_receive_buffer_aborts_protection(pair: Pair) -> None:
    """A full arena with its overhead would exceed the receive buffer at every attempt."""
    guest = pair.guest(memory=8 << 20)
    secondary = pair.secondary(receive_buffer=4 << 20)
    engine = pair.engine(guest, secondary, buffer_memory=16 << 20)
    engine.thread.join()
    assert engine.thread.ending is not None
    assert engine.thread.ending.reason.code == "receive-buffer-too-small"
    assert secondary.state(guest) == "invalidated"
    assert "a checkpoint can take" in str(secondary.status(guest).reason)


def test_arena_larger_than_receive_buffer_invalidates_previous_replica(pair: Pair) -> None:
    """The session has been accepted by then. If the engine just exited, the secondary would fail over a healthy
    guest.
    """
    guest = pair.guest(memory=8 << 20)
    secondary = pair.secondary(receive_buffer=5 << 20)
    first = pair.engine(guest, secondary, buffer_memory=4 << 20)
    first.wait("protected")
    first.service._events.put(RuntimeError("the engine dies"))
    first.thread.join()
    first.stop()
    engine = pair.engine(guest, secondary, buffer_memory=16 << 20)
    engine.thread.join()
    secondary.wait(guest, "invalidated")


def test_thread_start_failure_ends_engine_with_error(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the engine hung, because it never closed its links."""
    monkeypatch.setattr(Watchdog, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    engine = pair.engine(pair.guest(), pair.secondary())
    engine.thread.join()
    assert str(engine.thread.error) == "can't start new thread"
    engine.thread.error = None


def test_sender_error_is_the_engines_error(pair: Pair) -> None:
    """The traceback references an arena, which therefore cannot be freed. That must not mask the original error."""
    guest = pair.guest()
    secondary = pair.secondary()
    engine = pair.engine(guest, secondary)
    engine.wait("protected")

    def broken(header: Header, payload: BytesLike) -> None:
        raise ValueError("broken")

    engine.gate.rewrite = broken
    guest.transport().send(b"one 1 set k v")
    engine.thread.join()
    assert isinstance(engine.thread.error, ValueError)
    engine.thread.error = None


def test_watchdog_timeout_exceeds_idle_loop_period(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: with a long heartbeat period and a short --stall-timeout, idle engines were killed."""
    limits: list[float] = []

    class Watched(Watchdog):
        def __init__(self, limit: Callable[[], float], progress: Callable[[], int], **more: Any) -> None:
            limits.append(limit())
            super().__init__(lambda: NEVER_NS / 1e9, progress, **more)

    monkeypatch.setattr(service, "Watchdog", Watched)
    second = 1000 * MS
    secondary = pair.secondary()
    pair.engine(
        pair.guest(),
        secondary,
        heartbeat=3 * second,
        peer_timeout=9 * second,
        stall_timeout=second,
        suspend_timeout=second,
    )
    until(lambda: limits, "the watchdog")
    assert limits[0] > 3
