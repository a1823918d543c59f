"""One restart makes a PV guest of xen-tools protectable, and a restart that fails is undone.

These steps follow section 4 of docs/guide/cluster.md.
"""

from __future__ import annotations

import re

from checkpointd.util.errors import HypervisorError, UnsupportedGuestError
from tests.support.docs.examples import code_block
from tests.support.lab.guests import ADDRESS, MAC
from tests.support.tour import debian
from tests.support.tour.plan import step
from tests.support.tour.site import Host, Site, in_parallel
from tests.system.tour.installation import FILE, UUID, cluster
from tests.system.tour.procedures import fail_over, protect_with_restart

AUTOSTART = "/etc/xen/auto/web.cfg"
# As from xen-tools 4.9 with --lvm. `tsc_mode` and `extra` only save time (see installation.py).
PV = f"""
#
#  Kernel + memory size
#
kernel      = '/srv/xen/web/vmlinuz'
extra       = 'elevator=noop quiet mitigations=off cryptomgr.notests'
ramdisk     = '/srv/xen/web/initrd.img'

vcpus       = '1'
memory      = '256'
tsc_mode    = 'native'

#
#  Disk device(s).
#
root        = '/dev/xvda2 ro'
disk        = [
                  'phy:/dev/vg/web-disk,xvda2,w',
                  'phy:/dev/vg/web-swap,xvda1,w',
              ]

name        = 'web'
vif         = [ 'ip={ADDRESS} ,mac={MAC},bridge=guests' ]

on_poweroff = 'destroy'
on_reboot   = 'restart'
on_crash    = 'restart'
"""


def from_guide(text: str) -> str:
    return code_block("guide/cluster.md", text).strip().removeprefix("alpha# ")


def domain_of(host: Host) -> tuple[int, str]:
    """Return the guest's domid and its type."""
    listing = host.run("""xl list -l web | grep -E '"(domid|type)":'""")
    return int(re.findall(r'"domid": (\d+)', listing)[0]), re.findall(r'"type": "(\w+)"', listing)[0]


def start_volumes_at_partition(host: Host) -> None:
    """Create the volume group again, so that its first volume has the guest's file system. That saves a copy."""
    device, start = "/dev/disk/by-id/ata-*storage*", (debian.FIRST_EXTENT + debian.PARTITION) >> 10
    host.run(f"vgremove -f vg; pvremove {device}; pvcreate -y --dataalignment {start}k {device}; vgcreate vg {device}")


@step(after=cluster)
def xen_tools(site: Site) -> None:
    """The guest runs as xen-tools creates it: PV, on `xvda1` and `xvda2`, without a UUID, and with an autostart."""
    a = site.a
    a.run("xl shutdown -w web; while xl domid web; do sleep 0.5; done")  # its destruction follows
    a.run(f"find /var/lib/checkpointd -name '*{UUID}*' -prune -exec rm -r {{}} +")
    in_parallel(start_volumes_at_partition, a, site.b)
    a.run(f"lvcreate --name web-disk --size {debian.SIZE}b --zero n --wipesignatures n vg")
    a.run("lvcreate --name web-swap --size 4m vg; mkswap /dev/vg/web-swap")
    a.write(FILE, PV)
    a.run(f"mkdir -p /etc/xen/auto; ln -s {FILE} {AUTOSTART}; xl create {FILE}")
    site.served_by(a, booted=True)


@step(after=xen_tools)
def first_guest(site: Site) -> None:
    """The guide's `check` lists all changes, and `protect --restart` makes them with one restart. It fails over."""
    a, refused = site.a, UnsupportedGuestError.exit_code
    domid, kind = domain_of(a)
    check = " ".join(a.run(from_guide("check web --estimate"), code=refused).split())
    expected = ("set uuid", 'type = "pvh"', "block-checkpointd", AUTOSTART, "b accepts", "best type PVH", "link rate")
    assert [text for text in expected if text not in check] == []
    a.checkpointd("protect web --restart --virtio", "partitions as disks", code=refused)
    site.served_by(a)
    protect_with_restart(site, from_guide("protect web --restart"))
    site.served_by(a, booted=True)
    assert (kind, domain_of(a)) == ("pv", (domid + 1, "pvh"))
    a.run(f"test ! -L {AUTOSTART}; xl -N create -q {FILE} >/dev/null")
    assert a.run(f"cat {FILE}.orig") == PV
    site.guest("swapon /dev/xvda1")
    fail_over(site, a, site.b)


@step(after=xen_tools)
def failed_boot(site: Site) -> None:
    """A guest that finds no root after `protect --restart` is booted as it was, with every commit."""
    a = site.a
    a.write(FILE, broken := PV.replace("/dev/xvda2 ro", "/dev/xvda3 ro"))  # an edit since the guest's start
    a.checkpointd("protect web --restart", r"differs\s+from\s+the\s+running", code=UnsupportedGuestError.exit_code)
    expected = r"(?s)apply\s+cmdline.*sent\s+no\s+packet.*booted\s+with\s+its\s+old\s+one"
    a.checkpointd(f"protect web {FILE} --restart --restart-timeout 30s", expected, code=HypervisorError.exit_code)
    site.served_by(a, booted=True)
    assert (domain_of(a)[1], a.run(f"cat {AUTOSTART}")) == ("pv", broken)
    site.b.run("lvs --noheadings vg", r"\A\Z")
