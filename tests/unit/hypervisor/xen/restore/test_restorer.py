"""XlRestorer on a fake host: normal promotion, conflicting domains, and an xl that dies, hangs or fails."""

from __future__ import annotations

import errno
import json
import os
import signal
import subprocess
from collections.abc import Callable
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.xen.restore.receiver import DomainEntry
from checkpointd.hypervisor.xen.restorer import RESTART, XlRestorer
from checkpointd.util.errors import HypervisorError, StateError
from checkpointd.util.proc import identify
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import (
    INFO,
    PATIENCE,
    PATIENT,
    SHORT_BANNER,
    SHORT_DOMAIN,
    SHORT_EXIT,
    SHORT_STALL,
    STATIC,
    UUID,
    Clock,
    Guest,
    assert_restored,
    runs,
    warm_up,
)
from tests.support.processes import until

LARGER = f'{{"c_info":{{"name":"guest","uuid":"{UUID}"}},"b_info":{{"target_memkb":8000}}}}'

# ---------------------------------------------------------------- normal promotion


def test_start_from_warm_domain_restores_last_committed_epoch(
    xen: FakeDomains, guest: Guest, restorer: XlRestorer
) -> None:
    for precopy in (0, 30, 0, 50, 0, 0, 20):
        epoch = guest.run(precopy=precopy)
        restorer.committed(guest.replica)
        if epoch % 2:
            until(lambda: restorer.status().applied_epoch == guest.epoch, "not applied")
    assert not runs(xen)
    started = restorer.start(INFO, guest.replica)
    domain = xen.the(UUID)
    assert (started.domid, domain["name"], domain["pauses"]) == (domain["domid"], "guest", 0)
    assert_restored(xen, guest)
    assert not list((xen.folder / "incoming").iterdir())


def test_start_without_warm_domain_builds_from_image(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    guest.run(300)
    guest.run(precopy=20)
    make().start(INFO, guest.replica)
    assert runs(xen)
    assert_restored(xen, guest)


def test_start_with_incomplete_replica_raises(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    with pytest.raises(StateError, match="does not hold a complete epoch"):
        make().start(INFO, guest.replica)
    assert xen.get(UUID) is None


@pytest.mark.parametrize("warm", [True, False])
def test_ballooned_down_guest_keeps_its_size(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], *, warm: bool
) -> None:
    """xl sets the balloon target from the start of the session, so the guest would grow back."""
    initial = replace(INFO, config={**INFO.config, "xl": LARGER})
    restorer = make()
    restorer.set_guest(initial, STATIC)
    guest.run(300)
    if warm:
        restorer.committed(guest.replica)
        until(lambda: restorer.status().applied_epoch == 1, "not applied")
    restorer.start(initial, guest.replica)
    domain = xen.the(UUID)
    assert domain["target"] == len(guest.memory) * 4


def test_discard_leaves_no_domain(xen: FakeDomains, guest: Guest, restorer: XlRestorer) -> None:
    guest.run()
    restorer.committed(guest.replica)
    until(lambda: xen.get(UUID), "no domain")
    restorer.discard()
    assert xen.get(UUID) is None
    assert guest.replica.changed is None
    assert not list((xen.folder / "incoming").iterdir())


def test_new_guest_description_discards_warm_domain(xen: FakeDomains, guest: Guest, restorer: XlRestorer) -> None:
    warm_up(restorer, guest)
    restorer.set_guest(INFO, STATIC)
    assert xen.get(UUID) is not None, "the same description keeps it"
    restorer.set_guest(INFO, STATIC + record(RecordType.STATIC_DATA_END))
    assert xen.get(UUID) is None


# ---------------------------------------------------------------- conflicting domains


@pytest.mark.parametrize("name", ["guest", "guest--incoming"])
def test_name_conflict_appends_uuid_prefix(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], name: str
) -> None:
    """Two primaries may each have a guest with that name, and libxl refuses duplicate names."""
    other = "11111111-2222-4333-8444-555555555555"
    xen.put(other, domid=8, name=name, pauses=0)
    guest.run()
    make().start(INFO, guest.replica)
    domain = xen.the(UUID)
    assert (domain["name"], domain["pauses"]) == ("guest-6f1c1bd4", 0)
    assert_restored(xen, guest)


