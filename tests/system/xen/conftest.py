"""Fixtures for the tests of the Xen backend that the tour does not cover (docs/design/lab.md#other-tests).

pytest runs on this machine, and drives the lab's hosts. test_inside.py runs the tests of inside/ in dom0.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.support.docs import evidence
from tests.support.docs.tables import named
from tests.support.harness.prerequisites import skip_if
from tests.support.lab import daemons, database, machine, provision, requirements
from tests.support.lab.machine import Machine
from tests.support.lab.paths import HOSTS, PAIR, ROOT, SUITES, LabError, Place
from tests.support.lab.rig import Rig
from tests.support.lab.switch import Wire
from tests.support.measurement.host_info import commit, sources_at

if TYPE_CHECKING:
    from pluggy import Result  # not exported by Debian 12's pluggy, and this file is also loaded in dom0

collect_ignore = ["inside"]  # those run in dom0
COMMIT = pytest.StashKey[str]()  # of the checkout when a test begins, which its hosts then install
SEED = 20140619  # default
FAILURES = ROOT / ".state" / "xen-failures"
# Diagnostics that are collected from each running host after a failure.
EVIDENCE = {
    "checkpointd.log": f"tail -n 400 {daemons.LOGS}/*.log; tail -n 50 {daemons.LOGS}/*.code",
    "consoles.log": "cd /var/log/xen/console && head -n 300 *.log && tail -n 300 *.log",
    "xl.log": "xl list -v; xl dmesg | tail -n 200; tail -n 60 /var/log/xen/xl-*.log",
    "stacks.log": f"cat {daemons.STATE}/failure-*.txt",
    "status.log": "nice -n -18 checkpointd status",
    "system.log": "dmesg | tail -n 100; journalctl -n 200 --no-pager; ps axf; free -m",
}
EVIDENCE_LIMIT = 120.0  # s for each of those commands
# Lines per file in the failure report.
LOG_TAILS = {"serial.log": 4, "consoles.log": 6, "checkpointd.log": 16, "emulator.log": 40}
LINE = 240  # characters per line


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("xen")
    group.addoption("--xen-suites", default="a:bookworm,b:bookworm", help="Debian release of each host")
    group.addoption("--keep-lab", action="store_true", help="leave the hosts on at the end")
    group.addoption("--rounds", type=int, default=1, help="repetitions of the rollbacks")
    group.addoption("--xen-seed", type=int, default=SEED, help="random seed")
    group.addoption("--record", action="store_true", help="write each result to docs/reports/evidence.md")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.xen)
    # Tests that lose a host run last, because rebooting it is slow.
    items.sort(key=lambda item: item.get_closest_marker("loses_host") is not None)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.config.getoption("--record", default=False):
        item.stash[COMMIT] = commit()


def log(text: str) -> None:
    sys.stderr.write(f"[lab] {text}\n")


def suites(config: pytest.Config) -> dict[str, str]:
    return dict(word.split(":") for word in str(config.getoption("--xen-suites")).split(","))


@pytest.fixture(scope="session")
def lab(pytestconfig: pytest.Config) -> Iterator[Place]:
    """The lab's directory. Hosts that were off before the session are powered off at its end."""
    skip_if(requirements.unsupported_reason())
    place = Place.open(run=os.environ.get("PYTEST_XDIST_WORKER", "run"))
    were_on = any(machine.Machine(place, name).record for name in HOSTS)
    yield place
    if not (were_on or pytestconfig.getoption("--keep-lab")):
        machine.down(place)


@pytest.fixture
def hosts(lab: Place, request: pytest.FixtureRequest) -> Iterator[dict[str, Machine]]:
    """Hosts with this checkout installed, and without guests or daemons. A test that is marked `one_host` gets only
    host a. One that is marked `host_configs` gets new hosts, which no later test uses.
    """
    names = PAIR[:1] if request.node.get_closest_marker("one_host") else PAIR
    if special := request.node.get_closest_marker("host_configs"):
        machine.down(lab)
    for name in names:
        if not Machine(lab, name).record:
            Machine(lab, name).delete_disks()
    chosen = {name: SUITES[suites(request.config)[name]] for name in names}
    booted = machine.boot(lab, chosen, log, configs=special.kwargs if special else None)
    for host in booted:  # first, because a leftover guest would slow the installation down
        daemons.clear(host)
    provision.provision(booted, log)
    if names == PAIR:
        daemons.exchange_keys(*booted)
    yield {host.name: host for host in booted}
    if special:
        machine.down(lab)
    for host in booted:
        if host.record:
            daemons.clear(host)


