"""`checkpointd bench` on a real domain, as an operator would run it in dom0."""

from __future__ import annotations

import shlex

import pytest

from checkpointd.cli.bench import SCENARIOS
from tests.support.docs.report import commit, machine, write_section
from tests.support.lab.guests import Guest
from tests.support.lab.rig import Rig

REPORT = "/root/performance.md"
LIMIT = 3600  # s


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_bench_measures_a_domain_and_leaves_it_running(rig: Rig, scenario: str, pytestconfig: pytest.Config) -> None:
    """A campaign writes the results to docs/reports/lab.md. Host b is paused meanwhile, because it would take
    processor time from host a.
    """
    running = rig.create(Guest("bench", pages=2048, rate=1000))
    place = f"<!-- {scenario}: begin -->\n<!-- {scenario}: end -->\n"
    size = [] if pytestconfig.getoption("--record") else ["--smallest"]
    command = shlex.join(["checkpointd", "bench", scenario, "--domid", str(running.domid), "--report", REPORT, *size])
    rig.b.monitor("stop")
    try:
        rig.a.ssh(f"printf %s {shlex.quote(place)} >{REPORT} && {command}", timeout=LIMIT)
    finally:
        rig.b.monitor("cont")
    rig.check_runs_on_a(running)
    section = "\n".join(rig.a.ssh(f"cat {REPORT}").out.splitlines()[1:-1])
    assert section.count("\n|") > 2, section
    if not size:
        write_section(scenario, f"Commit {commit()}; {machine()}, with host a in software emulation: {section}\n")
