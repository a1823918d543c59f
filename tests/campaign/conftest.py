"""Options of the campaigns. pytest accepts them only with the path: `deploy/test --campaign tests/campaign ...`."""

from __future__ import annotations

import json
import os
from dataclasses import asdict

import pytest

from tests.campaign.runs import OPTIONS_VARIABLE, Options, record
from tests.support.measurement.host_info import commit

HELP = {
    "minutes": "each test starts no further round after this time",
    "seed": "the first random seed",
    "seeds": "parallel seeds of the cluster faults, and of each configuration of site failures and storage operator",
    "count": "those three, light epochs and slow standby end after this many faults or steps, or fail; 0: no limit",
    "at_once": "parallel rounds of the kills, the partial failures and the random operators",
    "only": "repeat the kills, switchovers or partial failures whose names contain this text; writes no report",
}
# The files with a fixed list of tests, and no time limit. Each has a row of the report with its name.
SCENARIOS = (
    "cluster_life_cycle",
    "cluster_rebuild",
    "dashboard_browser",
    "device_settings",
    "earlier_layouts",
    "unfit_owner",
)
COMMIT = pytest.StashKey[str]()  # at the start of the session


def pytest_addoption(parser: pytest.Parser) -> None:
    for name, default in asdict(Options()).items():
        flag, text = f"--{name.replace('_', '-')}", f"{HELP[name]} (default: {default!r})"
        parser.getgroup("campaigns").addoption(flag, type=type(default), default=default, help=text)


def pytest_configure(config: pytest.Config) -> None:
    options = {name: config.getoption(name, default) for name, default in asdict(Options()).items()}
    os.environ.setdefault(OPTIONS_VARIABLE, json.dumps(options))
    config.stash[COMMIT] = commit()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Report the SCENARIOS, unless single tests were selected."""
    if config.getoption("keyword") or any("::" in word for word in config.args):
        return
    for name in SCENARIOS:
        reports = {
            outcome: [
                each for each in terminalreporter.stats.get(outcome, ()) if f"campaign/test_{name}.py::" in each.nodeid
            ]
            for outcome in ("passed", "failed", "error", "skipped")
        }
        if every := [each for found in reports.values() for each in found]:
            others = [
                f"**{len(found)} {outcome}**" for outcome, found in reports.items() if outcome != "passed" and found
            ]
            seconds, tests = sum(each.duration for each in every), len({each.nodeid for each in every})
            record(name, config.stash[COMMIT], seconds, result=", ".join(others) or "passed", rounds=str(tests))
