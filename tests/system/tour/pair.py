"""A pair fences, fails over and fails back, and recovers from failed fences, daemons, volumes and sites.

These steps follow docs/guide/pair.md, with the PVH guest.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from pathlib import Path

from checkpointd.daemon.config import SECONDARY_METRICS_PORT
from checkpointd.util import failpoints
from tests.support.lab import bootdisk
from tests.support.lab.guests import ADDRESS, MAC
from tests.support.lab.requirements import run
from tests.support.tour import debian
from tests.support.tour.plan import step
from tests.support.tour.site import Host, Site, in_parallel, until
from tests.system.tour import procedures
from tests.system.tour.installation import FILE, PVH, UUID, VOLUME, boot
from tests.system.tour.procedures import cut_power_after_output_ack, fail_over
from tests.system.tour.virtio import without

PRIMARY = f"checkpointd-primary@{UUID}"
SECONDARY = "checkpointd-secondary"
CONFIGURATION = """
[secondary]
hypervisor = "xen"
listen = "{host.address}"
fence-command = "lab-fence"

[primary]
hypervisor = "xen"
secondary = "{peer.address}"
"""
# Rewrites a file without a pause and without a flush, so that the two volumes differ at any instant.
WRITER = """
write="dd if=/dev/urandom of=/load bs=16k count=16 oflag=direct conv=notrunc"
$write; sync /load
while $write; do :; done </dev/null >/dev/null 2>&1 &
"""
# Delays each read of the volume by 1,000 ms, and no write. Keeps its former table in /run/table.
SLOW_READS = """
modprobe dm-delay
dmsetup table vg-web >/run/table
awk '{ print $1, $2, "delay", $4, $5, 1000, $4, $5, 0 }' /run/table | dmsetup reload vg-web
dmsetup resume vg-web
"""
# The firmware reads IDE disks without DMA, which would take an hour. So the kernel is on a read-only SCSI disk.
IDE = f"""{without(PVH, "type", "kernel", "ramdisk", "extra")}
type = "hvm"
xen_platform_pci = 0
vga = "none"
vnc = 0
device_model_args = [
    "-device", "lsi53c895a", "-drive", "file=/srv/xen/kernel.img,id=kernel,format=raw,if=none,readonly=on",
    "-device", "scsi-hd,drive=kernel"
]
"""


def trust(host: Host, peer: Host) -> None:
    key = peer.checkpointd("keys show --quiet").split()[-1]
    host.checkpointd(f"keys trust {peer.address} -- '{key}'")


def check_output_blocked(site: Site) -> None:
    """No frame of the guest may leave for 2 s of its host's clock, although the client and dom0 send it requests."""
    site.a.run("sleep 0.2")
    frames = site.wire.seen(lambda frame: frame.source == MAC)
    site.a.run(f"ping -q -i 0.2 -w 2 {ADDRESS}", " 0 received", code=1)
    assert site.wire.seen(lambda frame: frame.source == MAC) == frames


def make_ide_boot_disk(disk: Path, root: Path) -> None:
    """Write a disk with the kernel of the guest in `root`, and an initramfs that has the IDE drivers."""
    (kernel,) = (root / "lib/modules").iterdir()
    with tempfile.TemporaryDirectory(dir=root / "tmp") as name:
        config = shutil.copytree(root / "etc/initramfs-tools", Path(name, "config"))
        (config / "modules").write_text("ata_piix\nsd_mod\next4\n")
        inside = f"/{config.relative_to(root)}"
        run("chroot", root, "mkinitramfs", "-d", inside, "-o", f"{inside}/initrd.img", kernel.name)
        line = "root=/dev/sda1 ro quiet xen_nopv tsc=reliable net.ifnames=0 mitigations=off cryptomgr.notests"
        bootdisk.make(disk, root / "vmlinuz", config / "initrd.img", line)


