"""The paths of scripts, firmware and QEMU are those of the installed libxl."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.core import libraries
from checkpointd.hypervisor.xen.toolstack import installation, requirements
from checkpointd.hypervisor.xen.toolstack.installation import XenPaths
from tests.support.fakes.scripts import script
from tests.support.fakes.xl_configs import xl_config

SCRIPTS, QEMU = "opt/xen/etc/scripts", "opt/qemu/bin/qemu-system-x86_64"
SEABIOS, OVMF = "usr/share/qemu/bios-256k.bin", "usr/share/qemu/ovmf-x86_64-xen-4m.bin"  # as in openSUSE
OTHERS = ("/local/domain/%d/hvmloader/bios", "%s/hvmloader/bios", "seabios", "ovmf", "/usr/lib/xen/boot")
LIBXL = "\0".join(("\x7fELF", *OTHERS, *(f"/{path}" for path in (SCRIPTS, QEMU, SEABIOS, OVMF)), "")).encode()


@pytest.fixture
def process(tmp_path: Path) -> Path:
    """The /proc directory of a process that has loaded Xen's libraries. One was upgraded since."""
    (tmp_path / "maps").write_text(
        "00400000-00401000 r--p 00000000 fe:01 11      /opt/xen/lib/libxenstore.so.4.0 (deleted)\n"
        "7f03-7f04 r-xp 00001000 fe:01 12      /opt/xen/lib/libxenctrl.so.4.21.0\n"
        "7f05-7f06 r-xp 00001000 fe:01 13      /opt/xen/lib/libxentoollog.so.1.0\n"
        "7f09-7f0a rw-p 00000000 00:00 0\n"
    )
    return tmp_path


def test_loaded_libraries_are_read_from_the_process_maps(process: Path) -> None:
    assert libraries.loaded(process) == {
        Path("/opt/xen/lib/libxenstore.so.4.0"): process / "map_files/400000-401000",
        Path("/opt/xen/lib/libxenctrl.so.4.21.0"): process / "map_files/7f03-7f04",
    }


def test_paths_in_library_are_recognized() -> None:
    assert installation.paths_in(LIBXL) == XenPaths(f"/{SCRIPTS}", (QEMU,), (SEABIOS,), (OVMF,))


def test_paths_without_library_or_strings_are_the_defaults(process: Path) -> None:
    assert installation.installed(process, process) == installation.paths_in(b"\0/usr/bin/pygrub\0") == XenPaths()


def test_requirements_of_other_distribution_are_found(process: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def missing() -> list[str]:
        names = requirements.missing(xl_config("hvm"), str(root))
        return [name for name in names if any(word in name for word in ("firmware", "QEMU", "script"))]

    root = process / "root"
    monkeypatch.setattr(requirements, "installed", partial(installation.installed, process=process))
    for path in (QEMU, SEABIOS, *(f"{SCRIPTS}/{name}" for name in ("block", "block-checkpointd", "vif-bridge"))):
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        script(root / path, "")
    assert len(missing()) == 5
    (root / "opt/xen/lib").mkdir()
    (root / "opt/xen/lib/libxenlight.so.4.21").write_bytes(LIBXL)
    assert missing() == []
