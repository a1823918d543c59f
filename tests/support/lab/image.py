"""A host's image, from Debian packages: Xen, ssh, and dom0 with the packages that the manual names.

What is made for a suite is kept in SUITE-KEY/ of the lab: root/ (dom0's files, also a place to build in), dom0.img,
xen.elf, vmlinuz, initrd.img. KEY is a hash of what makes it, its packages and the files in dom0/.

In software emulation a program takes ten times as long to start, and a boot starts hundreds. So a host has neither
devices nor services that no test needs: it boots in a third of the time.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.support.lab import ramdisk, requirements
from tests.support.lab.detached import Record
from tests.support.lab.paths import DOM0_FILES, HERE, HOSTS, MANUAL, LabError, Place, Suite, digest
from tests.support.lab.requirements import run

SYSTEM = """
    linux-image-amd64 initramfs-tools systemd-sysv udev kmod busybox-static e2fsprogs procps
    xen-utils-{xen} xen-hypervisor-{xen}-amd64 xenstore-utils qemu-system-xen ovmf
    openssh-server iproute2 bridge-utils iputils-ping
"""
FOR_TOUR = """
    python3-etcd3gw python3-cryptography etcd-server etcd-client lvm2 thin-provisioning-tools postgresql-client
    libvirt-daemon libvirt-daemon-driver-xen libvirt-clients