@step(after=boot)
def pair_prepare(site: Site) -> None:
    """Two hosts exchange keys, and `check` accepts the guest once its volume is assigned."""
    a, b = site.a, site.b
    site.c.machine.pull_plug()
    in_parallel(lambda host: trust(host, b if host is a else a), a, b)
    for host, peer in ((a, b), (b, a)):
        host.write("/etc/checkpointd.toml", CONFIGURATION.format(host=host, peer=peer))
    b.write(FILE, PVH)
    b.run(f"systemctl enable --now {SECONDARY}; lvcreate --name web --size {debian.SIZE}b vg")
    a.checkpointd("check web", r"disk\s+assign", code=None)
    b.checkpointd(f"disk assign {UUID} {VOLUME}")
    a.checkpointd("check web")


@step(after=pair_prepare)
def pair_protect(site: Site) -> None:
    """The primary's unit protects the guest."""
    site.a.run(f"systemctl enable --now {PRIMARY}; sync")
    site.protected_on(site.a)


@step(after=pair_protect)
def pair_failover(site: Site) -> None:
    """When the link fails, the secondary fences the owner, and resumes the guest."""
    site.a.machine.monitor("set_link link-b off")
    site.served_by(site.b)
    assert not site.a.is_on


@step(after=pair_failover)
def pair_failback(site: Site) -> None:
    """The start gate refuses the old owner. The guest is protected in reverse, and `switchover` returns it."""
    a, b = site.a, site.b
    a.power_on()
    a.run(f"xl create {FILE}", "is not started", code=None)
    a.run(f"systemctl disable --now {PRIMARY}; systemctl reset-failed; systemctl enable --now {SECONDARY}")
    b.run(f"systemctl enable --now {PRIMARY}")
    site.protected_on(b)
    b.checkpointd("switchover web", "now runs on")
    site.served_by(a)


@step(after=pair_protect)
def pair_fence_fails(site: Site) -> None:
    """Without a working fence, the guest resumes only after `failover --force`."""
    site.b.run("ln -sf /bin/false /usr/local/sbin/lab-fence")
    with site.b.logs("not fenced"):
        site.cut_power(site.a)
    assert site.b.status()["state"] == "blocked"
    site.b.run("xl list web", code=None)
    site.b.checkpointd("failover web --force", "memory and disks")
    site.served_by(site.b)


@step(after=pair_protect)
def pair_owner_reboots(site: Site) -> None:
    """Without a working fence, the guest fails over once its rebooted owner has tried to start it."""
    site.b.run("ln -sf /bin/false /usr/local/sbin/lab-fence")
    with site.b.logs("not fenced"):
        site.cut_power(site.a)
    site.a.power_on()
    site.a.run(f"xl create {FILE}", "is not started", code=None)
    site.served_by(site.b)


@step(after=pair_protect)
def pair_both_vms_lost(site: Site) -> None:
    """In COLO mode, the secondary VM is lost after the owner. The guest boots on the standby with every commit."""
    a, b, fence = site.a, site.b, "/usr/local/sbin/lab-fence"
    a.write("/etc/checkpointd.toml", CONFIGURATION.format(host=a, peer=b) + 'mode = "colo"\ninterval = "500ms"\n')
    with a.logs("The mode in effect is colo"):
        a.run(f"systemctl reload {PRIMARY}")
    b.run(f"mv {fence} {fence}.real; ln -s /bin/false {fence}")  # so that the failover waits
    with b.logs("not fenced"):
        cut_power_after_output_ack(site, SECONDARY_METRICS_PORT)
    with b.logs("Booting the guest from its disks"):
        b.run(f"xl destroy web--secondary-vm || true; mv {fence}.real {fence}")
        site.served_by(b, booted=True)


@step(after=pair_protect)
def pair_disk_and_secondary_lost(site: Site) -> None:
    """The owner's volume fails while the secondary is dead. The next secondary boots the guest with every commit."""
    a, b = site.a, site.b
    with a.logs("-> disconnected"):
        b.run(f"systemctl kill --signal KILL --kill-whom all {SECONDARY}; systemctl stop {SECONDARY}")
    with a.logs("Input/output error"):
        a.run("dmsetup wipe_table --force vg-web")
    with a.logs("The guest now runs on"), b.logs("Booting the guest from its disks"):
        b.run(f"systemctl start {SECONDARY}")
        site.served_by(b, booted=True)


