"""The comparison of a daemon's actual and desired settings."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.cluster.local.local_host import LocalHost
from checkpointd.cluster.local.services import variables
from checkpointd.cluster.local.settings import Drift, drift
from checkpointd.daemon import options
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import in_effect
from checkpointd.ha.schema import ClusterState, Host
from tests.support.rigs.etcd import example_guest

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


@pytest.mark.parametrize(
    "change",
    [
        {"fallbacks": ()},
        {"fallbacks": ("192.0.2.2", "192.0.2.3")},
        {"address": "192.0.2.2", "fallbacks": ("192.0.2.1",)},
        {"address": "2001:db8::1"},
        {"control_port": 7003, "bulk_port": 7002},
    ],
    ids=["link removed", "link added", "links reordered", "IPv6", "ports exchanged"],
)
def test_changed_entry_of_a_standby_outdates_both_daemons(tmp_path: Path, change: dict[str, Any]) -> None:
    old = Host(
        name="beta",
        key="b",
        address="192.0.2.1",
        fallbacks=("192.0.2.2",),
        agent_port=7001,
        control_port=7002,
        bulk_port=7003,
    )
    new = replace(old, **change)
    before, after = (LocalHost(run_dir=tmp_path, state_dir=tmp_path, host=each) for each in (old, new))
    secondaries = [Mock(settings=in_effect(each.options.secondary_configuration())) for each in (before, after)]
    assert [after.daemons._secondary_drift(each).needs_restart for each in secondaries] == [True, False]

    guest = example_guest(1, replace(old, key="a"), old)
    engine = options.load(PrimaryOptions, Namespace(), variables(after.options.for_engine() | {"domid": "4"}))
    daemons = Mock(
        primaries={"web": Mock(term=guest.record.term, secondary="192.0.2.1,192.0.2.2:7002:7003")},
        entries={"web": Mock(settings=in_effect(engine))},
    )
    states = [ClusterState(hosts={each.id: each}, guests={"web": guest}) for each in (new, old)]
    assert [after.daemons.is_engine_outdated("web", daemons, each) for each in states] == [True, False]
