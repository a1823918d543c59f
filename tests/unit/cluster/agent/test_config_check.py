"""The agent validates the configuration file, reports its faults, and keeps the last valid version."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.admin.status import Health, LocalFacts, status_of
from checkpointd.cluster.local.local_host import LocalHost
from checkpointd.cluster.local.services import variables
from checkpointd.daemon import host_config, paths
from checkpointd.daemon.config import PrimaryOptions
from tests.unit.cluster.agent.test_evidence import SPEC, UUID, B, Owner

VALID = '[primary]\nack-timeout = "7s"'
GUEST_OPTIONS = {"interval": "5s"}


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    monkeypatch.setenv(paths.STATE_VARIABLE, str(tmp_path))
    monkeypatch.setenv(paths.CONFIG_VARIABLE, str(tmp_path / "checkpointd.toml"))
    made = Owner(tmp_path)
    made.state = replace(
        made.state, guests={UUID: replace(made.state.guests[UUID], spec=replace(SPEC, options=GUEST_OPTIONS))}
    )
    monkeypatch.setattr(made.agent, "_post", lambda function, *arguments: function(*arguments))
    made.poll()
    with made.agent:
        yield made


def check(owner: Owner, text: str) -> str:
    """Have the agent read this file once. Return the warnings that `status` shows on another host."""
    (owner.options.state_dir / "checkpointd.toml").write_text(text)
    owner.agent._check_config(owner.options)
    owner.poll()
    status = status_of(LocalFacts("b", 0), owner.agent.summary())
    assert not (status.warnings and status.health is not Health.DEGRADED)
    return " ".join(map(str, status.warnings))


def ack_timeout() -> float:
    """Return the option with which the guest's primary would start, in s."""
    return host_config.load(PrimaryOptions, Namespace(uuid=UUID), overrides=GUEST_OPTIONS).ack_timeout / 1e9


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ('[secondary]\nsync-rate = "50MB/s"', "50MB/s"),
        ('[primary]\nack-timeout = "2s"', "with the options of web"),
        ('[primary]\nguest = "web"', "specify the guest only once"),
        ('[primary]\nhypervisor = "embedded"', "or in neither"),
        ('[secondary]\nhypervisor = "embedded"', "or in neither"),
        pytest.param("[primary]\nx = " + 5000 * "[", "too deeply", id="brackets"),
        pytest.param("[primary]\ninterval" + 2000 * ".x" + " = 1", "too deeply", id="tables"),
        pytest.param("[primary]\nx = " + 5000 * "1", "too long", id="digits"),
        pytest.param("[primary]\ninterval = 0x" + 5000 * "f", "too long", id="hexadecimal digits"),
        pytest.param(f'[primary]\ninterval = "{5000 * "1"}s"', "is invalid", id="digits of a duration"),
        pytest.param(f'[secondary]\nsync-rate = "{400 * "1"}MiB"', "is invalid", id="digits of a size"),
    ],
)
def test_invalid_file_is_reported_and_never_kept(owner: Owner, tmp_path: Path, text: str, fault: str) -> None:
    assert check(owner, VALID) == ""
    for _ in range(2):
        warning = check(owner, text)
        assert (warning.startswith(f"On a: {tmp_path}"), fault in warning, ack_timeout()) == (True, True, 7)
    LocalHost(run_dir=tmp_path, state_dir=tmp_path, host=replace(B, address="127.0.0.1"))  # a restart of the agent
    assert check(owner, VALID) == ""


def test_changed_hypervisor_does_not_reach_the_daemons_of_a_running_agent(owner: Owner, tmp_path: Path) -> None:
    assert check(owner, VALID) == ""
    host = LocalHost(run_dir=tmp_path, state_dir=tmp_path, host=replace(B, address="127.0.0.1"))
    assert check(owner, '[primary]\nhypervisor = "embedded"\n[secondary]\nhypervisor = "embedded"') == ""
    primary = host_config.load(PrimaryOptions, Namespace(uuid=UUID), os.environ | variables(host.options.for_engine()))
    assert primary.hypervisor == host.options.secondary_configuration().hypervisor == "auto"


def test_file_cannot_give_a_primary_the_options_that_a_cluster_refuses(owner: Owner, tmp_path: Path) -> None:
    assert check(owner, f"{VALID}\nunsafe-disk = true\nunsafe-output = true") == ""
    host = LocalHost(run_dir=tmp_path, state_dir=tmp_path, host=replace(B, address="127.0.0.1"))
    environment = os.environ | variables(host.options.for_engine())
    assert not host_config.load(PrimaryOptions, Namespace(uuid=UUID), environment).unsafe


@pytest.mark.parametrize(("reads", "expected"), [(1, 7), (2, 10)])
def test_file_is_kept_only_after_two_equal_reads(owner: Owner, reads: int, expected: int) -> None:
    for text in (VALID, *[""] * reads, "[primary"):
        check(owner, text)
    assert ack_timeout() == expected
