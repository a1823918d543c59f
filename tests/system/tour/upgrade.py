"""The steps for a site that runs the previous release: docs/reference/compatibility.md."""

from __future__ import annotations

from tests.support.tour import package
from tests.support.tour.plan import step
from tests.support.tour.site import Site, in_parallel
from tests.system.tour import installation, virtio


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