def test_foreign_domain_with_same_uuid_blocks_start_and_is_kept(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    xen.put(UUID, domid=3, name="guest", pauses=1)
    guest.run()
    with pytest.raises(HypervisorError, match=r"Domain 3 .* already exists.*xl destroy 3"):
        make().start(INFO, guest.replica)
    assert xen.get(UUID) is not None


@pytest.mark.parametrize("warm", ["kept", "destroyed"])
def test_manually_started_guest_blocks_start_and_is_kept(
    xen: FakeDomains, guest: Guest, restorer: XlRestorer, warm: str
) -> None:
    """The warm domain has a different name, so nothing prevents an `xl create` of the guest."""
    warm_up(restorer, guest)
    if warm == "destroyed":
        ours = xen.find(UUID)
        assert ours is not None
        xen.destroy(ours.domid, PATIENCE)
    xen.foreign.append(DomainEntry(99, "guest", paused=False))
    with pytest.raises(HypervisorError, match=r"Domain 99 \(guest\) with UUID .* already exists"):
        restorer.start(INFO, guest.replica)
    assert xen.get(UUID) is None, "ours is gone"
    assert len(xen.foreign) == 1


def test_running_domain_with_incoming_file_is_kept(xen: FakeDomains, guest: Guest, restorer: XlRestorer) -> None:
    guest.run()
    restorer._incoming_files.write(UUID)
    xen.put(UUID, domid=3, name="guest", pauses=0)
    with pytest.raises(HypervisorError, match="already exists"):
        restorer.start(INFO, guest.replica)
    assert runs(xen)


def test_domain_of_running_secondary_process_is_kept(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    xen.put(UUID, domid=3, name="guest--incoming", pauses=2)
    guest.run()
    (xen.folder / "incoming").mkdir()
    path = xen.folder / "incoming" / f"incoming-{UUID}.json"
    path.write_text(json.dumps({"uuid": UUID, "by": asdict(identify(os.getppid())), "builder": None}))
    with pytest.raises(HypervisorError, match="already exists"):
        make().start(INFO, guest.replica)
    assert xen.get(UUID) is not None


def test_earlier_xl_is_killed_before_new_xl_starts(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], old_xl: subprocess.Popen[bytes]
) -> None:
    """The old xl could still create a domain, which hold() would mistake for that of the new xl."""
    gone = replace(identify(), start_time=1)
    (xen.folder / "incoming").mkdir()
    path = xen.folder / "incoming" / f"incoming-{UUID}.json"
    path.write_text(json.dumps({"uuid": UUID, "by": asdict(gone), "builder": asdict(identify(old_xl.pid))}))
    guest.run()
    make().start(INFO, guest.replica)
    assert old_xl.wait(PATIENCE) == -signal.SIGKILL
    assert runs(xen)


def test_process_that_reuses_pid_of_dead_xl_is_not_killed(
    guest: Guest, make: Callable[..., XlRestorer], old_xl: subprocess.Popen[bytes]
) -> None:
    was = replace(identify(old_xl.pid), start_time=1)
    guest.run()
    restorer = make()
    restorer._incoming_files.write(UUID, was)
    restorer.start(INFO, guest.replica)
    assert old_xl.poll() is None


def test_earlier_xl_of_running_guest_is_not_killed(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], old_xl: subprocess.Popen[bytes]
) -> None:
    """An operator has unpaused the domain, so the start is refused without side effects."""
    guest.run()
    restorer = make()
    restorer._incoming_files.write(UUID, identify(old_xl.pid))
    xen.put(UUID, domid=3, name="guest", pauses=0)
    with pytest.raises(HypervisorError, match="already exists"):
        restorer.start(INFO, guest.replica)
    assert old_xl.poll() is None
    assert restorer._incoming_files.builder(UUID) == identify(old_xl.pid)


def test_xl_is_recorded_before_it_can_create_domain(xen: FakeDomains, guest: Guest, restorer: XlRestorer) -> None:
    warm_up(restorer, guest)
    assert restorer._feed is not None
    assert restorer._incoming_files.builder(UUID) == restorer._feed.receiver.identity is not None


# ---------------------------------------------------------------- xl dies, hangs, fails


