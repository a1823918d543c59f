"""Fixtures and reporting for tests on real Xen. pytest runs on this machine, and drives the lab's hosts
(docs/reports/lab.md).

`deploy/test --xen` runs these tests. test_inside.py runs those of inside/ in dom0.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.support.docs.report import commit, merge_rows, processor, read_section, write_section
from tests.support.lab import daemons, database, machine, provision, requirements
from tests.support.lab.machine import HostConfig, Machine
from tests.support.lab.paths import HOSTS, ROOT, SUITES, LabError, Place
from tests.support.lab.rig import Rig
from tests.support.lab.switch import Wire

if TYPE_CHECKING:
    from pluggy import Result  # not exported by Debian 12's pluggy, and this file is also loaded in dom0

collect_ignore = ["inside"]  # those run in dom0
SEED = 20140619  # default
FAILURES = ROOT / ".state" / "xen-failures"
# Diagnostics that are collected from each running host after a failure.
EVIDENCE = {
    "checkpointd.log": f"tail -n 400 {daemons.LOGS}/*.log; tail -n 50 {daemons.LOGS}/*.code",
    "consoles.log": "cd /var/log/xen/console && head -n 300 *.log && tail -n 300 *.log",
    "xl.log": "xl list -v; xl dmesg | tail -n 200; tail -n 60 /var/log/xen/xl-*.log",
    "cluster.log": "journalctl -u 'checkpointd*' -o short-iso-precise --no-pager -n 20000",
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
    group.addoption(
        "--xen-suites",
        default="a:bookworm,b:bookworm",
        help="Debian release of each host; test_inside.py needs only host a",
    )
    group.addoption("--xen-cpus", type=int, default=machine.CPUS, help="processors per newly booted host")
    group.addoption("--keep-lab", action="store_true", help="leave the hosts on at the end")
    group.addoption(
        "--rounds", type=int, help="repetitions within a test (default: 1; with --record, the test's full count)"
    )
    group.addoption("--xen-seed", type=int, default=SEED, help="random seed")
    group.addoption(
        "--record", action="store_true", help="write this run's results to the report in docs/reports/lab.md"
    )


_test_names = pytest.StashKey[dict[str, set[str]]]()  # names of all tests, by file


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    there = config.stash.setdefault(_test_names, {})
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.xen)
            there.setdefault(item.path.name, set()).add(row_name(item.nodeid))
    # Tests that lose a host run last, because rebooting it is slow.
    items.sort(key=lambda item: item.get_closest_marker("loses_host") is not None)


def row_name(nodeid: str) -> str:
    """Return the name of a test's row in the report."""
    return nodeid.removeprefix("tests/system/xen/")


@pytest.fixture
def rounds(pytestconfig: pytest.Config) -> Callable[[int], int]:
    """A function from a test's full number of repetitions to the number for this run."""
    asked, record = pytestconfig.getoption("--rounds"), pytestconfig.getoption("--record")
    return lambda judged: asked or (judged if record else 1)


def log(text: str) -> None:
    sys.stderr.write(f"[lab] {text}\n")


def suites(config: pytest.Config) -> dict[str, str]:
    return dict(word.split(":") for word in str(config.getoption("--xen-suites")).split(","))


@pytest.fixture(scope="session")
def lab(pytestconfig: pytest.Config) -> Iterator[Place]:
    """The lab's directory. Hosts that were off before the session are powered off at its end."""
    if reason := requirements.unsupported_reason():
        pytest.skip(reason)
    place = Place.open()
    were_on = any(machine.Machine(place, name).record for name in HOSTS)
    yield place
    if not (were_on or pytestconfig.getoption("--keep-lab")):
        machine.down(place)


