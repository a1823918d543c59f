"""The lookout tries what a failover needs: never twice at the same time. A look that hangs is reported."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from checkpointd.secondary.guest.monitor import CHECK_HUNG_NS, NOT_YET, BackgroundCheck
from tests.support.processes import until

LIMIT = 20.0  # s


class Host:
    """Files that may hang, and what is found there."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.answers.set()
        self.found = ""
        self.looks = 0
        self.told: list[str] = []
        self.lookout = BackgroundCheck("look", self._look, lambda: self.told.append(self.found))

    def _look(self) -> str:
        self.looks += 1
        assert self.answers.wait(LIMIT)
        return self.found

    def look(self, now_ns: int = 0) -> None:
        """A whole one."""
        self.lookout.begin(now_ns)
        self.lookout.close()


@pytest.fixture
def host() -> Iterator[Host]:
    host = Host()
    yield host
    host.answers.set()
    host.lookout.close()


def test_what_is_found_is_told_once_until_it_changes(host: Host) -> None:
    assert host.lookout.trouble(0) == NOT_YET, "nobody is ready without having looked"
    for host.found in ("", "a file is gone", "a file is gone", ""):
        host.look()
        assert host.lookout.trouble(0) == host.found
    assert host.told == ["", "a file is gone", ""]


def test_a_look_that_hangs_is_told_and_no_other_begins(host: Host) -> None:
    host.look()
    host.answers.clear()
    host.lookout.begin(0)
    until(lambda: host.looks == 2, "the look")
    host.lookout.begin(CHECK_HUNG_NS)
    assert host.lookout.trouble(CHECK_HUNG_NS) == ""
    assert "has not ended for 120 s" in host.lookout.trouble(120_000_000_000)
    host.answers.set()
    host.lookout.close()
    assert host.lookout.trouble(120_000_000_000) == ""
    assert host.looks == 2


def test_a_mistake_of_ours_ends_nobody(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host.lookout, "_look", lambda: 1 // 0)
    host.look()
    assert "ZeroDivisionError" in host.lookout.trouble(0)