@step(after=pair_prepare)
def pair_takeover_fails(site: Site) -> None:
    """A secondary that cannot start the guest returns it to the rebooted owner, which boots and protects it."""
    a, b = site.a, site.b
    b.run(f"systemctl set-environment {failpoints.ENVIRONMENT}=secondary.before-start=fail+again")
    b.run(f"systemctl restart {SECONDARY}; systemctl unset-environment {failpoints.ENVIRONMENT}")
    a.run(f"systemctl start {PRIMARY}; sync")
    site.protected_on(a)
    with b.logs("-> failed"):
        site.cut_power(a)
    a.power_on()
    with b.logs("is returned to its primary"):
        a.run(f"xl create {FILE}", "is not started", code=None)
    a.run(f"xl create {FILE}")
    site.served_by(a, booted=True)
    a.run(f"systemctl start {PRIMARY}")
    site.protected_on(a)


@step(after=pair_protect)
def pair_standalone(site: Site) -> None:
    """Without the secondary, output is blocked until `standalone --force`. Without the primary, the guest reboots."""
    with site.a.logs("-> disconnected"):
        site.cut_power(site.b)
    check_output_blocked(site)
    site.a.checkpointd(f"standalone web --force; systemctl stop {PRIMARY}")
    site.served_by(site.a)
    site.a.run("xl reboot web")
    site.served_by(site.a, booted=True)


@step(after=pair_protect)
def pair_fence_secondary(site: Site) -> None:
    """With `on-peer-loss = "fence"`, the primary fences a hung secondary, and releases the output."""
    options = 'on-peer-loss = "fence"\nfence-command = "lab-fence"\nfence-delay = "3s"\n'
    site.a.write("/etc/checkpointd.toml", CONFIGURATION.format(host=site.a, peer=site.b) + options)
    site.a.run(f"systemctl reload {PRIMARY}")
    site.b.run(f"systemctl kill --signal STOP {SECONDARY}")
    until(lambda: not site.b.is_on, "the fence")


@step(after=pair_protect)
def pair_daemons_killed(site: Site) -> None:
    """systemd replaces each killed daemon, and the guest can then fail over."""
    for host, command in ((site.a, f"--kill-whom main {PRIMARY}"), (site.b, f"--kill-whom all {SECONDARY}")):
        with site.a.logs("-> protected"):
            host.run(f"systemctl kill --signal KILL {command}")
        site.protected_on(site.a)
    fail_over(site, site.a, site.b)


@step(after=pair_protect)
def pair_primary_stays_down(site: Site) -> None:
    """The primary is killed, and is not restarted. The guest still fails over when its host is cut off 25 s later."""
    directory = f"/run/systemd/system/{PRIMARY}.service.d"
    site.a.run(f"mkdir {directory}; printf '[Service]\\nRestartSec=1h\\n' >{directory}/late.conf")
    site.a.run(f"systemctl daemon-reload; systemctl kill --signal KILL --kill-whom main {PRIMARY}")
    site.b.run("sleep 25")
    assert site.a.is_on
    site.a.machine.monitor("set_link link-b off")
    site.served_by(site.b)
    assert not site.a.is_on


@step(after=pair_protect)
def pair_failed_state(site: Site) -> None:
    """The primary is killed, and no new one can write to the state directory. The guest fails over."""
    site.a.run("mount --bind --read-only /var/lib/checkpointd /var/lib/checkpointd")
    site.a.run(f"systemctl kill --signal KILL --kill-whom main {PRIMARY}")
    site.served_by(site.b)
    assert not site.a.is_on


