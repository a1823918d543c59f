"""Runs tests in dom0: the hypervisor conformance tests on the Xen backend, and those in inside/."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.lab.guests import Guest
from tests.support.lab.inside import run_inside
from tests.support.lab.machine import CPU, Machine
from tests.support.lab.paths import ROOT
from tests.support.lab.provision import put_boot_disk

pytestmark = pytest.mark.one_host

INSIDE = Path(__file__).parent / "inside"
ROLLBACK = INSIDE / "test_rollback.py"  # run by test_rollback.py, with its settings
REGISTERS = INSIDE / "test_registers.py"
# The conformance tests, except those of output buffering. Cases that do not apply to Xen are marked there.
CONFORMANCE = [ROOT / f"tests/integration/hypervisor/test_{name}.py" for name in ("lifecycle", "memory")]


@pytest.mark.parametrize(
    "path", sorted({*INSIDE.glob("test_*.py")} - {ROLLBACK, REGISTERS}), ids=lambda path: path.stem
)
def test_inside_dom0(hosts: dict[str, Machine], path: Path, record_property: Callable[[str, object], None]) -> None:
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)))


@pytest.mark.host_configs
def test_registers_on_a_host_with_xsave(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, record_property: Callable[[str, object], None]
) -> None:
    monkeypatch.setattr("tests.support.lab.machine.CPU", f"{CPU},+xsave,+xsaveopt,+pku")
    run_inside(request.getfixturevalue("hosts")["a"], record_property, str(REGISTERS.relative_to(ROOT)))


def test_hvm_guest_resumes_after_its_engine_is_killed(
    hosts: dict[str, Machine], record_property: Callable[[str, object], None]
) -> None:
    """The device model must be resumed too if the engine dies during a pause."""
    guest, config = Guest("stranded", pages=64, rate=1, hvm=True), "/root/hvm-stranded.cfg"
    put_boot_disk(hosts["a"], guest)
    hosts["a"].ssh(f"printf %s {shlex.quote(guest.config())} > {config}")
    path = INSIDE / "test_engine_crashes.py"
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)), setting=f"STRANDED={config}")


@pytest.mark.parametrize("path", CONFORMANCE, ids=lambda path: path.stem)
def test_xen_backend_conformance(
    hosts: dict[str, Machine], path: Path, record_property: Callable[[str, object], None]
) -> None:
    """The Xen backend implements the hypervisor interface on real guests, as far as the toolstack can test it."""
    run_inside(hosts["a"], record_property, str(path.relative_to(ROOT)), "--backend", "xen")
