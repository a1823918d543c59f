"""Runs pytest in a host's dom0."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from xml.etree import ElementTree as ET

import pytest

from tests.support.harness.timeouts import WITH_PRODUCT_TIMEOUTS
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ROOT

CHECKOUT = "/root/checkout"  # without the product's sources, so that the tests use what pip has installed
LIMIT = 5400  # s for one file; the slowest, test_xl_restorer, takes 35 minutes on two idle cores
RESULT = "/root/result.xml"


def run_inside(host: Machine, record: Callable[[str, object], None], *argv: str, setting: str = "") -> None:
    """Run pytest in dom0 with these arguments, and with `setting` in its environment. Record the largest value of each
    property that its tests record.
    """
    host.put(CHECKOUT, ROOT / "pyproject.toml", ROOT / "tests", ROOT / "deploy")
    command = shlex.join([*WITH_PRODUCT_TIMEOUTS, "timeout", str(LIMIT), f"{VENV}/bin/python", "-m", "pytest", *argv])
    setting += " PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"  # no test here needs a plugin, and each import takes seconds
    # Debian's older pytest raises warnings itself, so they are not errors.
    result = host.ssh(
        f"cd {CHECKOUT} && {setting} {command} --nested -q -p no:cacheprovider -W default --junit-xml={RESULT}",
        timeout=LIMIT + 60,
        check=False,
    )
    if result.code:
        pytest.fail(f"in dom0: {command}: exit code {result.code}\n{result.out}{result.err}", pytrace=False)
    most: dict[str, float] = {}
    for element in ET.fromstring(host.ssh(f"cat {RESULT}").out).iter("property"):
        name, value = element.attrib["name"], float(element.attrib["value"])
        most[name] = max(value, most.get(name, value))
    for name, value in most.items():
        record(name, round(value, 2))
