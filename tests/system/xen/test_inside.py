"""Runs tests in dom0 itself: the port's conformance tests on the Xen adapter, and all in inside/."""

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
# All but the output's, which Xen guests do not have held yet; what else they cannot be asked is marked there, with why.
PORT = [ROOT / f"tests/integration/hypervisor/test_{name}.py" for name in ("lifecycle", "memory")]
THERE = "/root/checkout"  # without the package: what is tested is what pip installed
LIMIT = 5400  # s for one file; the slowest, test_xl_restorer, takes 35 minutes on two idle cores
SHORT = {"test_memory"}  # for CI


def marked(path: Path) -> ParameterSet:
    return pytest.param(path, id=path.stem, marks=[pytest.mark.short] if path.stem in SHORT else [])


RESULT = "/root/result.xml"


def run_inside(host: Machine, record: Callable[[str, object], None], *words: str, setting: str = "") -> None:
    """Run pytest in dom0 with these words, and with `setting` in its environment. Properties that its tests record are
    recorded here, too: the largest value of each.
    """
    host.put(THERE, ROOT / "pyproject.toml", ROOT / "tests")
    command = shlex.join(["timeout", str(LIMIT), f"{VENV}/bin/python", "-m", "pytest", *words])
    # Debian's pytest is the older one; a warning of its own is not ours to mend. Its dump of a test that takes long can
    # crash the interpreter, whose frames it reads while they run.
    result = host.ssh(
        f"cd {THERE} && {setting} {command} -q -p no:cacheprovider -W default"
        f" -o faulthandler_timeout={LIMIT} --junit-xml={RESULT}",
        timeout=LIMIT + 60,
        check=False,
    )
    if result.code:
        pytest.fail(f"in dom0: {command}: exit code {result.code}\n{result.out}{result.err}", pytrace=False)
    most: dict[str, float] = {}
    for said in ET.fromstring(host.ssh(f"cat {RESULT}").out).iter("property"):
        name, value = said.attrib["name"], float(said.attrib["value"])
        most[name] = max(value, most.get(name, value))
    for name, value in most.items():
        record(name, round(value, 2))


@pytest.mark.parametrize("path", sorted(INSIDE.glob("test_*.py")), ids=lambda path: path.stem)
def test_inside(hosts: dict[str, Machine], path: Path, record_property: Callable[[str, object], None]) -> None:
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)))


def test_an_hvm_guest_is_not_stranded_either(
    hosts: dict[str, Machine], record_property: Callable[[str, object], None]
) -> None:
    """Its device model stands still, too, when an engine dies in a pause."""
    guest, config = Guest("stranded", pages=64, rate=1, hvm=True), "/root/hvm-stranded.cfg"
    put_boot_disk(hosts["a"], guest)
    hosts["a"].ssh(f"printf %s {shlex.quote(guest.config())} > {config}")
    path = INSIDE / "test_engine_crashes.py"
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)), setting=f"STRANDED={config}")


@pytest.mark.parametrize("path", [marked(path) for path in PORT])
def test_port_conformance(
    hosts: dict[str, Machine], path: Path, record_property: Callable[[str, object], None]
) -> None:
    """The Xen adapter keeps the port's promises on real guests, as far as Xen's toolstack can do what a test wants."""
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)), "--adapter", "xen")
