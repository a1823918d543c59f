"""Shared fixtures. Gives each pytest-xdist worker separate ports and directories."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

from checkpointd.daemon import malloc, paths
from deploy.demos.etcd import NotInstalledError
from deploy.demos.ports import free_port
from tests.support import ROOT
from tests.support.harness import timeouts

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.support.rigs.network import Network
    from tests.support.rigs.pair import Pair


def pytest_configure() -> None:
    """Set up before the first test, because some tests check for leaked descriptors."""
    os.environ["CHECKPOINTD_STRICT"] = "1"  # a violated invariant aborts the process, here and in daemons
    # The machine's /etc/checkpointd.toml must reach neither subprocesses nor tests that pass their own environment.
    os.environ[paths.CONFIG_VARIABLE] = os.devnull
    paths.CONFIG_FILE = paths.CONFIG_FILE.with_name("checkpointd-tests") / "missing.toml"
    os.environ["PYTHONPATH"] = str(ROOT)  # helpers that run as processes import tests.support
    # nohup and a script's `&` ignore these. Child processes would inherit that, but they inherit no handler.
    for number in (signal.SIGHUP, signal.SIGINT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    malloc.retain_freed_memory()  # as the daemons do, whose services run in this process
    free_port()  # reserves this process's block, which takes a descriptor
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        for name in ("CHECKPOINTD_STATE_DIR", "CHECKPOINTD_RUN_DIR"):
            if parent := os.environ.get(name):
                os.environ[name] = f"{parent}-{worker}"


@pytest.hookimpl(hookwrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exclude the modules and the collected tests from garbage collection, which would scan them again and again."""
    gc.disable()
    yield
    gc.freeze()
    gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> None:
    """Skip a test that needs etcd if that is not installed. Its rig belongs to the demo, which has no pytest."""
    if call.excinfo and isinstance(error := call.excinfo.value, NotInstalledError):
        call.excinfo = pytest.CallInfo.from_call(lambda: pytest.skip(str(error)), call.when).excinfo


@pytest.fixture(scope="session", autouse=True)
def fork_server(request: pytest.FixtureRequest) -> Iterator[None]:
    """Forks checkpointd's processes, unless only system tests run."""
    in_dom0 = request.config.getoption("--backend", None) == "xen"  # the conformance tests, run by a system test
    if in_dom0 or all(item.path.is_relative_to(ROOT / "tests/system") for item in request.session.items):
        yield
        return
    from checkpointd.hypervisor.xen.recovery import supervisor_handle
    from checkpointd.util import program
    from tests.support.rigs.fork_server import forking  # imported late: not needed in the lab's dom0

    with forking():
        yield
    for process in (*program._unkillable, *supervisor_handle._detached):
        process.poll()  # the product reaps these only when it starts another, and Python would warn at its exit


@pytest.fixture(autouse=True)
def _expiring_timeouts(request: pytest.FixtureRequest) -> Iterator[None]:
    """Apply the marker `expiring`, before other fixtures start processes. Restore the timeouts after their end."""
    with ExitStack() as stack:
        if clock := sys.modules.get("tests.support.harness.clock"):  # not imported in the lab's dom0
            stack.enter_context(clock.restored_timeouts())
        for marker in request.node.iter_markers("expiring"):
            stack.enter_context(timeouts.expiring(*marker.args, **marker.kwargs))
        yield


@pytest.fixture
def short_tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Like `tmp_path`, without the test's name: the path of a Unix socket is limited to 107 bytes."""
    directory = tmp_path_factory.mktemp("t")
    yield directory
    if "IN_BOX" not in os.environ:  # in_box() deletes it, but keeps the hosts' logs after a failure
        shutil.rmtree(directory)


@pytest.fixture
def net() -> Iterator[Network]:
    """A guest, its host and a client in separate network namespaces. This thread runs in the host's."""
    from tests.support.rigs.network import network  # imported late: not needed in the lab's dom0

    with network() as made, made.dom0.entered():
        yield made


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    """An embedded guest, with the secondary and the primaries in this process."""
    from tests.support.rigs.pair import pair_in  # imported late, as above

    with pair_in(tmp_path) as made:
        yield made
