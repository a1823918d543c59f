"""Installs checkpointd and the guest on running hosts."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from tests.support.lab import bootdisk, payload
from tests.support.lab.guests import BOOT, KERNEL_DISK, SAMPLES, Guest
from tests.support.lab.image import VENV
from tests.support.lab.paths import ROOT, TOOLS, digest

if TYPE_CHECKING:
    from tests.support.lab.machine import Machine

STAMP = "/var/lib/lab-provisioned"  # identifies the installed versions; written last
GUEST_DIR = "/root"
SCRIPTS = ("block-checkpointd", "vif-openvswitch-checkpointd", "qemu-checkpointd")  # in deploy/xen
HOOK = "checkpointd.hook"  # likewise
INTERPOSER_DIR = "/usr/local/lib/checkpointd"  # where qemu-checkpointd finds that of an installation by pip


def provision(machines: Sequence[Machine], log: Callable[[str], None], tree: Path = ROOT) -> None:
    """Install the checkpointd of `tree` on all hosts in parallel. Skips hosts that are up to date."""
    images = {machine: machine.image_directory for machine in machines}
    with machines[0].place.locked():  # another set of hosts may use the same image
        made = {image: (payload.package(image, log, tree), payload.guest(image)) for image in set(images.values())}
    with ThreadPoolExecutor() as pool:
        for done in [
            pool.submit(_install, machine, *made[image], tree / "deploy/xen", log) for machine, image in images.items()
        ]:
            done.result()


def put_boot_disk(machine: Machine, guest: Guest) -> None:
    """Copy the boot disk of an HVM guest to a host."""
    image = machine.image_directory
    with tempfile.TemporaryDirectory() as temporary:
        disk = Path(temporary) / Path(BOOT).name
        bootdisk.make(disk, image / "vmlinuz", payload.guest(image) / "initrd.gz", guest.kernel_line())
        if guest.chains:
            disk.rename(disk.with_name(Path(KERNEL_DISK).name))
            bootdisk.make_chain(disk, 2 if guest.store else 1)  # numbered after the IDE disks
        machine.put(GUEST_DIR, *Path(temporary).iterdir())


def _install(machine: Machine, package: Path, guest: Path, scripts: Path, log: Callable[[str], None]) -> None:
    content = f"{package.name} {guest.name} samples-{digest([TOOLS, scripts], *SAMPLES.values())}"
    if machine.ssh(f"cat {STAMP}", check=False).out == content:
        return
    log(f"host {machine.name}: installing checkpointd and the guest")
    with tempfile.TemporaryDirectory() as temporary:
        samples = []
        for name, text in SAMPLES.items():
            path = Path(temporary) / f"{name}.cfg"
            path.write_text(text)
            samples.append(path)
        machine.put(GUEST_DIR, guest / "initrd.gz", guest / "disk.img", *samples)
    machine.put("/usr/local/sbin", *TOOLS.iterdir())
    machine.put("/etc/xen/scripts", *(scripts / name for name in SCRIPTS))
    machine.ssh("mkdir -p /etc/xen/scripts/vif-post.d")
    machine.put("/etc/xen/scripts/vif-post.d", scripts / HOOK)
    with package.open("rb") as files:
        machine.ssh(
            f"cd {VENV} && rm -rf {payload.PACKAGES}/checkpointd* && tar x"
            f" && install -D -t {INTERPOSER_DIR} {payload.PACKAGES}/checkpointd/qemu-interposer.so"
            f" && ln -sf {VENV}/bin/checkpointd /usr/local/bin/ && printf %s '{content}' > {STAMP}",
            stdin=files,
        )
