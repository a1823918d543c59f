"""The comparison of a daemon's actual and desired settings."""

from __future__ import annotations

import pytest

from checkpointd.cluster.local.settings import Drift, drift
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import in_effect

SAME, OTHER = {"interval": "0.05s"}, {"interval": "1s"}


@pytest.mark.parametrize(
    ("desired", "given", "names", "needs_restart"),
    [
        pytest.param(SAME, SAME, (), False, id="unchanged"),
        pytest.param(OTHER, SAME, ("interval",), True, id="changed"),
        pytest.param({}, SAME, (), True, id="removed"),
        pytest.param(OTHER, OTHER, ("interval",), False, id="overridden by a flag"),
        pytest.param(SAME, None, (), False, id="started by hand"),
        pytest.param(OTHER, None, ("interval",), True, id="started by hand with another value"),
        pytest.param({"later": "1"}, {}, ("later",), True, id="unknown"),
    ],
)
def test_drift_needs_restart_only_if_that_helps(
    desired: dict[str, str], given: dict[str, str] | None, names: tuple[str, ...], needs_restart: bool
) -> None:
    actual = in_effect(PrimaryOptions(interval=50_000_000))
    assert drift(PrimaryOptions, desired, actual, given) == Drift(names, needs_restart)


def test_settings_omit_commands() -> None:
    assert "secret" not in str(in_effect(PrimaryOptions(fence_command=("ipmitool", "-P", "secret"))))