@step(after=pair_protect)
def pair_helpers_killed(site: Site) -> None:
    """The NBD server and the supervisor are killed and stopped. Protection returns without an operator."""

    def pid(name: str) -> int:
        file = f"/run/checkpointd/write-log/{UUID}/{name}.json"
        record = json.loads(site.a.run(f"until sleep 0.3; cat {file} 2>/dev/null; do :; done"))
        return int(record.get("process", record)["pid"])

    def replace(name: str, signal: str) -> None:
        site.a.run(f"kill -{signal} {(old := pid(name))}")
        until(lambda: pid(name) != old, f"a new {name}")
        site.protected_on(site.a)

    replace("server", "STOP")
    replace("supervisor", "KILL")
    site.a.run(f"kill -STOP {pid('supervisor')}")  # so the primary has to replace both
    replace("server", "KILL")
    fail_over(site, site.a, site.b)


@step(after=pair_protect)
def pair_recover(site: Site) -> None:
    """With a new key, the tutorial's command protects the guest. `recover` repairs it after all processes die."""
    a, b = site.a, site.b
    a.run(f"systemctl stop {PRIMARY}")
    a.checkpointd("keys renew --force")
    b.checkpointd(f"keys remove {a.address}")
    trust(b, a)
    b.checkpointd("keys list", a.address)
    with a.logs("-> protected"):
        a.run("systemd-run -u manual -p KillMode=process checkpointd primary --domid $(xl domid web) --interval 100ms")
    site.served_by(a)
    site.cut_power(b)
    a.run("systemctl kill --signal KILL --kill-whom all manual")
    a.checkpointd("recover web", "standalone web --force")
    check_output_blocked(site)
    a.checkpointd("standalone web --force")


@step(after=pair_protect)
def pair_reboot_guest(site: Site) -> None:
    """The primary follows a reboot. After a shutdown, `failover --force` moves the stopped guest."""
    a, b = site.a, site.b
    a.run("xl reboot web")
    site.protected_on(a, booted=True)
    with a.logs(f"{PRIMARY}.service: Deactivated successfully"):
        a.run("xl shutdown --wait web")
    b.checkpointd("failover web --force", r"every\s+write\s+up\s+to\s+that\s+shutdown")
    b.run(f"xl create {FILE}")
    site.served_by(b, booted=True)


@step(after=pair_protect)
def pair_poweroff(site: Site) -> None:
    """In a poweroff of both hosts, neither waits for the other, and xendomains shuts the guest down."""
    a, b = site.a, site.b
    in_parallel(lambda host: host.run("systemctl start xendomains; systemctl --no-block poweroff"), a, b)
    until(lambda: not (a.is_on or b.is_on), "the poweroff")
    in_parallel(Host.power_on, a, b)
    journal = "journalctl --boot -1 --output short-monotonic --unit 'checkpointd*' --unit xendomains"
    assert "timed out" not in a.run(journal, r"web \(1\) to shut down\.*done") + b.run(journal)
    a.run(f"xl create {FILE}")
    site.served_by(a, booted=True)


@step(after=pair_protect)
def pair_standby_volume_hangs(site: Site) -> None:
    """The first `xl create` boots the guest although the standby's volume hangs. It is protected after the repair."""
    a, b = site.a, site.b
    with a.logs(f"{PRIMARY}.service: Deactivated successfully"):
        a.run("xl shutdown --wait web")
    b.run("dmsetup suspend --noflush --nolockfs --noudevsync vg-web")
    with b.logs("may boot it without a comparison"):
        a.run(f"xl create {FILE}")
    site.served_by(a, booted=True)
    b.run("dmsetup resume vg-web")
    a.run(f"systemctl start {PRIMARY}")
    site.protected_on(a)


@step(after=pair_protect)
def pair_standby_volume_slow(site: Site) -> None:
    """The guest reboots although each read of the standby's volume takes a second."""
    a, b = site.a, site.b
    b.run(SLOW_READS)
    a.run("xl reboot web")
    site.served_by(a, booted=True)
    b.run("dmsetup reload vg-web /run/table; dmsetup resume vg-web")
    site.protected_on(a)


