"""A standby is ready only as long as a failover would succeed: what it needs is taken away and put back."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.fakes.scripts import script
from tests.support.processes import until
from tests.support.rigs.pair import Guest, Pair, Standby

PYTHON = sys.executable


@pytest.fixture
def python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A script in place of this process's interpreter, which a test can take away. The secondary looks all the time."""
    path = tmp_path / "python"
    script(path, f'exec {PYTHON} "$@"')
    monkeypatch.setattr(sys, "executable", str(path))
    monkeypatch.setattr("checkpointd.secondary.guest.monitor.CHECK_INTERVAL_NS", 0)
    return path


def protected(pair: Pair) -> tuple[Guest, Standby]:
    guest, standby = pair.guest(), pair.standby()
    pair.engine(guest, standby).wait("protected")
    standby.wait(guest, "standby")
    until(lambda: standby.service.not_ready() == [], "that it is ready")
    return guest, standby


def goes_and_comes(standby: Standby, says: str, take: Callable[[], object], put: Callable[[], object]) -> None:
    take()
    until(lambda: says in str(standby.service.not_ready()), f"not ready: {says}")
    put()
    until(lambda: standby.service.not_ready() == [], "that it is ready again")


def test_a_standby_is_not_ready_without_what_its_guest_would_run_on(pair: Pair, python: Path) -> None:
    guest, standby = protected(pair)
    away = python.with_name("away")
    goes_and_comes(standby, "No such file", lambda: python.rename(away), lambda: away.rename(python))
    goes_and_comes(
        standby,
        "No module named 'encodings'",
        lambda: script(python, f'PYTHONHOME=/nonexistent exec {PYTHON} "$@"'),
        lambda: script(python, f'exec {PYTHON} "$@"'),
    )
    namespace = pair.directory / "run" / "embedded" / "secondary"

    def clear() -> None:
        if namespace.exists():
            namespace.rename(away)
        namespace.touch()

    goes_and_comes(standby, f"cannot make {namespace}", clear, namespace.unlink)
    guest.kill()
    standby.wait(guest, "active")


def test_what_waits_for_a_failover_and_dies_is_replaced(pair: Pair, python: Path) -> None:
    guest, standby = protected(pair)

    def waiting() -> int:
        incoming = standby.driver(guest)._worker._restorer._incoming  # type: ignore[attr-defined]  # an EmbeddedRestorer
        return int(incoming._process.pid) if incoming is not None else 0

    until(waiting, "the process that waits")
    first = waiting()
    os.kill(first, signal.SIGKILL)
    until(lambda: waiting() not in (0, first), "another one")
    guest.kill()
    standby.wait(guest, "active")