def test_xl_death_raises_alarm_and_restarts_xl_after_delay(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    clock = Clock()
    restorer = make(clock=clock)
    xen.inject("die-at-epoch", "1")
    guest.run()
    restorer.committed(guest.replica)
    until(lambda: restorer._feed and not restorer._feed.alive, "the feed outlives xl")
    guest.run()
    restorer.committed(guest.replica)
    assert "killed by signal 9" in str(restorer.alarm)
    assert "something broke" in str(restorer.alarm), "xl's output is included"
    assert xen.get(UUID) is None
    (xen.folder / "faults" / "die-at-epoch").unlink()
    clock.now += RESTART - 1
    guest.run()
    restorer.committed(guest.replica)
    assert xen.get(UUID) is None
    clock.now += 2
    restorer.committed(guest.replica)
    until(lambda: restorer.status().applied_epoch == guest.epoch, "not warm again")
    restorer.start(INFO, guest.replica)
    assert_restored(xen, guest)


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("os.eventfd", OSError(errno.EMFILE, "Too many open files")),
        ("threading.Thread.start", RuntimeError("can't start new thread")),
    ],
)
def test_feed_start_failure_does_not_fail_commit(
    xen: FakeDomains,
    guest: Guest,
    make: Callable[..., XlRestorer],
    monkeypatch: pytest.MonkeyPatch,
    target: str,
    error: Exception,
) -> None:
    clock = Clock()
    restorer = make(clock=clock)
    guest.run()

    with monkeypatch.context() as patch:
        patch.setattr(target, Mock(side_effect=error))
        restorer.committed(guest.replica)
    assert str(error) in str(restorer.alarm)
    clock.now += RESTART
    restorer.committed(guest.replica)
    until(lambda: restorer.status().applied_epoch == 1, "not applied")


@pytest.mark.parametrize("fault", ["die-at-epoch", "stop-at-epoch"])
@pytest.mark.parametrize("epoch", [1, 2])
def test_start_with_lost_xl_rebuilds_from_image(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], fault: str, epoch: int
) -> None:
    restorer = make(SHORT_STALL)
    xen.inject(fault, str(epoch))
    guest.run()
    restorer.committed(guest.replica)
    feed = restorer._feed
    assert feed is not None

    def met(count: int) -> bool:
        """The domain of a dead xl disappears, so its epoch count may never be observed."""
        return (xen.get(UUID) or {}).get("epochs") == count or not feed.alive

    until(lambda: met(1), "not applied")
    guest.run()
    if epoch == 2:
        restorer.committed(guest.replica)
        until(lambda: met(2), "not applied")
    first = (xen.get(UUID) or {}).get("xl")
    (xen.folder / "faults" / fault).unlink()
    restorer._limits = PATIENT  # for the next xl
    restorer.start(INFO, guest.replica)
    domain = xen.the(UUID)
    assert domain["xl"] != first
    assert runs(xen)
    assert_restored(xen, guest)


def test_xl_that_does_not_finish_is_replaced(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    restorer = make(SHORT_EXIT)
    xen.inject("no-finish")
    warm_up(restorer, guest)
    with pytest.raises(HypervisorError, match=r"did not finish the domain within 2 s"):
        restorer.start(INFO, guest.replica)
    assert xen.get(UUID) is None
    (xen.folder / "faults" / "no-finish").unlink()
    restorer._limits = PATIENT
    restorer.start(INFO, guest.replica)
    assert_restored(xen, guest)


@pytest.mark.parametrize(
    ("fault", "text", "message"),
    [
        ("fail", "failed to free memory for the domain", "(exited|closed its pipe).*failed to free memory"),
        ("mute", "", "did not become ready within"),
        ("no-domain", "", "created no domain within"),
    ],
)
def test_xl_startup_failure_is_reported(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer], fault: str, text: str, message: str
) -> None:
    xen.inject(fault, text)
    guest.run()
    limits = {"mute": SHORT_BANNER, "no-domain": SHORT_DOMAIN}.get(fault, PATIENT)
    with pytest.raises(HypervisorError, match=message):
        make(limits).start(INFO, guest.replica)
    assert xen.get(UUID) is None


def test_start_without_xl_names_package(
    guest: Guest, make: Callable[..., XlRestorer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    guest.run()
    with pytest.raises(HypervisorError, match="Install xen-utils"):
        make().start(INFO, guest.replica)
