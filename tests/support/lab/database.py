"""The guest of the benchmarks: Debian with PostgreSQL on a replicated disk, nginx and sshd.

Its file system is built on this machine and cached in the lab's directory. Each host gets a copy as a further
drive, so that no emulated processor has to copy it.
"""

from __future__ import annotations

import secrets
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.lab import bootdisk, image, ramdisk, requirements
from tests.support.lab.console import CONSOLES
from tests.support.lab.guests import ADDRESS, DISK, MAC, TSC, VIRTIO_MODULES, VIRTIO_NIC, VIRTIO_SETTINGS, Guest
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ROOT, LabError, Place, digest
from tests.support.lab.requirements import compile_static, run
from tests.support.lab.rig import Rig, RunningGuest

FILES = ROOT / "tests/system/xen/database"
SUITE = "bookworm"
# systemd and rsyslog are not started. A test runs their log daemons.
PACKAGES = "postgresql-15,nginx-light,openssh-server,busybox-static,systemd,rsyslog"
# Omitted to shorten the initial sync. PostgreSQL works without LLVM, its query compiler.
LEFT_OUT = (
    "/usr/share/doc/*",
    "/usr/share/man/*",
    "/usr/share/locale/*",
    "/usr/lib/*/libLLVM*",
    "/usr/lib/*/libz3*",
    "/usr/lib/postgresql/*/lib/bitcode/*",
)
SIZE = 432 << 20  # bytes; a quarter is free for the database's writes
MODULES = ("xen-blkfront", "xen-netfront", "ext4")
KERNEL_LINE = f"quiet sysctl.kernel.dmesg_restrict=0 rdinit=/init address={ADDRESS}/24"
UUID = "0d5b8a52-3c0e-4f6e-8a55-6a0f3f0f7c11"
DRIVE = "/dev/nvme0n1"  # in dom0 of either host
PSQL = ("psql", f"--host={ADDRESS}", "--username=postgres", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1")
MEMORY = 192  # MiB
BOOTED = 900.0  # s from `xl create` until the database accepts connections
UNPLUGGED = 60  # s; dom0 detaches a drive in milliseconds on real hosts


@dataclass(frozen=True, slots=True)
class DatabaseGuest(Guest):
    """PostgreSQL and nginx listen on ADDRESS, without authentication. For a login, see ssh()."""

    settings: str = ""  # further lines of its configuration
    vif: str = "bridge=guests"
    parameters: str = ""  # further ones of its kernel

    def config(self) -> str:
        if self.virtio:
            boot = f'{VIRTIO_SETTINGS}\nserial = "file:{CONSOLES}/guest-{self.name}.log"'
        else:
            line = f"console=hvc0 {KERNEL_LINE} disk={DISK} {self.parameters}"
            boot = f'kernel = "/root/vmlinuz"\nramdisk = "/root/{self.name}.initrd"\nextra = "{line}"'
        return f"""
name = "{self.name}"
uuid = "{UUID}"
type = "{"hvm" if self.hvm else "pvh"}"
{boot}
memory = {MEMORY}
vcpus = {self.vcpus}
{TSC}
vif = ["{self.vif},mac={MAC}{VIRTIO_NIC * self.virtio}"]
disk = ["format=raw,vdev={DISK},access=rw,script=block-checkpointd,target={DRIVE}"]
{self.settings}
"""


DATABASE = DatabaseGuest("database")
VIRTIO_DATABASE = DatabaseGuest("database", hvm=True, pv_drivers=False, virtio=True)  # needs make_bootable()


def ensure(
    place: Place, log: Callable[[str], None], name: str = DATABASE.name, packages: str = PACKAGES, size: int = SIZE
) -> Path:
    """Return the guest's file system image. Builds it if necessary (three minutes, 300 MB).

    One image is cached for each `name`. `packages`: separated by commas. `size`: bytes.
    """
    image.ensure_identity(place)
    public_key = place.identity.with_suffix(".pub")
    key = digest([FILES / "root", public_key], packages, *LEFT_OUT, str(size))
    path = place.path / f"{name}-{key}.img"
    if not path.exists():
        log(f"building the {name} guest")
        requirements.install()
        for old in place.path.glob(f"{name}-*"):
            old.unlink()
        with tempfile.TemporaryDirectory(dir=place.path) as directory:
            _build(Path(directory), public_key, packages, size).rename(path)
    return path


def _build(directory: Path, public_key: Path, packages: str, size: int) -> Path:
    root, made = directory / "root", directory / "made"
    without = [f"--dpkgopt=path-exclude={pattern}" for pattern in LEFT_OUT]
    source = f"deb {image.archive()} {SUITE} main"
    run("mmdebstrap", "--mode=root", "--variant=minbase", f"--include={packages}", *without, SUITE, root, source)
    run("cp", "-r", "--no-target-directory", FILES / "root", root)
    run("install", "-D", "--mode=600", public_key, root / "root/.ssh/authorized_keys")
    run("mke2fs", "-q", "-t", "ext4", "-b", "4096", "-d", root, made, f"{size >> 10}k")
    return made


def ssh(place: Place, address: str = ADDRESS) -> list[str]:
    """Return the command with which a client logs in to the guest as root."""
    options = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes", "LogLevel=ERROR")
    return ["ssh", "-F", "none", "-i", str(place.identity), *(f"-o{option}" for option in options), f"root@{address}"]


@contextmanager
def _ramdisk(host: Machine, *modules: str) -> Iterator[Path]:
    """Provide a ramdisk for the host's kernel, in a temporary directory."""
    with tempfile.TemporaryDirectory() as directory:
        tree, initrd = Path(directory) / "tree", Path(directory) / f"{DATABASE.name}.initrd"
        ramdisk.plant(tree, host.image_directory / "root", FILES / "init", modules)
        initrd.write_bytes(ramdisk.pack(tree))
        yield initrd


def put_ramdisk(host: Machine) -> None:
    """Install the guest's ramdisk on a running host."""
    with _ramdisk(host, *MODULES) as initrd:
        host.put("/root", initrd)


def make_bootable(drive: Path, host: Machine) -> None:
    """Extend a copy of the image by the boot partition of VIRTIO_DATABASE, with the kernel of a running host."""
    line = f"xen_nopv tsc=reliable console=ttyS0,115200 {KERNEL_LINE} disk=sda"
    with _ramdisk(host, *VIRTIO_MODULES, "ext4") as initrd:
        partition = initrd.with_name("partition")
        bootdisk.make(partition, host.image_directory / "vmlinuz", initrd, line)
        bootdisk.append_partition(drive, partition)


def add_program(drive: Path, program: Path, mode: int = 0o755) -> None:
    """Add a script to /usr/local/bin in a copy of the image. A C file is compiled first."""
    if program.suffix == ".c":
        source, program = program, drive.with_name(program.stem)
        compile_static(source, program)
    path = f"/usr/local/bin/{program.name}"
    for command in (f'write "{program}" {path}', f"set_inode_field {path} mode 0{stat.S_IFREG | mode:o}"):
        run("debugfs", "-w", "-R", command, drive)


@contextmanager
def plugged_in(host: Machine, drive: Path) -> Iterator[None]:
    """Hot-plug the file `drive` into a running host as DRIVE, and install the guest's ramdisk."""
    name = f"drive-{secrets.token_hex(4)}"  # QEMU may not have released the ID of the previous drive yet
    put_ramdisk(host)
    added = host.monitor(f"drive_add 0 if=none,id={name},file={drive},format=raw")
    if output := host.monitor(f"device_add nvme,id={name},drive={name},serial={DATABASE.name}"):
        raise LabError(f"host {host.name}: QEMU cannot attach {drive}: drive_add: {added}; device_add: {output}")
    host.ssh(f"modprobe nvme; until [ -b {DRIVE} ]; do sleep 0.2; done", timeout=UNPLUGGED)
    try:
        yield
    finally:
        if host.record:
            host.monitor(f"device_del {name}")
            host.ssh(f"while [ -b {DRIVE} ]; do sleep 0.2; done", timeout=UNPLUGGED)
            host.monitor(f"drive_del {name}")  # closes the file


def boot(rig: Rig, host: Machine, guest: DatabaseGuest = DATABASE) -> RunningGuest:
    """Boot the guest from its disk on this host. The database must find a clean shutdown."""
    running = rig.create(guest, ticks=0, host=host)
    running.console.wait_for("database system is ready to accept connections", BOOTED)
    assert "database system was shut down at" in running.console.text, running.console.text
    return running
