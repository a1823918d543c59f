"""The time limit of a promotion through xl, and the reporting of a warm domain that keeps failing."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpointd.hypervisor.xen.restore import domains as xen_domains
from checkpointd.hypervisor.xen.restore.receiver import XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.restorer import AFTER_DESTROY, RESTART, XlRestorer, max_start_time
from checkpointd.util.errors import HypervisorError
from tests.support import ROOT
from tests.support.fakes.scripts import script
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import (
    INFO,
    PATIENT,
    SHORT_EXIT,
    STATIC,
    UUID,
    Clock,
    Guest,
    assert_restored,
    runs,
    warm_up,
)
from tests.support.processes import until

GIB = 1 << 30
DOCUMENT = ROOT / "docs/design/xen.md"


@pytest.mark.expiring("hypervisor.xen.restore.receiver.STDERR_TIMEOUT", "hypervisor.xen.restore.domains.KILL_TIMEOUT")
def test_documented_promotion_limit_equals_computed_limit() -> None:
    found = re.search(
        r"\*\*(\d+) s and (\d+) s for each GiB\s+of the guest's memory\*\*", DOCUMENT.read_text(encoding="utf-8")
    )
    assert found
    limits = XlTimeouts()
    fixed, each = max_start_time(limits, 0), max_start_time(limits, GIB) - max_start_time(limits, 0)
    assert (int(found[1]), int(found[2])) == (-int(-fixed // 1), -int(-each // 1))
    assert AFTER_DESTROY == xen_domains.KILL_TIMEOUT


def test_start_with_hung_toolstack_fails_within_limit(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    restorer = make(SHORT_EXIT)
    warm_up(restorer, guest)
    xen.inject("no-finish")
    xen.inject("no-destroy")
    began = time.monotonic()
    with pytest.raises(HypervisorError):
        restorer.start(INFO, guest.replica)
    assert time.monotonic() - began < max_start_time(SHORT_EXIT, INFO.ram_pages * 4096)
    assert not runs(xen)
    for name in ("no-finish", "no-destroy"):
        (xen.folder / "faults" / name).unlink()
    restorer._limits = PATIENT
    restorer.start(INFO, guest.replica)
    assert_restored(xen, guest)


def test_catch_up_with_trickling_xl_times_out(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    """Each read comes within the stall timeout, so that timeout alone would not bound the wait."""
    restorer = make(PATIENT)
    warm_up(restorer, guest)
    xen.inject("drip")
    guest.run(300)
    restorer.committed(guest.replica)
    feed = restorer._feed
    assert feed is not None
    until(lambda: feed.sent > 40 * 4096 and feed.receiver.unread > 1 << 19, "not on its way")
    with pytest.raises(HypervisorError, match=r"xl did not apply epoch 2 within \d"):
        feed.catch_up(0.5)
    (xen.folder / "faults" / "drip").unlink()
    restorer.start(INFO, guest.replica)
    assert_restored(xen, guest)


def test_abort_with_unkillable_xl_destroys_domain_and_raises(xen: FakeDomains) -> None:
    xen.put(UUID, domid=3, name="guest--incoming", pauses=2)
    receiver = XlReceiver(xen, UUID, limits=PATIENT)

    class Undead:
        """A process that SIGKILL does not end."""

        pid = 1 << 30  # no such process
        stdin = stdout = stderr = None

        def poll(self) -> None:
            return None

        def wait(self, timeout: float) -> int:
            raise subprocess.TimeoutExpired("xl", timeout)

    receiver._process = Undead()  # type: ignore[assignment]
    with pytest.raises(HypervisorError, match=r"hangs in the kernel\. This host may have to be"):
        receiver.abort()
    assert xen.get(UUID) is None
    receiver.abort()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("exit 0", ""),
        ("echo no such domain >&2; exit 3", "`xl destroy 7` failed: no such domain"),
        ("sleep 600", r"did not finish within 0\.3 s and was killed"),
        ("sleep 600 & exec sleep 600", r"did not finish within 0\.3 s and was killed"),
    ],
)
def test_destroy_reports_failure_and_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, message: str
) -> None:
    script(tmp_path / "xl", body)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    domains = xen_domains.LocalXenDomains.__new__(xen_domains.LocalXenDomains)  # destroy() needs no Xen
    monkeypatch.setattr(domains, "_store", SimpleNamespace(read={"/local/domain/7/name": "web"}.get), raising=False)
    limit = 0.3 if "600" in body else 20.0
    if not message:
        domains.destroy(7, limit)
        return
    with pytest.raises(HypervisorError, match=message):
        domains.destroy(7, limit)


# ---------------------------------------------------------------- a warm domain that keeps failing


def fails(xen: FakeDomains, guest: Guest, restorer: XlRestorer, clock: Clock) -> None:
    """Start a feed with a commit after the restart delay, and wait until it has failed."""
    clock.now += RESTART
    guest.run()
    restorer.committed(guest.replica)
    until(lambda: restorer._feed is not None and not restorer._feed.alive, "the feed is still running")


def test_repeated_feed_failure_is_problem_until_feed_succeeds(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    clock = Clock()
    restorer = make(PATIENT, clock)
    xen.inject("fail", "Xen refuses the CPU policy")
    fails(xen, guest, restorer, clock)
    assert restorer.problem() is None, "one failure may be transient"
    guest.run()
    restorer.committed(guest.replica)
    assert restorer.problem() is None
    fails(xen, guest, restorer, clock)
    for _ in range(2):  # also after committed() has dropped the feed
        assert "no epoch in 2 attempts" in str(restorer.problem())
        assert "Xen refuses the CPU policy" in str(restorer.problem())
        assert restorer.status().problem == restorer.problem()
        guest.run()
        restorer.committed(guest.replica)
    (xen.folder / "faults" / "fail").unlink()
    clock.now += RESTART
    warm_up(restorer, guest)
    assert restorer.problem() is None
    assert restorer.status().problem is None


def test_feed_failure_after_applied_epoch_is_no_problem(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    """Each feed kept its domain warm for a while, so most failovers would have been fast."""
    clock = Clock()
    restorer = make(PATIENT, clock)
    for _ in range(3):
        clock.now += RESTART
        guest.run()
        restorer.committed(guest.replica)
        until(lambda: restorer.status().applied_epoch == guest.epoch, "not warm")
        xen.inject("die-at-epoch", "2")
        guest.run()
        restorer.committed(guest.replica)
        until(lambda: restorer._feed is not None and not restorer._feed.alive, "the feed is still running")
        (xen.folder / "faults" / "die-at-epoch").unlink()
        guest.run()
        restorer.committed(guest.replica)
        assert restorer.problem() is None


def test_new_guest_description_clears_problem(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    clock = Clock()
    restorer = make(PATIENT, clock)
    xen.inject("fail", "Xen refuses the CPU policy")
    for _ in range(2):
        fails(xen, guest, restorer, clock)
        restorer.committed(guest.replica)  # drops the failed feed
    assert restorer.problem()
    restorer.set_guest(INFO, b"another")
    assert restorer.problem() is None


def test_restorer_setting_not_allowed_never_reaches_xl(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    info = replace(INFO, config={"xl": f'{{"c_info":{{"uuid":"{UUID}"}},"nics":[{{"script":"/tmp/x"}}]}}'})
    restorer = make()
    restorer.set_guest(info, STATIC)
    guest.run()
    assert restorer.unverified(info) == ["hotplug script /tmp/x connects vif 0"]
    with pytest.raises(HypervisorError, match="script=/tmp/x"):
        restorer.start(info, guest.replica)
    assert xen.all_of(UUID) == []
