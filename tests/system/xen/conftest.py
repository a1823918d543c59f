"""Real Xen hosts for tests: they run on this machine, and what they judge runs in the lab's two hosts
(docs/reports/lab.md).

`deploy/test --xen` runs them. What lies in inside/ is run in dom0, by test_inside.py.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.support.docs.report import commit, merge_rows, processor, read_section, write_section
from tests.support.lab import daemons, machine, provision, requirements
from tests.support.lab.machine import Machine
from tests.support.lab.paths import HOSTS, ROOT, SUITES, LabError, Place
from tests.support.lab.rig import Rig
from tests.support.lab.switch import Wire

if TYPE_CHECKING:
    from pluggy import Result  # which that of Debian 12 does not export: this file is loaded in dom0, too

collect_ignore = ["inside"]  # those run in dom0
SEED = 20140619  # unless another is asked for
FAILURES = ROOT / ".state" / "xen-failures"
# What helps at three in the morning, of each host that is on.
EVIDENCE = {
    "checkpointd.log": f"tail -n 400 {daemons.LOGS}/*.log; tail -n 50 {daemons.LOGS}/*.code",
    "consoles.log": "cd /var/log/xen/console && head -n 300 *.log && tail -n 300 *.log",
    "xl.log": "xl list -v; xl dmesg | tail -n 200; tail -n 60 /var/log/xen/xl-*.log",
    "system.log": "dmesg | tail -n 100; journalctl -n 200 --no-pager; ps axf; free -m",
}
LAST_WORDS = {"serial.log": 4, "consoles.log": 6, "checkpointd.log": 16}  # lines of each that a failure's report shows
LINE = 240  # characters of such a line


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("xen")
    group.addoption(
        "--xen-suites",
        default="a:bookworm,b:bookworm",
        help="Debian's release of each host; what runs inside dom0 (test_inside.py) needs host a only",
    )
    group.addoption("--xen-cpus", type=int, help=f"processors of each host (default: what it has, or {machine.CPUS})")
    group.addoption("--keep-lab", action="store_true", help="leave the hosts on at the end")
    group.addoption(
        "--rounds",
        type=int,
        help="how often a test does what it repeats (default: once; with --record as often as is judged)",
    )
    group.addoption("--seed", type=int, default=SEED, help="seed of a test's random choices")
    group.addoption(
        "--within",
        type=float,
        metavar="MINUTES",
        help="begin no test after this time, and name those that were not run; the most telling ones go first",
    )
    group.addoption(
        "--record", action="store_true", help="replace the report of all tests in docs/reports/lab.md by this run"
    )


_there = pytest.StashKey[dict[str, set[str]]]()  # names of all tests, by file


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    there = config.stash.setdefault(_there, {})
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.xen)
            there.setdefault(item.path.name, set()).add(row_name(item.nodeid))
    # Those that lose a host last, because booting it again is what takes longest; but first if time may run out.
    hurried = config.getoption("--within") is not None
    items.sort(key=lambda item: (item.get_closest_marker("loses_host") is not None) is not hurried)


_chosen = pytest.StashKey[list[str]]()  # node IDs of all tests of this run


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.stash[_chosen] = [item.nodeid for item in session.items]


_began = time.monotonic()


def pytest_runtest_setup(item: pytest.Item) -> None:
    minutes = item.config.getoption("--within")
    if minutes is not None and time.monotonic() - _began > minutes * 60:
        pytest.skip(f"{item.name} was not run: {minutes:g} minutes are over")


def row_name(nodeid: str) -> str:
    """The name of a test's row in the report of all tests."""
    return nodeid.removeprefix("tests/system/xen/")


@pytest.fixture
def rounds(pytestconfig: pytest.Config) -> Callable[[int], int]:
    """How often to do what is judged by so many times."""
    asked, record = pytestconfig.getoption("--rounds"), pytestconfig.getoption("--record")
    return lambda judged: asked or (judged if record else 1)


def say(text: str) -> None:
    sys.stderr.write(f"[lab] {text}\n")


def suites(config: pytest.Config) -> dict[str, str]:
    return dict(word.split(":") for word in str(config.getoption("--xen-suites")).split(","))