"""
FOR_TESTS = "python3-pytest python3-hypothesis"
# checkpointd's own needs are read from the manual: a package that is missing there has to be missing in the lab.
DOCUMENTED = re.compile(r"^apt-get install (.+)$", re.MULTILINE)
IMAGE_SIZE = "6G"  # most of it a hole
# Timers that would wake up in the middle of a measurement.
MASKED = ("apt-daily.timer", "apt-daily-upgrade.timer", "e2scrub_all.timer", "fstrim.timer", "dpkg-db-backup.timer")
UNUSED = (
    # A console that nobody reads: on a slow machine its device comes late, and the boot waits for it.
    "serial-getty@hvc0.service",
    "getty@tty1.service",
    "e2scrub_reap.service",
    "lvm2-monitor.service",
    "modprobe@.service",
    "dev-hugepages.mount",
    "dev-mqueue.mount",
    "sys-fs-fuse-connections.mount",
    "sys-kernel-config.mount",
    "sys-kernel-debug.mount",
    "sys-kernel-tracing.mount",
    "proc-sys-fs-binfmt_misc.automount",
    "systemd-binfmt.service",
    "systemd-logind.service",
    "systemd-random-seed.service",
    "systemd-update-utmp.service",
    "systemd-update-utmp-runlevel.service",
)
GENERATOR = "systemd-sysv-generator"  # of units, at each boot and reload: Xen's need it, and no other
ENABLED = ("lab-network.service",)
DISK_MODULES = ("ahci", "sd_mod", "ext4")  # before there is a file system to load the others from
# Options of mmdebstrap: no fsync, and an initramfs with only the modules that are listed.
QUICK_INSTALLATION = (
    "--dpkgopt=force-unsafe-io",
    '--essential-hook=mkdir -p "$1/etc/initramfs-tools/conf.d"',
    '--essential-hook=echo MODULES=list >"$1/etc/initramfs-tools/conf.d/lab"',
)
VENV = "/opt/checkpointd"  # dom0's Python side: Debian's packages, and checkpointd by pip
_ARCHIVE = re.compile(r"(?:^URIs:|^deb(?:\s+\[[^]]*\])?)\s+(\S+?/debian)/?(?:\s|$)", re.MULTILINE)


def ensure(place: Place, suite: Suite, log: Callable[[str], None]) -> Path:
    """The suite's image directory, built if it is not there (about two minutes, 3 GB)."""
    key = digest([HERE / "image.py", HERE / "ramdisk.py", DOM0_FILES], *_packages(suite))
    path = place.path / f"{suite.name}-{key}"
    with place.locked():
        if not path.exists():
            requirements.install()
            if os.geteuid():
                raise LabError("building an image needs root, for mmdebstrap and chroot: sudo deploy/lab build")
            ensure_identity(place)
            _delete_outdated(place, suite)
            unfinished = path.with_suffix(".unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            _build(place, suite, unfinished, log)
            unfinished.rename(path)
    return path


def _packages(suite: Suite) -> list[str]:
    (documented,) = DOCUMENTED.findall(MANUAL.read_text(encoding="utf-8"))
    return f"{SYSTEM.format(xen=suite.xen)} {documented} {FOR_TOUR} {FOR_TESTS}".split()


def archive() -> str:
    """The Debian archive that this machine uses."""
    for path in sorted(Path("/etc/apt").glob("sources.list*/*.sources")) + sorted(Path("/etc/apt").rglob("*.list")):
        if found := _ARCHIVE.search(path.read_text()):
            return found[1]
    raise LabError("no Debian archive in /etc/apt/sources.list*: add one, such as deb http://.../debian SUITE main")


def ensure_identity(place: Place) -> None:
    if not place.identity.exists():
        run("ssh-keygen", "-q", "-t", "ed25519", "-C", "checkpointd lab", "-N", "", "-f", place.identity)


def _delete_outdated(place: Place, suite: Suite) -> None:
    """Delete the other images of this suite, except those of running hosts."""
    records = [Record.read(place.run, name) for name in HOSTS]
    in_use = {record.facts["image"] for record in records if record}
    for path in place.path.glob(f"{suite.name}-*"):
        if str(path) not in in_use:
            shutil.rmtree(path)


def _build(place: Place, suite: Suite, path: Path, log: Callable[[str], None]) -> None:
    log(f"{suite.name}: installing Debian with Xen {suite.xen}")
    root = path / "root"
    packages = ",".join(_packages(suite))
    (path / "sources.list").write_text(f"deb {archive()} {suite.name} main\n")
    run(
        *("unshare", "--mount", "mmdebstrap"),  # if it is interrupted, it leaves its mounts behind
        "--mode=root",
        "--variant=minbase",
        f"--include={packages}",
        *QUICK_INSTALLATION,
        suite.name,
        root,
        "sources.list",
        cwd=path,
    )
    _configure(place, root)
    run("chroot", root, "python3", "-m", "venv", "--system-site-packages", VENV)
    (kernel,) = (root / "boot").glob("vmlinuz-*")
    shutil.copyfile(kernel, path / "vmlinuz")
    ramdisk.plant(path / "tree", root, root / "usr/local/sbin/lab-root", DISK_MODULES)
    (path / "initrd.img").write_bytes(ramdisk.pack(path / "tree"))
    (path / "xen.elf").write_bytes(
        subprocess.run(["zcat", root / "boot" / f"xen-{suite.xen}-amd64.gz"], stdout=subprocess.PIPE, check=True).stdout
    )
    shutil.copyfile(path / "vmlinuz", root / "root" / "vmlinuz")  # of the guests
    log(f"{suite.name}: writing the image")
    image = path / "dom0.img"
    run("truncate", "-s", IMAGE_SIZE, image)
    run("mke2fs", "-q", "-t", "ext4", "-d", root, image)


def _configure(place: Place, root: Path) -> None:
    run("cp", "-r", "--no-target-directory", DOM0_FILES, root)
    (root / "etc/fstab").write_text("")  # the ramdisk has mounted what there is
    ssh = root / "root" / ".ssh"
    ssh.mkdir(mode=0o700, exist_ok=True)
    public = place.identity.with_suffix(".pub").read_text()
    (ssh / "authorized_keys").write_text(public)
    shutil.copyfile(place.identity, ssh / "id_ed25519")
    (ssh / "id_ed25519").chmod(0o600)
    units = root / "etc/systemd/system"
    wanted = units / "multi-user.target.wants"
    wanted.mkdir(exist_ok=True)
    for name in ENABLED:
        (wanted / name).symlink_to(f"../{name}")
    (wanted / "etcd.service").unlink()  # the package's default member, which only slows the boot
    for name in (*MASKED, *UNUSED):
        (units / name).unlink(missing_ok=True)
        (units / name).symlink_to("/dev/null")
    generators = root / "etc/systemd/system-generators"
    generators.mkdir(exist_ok=True)
    for path in (root / "usr/lib/systemd/system-generators").iterdir():
        if path.name != GENERATOR:
            (generators / path.name).symlink_to("/dev/null")
    for path in (root / "etc/ssh").glob("ssh_host_*"):
        path.unlink()
    run("ssh-keygen", "-A", "-f", root)
