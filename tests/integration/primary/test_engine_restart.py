"""A second engine for a guest: whose pages the secondary has already, or which has rebooted."""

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
from checkpointd.ha.ownership import Side
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.native import CaptureResult
from checkpointd.primary import main, service
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.primary.watchdog import Watchdog
from checkpointd.util.errors import NoSuchDomainError, RefusedError
from checkpointd.wire import messages
from checkpointd.wire.frames import BytesLike, Header
from tests.support.rigs.pair import LIMIT, MS, Pair

ARENA_PAGES = 512  # the whole guest


def test_an_idle_guest_is_protected_again_without_sending_a_page(pair: Pair) -> None:
    """Every page is known, so no live part comes to be: its dirty bits must not stay in the arena."""
    guest = pair.guest()
    standby = pair.standby(peer_timeout=int(LIMIT) * 1000 * MS)  # no time without an engine is long
    first = pair.engine(guest, standby)
    first.wait("protected")
    first.committed()
    first.service._events.put(RuntimeError("the engine dies"))
    first.thread.join()
    assert first.service.status()["role"] == "primary"  # the HTTP thread asks, and ends later
    first.stop()
    second = pair.engine(guest, standby)
    second.wait("protected")
    second.committed()
    assert standby.replica(guest).equal
    guest.client("after").set("k", "v")
    second.committed()
    assert standby.replica(guest).equal


def test_an_engine_that_has_just_attached_is_not_taken_for_one_that_is_stuck(pair: Pair, tmp_path: Path) -> None:
    """The standby looks at the host after the new engine has attached, and before its Hello has come."""
    guest = pair.guest()
    standby = pair.standby(engine_restart_timeout=int(LIMIT) * 1000 * MS)
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    engine.committed()
    engine.service._events.put(RuntimeError("the engine dies"))
    engine.thread.join()
    engine.stop()
    with closing(EmbeddedHypervisor("primary", tmp_path / "run").attach(guest.info.domid)):
        standby.wait(guest, "engine-lost", "fencing", "active")
        assert standby.state(guest) == "engine-lost"


def test_a_pause_voids_what_is_known(pair: Pair, tmp_path: Path) -> None:
    """A page changes, is staged by the pause, and changes back. If the engine went on trusting the digests that it got
    before, a later round would leave the page out, while the secondary has the version in between.
    """
    guest = pair.guest()
    hypervisor = EmbeddedHypervisor("primary", tmp_path / "run")
    with closing(hypervisor.attach(guest.info.domid)) as domain:
        nr_pfns = domain.info.nr_pfns
        taker = MemoryCapture(
            domain.table,
            nr_pfns,
            native.DigestKey(bytes(32)),
            arenas=1,
            arena_pages=ARENA_PAGES,
            mapping_budget=64 << 20,
            audit_pages=0,
            suspend_timeout_ns=int(LIMIT * 1e9),
        )
        with closing(taker):
            domain.enable_dirty_log()
            taker.dirty.mark_all()
            taker.known = bytearray(nr_pfns * native.DIGEST_SIZE)
            assert taker.take(0).status == 0
            assert taker.known is None


def test_a_reboot_is_followed_to_the_new_domain(pair: Pair, tmp_path: Path) -> None:
    """The new domain is not there yet when the old one ends."""
    guest = pair.guest()
    standby = pair.standby(peer_timeout=int(LIMIT) * 1000 * MS)
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    guest.transport().send(b"c 1 reboot")
    engine.thread.join()
    assert engine.thread.ending is not None
    assert engine.thread.ending.guest is EndReason.REBOOT
    engine.stop()
    found = main._after_reboot(EmbeddedHypervisor("primary", tmp_path / "run"), guest.info, lambda: False)
    assert found is not None
    assert (found.uuid, found.domid) == (guest.info.uuid, guest.info.domid + 1)


def test_a_guest_that_was_taken_over_is_left_to_the_other_side(pair: Pair, tmp_path: Path) -> None:
    """The toolstack here is not asked to see to the guest's end, because it might start the guest anew. The operator is
    not asked to protect it again.
    """
    guest = pair.guest()
    uuid, records = guest.info.uuid, OwnershipStore(tmp_path / "state", "primary")
    old = records.update(uuid, lambda record: start_gate.adopted(record, guest.info, []))
    OwnershipStore(tmp_path / "state", "secondary").update(uuid, lambda _: old.failed_over(2))
    engine = pair.engine(guest, pair.standby())
    engine.thread.join()
    ending = engine.thread.ending
    assert ending is not None
    assert ending.exit_code == RefusedError.exit_code
    assert toolstack.look(guest.info).paused
    hypervisor = Mock(find=lambda **_: guest.info, records=lambda _: records)
    options = PrimaryOptions(domid=guest.info.domid, state_dir=tmp_path / "locks", run_dir=tmp_path / "run")
    with (
        patch.object(main, "choose_hypervisor", return_value=hypervisor),
        patch.object(main, "_protect", return_value=ending),
    ):
        assert main.run_primary(options) == RefusedError.exit_code
    hypervisor.handle_shutdown.assert_not_called()
    assert records.load(uuid).owner is Side.PEER