@pytest.fixture(scope="session")
def lab(pytestconfig: pytest.Config) -> Iterator[Place]:
    """The lab's directory; hosts that were off before are switched off at the end."""
    if reason := requirements.impossible():
        pytest.skip(reason)
    place = Place.open()
    were_on = any(machine.Machine(place, name).record for name in HOSTS)
    yield place
    if not (were_on or pytestconfig.getoption("--keep-lab")):
        machine.down(place)


def ready(lab: Place, config: pytest.Config, *, keep: bool) -> dict[str, Machine]:
    """Switch on both hosts with this checkout's checkpointd, no guest and no daemon. A host that was lost is as it was
    when it was kept last, or has a new disk. `keep`: if one is lost now, let it be as it is in the end here.
    """
    chosen = {name: SUITES[suite] for name, suite in suites(config).items()}
    for name in chosen:
        if not (host := machine.Machine(lab, name)).record and not host.kept:
            host.forget_disk()
    booted = machine.boot(lab, chosen, say, cpus=config.getoption("--xen-cpus"), kept=True)
    for host in booted:  # first: a guest that is left would take the processor from the installation
        daemons.clear(host)
    provision.provision(booted, say)
    if len(booted) == 2:
        daemons.exchange_keys(booted[0], booted[1])
    if keep:
        booted[0].keep()  # host b is lost only where nothing comes after it
    return {host.name: host for host in booted}


@pytest.fixture
def hosts(lab: Place, pytestconfig: pytest.Config, request: pytest.FixtureRequest) -> Iterator[dict[str, Machine]]:
    """See ready()."""
    loses = request.node.get_closest_marker("loses_host") is not None
    hosts = ready(lab, pytestconfig, keep=loses and request.node is not request.session.items[-1])
    yield hosts
    for host in hosts.values():
        if host.record:
            daemons.clear(host)


@pytest.fixture
def power_again(lab: Place, pytestconfig: pytest.Config) -> Callable[[], dict[str, Machine]]:
    """Makes both hosts ready once more, within a test that loses them."""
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


class EmulatorFaultError(Exception):
    """QEMU broke the guest, so that the test says nothing; it is run again, and counted as such."""


# QEMU's software emulation of AMD-V now and then breaks a guest, which dies of a triple fault: some with the
# hypervisor's own instruction pointer and segments in their state, some in the midst of their own kernel, under
# `xl remus` and `xl migrate` as well. Linux causes none. An engine reads a guest's memory, and after each epoch gives
# it the registers back that it had, with another rax (resume.c): a mistake there would not wait for one epoch in
# thousands. What could be wrong once is the state of a guest that was restored, so that its fault is ours.
TRIPLE_FAULT = re.compile(r"d(\d+)v\d+ Triple fault.*(?:\n.*){0,8}")
HYPERVISORS_STATE = re.compile(r"RIP:\s+e008:.*\n.*CONTEXT: hvm guest")
_said_before = pytest.StashKey[dict[Path, int]]()


def emulator_fault(item: pytest.Item) -> str:
    """Xen's message about such a fault since the test began; "" if there is none."""
    for serial, before in item.stash.get(_said_before, {}).items():
        if serial.exists():
            said = serial.read_bytes()
            # A host that was booted again has begun anew.
            text = said[before if before <= len(said) else 0 :].decode(errors="replace")
            text = text.replace("\r", "")
            for found in TRIPLE_FAULT.finditer(text):
                restored = f"HVM{found[1]} restore: LAPIC" in text  # the others are of its creation
                if not restored or HYPERVISORS_STATE.search(found[0]):
                    return found[0]
    return ""


def forget_faults(item: pytest.Item) -> None:
    """Ignore all messages until now."""
    item.stash[_said_before] = {
        host.serial: host.serial.stat().st_size
        for host in getattr(item, "funcargs", {}).get("hosts", {}).values()
        if host.serial.exists()
    }