@step(after=pair_protect)
def pair_both_hosts_lost(site: Site) -> None:
    """Both hosts lose power under load. The guest boots and is protected again, without `--force` or `discard`."""
    a, b = site.a, site.b
    with a.stays_protected():
        site.guest(WRITER)
        site.served_by(a)
    site.cut_power(b, a)
    in_parallel(Host.power_on, a, b)
    b.run(f"until systemctl is-active {SECONDARY}; do sleep 1; done")
    a.run(f"xl create {FILE}")
    site.served_by(a, booted=True)
    a.checkpointd("check web")
    a.run(f"systemctl start {PRIMARY}")
    site.protected_on(a)
    checksum = site.guest("cksum </load", f" {256 << 10}$")
    b.run(f"debugfs -cR 'cat /load' '{VOLUME}?offset={debian.PARTITION}' | cksum", checksum)


@step(after=pair_protect)
def pair_owner_cannot_boot(site: Site) -> None:
    """After a site failure under load, the owner's toolstack is broken. `switchover` moves the guest without it."""
    a, b = site.a, site.b
    with a.stays_protected():
        site.guest(WRITER)
        site.served_by(a)
    site.cut_power(b, a)
    in_parallel(Host.power_on, a, b)
    b.run(f"until systemctl is-active {SECONDARY}; do sleep 1; done")
    b.run(f"xl create {FILE}", r"checkpointd\s+switchover\s+web", code=None)
    a.run(f"systemctl disable --now {PRIMARY}")
    a.run("trap 'pkill -CONT xenstored' EXIT; pkill -STOP xenstored; checkpointd switchover web", "is stopped on")
    # Not one file: its inode may be only in the file system's journal, which is not replayed before the boot.
    b.run(f"cksum <{VOLUME}", a.run(f"cksum <{VOLUME}", f" {debian.SIZE}$").strip())
    b.run(f"xl create {FILE}")
    site.served_by(b, booted=True)
    a.run(f"xl create {FILE}", "runs on the peer", code=None)
    a.run(f"systemctl start {SECONDARY}")
    b.run(f"systemctl start {PRIMARY}")
    site.protected_on(b)


@step(after=pair_protect)
def pair_toolstack(site: Site) -> None:
    """A second domain of the guest is refused. `xl save` ends the protection without a failover."""
    a = site.a
    with a.stays_protected():
        a.run(f"""xl create {FILE} 'name="clone"'""", "still has domain", code=None)
        site.served_by(a)
    with a.logs("The guest has ended: moved"):
        a.run("xl save web web.save")
    a.run("xl restore web.save")
    assert "web" not in site.b.run("xl list")


@step(after=pair_protect)
def pair_hotplug(site: Site) -> None:
    """After `xl block-attach`, the same primary protects the new disk too. `xl pause` is not undone."""
    a, b, volume = site.a, site.b, "/srv/xen/web/second.img"
    in_parallel(lambda host: host.run(f"truncate --size 2M {volume}"), a, b)
    b.checkpointd(f"disk assign web {volume}")
    with a.logs("(?s)have changed.*syncing -> protected"):
        a.run(f"xl block-attach web format=raw,vdev=xvdb,access=rw,script=block-checkpointd,target={volume}")
    a.run(f"systemctl show --property NRestarts {PRIMARY}", "=0")
    assert site.protected_on(a)["primary"]["disks"]["bytes"] == debian.SIZE + (2 << 20)
    a.run("xl pause web; sleep 6; xl list web; xl unpause web", " --p")


