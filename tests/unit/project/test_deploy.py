"""The alerts and units in deploy/ match the daemons."""

from __future__ import annotations

import re

import pytest

from checkpointd.cli.main import exit_codes
from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.daemon import config, options
from checkpointd.daemon.metrics import PrimaryMetrics, SecondaryMetrics
from checkpointd.daemon.states import GUEST_STATES
from checkpointd.hypervisor.xen.toolstack.lifecycle import AS_UNIT
from tests.support import ROOT

DEPLOY = ROOT / "deploy"
STATES = sorted(GUEST_STATES)


def series() -> set[str]:
    secondary = SecondaryMetrics(STATES)
    secondary.domain("uuid")
    every = (PrimaryMetrics("kv", "uuid", STATES), secondary, AgentMetrics())
    registries = [metrics.registry for metrics in every]
    families = [family for registry in registries for family in registry.collect()]
    # Timestamps of events that have not occurred, and counters without label values yet.
    empty = {name for family in families if not family.samples for name in (family.name, f"{family.name}_total")}
    return empty | {sample.name for family in families for sample in family.samples}


def test_alerts_use_existing_series() -> None:
    text = (DEPLOY / "prometheus" / "alerts.yml").read_text()
    expressions = re.findall(r"expr: (.*?)\n(?:\n|        for:|        labels:)", text, re.DOTALL)
    named = set(re.findall(r"\bcheckpointd_\w+", " ".join(expressions)))
    assert len(expressions) == text.count("- alert: ") + text.count("- record: ") > 5
    assert named - series() - {"checkpointd_state"} == set()


def test_alerts_use_existing_states() -> None:
    text = (DEPLOY / "prometheus" / "alerts.yml").read_text()
    named = "|".join(re.findall(r'checkpointd_state=~"(.*?)"', text)).split("|")
    assert len(named) > 2
    assert set(named) <= set(STATES)


@pytest.mark.parametrize(
    ("unit", "cls"),
    [
        ("checkpointd-primary@.service", config.PrimaryOptions),
        ("checkpointd-secondary.service", config.SecondaryOptions),
        ("checkpointd.service", config.AgentOptions),
    ],
)
def test_units_use_existing_options_and_exit_codes(unit: str, cls: type[options.Options]) -> None:
    text = (DEPLOY / "systemd" / unit).read_text()
    (command,) = re.findall(r"^ExecStart=/usr/bin/checkpointd (.*)$", text, re.MULTILINE)
    role, *arguments = command.split()
    assert role == cls.role
    flags = [argument[2:].replace("-", "_") for argument in arguments if argument.startswith("--")]
    assert "config" not in flags  # it would make the file mandatory, and a cluster needs none
    assert set(flags) <= set(options.rows(cls))
    (codes,) = re.findall(r"^RestartPreventExitStatus=(.*)$", text, re.MULTILINE)
    assert {int(code) for code in codes.split()} <= set(exit_codes())


def test_units_and_transient_units_disable_swap_and_core_dumps() -> None:
    units = [unit.read_text().splitlines() for unit in DEPLOY.glob("systemd/*.service")]
    assert units
    for settings in (*units, [word.removeprefix("--property=") for word in AS_UNIT]):
        assert {"MemorySwapMax=0", "LimitCORE=0:infinity", "CoredumpFilter=0", "UMask=0077"} <= set(settings)
        assert "KillMode=process" in settings
