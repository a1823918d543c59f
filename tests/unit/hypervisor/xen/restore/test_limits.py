"""How long an activation through xl may take, and a warm domain that does not come about, are bounded and told."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.restore import domains as xen_domains
from checkpointd.hypervisor.xen.restore.receiver import XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.restore.restorer import AFTER_DESTROY, RESTART, XlRestorer, longest_start
from checkpointd.util.errors import HypervisorError
from tests.support import ROOT
from tests.support.fakes.scripts import script
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import HASTY, INFO, PATIENT, STATIC, UUID, Clock, Guest, runs, same, warm_up
from tests.support.processes import until

GIB = 1 << 30
DOCUMENT = ROOT / "docs/design/xen.md"


def test_the_documented_limit_of_an_activation_is_the_computed_one() -> None:
    found = re.search(
        r"\*\*(\d+) s and (\d+) s for each GiB\s+of the guest's memory\*\*", DOCUMENT.read_text(encoding="utf-8")
    )
    assert found
    limits = XlTimeouts()
    fixed, each = longest_start(limits, 0), longest_start(limits, GIB) - longest_start(limits, 0)
    assert (int(found[1]), int(found[2])) == (-int(-fixed // 1), -int(-each // 1))
    assert AFTER_DESTROY == xen_domains.KILL


def test_whatever_xl_and_the_toolstack_do_an_error_is_said_within_the_limit(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    restorer = make(HASTY)
    warm_up(restorer, guest)
    xen.order("no-finish")
    xen.order("no-destroy")
    began = time.monotonic()
    with pytest.raises(HypervisorError):
        restorer.start(INFO, guest.replica, paused=False)
    assert time.monotonic() - began < longest_start(HASTY, INFO.ram_pages * 4096)
    assert not runs(xen)
    for name in ("no-finish", "no-destroy"):
        (xen.folder / "orders" / name).unlink()
    restorer.start(INFO, guest.replica, paused=False)
    same(xen, guest)


def test_an_xl_that_is_never_still_and_never_done_is_given_up(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    """Each byte comes within the limit for a single one, so that limit alone would bound nothing."""
    restorer = make(PATIENT)
    warm_up(restorer, guest)
    xen.order("drip")
    guest.run(300)
    restorer.committed(guest.replica)
    feed = restorer._feed
    assert feed is not None
    until(lambda: feed.sent > 40 * 4096 and feed.receive.unread > 1 << 19, "not on its way")
    with pytest.raises(HypervisorError, match=r"xl has not taken in epoch 2 within \d"):
        feed.catch_up(0.5)
    (xen.folder / "orders" / "drip").unlink()
    restorer.start(INFO, guest.replica, paused=False)
    same(xen, guest)


def test_an_xl_that_hangs_in_the_kernel_is_told_and_its_domain_destroyed_all_the_same(xen: FakeDomains) -> None:
    xen.put(UUID, domid=3, name="guest--incoming", pauses=2)
    receive = XlReceiver(xen, UUID, limits=HASTY)

    class Undead:
        """A process that SIGKILL does not end."""

        pid = 1 << 30  # nobody has it
        stdin = stdout = stderr = None

        def poll(self) -> None:
            return None

        def wait(self, timeout: float) -> int:
            raise subprocess.TimeoutExpired("xl", timeout)

    receive._process = Undead()  # type: ignore[assignment]
    with pytest.raises(HypervisorError, match="hangs in the kernel, and this host may have to be"):
        receive.abort()
    assert xen.get(UUID) is None
    receive.abort()


@pytest.mark.parametrize(
    ("body", "says"),
    [
        ("exit 0", ""),
        ("echo no such domain >&2; exit 3", "`xl destroy 7` failed: no such domain"),
        ("sleep 600", r"has not ended within 0\.3 s: killed"),
        ("sleep 600 & exec sleep 600", r"has not ended within 0\.3 s: killed"),
    ],
)
def test_a_destruction_has_its_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, says: str) -> None:
    script(tmp_path / "xl", body)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    domains = xen_domains.LocalXenDomains.__new__(xen_domains.LocalXenDomains)  # of the toolstack's half only
    limit = 0.3 if "600" in body else 20.0
    if not says:
        domains.destroy(7, limit)
        return
    with pytest.raises(HypervisorError, match=says):
        domains.destroy(7, limit)


# ---------------------------------------------------------------- a warm domain that does not come about


def fails(xen: FakeDomains, guest: Guest, restorer: XlRestorer, clock: Clock) -> None:
    """Let a feed begin with the commit of an epoch, some time after the last one, and wait until it has failed."""
    clock.now += RESTART
    guest.run()
    restorer.committed(guest.replica)
    until(lambda: restorer._feed is not None and not restorer._feed.alive, "the feed goes on")


def test_a_feed_that_fails_again_and_again_is_a_trouble_until_one_works(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    clock = Clock()
    restorer = make(PATIENT, clock)
    xen.order("fail", "Xen refuses the CPU policy")
    fails(xen, guest, restorer, clock)
    assert restorer.problem() is None, "once may be a passing want"
    guest.run()
    restorer.committed(guest.replica)
    assert restorer.problem() is None
    fails(xen, guest, restorer, clock)
    for _ in range(2):  # also once its end was taken note of
        assert "no epoch in 2 attempts" in str(restorer.problem())
        assert "Xen refuses the CPU policy" in str(restorer.problem())
        assert restorer.status().problem == restorer.problem()
        guest.run()
        restorer.committed(guest.replica)
    (xen.folder / "orders" / "fail").unlink()
    clock.now += RESTART
    warm_up(restorer, guest)
    assert restorer.problem() is None
    assert restorer.status().problem is None


def test_feeds_that_die_later_are_no_trouble(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    """Each feed kept its domain warm for a while, so most activations would have been quick."""
    clock = Clock()
    restorer = make(PATIENT, clock)
    for _ in range(3):
        clock.now += RESTART
        guest.run()
        restorer.committed(guest.replica)
        until(lambda: restorer.status().applied_epoch == guest.epoch, "not warm")
        xen.order("die-at-epoch", "2")
        guest.run()
        restorer.committed(guest.replica)
        until(lambda: restorer._feed is not None and not restorer._feed.alive, "it lives")
        (xen.folder / "orders" / "die-at-epoch").unlink()
        guest.run()
        restorer.committed(guest.replica)
        assert restorer.problem() is None


def test_another_description_is_another_matter(xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]) -> None:
    clock = Clock()
    restorer = make(PATIENT, clock)
    xen.order("fail", "Xen refuses the CPU policy")
    for _ in range(2):
        fails(xen, guest, restorer, clock)
        restorer.committed(guest.replica)  # its end is taken note of
    assert restorer.problem()
    restorer.set_guest(INFO, b"another")
    assert restorer.problem() is None


def test_a_host_that_lacks_the_guests_disk_says_so(make: Callable[..., XlRestorer], tmp_path: Path) -> None:
    disk = tmp_path / "web.img"
    config = f'{{"c_info":{{"type":"pvh"}},"disks":[{{"pdev_path":"{disk}"}}]}}'
    info = replace(INFO, config={"xl": config})
    restorer = make()
    assert f"requires what this host does not have: {disk}" in str(restorer.check_can_restore(info, 0))
    disk.touch()
    assert str(disk) not in str(restorer.check_can_restore(info, 0))


def test_restorer_setting_not_allowed_never_reaches_xl(
    xen: FakeDomains, guest: Guest, make: Callable[..., XlRestorer]
) -> None:
    info = replace(INFO, config={"xl": f'{{"c_info":{{"uuid":"{UUID}"}},"nics":[{{"script":"/tmp/x"}}]}}'})
    restorer = make()
    restorer.set_guest(info, STATIC)
    guest.run()
    assert restorer.unverified(info) == ["hotplug script /tmp/x connects vif 0"]
    with pytest.raises(HypervisorError, match="script=/tmp/x"):
        restorer.start(info, guest.replica, paused=False)
    assert xen.all_of(UUID) == []