@pytest.fixture
def rig(lab: Place, hosts: dict[str, Machine]) -> Iterator[Rig]:
    """Guests on host a, checkpointd on both."""
    with Rig(hosts["a"], Machine(lab, "b")) as rig:
        yield rig


@pytest.fixture
def wire(lab: Place) -> Iterator[Wire]:
    """The network outside both hosts, with a client."""
    with Wire(lab) as wire:
        yield wire


@pytest.fixture(scope="session")
def file_system(lab: Place) -> Path:
    """The image of the database guest's disk."""
    return database.ensure(lab, log)


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, Result[pytest.TestReport], None]:
    outcome = yield
    report, fixtures = outcome.get_result(), getattr(item, "funcargs", {})
    if call.when == "call" and report.failed and "hosts" in fixtures:
        into = collect(item, fixtures["hosts"])
        report.sections.append((f"end of the hosts' logs; more in {os.path.relpath(into, ROOT)}/", log_tails(into)))
        if "wire" in fixtures:
            report.sections.append(("the last frames on the wire", fixtures["wire"].last_frames()))
    if item.config.getoption("--record") and (call.when == "call" or report.failed):
        record(item, report)


def record(item: pytest.Item, report: pytest.TestReport) -> None:
    """Replace the test's latest run, and its row of the evidence report."""
    releases = " to ".join(dict.fromkeys(SUITES[suite].xen for suite in suites(item.config).values()))
    notes = [named(name, value) for name, value in report.user_properties]
    if machine.SLOWDOWN != 1:
        notes.append(f"slowdown: {machine.SLOWDOWN:g}")
    result = report.outcome if report.passed else f"**{report.outcome}**"
    origin = {"commit": item.stash[COMMIT], "sources": sources_at(item.stash[COMMIT])}
    run = {**origin, "test": item.name, "xen": releases, "result": result, "notes": notes}
    evidence.record(evidence.XEN_TESTS, f"{item.name} on {releases}", run)


def collect(item: pytest.Item, hosts: dict[str, Machine]) -> Path:
    """Collect files from both hosts that may explain why a test failed. Returns their directory. A hung host is
    powered off, so that the next test boots a new one.
    """
    into = FAILURES / re.sub(r"[^\w.-]+", "_", item.name)
    shutil.rmtree(into, ignore_errors=True)
    into.mkdir(parents=True)
    for name, host in hosts.items():
        if host.serial.exists():
            shutil.copyfile(host.serial, into / f"{name}-serial.log")
        if not host.record:
            continue
        if not host.responds(EVIDENCE_LIMIT):
            (into / f"{name}-emulator.log").write_text(host.emulator_state())
            if not item.config.getoption("--keep-lab"):
                host.pull_plug()
            continue
        for file, command in EVIDENCE.items():
            try:
                (into / f"{name}-{file}").write_text(host.ssh(command, check=False, timeout=EVIDENCE_LIMIT).out)
            except (LabError, OSError, subprocess.TimeoutExpired) as error:
                (into / f"{name}-{file}").write_text(f"not available: {error}\n")
    return into


def log_tails(directory: Path) -> str:
    """Return the last lines of the most useful files of collect(). CI keeps only this report, not the files."""
    output = []
    for kind, count in LOG_TAILS.items():
        for file in sorted(directory.glob(f"*-{kind}")):
            lines = [line for line in file.read_text(errors="replace").splitlines() if line and " xc: info" not in line]
            output += [f"{file.name}: {line[:LINE]}" for line in lines[-count:]]
    return "\n".join(output)