def test_a_reboot_that_comes_to_nothing_is_said(pair: Pair, tmp_path: Path) -> None:
    guest = pair.guest()  # it has not rebooted
    with pytest.raises(NoSuchDomainError, match="said that it reboots"):
        main._after_reboot(EmbeddedHypervisor("primary", tmp_path / "run"), guest.info, lambda: False, 0.1)


def test_words_of_a_session_that_was_given_up_are_not_about_the_next(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    """Words wait in the loop's queue while the loop is busy. One failed audit, told twice, must not end two sessions,
    and a welcome of the old session must not begin the copy in the new one.
    """
    guest = pair.guest()
    standby = pair.standby()
    engine = pair.engine(guest, standby)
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
    me = standby.service._context.identity
    welcome = messages.HelloAck(service._peer.session.number, 1, 1, 1, False, 1 << 30, me, 1, 1)
    for word in (messages.ResyncRequest("audit"), welcome, messages.ResyncRequest("audit")):
        service._deliver(word)
    go.set()
    engine.wait("connecting", "syncing")
    engine.wait("protected")
    engine.committed()
    assert sum("retired its replica" in record.message for record in caplog.records) == 1
    assert standby.replica(guest).equal


def test_an_arena_that_just_does_not_fit_the_secondary_is_refused_at_once(pair: Pair) -> None:
    """A full arena and all that goes with its pages would be larger than the secondary takes, each time it is sent."""
    guest = pair.guest(memory=8 << 20)
    standby = pair.standby(receive_buffer=4 << 20)
    engine = pair.engine(guest, standby, checkpoint_buffer=4 << 20)
    engine.thread.join()
    assert engine.thread.ending is not None
    assert "--receive-buffer" in engine.thread.ending.text


def test_an_engine_whose_arena_does_not_fit_retires_the_replica_of_the_one_before(pair: Pair) -> None:
    """The engine has the session by then. If it just left, the standby would activate a guest that is well."""
    guest = pair.guest(memory=8 << 20)
    standby = pair.standby(receive_buffer=5 << 20, peer_timeout=int(LIMIT) * 1000 * MS)
    first = pair.engine(guest, standby, checkpoint_buffer=1 << 20)
    first.wait("protected")
    first.service._events.put(RuntimeError("the engine dies"))
    first.thread.join()
    first.stop()
    engine = pair.engine(guest, standby, checkpoint_buffer=4 << 20)
    engine.thread.join()
    standby.wait(guest, "invalidated")


def test_an_engine_that_has_no_thread_to_spare_ends_and_says_so(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such an engine once hung, because it never closed its links."""
    monkeypatch.setattr(Watchdog, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    engine = pair.engine(pair.guest(), pair.standby())
    engine.thread.join()
    assert str(engine.thread.error) == "can't start new thread"
    engine.thread.error = None


def test_what_ends_the_shipper_is_what_the_engine_ends_with(pair: Pair) -> None:
    """The error's traceback holds frames, so their arena cannot be freed. The engine must not report that instead."""
    guest = pair.guest()
    standby = pair.standby(peer_timeout=int(LIMIT) * 1000 * MS)
    engine = pair.engine(guest, standby)
    engine.wait("protected")

    def broken(header: Header, payload: BytesLike = b"", *, timeout_s: float) -> bool:
        raise ValueError("broken")

    engine.gate.send = broken  # type: ignore[method-assign]  # as no link should be
    guest.transport().send(b"one 1 set k v")
    engine.thread.join()
    assert isinstance(engine.thread.error, ValueError)
    engine.thread.error = None


def test_the_watchdog_waits_longer_than_an_idle_loop(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle loop turns once a heartbeat. With rare ones and a short --stall-timeout idle engines were once killed."""
    limits: list[float] = []

    class Watched(Watchdog):
        def __init__(self, limit: Callable[[], float], progress: Callable[[], int], **more: Any) -> None:
            limits.append(limit())
            super().__init__(limit, progress, **more)

    monkeypatch.setattr(service, "Watchdog", Watched)
    second = 1000 * MS
    standby = pair.standby()
    engine = pair.engine(
        pair.guest(),
        standby,
        heartbeat=3 * second,
        peer_timeout=9 * second,
        stall_timeout=second,
        suspend_timeout=second,
    )
    engine.wait("protected")
    assert limits[0] > 3
