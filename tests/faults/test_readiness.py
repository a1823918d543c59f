"""The secondary reports readiness only while a failover would succeed. Each test removes a prerequisite."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.fakes.scripts import script
from tests.support.harness.processes import until
from tests.support.rigs.pair import Guest, Pair, Secondary

pytestmark = pytest.mark.slow

PYTHON = sys.executable


@pytest.fixture
def python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A removable wrapper script for the interpreter. Also makes the secondary check its readiness continuously."""
    path = tmp_path / "python"
    script(path, f'exec {PYTHON} "$@"')
    monkeypatch.setattr(sys, "executable", str(path))
    monkeypatch.setattr("checkpointd.secondary.guest.monitor.CHECK_INTERVAL_NS", 0)
    return path


def protected(pair: Pair) -> tuple[Guest, Secondary]:
    guest, secondary = pair.guest(), pair.secondary()
    pair.engine(guest, secondary).wait("protected")
    secondary.wait(guest, "standby")
    until(lambda: secondary.service.not_ready() == [], "readiness")
    return guest, secondary


def check_readiness_follows(
    secondary: Secondary, expected: str, remove: Callable[[], object], restore: Callable[[], object]
) -> None:
    remove()
    until(lambda: expected in str(secondary.service.not_ready()), f"not ready: {expected}")
    restore()
    until(lambda: secondary.service.not_ready() == [], "readiness after the repair")


def test_secondary_without_interpreter_or_directory_is_not_ready(pair: Pair, python: Path) -> None:
    guest, secondary = protected(pair)
    away = python.with_name("away")
    check_readiness_follows(secondary, "No such file", lambda: python.rename(away), lambda: away.rename(python))
    check_readiness_follows(
        secondary,
        "No module named 'encodings'",
        lambda: script(python, f'PYTHONHOME=/nonexistent exec {PYTHON} "$@"'),
        lambda: script(python, f'exec {PYTHON} "$@"'),
    )
    namespace = pair.directory / "run" / "embedded" / "secondary"

    def replace_with_file() -> None:
        while not namespace.is_file():  # a readiness check may create the directory again between the two steps
            if namespace.exists():
                namespace.rename(tempfile.mkdtemp(dir=pair.directory))
            namespace.touch()

    check_readiness_follows(secondary, f"{namespace} cannot be written", replace_with_file, namespace.unlink)
    guest.kill()
    secondary.expire(guest, "active")


def test_prepared_host_process_is_replaced_after_a_kill(
    pair: Pair, python: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.hypervisor.embedded.hypervisor.RESPAWN", 0)
    guest, secondary = protected(pair)

    def waiting() -> int:
        incoming = secondary.driver(guest)._worker._restorer._memory.incoming  # type: ignore[attr-defined]  # an EmbeddedRestorer
        return int(incoming._process.pid) if incoming is not None else 0

    until(waiting, "the prepared host process")
    first = waiting()
    os.kill(first, signal.SIGKILL)
    until(lambda: waiting() not in (0, first), "its replacement")
    guest.kill()
    secondary.expire(guest, "active")
