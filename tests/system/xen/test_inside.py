"""Runs tests in dom0: the hypervisor conformance tests on the Xen backend, and those in inside/."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from _pytest.mark import ParameterSet

from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ROOT
from tests.support.lab.provision import put_boot_disk

INSIDE = Path(__file__).parent / "inside"
# The conformance tests, except those of output buffering. Cases that do not apply to Xen are marked there.
CONFORMANCE = [ROOT / f"tests/integration/hypervisor/test_{name}.py" for name in ("lifecycle", "memory")]
CHECKOUT = "/root/checkout"  # without the product's sources, so that the tests use what pip has installed
LIMIT = 5400  # s for one file; the slowest, test_xl_restorer, takes 35 minutes on two idle cores
SHORT = {"test_memory"}  # for CI


def marked(path: Path) -> ParameterSet:
    return pytest.param(path, id=path.stem, marks=[pytest.mark.short] if path.stem in SHORT else [])


RESULT = "/root/result.xml"


def run_inside(host: Machine, record: Callable[[str, object], None], *argv: str, setting: str = "") -> None:
    """Run pytest in dom0 with these arguments, and with `setting` in its environment. Record the largest value of each
    property that its tests record.
    """
    host.put(CHECKOUT, ROOT / "pyproject.toml", ROOT / "tests")
    command = shlex.join(["timeout", str(LIMIT), f"{VENV}/bin/python", "-m", "pytest", *argv])
    # Debian's older pytest raises warnings itself, so they are not errors. Its stack dump of a slow test can crash the
    # interpreter, because it reads running frames.
    result = host.ssh(
        f"cd {CHECKOUT} && {setting} {command} -q -p no:cacheprovider -W default"
        f" -o faulthandler_timeout={LIMIT} --junit-xml={RESULT}",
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


@pytest.mark.parametrize("path", sorted(INSIDE.glob("test_*.py")), ids=lambda path: path.stem)
def test_inside_dom0(hosts: dict[str, Machine], path: Path, record_property: Callable[[str, object], None]) -> None:
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)))


def test_hvm_guest_resumes_after_its_engine_is_killed(
    hosts: dict[str, Machine], record_property: Callable[[str, object], None]
) -> None:
    """The device model must be resumed too if the engine dies during a pause."""
    guest, config = Guest("stranded", pages=64, rate=1, hvm=True), "/root/hvm-stranded.cfg"
    put_boot_disk(hosts["a"], guest)
    hosts["a"].ssh(f"printf %s {shlex.quote(guest.config())} > {config}")
    path = INSIDE / "test_engine_crashes.py"
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)), setting=f"STRANDED={config}")


@pytest.mark.parametrize("path", [marked(path) for path in CONFORMANCE])
def test_xen_backend_conformance(
    hosts: dict[str, Machine], path: Path, record_property: Callable[[str, object], None]
) -> None:
    """The Xen backend implements the hypervisor interface on real guests, as far as the toolstack can test it."""
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)), "--backend", "xen")
