"""checkpointd's declarations of Xen's interfaces, against the installed headers (deploy/check-xen-headers)."""

from __future__ import annotations

import platform
import re
import subprocess
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.core.corrections import ACPI_PORTS
from checkpointd.hypervisor.xen.shell import loader
from tests.support import ROOT

INCLUDE = Path("/usr/include")
BACKEND = ROOT / "checkpointd/hypervisor/xen"

pytestmark = [
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the Xen backend is for x86"),
    pytest.mark.skipif(not (INCLUDE / "xenctrl.h").exists(), reason="needs libxen-dev: run deploy/setup --test"),
]


def check(*options: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([ROOT / "deploy/check-xen-headers", *options], capture_output=True, text=True, check=False)


def test_declarations_match_the_installed_xen() -> None:
    done = check()
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("header", "pattern", "replacement", "error"),
    [
        ("xenctrl.h", r"int xc_domain_pause\(", r"\g<0>int flags, ", "the prototype of xc_domain_pause differs"),
        ("xen/domctl.h", r"uint64_aligned_t tot_pages;", r"uint64_t added; \g<0>", "xen_dominfo.tot_pages differs"),
        ("xen/domctl.h", r"(SHADOW_OP_CLEAN +)11", r"\g<1>13", "XEN_LOG_CLEAN differs"),
    ],
    ids=["prototype", "layout", "constant"],
)
def test_changed_header_is_detected(tmp_path: Path, header: str, pattern: str, replacement: str, error: str) -> None:
    changed, count = re.subn(pattern, replacement, (INCLUDE / header).read_text())
    assert count == 1
    (tmp_path / "xen").mkdir()
    (tmp_path / header).write_text(changed)
    done = check("-I", tmp_path, "-iquote", INCLUDE / "xen")
    assert done.returncode == 1
    assert error in done.stderr


def test_each_function_called_through_ctypes_is_checked() -> None:
    inspection, recreate = ((BACKEND / name).read_text() for name in ("inspection.py", "toolstack/recreate.py"))
    called = {*re.findall(r'"(xc_\w+)":', inspection), *re.findall(r"\.((?:libxl|xtl)_\w+)\(", recreate)}
    checked = (ROOT / "deploy/xen/abi_check.c").read_text() + (BACKEND / "csrc/libs.h").read_text()
    assert {"xc_physinfo", "libxl_ctx_alloc"} <= called
    assert {name for name in called if f" {name}," not in checked} == set()


def test_hvm_parameters_have_the_numbers_of_the_installed_xen() -> None:
    """The fake Xen cannot show this, because it has its own copy of each number."""
    defined = re.findall(r"#define HVM_PARAM_(\w+) +(\d+)", (INCLUDE / "xen/hvm/params.h").read_text())
    saved = re.findall(r"\{ (\d+), \w+ \}, +/\* (\w+) \*/", (BACKEND / "csrc/context.c").read_text())
    loaded = "STORE_PFN", "CONSOLE_PFN", "VM86_TSS", "VM_GENERATION_ID_ADDR", "X87_FIP_WIDTH"
    used = {(name, number) for number, name in saved} | {(name, str(getattr(loader, name))) for name in loaded}
    assert saved
    assert used | {("ACPI_IOPORTS_LOCATION", str(ACPI_PORTS))} <= set(defined)