def ready(lab: Place, config: pytest.Config, *, keep: bool, **special: HostConfig) -> dict[str, Machine]:
    """Boot both hosts with this checkout installed, and without guests or daemons. A lost host is restored from its
    snapshot, or gets a new disk. `keep`: take a snapshot of host a for the next restore. `special`: by host.
    """
    chosen = {name: SUITES[suite] for name, suite in suites(config).items()}
    for name in chosen:
        if not (host := machine.Machine(lab, name)).record and not host.has_snapshot:
            host.delete_disk()
        elif host.record and host.ssh("test -e /usr/bin/checkpointd", check=False).code == 0:
            machine.down(lab)  # --keep-lab has left the hosts of test_cluster.py, with the package and its daemons
    configs = dict.fromkeys(chosen, HostConfig(cpus=config.getoption("--xen-cpus"))) | special
    booted = machine.boot(lab, chosen, log, configs=configs, from_snapshot=True)
    for host in booted:  # first, because a leftover guest would slow the installation down
        daemons.clear(host)
    provision.provision(booted, log)
    if len(booted) == 2:
        daemons.exchange_keys(booted[0], booted[1])
    if keep:
        booted[0].take_snapshot()  # host b is lost only by tests after which a full boot is acceptable
    return {host.name: host for host in booted}


@pytest.fixture
def hosts(lab: Place, pytestconfig: pytest.Config, request: pytest.FixtureRequest) -> Iterator[dict[str, Machine]]:
    """See ready(). A test that is marked `host_configs` gets new hosts, which no later test uses."""
    if marker := request.node.get_closest_marker("host_configs"):
        machine.down(lab)
        try:
            yield ready(lab, pytestconfig, keep=False, **marker.kwargs)
        finally:
            machine.down(lab)
        return
    loses = request.node.get_closest_marker("loses_host") is not None
    hosts = ready(lab, pytestconfig, keep=loses and request.node is not request.session.items[-1])
    yield hosts
    for host in hosts.values():
        if host.record:
            daemons.clear(host)


@pytest.fixture
def restore_hosts(lab: Place, pytestconfig: pytest.Config) -> Callable[[], dict[str, Machine]]:
    """A function that prepares both hosts again, for a test that loses them repeatedly."""
    return lambda: ready(lab, pytestconfig, keep=True)


@pytest.fixture
def rig(hosts: dict[str, Machine]) -> Iterator[Rig]:
    """Guests on host a, checkpointd on both."""
    with Rig(hosts["a"], hosts["b"]) as rig:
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


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("--record"):
        _write_report(terminalreporter, config)


def _write_report(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Write each test's result to the campaign report. Rows from other parts of the campaign are kept, with their
    commit.
    """
    hosts = " to ".join(SUITES[suite].xen for suite in suites(config).values())
    rows = {}
    for outcome in ("passed", "failed", "error", "skipped"):
        for report in terminalreporter.stats.get(outcome, []):
            if outcome != "passed" or report.when == "call":
                notes = [f"{name} {value}" for name, value in report.user_properties]
                if (seed := config.getoption("--xen-seed")) != SEED:
                    notes.append(f"seed {seed}")
                if machine.SLOWDOWN != 1:
                    notes.append(f"slowdown {machine.SLOWDOWN:g}")
                rows[f"| `{row_name(report.nodeid)}` | {hosts} |"] = (
                    f" {outcome} | {report.duration:.0f} | {commit()} | {processor()} | {', '.join(notes)} |"
                )
    head = [
        f"Seed {SEED} unless stated otherwise.",
        "",
        *("| test | Xen | result | s | commit | machine | |", "|---|---|---|---:|---|---|---|"),
    ]
    there = config.stash[_test_names]
    named = any("::" in word for word in config.args)
    kept = []
    for line in merge_rows(read_section("runs"), rows):
        name = line.split("`")[1]
        # Drop the rows of deleted tests. With explicit node IDs, the other tests of a file are unknown, so keep all.
        if named or name in there.get(name.partition("::")[0], {name}):
            kept.append(line)
    write_section("runs", "\n".join([*head, *kept, ""]))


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
