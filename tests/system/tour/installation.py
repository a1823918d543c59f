"""The package installs, the guest boots, and two hosts form a cluster.

These steps follow docs/guide/install.md, and precede all others. The hosts a, b and c are the guides' alpha, beta and
gamma. All daemons have their default options and timeouts.
"""

from __future__ import annotations

from pathlib import Path

from tests.support.lab.guests import MAC
from tests.support.lab.paths import HOSTS, LINK_NET, SECOND_LINK_NET, TOOLS
from tests.support.tour import debian, package
from tests.support.tour.plan import step
from tests.support.tour.site import Host, Site, in_parallel

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
FILE = "/etc/xen/web.cfg"
VOLUME = "/dev/vg/web"
# The emulator's TSC is not invariant, so by default Xen would emulate each read. The parameters only save time.
PVH = f"""
name = "web"
uuid = "{UUID}"
type = "pvh"
memory = 256
vcpus = 1
tsc_mode = "native"
kernel = "/srv/xen/web/vmlinuz"
ramdisk = "/srv/xen/web/initrd.img"
extra = "root=/dev/xvda1 ro quiet mitigations=off cryptomgr.notests"
vif = ["bridge=guests,mac={MAC}"]
disk = ["format=raw,vdev=xvda,access=rw,script=block-checkpointd,target={VOLUME}"]
"""
MEMBERS = " ".join(f"{name}={LINK_NET}.{number}" for name, number in HOSTS.items())


def boot_new_host(site: Site, host: Host) -> None:
    """Boot a host, and give it a volume group and the guest's kernel."""
    host.power_on()
    host.run("vgcreate vg /dev/disk/by-id/ata-*storage*")
    host.machine.put("/srv/xen/web", site.build.guest / "vmlinuz", site.build.guest / "initrd.img")
    host.machine.put("/usr/local/sbin", *TOOLS.iterdir())


def apt_install(host: Host, build: Path) -> None:
    host.machine.put("/root", build / package.FILE)
    host.run(f"apt install -y ./{package.FILE}; sync")


def install_package(site: Site, host: Host) -> None:
    apt_install(host, site.build.package)
    host.package = site.build.package


def boot_first_hosts(site: Site) -> None:
    site.a.machine.create_disk("storage", site.build.guest / "storage.img")
    in_parallel(lambda host: boot_new_host(site, host), site.a, site.b)


def write_configuration(site: Site, config: str) -> None:
    """Write the guest's file on host a, with at least one vCPU for each processor."""
    site.a.write(FILE, config.replace("vcpus = 1", f"vcpus = {site.build.cpus}"))


def join(host: Host, bundle: str, options: str = "") -> None:
    addresses = f"{host.address},{SECOND_LINK_NET}.{HOSTS[host.name]}"
    host.checkpointd(f"cluster join {bundle} --address {addresses} {options}", "joined")


@step(after=None)
def install(site: Site) -> None:
    """The Debian package installs on two new hosts."""
    boot_first_hosts(site)
    in_parallel(lambda host: install_package(site, host), site.a, site.b)


@step(after=install)
def boot(site: Site) -> None:
    """The guest boots from a logical volume, with the hotplug script."""

    def boot_guest(host: Host) -> None:
        host.run(f"lvcreate --name web --size {debian.SIZE}b --zero n --wipesignatures n vg")
        write_configuration(site, PVH)
        host.run(f"xl create {FILE}")
        site.served_by(host)

    in_parallel(lambda host: boot_guest(host) if host is site.a else boot_new_host(site, host), site.a, site.c)


@step(after=boot)
def cluster(site: Site) -> None:
    """Two hosts form a cluster, with etcd members on both and on a third machine."""
    a, b, c = site.hosts
    a.checkpointd(f"cluster certificates {MEMBERS} --out bundles", "cluster join BUNDLE")
    a.run(f"scp -r bundles/b bundles/ca {b.address}:; scp -r bundles/c {c.address}:; cp -r bundles/a .")
    in_parallel(lambda host: c.run("sh c/setup-etcd", "is running") if host is c else join(host, host.name), a, b, c)
    in_parallel(lambda host: host.run("sync"), a, b, c)
