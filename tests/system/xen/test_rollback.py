"""Runs inside/test_rollback.py in dom0 of host a, with either xenstored."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.support.lab import machine
from tests.support.lab.inside import run_inside
from tests.support.lab.machine import Machine
from tests.support.lab.paths import SUITES

pytestmark = pytest.mark.one_host

Record = Callable[[str, object], None]

TESTS = "tests/system/xen/inside/test_rollback.py"
MAIN = "test_rollbacks_restore_memory_and_devices"
SITUATIONS = 7  # the first rollbacks include each
LOG = ("--log-level=INFO", "--log-file=/root/rollback.log", "--log-file-format=%(asctime)s %(message)s")  # progress


@pytest.fixture
def host_with_c_xenstored(hosts: dict[str, Machine]) -> Iterator[Machine]:
    """Debian's default is oxenstored, and only a reboot replaces it. The next test gets a new host."""
    host = hosts["a"]
    suite = SUITES[machine.suite_of(host)]
    try:
        host.ssh(f"echo XENSTORED=/usr/lib/xen-{suite.xen}/bin/xenstored >>/etc/default/xen")
        host.power_off()
        machine.boot(host.place, {host.name: suite}, lambda _: None)
        host.ssh("pgrep -x xenstored")
        yield host
    finally:
        host.pull_plug()


@pytest.fixture
def setting(pytestconfig: pytest.Config) -> str:
    return f"ROLLBACKS={SITUATIONS * pytestconfig.getoption('--rounds')} SEED={pytestconfig.getoption('--xen-seed')}"


def test_rollbacks_with_oxenstored(hosts: dict[str, Machine], record_property: Record, setting: str) -> None:
    hosts["a"].ssh("pgrep -x oxenstored")
    run_inside(hosts["a"], record_property, TESTS, *LOG, "-k", MAIN, setting=setting)


@pytest.mark.loses_host
def test_rollbacks_with_c_xenstored(host_with_c_xenstored: Machine, record_property: Record, setting: str) -> None:
    run_inside(host_with_c_xenstored, record_property, TESTS, *LOG, "-k", f"{MAIN} or promoted", setting=setting)


def test_omitted_steps_and_release(hosts: dict[str, Machine], record_property: Record) -> None:
    run_inside(hosts["a"], record_property, TESTS, *LOG, "-k", f"not {MAIN}")
