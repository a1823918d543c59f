"""The clocks of a ClusterHost's daemons, which its agent starts."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from tests.support.harness import clock

if TYPE_CHECKING:
    import pytest

    from deploy.demos.cluster_rig import ClusterHost


def use_skipping_clocks(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the hosts that the test creates afterwards, a failure timeout expires only on request."""
    for name, value in clock.environment(directory).items():
        monkeypatch.setenv(name, value)


def clock_of(host: ClusterHost, role: str) -> clock.SkippingClock:
    """Return the clock of the host's only daemon with this role."""
    (daemon,) = host.entries(role)
    return clock.SkippingClock.of_process(Path(host.environment[clock.DIRECTORY_VARIABLE]), daemon.pid)


def time_out_owner(standby: ClusterHost) -> None:
    """Expire the heartbeat timeout of the standby's only replica."""

    def has_timed_out() -> bool:
        (replica,) = standby.status("secondary")["domains"]
        return replica["state"] not in ("standby", "engine-lost")

    clock_of(standby, "secondary").expire(has_timed_out, f"the heartbeat timeout on {standby.name}")