@pytest.fixture
def guest_was_broken(request: pytest.FixtureRequest) -> Callable[[], bool]:
    """Has QEMU broken a guest since the test began, or since this was asked last? For a test that goes on with another
    guest then.
    """

    def asked() -> bool:
        fault = emulator_fault(request.node)
        forget_faults(request.node)
        return bool(fault)

    return asked


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Result[None], None]:
    forget_faults(item)
    outcome = yield
    if outcome.excinfo and (fault := emulator_fault(item)):
        outcome.force_exception(EmulatorFaultError(f"QEMU broke a guest:\n{fault}"))


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, Result[pytest.TestReport], None]:
    outcome = yield
    report, fixtures = outcome.get_result(), getattr(item, "funcargs", {})
    if call.when == "call" and report.failed and "hosts" in fixtures:
        into = collect(item, fixtures["hosts"])
        report.sections.append((f"the hosts' last words; more is in {os.path.relpath(into, ROOT)}/", last_words(into)))
        if "wire" in fixtures:
            report.sections.append(("the last frames on the wire", fixtures["wire"].last_frames()))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("--within") is not None:
        _name_the_unfinished(terminalreporter, config.stash[_chosen])
    if config.getoption("--record"):
        _write_report(terminalreporter, config)


def _name_the_unfinished(terminalreporter: pytest.TerminalReporter, chosen: list[str]) -> None:
    """Name the tests that a signal has broken off or kept from running."""
    reports = [one for some in terminalreporter.stats.values() for one in some if isinstance(one, pytest.TestReport)]
    finished = {report.nodeid for report in reports if report.when == "call" or report.outcome != "passed"}
    for name in chosen:
        if name not in finished:
            terminalreporter.write_line(f"{name} was not run to its end")


def _write_report(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Write the report of a campaign: each test with its result. Results of another part of the campaign stay, under
    the commit that they were made at.
    """
    hosts = " to ".join(SUITES[suite].xen for suite in suites(config).values())
    again = Counter(report.nodeid for report in terminalreporter.stats.get("rerun", []))
    rows = {}
    for outcome in ("passed", "failed", "error", "skipped"):
        for report in terminalreporter.stats.get(outcome, []):
            if outcome != "passed" or report.when == "call":
                notes = [f"{name} {value}" for name, value in report.user_properties]
                if (seed := config.getoption("--seed")) != SEED:
                    notes.append(f"seed {seed}")
                if report.nodeid in again:
                    notes.append(f"run again for a fault of QEMU's: {again[report.nodeid]}")
                rows[f"| `{row_name(report.nodeid)}` | {hosts} |"] = (
                    f" {outcome} | {report.duration:.0f} | {commit()} | {processor()} | {', '.join(notes)} |"
                )
    head = [
        f"Seed {SEED}, where no other is said.",
        "",
        *("| test | Xen | result | s | commit | machine | |", "|---|---|---|---:|---|---|---|"),
    ]
    there = config.stash[_there]
    named = any("::" in word for word in config.args)
    kept = []
    for line in merge_rows(read_section("runs"), rows):
        name = line.split("`")[1]
        # Else it is of a test that is no more; but of a file that was named with a test in it, others are not known.
        if named or name in there.get(name.partition("::")[0], {name}):
            kept.append(line)
    write_section("runs", "\n".join([*head, *kept, ""]))


def collect(item: pytest.Item, hosts: dict[str, Machine]) -> Path:
    """Collect files from both hosts that may explain why a test failed. Returns their directory."""
    into = FAILURES / re.sub(r"[^\w.-]+", "_", item.name)
    shutil.rmtree(into, ignore_errors=True)
    into.mkdir(parents=True)
    for name, host in hosts.items():
        if host.serial.exists():
            shutil.copyfile(host.serial, into / f"{name}-serial.log")
        if not host.record:
            continue
        for file, command in EVIDENCE.items():
            try:
                (into / f"{name}-{file}").write_text(host.ssh(command, check=False, timeout=120).out)
            except (LabError, OSError) as error:
                (into / f"{name}-{file}").write_text(f"not to be had: {error}\n")
    return into


def last_words(directory: Path) -> str:
    """Return the ends of the most telling files that collect() has left. Of a run in CI only the report is kept."""
    said = []
    for kind, count in LAST_WORDS.items():
        for file in sorted(directory.glob(f"*-{kind}")):
            lines = [line for line in file.read_text(errors="replace").splitlines() if line and " xc: info" not in line]
            said += [f"{file.name}: {line[:LINE]}" for line in lines[-count:]]
    return "\n".join(said)
