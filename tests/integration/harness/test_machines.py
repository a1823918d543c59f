"""The hosts of the campaigns."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.support.harness.processes import until
from tests.support.rigs.fork_server import forking
from tests.support.rigs.machines import Machine, create_bridge, is_gone
from tests.support.rigs.namespace_cluster import in_box


@pytest.mark.slow
@in_box()
def test_killed_program_is_not_listed_before_it_is_reaped(tmp_path: Path) -> None:
    create_bridge()
    with forking(), Machine("a", 1, tmp_path) as host:
        host.boot()
        secondary = host.start("secondary", "secondary")
        assert secondary.pid in dict(host.pids())
        secondary.signal(signal.SIGKILL)
        until(lambda: is_gone(secondary.pid), "its exit")
        assert secondary.pid not in dict(host.pids())
