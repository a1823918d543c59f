"""Prepares the environment of a test run, however pytest was started: a plugin, which pyproject.toml loads."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support import ROOT

# One module of each package that the tests import while they are collected.
MODULES = ("cffi", "zmq", "etcd3gw", "cryptography", "hypothesis", "markdown_it", "grafana_foundation_sdk")
PARENT_MAX = 29  # bytes in the path above a run's directory; with the tests' 78, a Unix socket reaches its limit of 107
LEFTOVER_LIMIT = 512  # MiB; the fixtures that several tests share leave about a third of this

_directory = pytest.StashKey[Path]()


def _is_nested(config: pytest.Config) -> bool:
    """Return whether another pytest has started this one, and prepared its environment."""
    return "nested" in (config.known_args_namespace.selections or ()) or "PYTEST_XDIST_WORKER" in os.environ


def pytest_load_initial_conftests(early_config: pytest.Config, parser: pytest.Parser) -> None:
    # Not in pyproject.toml, because the older pytest in the lab's dom0 would reject these settings there.
    parser.addini("faulthandler_exit_on_timeout", "a hang ends the run", type="bool", default=True)
    parser.addini("tmp_path_retention_policy", "the suite would fill a small disk", default="failed")
    if _is_nested(early_config):
        return
    _copy_compiled_modules()
    if missing := [name for name in (*MODULES, "checkpointd._native") if not find_spec(name)]:
        raise pytest.UsageError(f"The tests need {', '.join(missing)}. Run `pip install -e '.[test]'` in {ROOT}.")
    # The environment need not be activated, and Debian has sbin only in root's PATH.
    os.environ["PATH"] = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path(), "/usr/sbin", "/sbin"])
    # Cached bytecode halves the startup time of an interpreter.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
    os.environ["PYTHON_COLORS"] = "0"  # from Python 3.14 on, FORCE_COLOR would change the help texts
    # With these, pytest prints full diffs. The diff of two disk images takes hours to compute.
    for name in ("CI", "BUILD_NUMBER"):
        os.environ.pop(name, None)
    # Only the other tiers download packages, or have settings in the environment.
    if {"slow", "all"}.issuperset(early_config.known_args_namespace.selections or ()):
        for name in list(os.environ):
            if name.startswith("CHECKPOINTD_") or name.lower().endswith("_proxy"):
                del os.environ[name]


def _copy_compiled_modules() -> None:
    """Complete the checkout, which the tests import, after `pip install .`. Only an editable install compiles there."""
    for distribution in metadata.distributions(name="checkpointd"):
        for built in Path(str(distribution.locate_file("checkpointd"))).glob("*.so"):
            own = ROOT / "checkpointd" / built.name
            if not own.exists() or own.stat().st_mtime < built.stat().st_mtime:
                own.unlink(missing_ok=True)  # a process may have mapped it
                shutil.copy2(built, own)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Create one directory for the state, sockets and temporary files of this run. It is removed at the end."""
    if _is_nested(config):
        return
    candidates = (ROOT / ".state", Path(tempfile.gettempdir()).resolve(), Path("/tmp"))
    # Tests put these paths into shell commands and xl's configuration files.
    parent = next(path for path in candidates if len(bytes(path)) <= PARENT_MAX and shlex.quote(str(path)) == str(path))
    parent.mkdir(exist_ok=True)
    temporary = tempfile.TemporaryDirectory(prefix="", dir=parent, ignore_cleanup_errors=True)
    config.add_cleanup(temporary.cleanup)
    directory = config.stash[_directory] = Path(temporary.name)
    os.environ.update(CHECKPOINTD_STATE_DIR=f"{directory}/state", CHECKPOINTD_RUN_DIR=f"{directory}/run")
    config.option.basetemp = config.option.basetemp or directory / "p"


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Fail a successful parallel run that has left large files. The serial tiers keep whole systems until their end."""
    directory = session.config.stash.get(_directory, None)
    if exitstatus or not directory or not session.config.getoption("numprocesses", None):
        return
    listing = subprocess.run(["du", "-m", "--max-depth=3", directory], capture_output=True, text=True).stdout
    largest = sorted(listing.splitlines(), key=lambda line: -int(line.split()[0]))[:10]
    if int(largest[0].split()[0]) > LEFTOVER_LIMIT:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
        message = f"\nThe tests left more than {LEFTOVER_LIMIT} MiB. Use the fixture tmp_path. The largest:"
        session.config.get_terminal_writer().line("\n".join([message, *largest]), red=True)
