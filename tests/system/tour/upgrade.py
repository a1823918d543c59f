"""A cluster of the previous release is upgraded one host at a time, while its virtio guest serves a client.

These steps follow docs/guide/cluster.md#upgrade-checkpointd.
"""

from __future__ import annotations

from tests.support.lab.guests import join_vlan
from tests.support.tour import package
from tests.support.tour.plan import step
from tests.support.tour.site import Host, Site, in_parallel, until
from tests.system.tour import installation, virtio
from tests.system.tour.procedures import fail_over


@step(after=None)
def released_boot(site: Site) -> None:
    """Two hosts install the previous release, and one boots the guest."""
    released = package.ensure_released(site.place)
    installation.boot_first_hosts(site)
    in_parallel(lambda host: installation.apt_install(host, released), site.a, site.b)
    installation.boot.body(site)


@step(after=released_boot)
def released_convert(site: Site) -> None:
    """That release's script prepares the guest, which restarts as a virtio guest."""
    virtio.prepare(site)
    virtio.create_again(site, virtio.VIRTIO)


@step(after=released_convert)
def released_protect(site: Site) -> None:
    """The hosts form a cluster, and protect the virtio guest."""
    installation.cluster.body(site)
    site.a.checkpointd("protect web", "web is protected by b")


def upgrade_host(site: Site, host: Host) -> None:
    host.checkpointd(f"drain {host.name}")
    host.run("systemctl stop checkpointd")
    host.run("systemctl stop checkpointd-secondary")
    installation.install_package(site, host)
    host.run("systemctl --no-block reboot")
    until(lambda: not host.is_on, "the shutdown")  # QEMU exits at a reboot
    host.power_on()
    host.checkpointd(f"undrain {host.name}")


@step(after=released_protect)
def upgrade(site: Site) -> None:
    """Both hosts are upgraded in turn. The guest keeps its connection, its VLAN and its cache mode."""
    site.guest(join_vlan("enX0", 2))
    upgrade_host(site, site.b)
    site.protected_on(site.a)
    upgrade_host(site, site.a)
    site.protected_on(site.b)
    virtio.check_devices(site, site.b, "write through")


@step(after=upgrade)
def upgrade_failover(site: Site) -> None:
    """`status` asks for the reboot of that guest. It keeps its devices in a failover."""
    virtio.check_light_epochs(site, site.b)
    site.b.checkpointd("status", r"Reboot\s+the\s+guest")
    fail_over(site, site.b, site.a)
    virtio.check_devices(site, site.a, "write through")


@step(after=upgrade)
def upgrade_reboot(site: Site) -> None:
    """The guest's reboot gives it a write cache, with the same configuration."""
    site.guest("systemctl --no-block reboot")
    site.protected_on(site.b, booted=True)
    site.guest(join_vlan("enX0", 2))
    virtio.check_devices(site, site.b, "write back")
    assert "no-write-cache" not in site.b.checkpointd("status")
