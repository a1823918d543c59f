"""A mirrored PVH, PV or virtio guest boots on its standby with every commit, and a drain moves it live.

These steps follow docs/guide/modes.md.
"""

from __future__ import annotations

from tests.support.docs.examples import code_block
from tests.support.tour.plan import step
from tests.support.tour.site import LIMIT, Site, until
from tests.system.tour import procedures
from tests.system.tour.first_guest import domain_of, xen_tools
from tests.system.tour.installation import cluster
from tests.system.tour.procedures import SENT, metric
from tests.system.tour.virtio import first_virtio_prepare

FIRST_PAGES = 8 << 20  # bytes; more than the client's commits write meanwhile, and a small part of the memory


def mirror_with_restart(site: Site, options: str = "") -> None:
    command = code_block("guide/guest-types.md", "--restart --mode disks").strip()
    site.a.run(f"{command} {options} --restart-timeout 10m", "web is mirrored by b")
    site.served_by(site.a, booted=True)


def lose_owner(site: Site) -> None:
    with site.b.logs("Booting the guest with its disks"):
        site.cut_power(site.a)
    site.served_by(site.b, booted=True)


@step(after=cluster)
def mirror(site: Site) -> None:
    """`protect --mode disks` copies only the disk, and the guest is then healthy."""
    site.a.run(code_block("guide/modes.md", "protect web --mode disks").strip().splitlines()[0], "is mirrored by b")
    site.a.checkpointd("status", r"(?s)HEALTHY.*web +mirrored +a")
    assert "web" not in site.b.run("xl list")


@step(after=mirror)
def owner_lost_in_sync(site: Site) -> None:
    """The owner loses power while the memory is synced. The guest boots on the standby with every commit."""
    a = site.a
    before = metric(a, SENT)
    a.checkpointd("protect web --mode remus --no-wait")
    until(lambda: site.client.wait(1, LIMIT) and metric(a, SENT) > before + FIRST_PAGES, "the first pages")
    lose_owner(site)
    assert b"-> protected" not in a.journal.read_bytes()


@step(after=mirror)
def mode_changes(site: Site) -> None:
    """The guest becomes protected without a new session, and then fails over with its memory."""
    with site.a.logs(r"(?s)\A((?!-> syncing).)*mirrored -> protected", limit=60):
        site.a.checkpointd("protect web --mode remus", "web is protected by b")
    procedures.fail_over(site, site.a, site.b)


@step(after=xen_tools)
def mirrored_pv(site: Site) -> None:
    """The guest of xen-tools is mirrored as a PV guest. It passes a drill, and boots on the standby."""
    mirror_with_restart(site)
    site.a.checkpointd("switchover web --dry-run", "cannot move live")
    site.b.checkpointd("drill web --timeout 10m", r"it\s+has\s+booted")
    lose_owner(site)
    assert domain_of(site.b)[1] == "pv"


@step(after=first_virtio_prepare)
def mirrored_virtio(site: Site) -> None:
    """`protect --restart --virtio --mode disks` converts the guest, and mirrors it."""
    mirror_with_restart(site, "--virtio")
    site.guest("findmnt /", "/dev/sda1")


@step(after=mirrored_virtio)
def mirrored_drain(site: Site) -> None:
    """`drain` moves the mirrored virtio guest with its connection. After `undrain`, it is mirrored again."""
    site.b.checkpointd("drain a", "web -> b")
    site.served_by(site.b)
    site.b.checkpointd("undrain a")
    assert site.b.status("--wait", "protected")["state"] == "mirrored"
