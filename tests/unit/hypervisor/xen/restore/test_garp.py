"""Gratuitous ARP after a failover: its schedule, and that the failover does not wait for it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import garp as announce
from checkpointd.devices.net import tc
from checkpointd.ha.ownership import FailoverPhase
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import INFO, UUID, Guest, failover_log_in, fenced, runs
from tests.support.harness.processes import until

CARDS = {"vif3.0": "00:16:3e:00:00:01"}


class Time:
    """A clock that only sleep() advances."""

    now = 0.0

    def clock(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_repeat_announces_immediately_and_five_times_in_first_second() -> None:
    time = Time()
    sent: list[float] = []
    garp.repeat(lambda: CARDS, lambda cards: sent.append(time.now), time.clock, time.sleep)
    assert sent[0] == 0
    assert len([moment for moment in sent if 0 < moment <= 1]) == 5
    assert sent[-1] > 10, "a guest's driver may take long to connect"


def test_repeat_without_interfaces_stops() -> None:
    time = Time()
    sent: list[Mapping[str, str]] = []
    answers = iter([CARDS, CARDS, {}])
    garp.repeat(lambda: next(answers), sent.append, time.clock, time.sleep)
    assert sent == [CARDS, CARDS]


def test_repeat_with_xenstore_errors_only_logs(caplog: pytest.LogCaptureFixture) -> None:
    time = Time()
    garp.repeat(Mock(side_effect=HypervisorError("xenstored does not answer")), Mock(), time.clock, time.sleep)
    assert "xenstored does not answer" in caplog.text


def test_repeat_port_blocked_by_stp_continues_until_it_forwards() -> None:
    time = Time()
    sent: list[float] = []

    def send(cards: Mapping[str, str]) -> Mapping[str, Problem]:
        sent.append(time.now)
        return dict.fromkeys(cards, Problem("port-not-forwarding", "not forwarding")) if time.now < 31 else {}

    garp.repeat(lambda: CARDS, send, time.clock, time.sleep)
    assert [round(moment) for moment in sent if moment >= 31] == [32, 33, 34]


def test_repeat_port_that_never_forwards_ends_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    time = Time()
    garp.repeat(
        lambda: CARDS,
        lambda cards: dict.fromkeys(cards, Problem("port-not-forwarding", "not forwarding")),
        time.clock,
        time.sleep,
    )
    assert 60 < time.now <= garp.MAX_DURATION
    assert "Could not announce vif3.0" in caplog.text


@pytest.mark.parametrize("has_tap", [True, False])
def test_repeat_waits_for_a_vif_only_without_an_emulated_nic(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, has_tap: bool
) -> None:
    time = Time()
    monkeypatch.setattr(announce, "announce", lambda _: {"vif3.0": Problem("port-not-forwarding", "no carrier")})
    monkeypatch.setattr(tc, "index_of", {"vif3.0-emu": 7 if has_tap else None}.get)
    garp.repeat(lambda: CARDS | {"vif3.0-emu": CARDS["vif3.0"]}, clock=time.clock, sleep=time.sleep)
    assert (time.now < 60) is has_tap
    assert ("Could not announce" not in caplog.text) is has_tap


def test_repeat_one_xenstore_error_does_not_end_the_announcements() -> None:
    time, send = Time(), Mock(return_value={})
    garp.repeat(Mock(side_effect=[HypervisorError("busy"), CARDS, {}]), send, time.clock, time.sleep)
    send.assert_called_once_with(CARDS)


class Network:
    """Records the announcements, each of which blocks until `ready` is set."""

    def __init__(self) -> None:
        self.sent: list[Mapping[str, str]] = []
        self.ready = threading.Event()

    def announce(self, cards: Mapping[str, str]) -> dict[str, Problem]:
        self.ready.wait()
        self.sent.append(cards)
        return {}


@pytest.fixture
def network(xen: FakeDomains, monkeypatch: pytest.MonkeyPatch) -> Network:
    made = Network()
    monkeypatch.setattr(announce, "announce", made.announce)
    monkeypatch.setattr(xen, "interfaces", lambda domid: CARDS if len(made.sent) < 2 else {})
    return made


def test_start_announces_guest_without_waiting(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, network: Network
) -> None:
    guest.run()
    restorer.start(INFO, guest.replica)
    assert runs(xen)
    assert network.sent == []
    network.ready.set()
    until(lambda: network.sent == [CARDS, CARDS], "announcements")


@pytest.mark.parametrize("pauses", [1, 0])
def test_resume_announces_guest(
    xen: FakeDomains, make: Callable[..., XenRestorer], network: Network, pauses: int
) -> None:
    """The process that unpaused the guest may have died before announcing it."""
    network.ready.set()
    xen.put(UUID, domid=3, name="guest", pauses=pauses)
    failover_log = failover_log_in(xen.folder)
    failover_log.begin(fenced(1))
    failover_log.advance(UUID, FailoverPhase.SEALED, domid=3)
    left = failover_log.load(UUID)
    assert left is not None
    assert make().resume(left) == 3
    until(lambda: network.sent == [CARDS, CARDS], "announcements")