@step(after=pair_prepare)
def pair_handed_over(site: Site) -> None:
    """The new owner loses power after a switchover, and boots the guest although its old domain still exists."""
    a, b = site.a, site.b
    fault = f"{failpoints.ENVIRONMENT}=primary.before-destroy=fail"  # the primary exits, and leaves its paused domain
    with a.logs("-> protected"):
        a.run(f"systemd-run -u manual -p KillMode=process -E {fault} checkpointd primary --domid $(xl domid web)")
    site.protected_on(a)
    a.checkpointd("switchover web || true", r"now\s+runs\s+on|has\s+exited")
    site.served_by(b)
    # The start gate queries the former owner only once a primary has stored its port. A clean exit would remove that.
    b.run(f"systemctl --no-block start {PRIMARY}")
    b.run(f"""until grep -q '"port":[1-9]' /var/lib/checkpointd/guests/{UUID}.json; do sleep 0.3; done; sync""")
    site.cut_power(b)
    b.power_on()
    b.run(f"xl create {FILE}", r"no\s+secondary\s+listens", code=None)
    a.run(f"systemctl start {SECONDARY}; xl list web", " -[-b]p")
    b.run(f"xl create {FILE}")
    site.served_by(b, booted=True)
    a.run(f"xl list web; systemctl --no-block start {PRIMARY}; while xl domid web; do sleep 1; done", " -[-b]p")


@step(after=pair_prepare)
def ide_guest(site: Site) -> None:
    """As an HVM guest with IDE and rtl8139, it passes a drill, and fails over."""
    a, b = site.a, site.b
    make_ide_boot_disk(disk := site.place.run / "kernel.img", site.build.guest / "root")
    in_parallel(lambda host: host.machine.put("/srv/xen", disk), a, b)
    b.run("""sed -i '/^listen/a allow-guest-settings = "device_model_args=*"' /etc/checkpointd.toml""")
    b.run(f"systemctl --no-block restart {SECONDARY}")
    code = bootdisk.CHAIN.format(drive=0x81).upper()  # under Xen, the firmware boots only the first disk
    boot_sector = f"echo {code} | basenc --base16 --decode --ignore-garbage | dd of=/dev/xvda conv=fsync"
    site.guest(f"sed -i s/enX0/eth0/ /etc/network/interfaces; {boot_sector}")
    a.write(FILE, IDE)
    a.run(f"xl shutdown --wait web; while xl domid web; do sleep 1; done; xl create {FILE}")
    site.served_by(a, booted=True)
    a.run(f"systemctl start {PRIMARY}")
    site.protected_on(a)
    procedures.drill(site)
    fail_over(site, a, b)


@step(after=pair_prepare)
def save(site: Site) -> None:
    """Xen's verifier accepts what `save` writes, and xl restores it after a conversion to version 2."""
    a = site.a
    a.checkpointd("save web web.save --destroy")
    a.run("cd /usr/lib/xen-4.*; PYTHONPATH=lib/python bin/verify-stream-v2 -f xl -i ~/web.save")
    a.checkpointd("stream verify web.save")
    a.checkpointd("stream show web.save | tail", "HVM_CONTEXT")
    a.checkpointd("stream copy web.save web.v2 --to-version 2")
    a.run("xl restore web.v2")


@step(after=pair_prepare)
def libvirt(site: Site) -> None:
    """The installation guide converts a libvirt guest, and `check` accepts the result."""
    a = site.a
    a.run("xl shutdown --wait web; while xl domid web; do sleep 1; done")
    a.write("plain.cfg", PVH.replace("script=block-checkpointd,", ""))
    a.run("rm /usr/lib/*/libvirt/connection-driver/libvirt_driver_qemu.so")  # its user does not exist
    a.run("sed -i /vme/d /usr/share/libvirt/cpu_map/x86_486.xml")  # no other model matches the emulator's processor
    a.run("libvirtd --daemon; virsh domxml-from-native xen-xl plain.cfg >plain.xml; virsh define plain.xml")
    a.run("virsh start web")
    site.served_by(a, booted=True)
    a.run(f"virsh dumpxml --inactive web >web.xml; virsh domxml-to-native xen-xl web.xml >{FILE}; cat {FILE}", UUID)
    a.run("virsh shutdown web; until virsh domstate web | grep 'shut off'; do sleep 1; done; virsh undefine web")
    a.checkpointd("disk accept web --yes")  # only because the step `boot` has used the hotplug script
    a.run(f"sed -i s/backendtype=qdisk/script=block-checkpointd/ {FILE}; xl create {FILE}")
    site.served_by(a, booted=True)
    a.checkpointd("check web")
