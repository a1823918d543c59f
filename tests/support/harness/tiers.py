"""The tiers of the test suite: a pytest plugin, which pyproject.toml loads. See docs/design/testing.md#tiers.

Each test is in one tier, according to its markers. pytest runs the default tier, unless an option of SELECTIONS is
given. Neither a path nor -m selects the tiers that install packages, rewrite reports or take hours.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.harness import timeouts

# The markers of each tier. The first match applies.
TIERS = {
    "xen": {"xen"},
    "uml": {"uml"},
    "package": {"package"},
    "campaign": {"campaign"},
    "slow": {"slow"},
    "default": set(),
}
WORKERS_MAX = 16  # each worker collects the whole suite, so more would gain little
# After this time in one test, pytest prints all stacks and exits.
HANG = 900  # s; an overloaded machine needs 300
LONG_HANG = 3600  # s; for boots and campaigns
LAB_HANG = 14400  # s; a file of tests in dom0 takes over an hour on a slow machine


@dataclass(frozen=True, kw_only=True)
class Selection:
    """The tiers of one run, and how they are run."""

    help: str
    tiers: tuple[str, ...]
    path: str = "tests"  # unless one is given; pytest accepts the options in a conftest.py only with its directory
    parallel: bool = False  # unless only files are given
    product_timeouts: bool = False  # see timeouts.py
    hang: int = HANG


DEFAULT = Selection(help="", tiers=("default",), parallel=True)
SELECTIONS = {
    "slow": Selection(help="the tests that are marked `slow`", tiers=("slow",), parallel=True),
    "all": Selection(help="the default and the slow tier", tiers=("default", "slow"), parallel=True),
    "package": Selection(help="the Debian package on minimal systems; installs packages", tiers=("package",)),
    "campaign": Selection(
        help="the campaigns; updates docs/reports", tiers=("campaign",), product_timeouts=True, hang=LONG_HANG
    ),
    "uml": Selection(
        help="the tests in User-Mode Linux",
        tiers=("uml",),
        path="tests/system/uml",
        product_timeouts=True,
        hang=LONG_HANG,
    ),
    "xen": Selection(
        help="the tests on Xen hosts, without the tour; installs packages, and builds the lab",
        tiers=("xen",),
        path="tests/system/xen",
        product_timeouts=True,
        hang=LAB_HANG,
    ),
    "nested": Selection(
        help="for a test that runs pytest on another machine or in namespaces: the given tests of any tier",
        tiers=tuple(TIERS),
        hang=0,  # the outer test has a limit
    ),
}

_selection = pytest.StashKey[Selection]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tiers", "tiers of checkpointd's tests")
    for name, selection in SELECTIONS.items():
        group.addoption(f"--{name}", action="append_const", dest="selections", const=name, help=selection.help)
    group.addoption("--short", action="store_true", help="with --uml: only the tests that CI runs")


def pytest_load_initial_conftests(early_config: pytest.Config, parser: pytest.Parser, args: list[str]) -> None:
    """Apply the selection. The conftest.py files import the product, so its timeouts must be chosen before them."""
    options = early_config.known_args_namespace
    # The value of an option that is not yet known appears among the paths.
    paths = [path for word in options.file_or_dir if (path := Path(word.partition("::")[0])).exists()]
    only_files = bool(paths) and all(path.is_file() for path in paths)
    match sorted(set(options.selections or ())):
        case []:
            selection = DEFAULT
        case [name]:
            selection = SELECTIONS[name]
        case names:
            raise pytest.UsageError(f"--{' and --'.join(names)} cannot be combined. Run one after the other.")
    early_config.stash[_selection] = selection

    if selection.product_timeouts:
        os.environ[timeouts.VARIABLE] = timeouts.PRODUCT
    os.environ.setdefault(timeouts.VARIABLE, "{}")
    parser.addini("faulthandler_timeout", "depends on the tier", default=selection.hang)
    # Before the user's arguments, which override these.
    interactive = options.capture == "no" or options.trace
    if selection.parallel and not only_files and not interactive and hasattr(options, "numprocesses"):
        args[:0] = ["--numprocesses=auto", "--dist=worksteal"]
    if not paths and selection.path != DEFAULT.path:
        args.insert(0, str(ROOT / selection.path))
        options.file_or_dir.append(args[0])


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_xdist_auto_num_workers() -> int:
    """The suite is CPU-bound. One more worker than processors fills the time in which a test waits."""
    return min(len(os.sched_getaffinity(0)) + 1, WORKERS_MAX)


def _is_further_variant(item: pytest.Item) -> bool:
    return hasattr(item, "callspec") and any(item.callspec.indices.values())


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("representative") and _is_further_variant(item):
        item.add_marker("slow")


def _tier_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    if "representative" in markers and not _is_further_variant(item):
        markers.discard("slow")
    return next(name for name, needed in TIERS.items() if needed <= markers)


@pytest.hookimpl(hookwrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Select by tier. Without an option, a slow test also runs if it is requested by its file, by -m or by --lf."""
    yield  # the conftest.py files of tests/system mark their tests
    selection = config.stash[_selection]
    named = {Path(os.path.normpath(config.invocation_params.dir / word.partition("::")[0])) for word in config.args}
    failed = config.cache.get("cache/lastfailed", {}) if config.getoption("lf", False) else {}
    selected, deselected = [], []
    for item in items:
        requested = item.path in named or item.nodeid in failed or "slow" in config.option.markexpr
        tiers = SELECTIONS["all"].tiers if requested and selection is DEFAULT else selection.tiers
        if _tier_of(item) in tiers and (not config.option.short or item.get_closest_marker("short")):
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        others = " ".join(f"--{tier}" for tier in TIERS if tier in SELECTIONS)
        selected = " or ".join(config.stash[_selection].tiers)
        terminalreporter.line(f"No test of the {selected} tier matches. These options select another: {others}")
