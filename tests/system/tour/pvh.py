"""A PVH guest in a cluster survives power failures, failed disks and cables, maintenance and changes, under Remus and
in COLO mode.
"""

from __future__ import annotations

import re
import secrets

from tests.support.docs.examples import code_block
from tests.support.harness import advice
from tests.support.lab.guests import ADDRESS
from tests.support.lab.machine import OLDER_CPU
from tests.support.tour import debian
from tests.support.tour.plan import step
from tests.support.tour.site import Host, Site, in_parallel, until
from tests.system.tour import procedures
from tests.system.tour.installation import (
    FILE,
    MEMBERS,
    PVH,
    UUID,
    VOLUME,
    boot_new_host,
    cluster,
    install_package,
    join,
)
from tests.system.tour.procedures import cut_power_after_output_ack, fail_over, metric, reconfigure, wait_output_acked

THIN, LARGE = "/dev/vg/web-data", "/srv/xen/web/large.img"
LAST_MIB = (2 << 20) - 1  # of LARGE, which has 2 TiB
# A kernel that waits for its root device for ever.
IDLE_GUEST = 'name="idle"; type="pvh"; tsc_mode="native"; kernel="/srv/xen/web/vmlinuz"'
IDLE_GUEST += '; ramdisk="/srv/xen/web/initrd.img"; extra="rootdelay=9999 quiet cryptomgr.notests"'


def with_disks(**volumes: str) -> str:
    disks = "".join(
        f', "format=raw,vdev={name},access=rw,script=block-checkpointd,target={path}"' for name, path in volumes.items()
    )
    return PVH.replace(f'{VOLUME}"', f'{VOLUME}"{disks}')


def run_remedies(refusal: str, *hosts: Host) -> None:
    """Run the command line that a refusal prints for each of these hosts."""
    remedies = advice.advised(refusal)
    assert [name for name, _ in remedies] == [host.name for host in hosts]
    for host, (_, line) in zip(hosts, remedies, strict=True):
        host.run(f"echo y | ({line})")  # lvremove prompts also without a terminal


# -- docs/guide/cluster.md -------------------------------------------------------------------------------------------


@step(after=cluster)
def estimate(site: Site) -> None:
    """`check --estimate` samples the unprotected guest."""
    procedures.estimate(site, "PVH")


@step(after=cluster)
def protect(site: Site) -> None:
    """`protect` creates the standby's volume, and copies the running guest."""
    site.a.checkpointd("protect web", "web is protected by b")


@step(after=protect)
def failover(site: Site) -> None:
    """The guest survives a power failure of its host, and of the etcd member there."""
    fail_over(site, site.a, site.b)
    site.b.checkpointd("status", r"(?s)DEGRADED.*2 of 3 members.*web +unprotected +b", code=1)
    history = site.b.checkpointd("history web", "Failover from a to b")
    site.notes += re.findall(r"again after [\d.]+ s", history)


@step(after=failover)
def self_healing(site: Site) -> None:
    """The lost host returns, becomes the standby, and takes over in a second failover."""
    site.a.power_on()
    site.protected_on(site.b)
    fail_over(site, site.b, site.a)


@step(after=failover)
def replace_host(site: Site) -> None:
    """A new host replaces the lost one and its etcd member."""
    new, b = site.a, site.b
    new.machine.delete_disks()
    new.package = None
    boot_new_host(site, new)
    install_package(site, new)
    b.checkpointd("cluster remove a --yes")
    b.run("mkdir bundles; mv ca bundles")
    b.checkpointd(f"cluster certificates {MEMBERS.replace('a=', 'delta=')} --out bundles")
    b.run(f"scp -r bundles/delta {new.address}:")
    join(new, "delta", "--in-place-of a")
    assert site.protected_on(b)["standby"] == "delta"
    procedures.check_replica(site, new)


@step(after=protect)
def switchover(site: Site) -> None:
    """A switchover retains the memory, on a host without room for two copies. That replica then takes over."""
    free = int(site.a.run("xl info free_memory"))
    site.a.run(f"""xl create -pe /dev/null '{IDLE_GUEST}; memory={free - 64}'""")
    procedures.switch_over_with_retained_memory(site)
    fail_over(site, site.b, site.a)


@step(after=protect)
def restart_secondary(site: Site) -> None:
    """A restart of the secondary retains the replica's pages. That replica then takes over."""
    procedures.restart_secondary(site)
    fail_over(site, site.a, site.b)


@step(after=protect)
def reboot_host(site: Site) -> None:
    """A reboot of the owner moves the guest, and `undrain --return-guests` moves it back."""
    site.a.run("systemctl --no-block reboot")
    site.served_by(site.b)
    until(lambda: not site.a.is_on, "the shutdown")  # QEMU exits at a reboot
    site.a.power_on()
    site.a.run("journalctl --boot -1 --unit checkpointd --lines 40", "(?s)web -> b.*a is empty")
    site.a.checkpointd("undrain a --return-guests --wait", "web now runs on a")
    site.served_by(site.a)


@step(after=protect)
def poweroff_hosts(site: Site) -> None:
    """The owner powers off long after its standby, and shuts the guest down cleanly. It boots with that host."""
    a, b = site.a, site.b
    with a.logs("continues without b"):  # otherwise the guest may move first
        b.run("systemctl --no-block poweroff")
    a.run("systemctl --no-block poweroff")
    until(lambda: not (a.is_on or b.is_on), "the poweroff")
    a.power_on()
    a.run("journalctl --boot -1 --unit checkpointd --lines 40", "a runs no guest")
    site.served_by(a, booted=True)


@step(after=protect)
def ups_poweroff(site: Site) -> None:
    """A UPS powers all hosts off. The standby returns without the owner, and boots the guest with every commit. The
    former owner then becomes the standby.
    """
    a, b, c = site.hosts
    for host in (b, c, a):  # the standby is first, so it has to wait for the guest's last writes
        host.run("sleep 2; systemctl --no-block poweroff")
    until(lambda: not site.running, "the poweroff")
    journal = "journalctl --boot -1 --output short-monotonic --unit 'checkpointd*' --lines 80"
    in_parallel(Host.power_on, b, c)
    b.run(journal, "b runs no guest")
    site.served_by(b, booted=True)
    a.power_on()
    a.run(journal, "a runs no guest")
    site.protected_on(b)
    procedures.check_replica(site, a)


@step(after=protect)
def zones(site: Site) -> None:
    """`status` warns until all zones are declared. The guide's event hook mails the loss of a zone."""
    a, b = site.a, site.b
    b.write("/usr/local/bin/mail", '#!/bin/sh\nlogger "mail at priority $(nice): $2"\n')
    b.write("/usr/local/sbin/checkpointd-mail", code_block("guide/scripting.md", "mail -s").lstrip())
    b.write("/etc/checkpointd.toml", code_block("guide/scripting.md", "event-hook ="))
    b.run("chmod +x /usr/local/bin/mail /usr/local/sbin/checkpointd-mail")
    for host, options, problem in (
        (a, "--zone east", "because +b +has +none"),
        (b, "--zone west", "--etcd-zone +c=ZONE"),
        (a, "--etcd-zone c=north", ""),
    ):
        host.checkpointd(f"cluster join {options}", "in the zone")
        site.protected_on(a)
        a.checkpointd("status --wait protected | tr '\\n' ' '", f"DEGRADED.*{problem}" if problem else "HEALTHY")
    a.checkpointd("check web", "ok +zones")
    with b.logs("mail at priority 10: .*promoting -> active"):
        fail_over(site, a, b)


@step(after=protect)
def third_host(site: Site) -> None:
    """A third Xen host joins."""
    install_package(site, site.c)
    join(site.c, "c")


@step(after=third_host)
def drain(site: Site) -> None:
    """`drain` copies the disk to a learner while the guest is protected. The empty host leaves the cluster."""
    with site.b.logs(r"(?s)\A((?!protected ->).)*The learner c has caught up", limit=60):
        site.c.checkpointd("drain a", "(?s)web -> b.*web is protected by c.*a is empty")
    site.served_by(site.b)
    site.a.checkpointd("cluster leave --yes")
    fail_over(site, site.b, site.c)


@step(after=third_host)
def standby_lost(site: Site) -> None:
    """The third host replaces a lost standby."""
    with site.a.logs("-> protected"):
        site.cut_power(site.b)
        site.served_by(site.a)
    assert site.a.status()["standby"] == "c"
    procedures.check_replica(site, site.c)


@step(after=protect)
def both_hosts_lost(site: Site) -> None:
    """Both hosts lose power. The owner returns, and boots the guest."""
    site.cut_power(site.a, site.b)
    site.a.power_on()
    site.served_by(site.a, booted=True)


@step(after=protect)
def only_standby_returns(site: Site) -> None:
    """Both hosts lose power under load. The standby returns, and boots the guest with every commit."""
    site.cut_power(site.b, site.a)
    site.b.power_on()
    site.served_by(site.b, booted=True)


@step(after=protect)
def first_boot_fails(site: Site) -> None:
    """Both hosts lose power. The standby fails to boot the guest, and loses its volume. The former owner boots it."""
    a, b = site.a, site.b
    b.run("head -c 1M /dev/zero >/srv/xen/web/vmlinuz; sync")
    site.cut_power(b, a)
    with b.logs("(?i)boot.* has failed"):
        b.power_on()
    b.run("dmsetup wipe_table --force vg-web")
    a.power_on()
    site.served_by(a, booted=True)


@step(after=protect)
def restored_volume(site: Site) -> None:
    """The volume of a crashed owner is rolled back to a snapshot. It does not become a standby with that content."""
    a, b = site.a, site.b
    a.run("lvcreate --snapshot --size 100M --name web-old vg/web")
    token, sector = secrets.token_hex(), debian.PARTITION // debian.SECTOR - 2  # unused
    site.guest(f"echo {token} | dd of=/dev/xvda seek={sector} conv=fsync")
    a.run("lvconvert --merge vg/web-old", "next activation")
    site.client.wait(20, 300)
    fail_over(site, a, b)
    with b.logs("(?i)split.brain|syncing -> protected"):
        a.power_on()
    if b.status()["split_brain"]:  # a sample has shown the rollback; otherwise none has verified the volume
        site.notes.append("refused until `discard`")
        a.checkpointd("discard web --yes")
    site.protected_on(b)
    a.checkpointd(f"disk quiesce web -- dd if={VOLUME} skip={sector} count=1", token)
    procedures.check_replica(site, a)


@step(after=protect)
def purge(site: Site) -> None:
    """`unprotect --purge` deletes the replica. `protect` overwrites other data only after `discard`."""
    a, b = site.a, site.b
    a.checkpointd("unprotect web --purge")
    assert "web" not in b.run("lvs; xl list")
    b.run(f"lvcreate --yes --name web --size {debian.SIZE}b vg; echo precious | dd of={VOLUME} conv=fsync")
    refusal = a.checkpointd("protect web", "checkpointd discard", code=None)
    b.run(f"head -c 8 {VOLUME}", "precious")
    run_remedies(refusal, b)
    a.checkpointd("protect web", "is protected by b")
    procedures.check_replica(site, b)


@step(after=protect)
def unprotected_reboot(site: Site) -> None:
    """After `unprotect`, the guest can still reboot."""
    site.a.checkpointd("unprotect web")
    site.a.run("xl reboot web")
    site.served_by(site.a, booted=True)


@step(after=protect)
def restore_etcd(site: Site) -> None:
    """A restore of etcd freezes the cluster until `cluster rebuild`."""
    a, b, c = site.hosts
    c.run(f". /etc/etcd/checkpointd/etcdctl.env; etcdctl snapshot save db; scp db {a.address}:; scp db {b.address}:")
    in_parallel(lambda host: host.run("systemctl stop etcd"), a, b, c)
    site.served_by(a)
    with b.logs("ERROR +checkpointd.cluster.agent.events.*cluster rebuild"):
        in_parallel(lambda host: host.run(f"sh {host.name}/setup-etcd --restore db"), a, b, c)
    b.checkpointd("cluster rebuild", "(?s)web: owner a, standby b.*stay frozen: 0")
    site.protected_on(a)


# -- docs/guide/operations.md, drill.md and guest.md -----------------------------------------------------------------


@step(after=protect)
def monitoring(site: Site) -> None:
    """The commands that only read, the metrics, `reload` and a backup work. A bridge without an uplink warns."""
    a, b = site.a, site.b
    with a.stays_protected():
        b.checkpointd("status", r"(?s)HEALTHY.*web +protected +a +b")
        a.checkpointd("check web --estimate", "The guest is suspended for")
        b.checkpointd("runbook split-brain", "discard")
        b.checkpointd("disk list", VOLUME)
        a.checkpointd("diagnose --output report.tar.gz")
        a.run("tar xzOf report.tar.gz | grep -m 1 xen_version")
        for phase in ("pause", "send", "ack", "commit"):
            assert metric(a, f"epoch_{phase}_seconds_sum") > 0
        assert metric(b, "audit_pages_total") > 0
        a.write("/etc/checkpointd.toml", '[primary]\ninterval = "300ms"\n')
        a.checkpointd("reload")
        assert metric(a, "interval_seconds") == 0.3
        b.checkpointd("disk quiesce web -- lvcreate --snapshot --size 100M --name web-backup vg/web")
        b.run(f"e2fsck -fp $(losetup -f --show -o {debian.PARTITION} /dev/vg/web-backup) || [ $? = 1 ]", "files")

    # A second NIC on a bridge without an uplink causes a warning, until that is accepted on both hosts.
    in_parallel(lambda host: host.run("ip link add backend up type bridge"), a, b)
    a.run("xl network-attach web bridge=backend")
    until(lambda: "web on a and b: The guest's bridge backend" in b.checkpointd("status || true"), "the warning")
    site.protected_on(a)
    b.checkpointd("status", r"(?s)DEGRADED.*bridge backend.*web +protected +a +b")
    a.checkpointd("check web", r"(?s)bridge\s+backend.*peer bridge")
    with a.stays_protected():
        in_parallel(lambda host: host.run("ip link set backend alias checkpointd:no-uplink"), a, b)
        until(lambda: "HEALTHY" in b.checkpointd("status || true"), "the end of the warning")


@step(after=protect)
def drill(site: Site) -> None:
    """A drill runs an isolated copy with every commit. A failover aborts the next drill."""
    with site.a.stays_protected():
        procedures.drill(site)
    procedures.fail_over_during_drill(site)


@step(after=protect)
def cables(site: Site) -> None:
    """One of two replication links fails without a resync. The loss of the uplink then moves the guest."""
    with site.a.stays_protected():
        site.a.machine.monitor("set_link link-b off")
        site.served_by(site.a)
        assert [link["active"] for link in site.protected_on(site.a)["primary"]["links"]] == [False, True]
    site.a.machine.monitor("set_link wire off")
    site.served_by(site.b)


@step(after=protect)
def failed_volume(site: Site) -> None:
    """The guest moves off a volume that fails, and gets no I/O error."""
    site.a.run("dmsetup wipe_table --force vg-web")
    site.served_by(site.b)
    assert not re.search("I/O error|EXT4-fs error", site.guest("dmesg --level err,crit"))


@step(after=protect)
def hung_volume(site: Site) -> None:
    """The guest moves off a volume that hangs, before that counts as a failure."""
    with site.a.logs(r"(?s)\A((?!has hung for).)*-> handed-over"):
        site.a.run("dmsetup suspend --noflush --nolockfs --noudevsync vg-web")
    site.served_by(site.b)
    assert not re.search("I/O error|EXT4-fs error", site.guest("dmesg --level err,crit"))


@step(after=protect)
def guest_crash(site: Site) -> None:
    """A guest that hangs with Xen's watchdog is booted and protected again."""
    hang = "sleep 1; fsfreeze -f /; echo >/x"  # each checkpoint restarts the watchdog, until the guest cannot suspend
    site.guest(f"modprobe xen_wdt timeout=3; echo >/dev/watchdog; ({hang}) </dev/null >/dev/null 2>&1 &")
    assert site.protected_on(site.a, booted=True)["recent_crashes"] == 1


@step(after=protect)
def frozen_file_system(site: Site) -> None:
    """With the guest settings, `fsfreeze` keeps the guest protected, and its journal omits the checkpoints."""
    site.a.run(f"scp -r /usr/share/doc/checkpointd/examples/guest/etc root@{ADDRESS}:/")
    site.guest("systemd-tmpfiles --create checkpointd-guest.conf; systemctl daemon-reload")
    site.guest("systemctl restart systemd-sysctl systemd-journald")
    site.guest("grep -H . /sys/module/tcp_cubic/parameters/hystart", "hystart:0")
    # The timer starts first. Otherwise a suspend attempt can delay its start, and the freeze exceeds the guide's 3 s.
    freeze = "sleep 3 & timer=$!; fsfreeze -f /; (echo >/x) & wait $timer; fsfreeze -u /"
    with site.a.stays_protected():
        site.guest(f"journalctl -n 1 --cursor-file /run/cursor; {freeze}")
        site.served_by(site.a)
    assert "OOM killer" not in site.guest("journalctl -t kernel --cursor-file /run/cursor", "Freezing .* failed after")


@step(after=protect)
def throttle(site: Site) -> None:
    """A busy guest is throttled, stays protected, and fails over."""
    procedures.fail_over_while_throttled(site)


@step(after=protect)
def soak(site: Site) -> None:
    """The daemons, xenstored, dom0 and Xen do not grow in a short soak."""
    procedures.soak(site)


@step(after=protect)
def large_fsync(site: Site) -> None:
    """An `fsync` that exceeds the write log keeps the guest protected, and survives a failover."""
    site.guest(f"cd /proc/sys/vm; echo {200 << 20} | tee dirty_bytes dirty_background_bytes")
    with site.a.stays_protected():
        checksum = site.guest("head -c 80M /dev/urandom >/large; sync /large; cksum /large")
    fail_over(site, site.a, site.b)
    assert site.guest("cksum /large") == checksum


# -- docs/guide/changes.md and docs/reference/storage.md -------------------------------------------------------------


@step(after=protect)
def resize(site: Site) -> None:
    """The disk grows, and the memory shrinks by ballooning. Both sizes survive a failover."""
    procedures.grow_disk(site, "xvda")
    site.a.run("xl mem-set web 224; until xl list web | grep ' 224 '; do sleep 1; done")
    site.protected_on(site.a)
    fail_over(site, site.a, site.b)
    site.b.run("xl list web", " 224 ")
    site.guest("blockdev --getsize64 /dev/xvda", str(512 << 20))


@step(after=protect)
def older_cpu(site: Site) -> None:
    """The standby returns with an older CPU. With the printed `cpuid` setting, the guest is protected and fails over.

    PostgreSQL computes its checksums with SSE 4.2 if the guest's CPU has that.
    """
    a, b = site.a, site.b
    site.guest("grep -m 1 flags /proc/cpuinfo", "sse4_2")
    site.cut_power(b)
    with a.logs("b cannot be the standby. The secondary does not support"):
        b.power_on(OLDER_CPU)
    site.served_by(a)
    status = a.run("until checkpointd status >status; grep -q cpuid= status; do sleep 1; done; cat status")
    assert re.search(rf"(?s)DEGRADED.*web +unprotected.*`checkpointd configure web {FILE} --restart`", status)
    setting = re.findall(r"cpuid=\[[^]]*]", status)[0]
    reconfigure(site, f"{PVH}{setting}\n")
    assert "sse4_2" not in site.guest("grep -m 1 flags /proc/cpuinfo", "sse4_1")
    fail_over(site, a, b)


@step(after=protect)
def stopped_guest(site: Site) -> None:
    """`cluster shutdown` leaves two equal copies. The stopped guest moves, and `cluster start` boots it there."""
    a, b = site.a, site.b
    a.checkpointd("cluster shutdown", "b has all its disk writes")
    assert a.run(f"cksum <{VOLUME}") == b.run(f"cksum <{VOLUME}")
    a.run(f"xl create {FILE}", "checkpointd start", code=None)
    a.checkpointd("switchover web")
    a.checkpointd("cluster start", "(?s)web runs on b.*is protected by a")
    site.served_by(b, booted=True)


@step(after=protect)
def modified_volume(site: Site) -> None:
    """A volume that dom0 has modified boots only after `disk accept`, and replaces the replica only after `discard`."""
    a, b = site.a, site.b
    b.checkpointd("stop web", "is stopped on a")
    a.run(f"tune2fs -L repaired '{VOLUME}?offset={debian.PARTITION}'")
    a.checkpointd("start web", "disk accept", code=None)
    a.checkpointd("disk accept web --yes")
    with a.logs("(?i)split.brain"):
        a.checkpointd("start web --timeout 5s", code=None)
    label = f"dumpe2fs -h '{VOLUME}?offset={debian.PARTITION}' | grep name"
    b.run(label, "<none>")
    b.checkpointd("discard web --yes")
    site.protected_on(a, booted=True)
    a.checkpointd("start web", "runs on a")
    b.run(label, "repaired")


@step(after=protect)
def add_disks(site: Site) -> None:
    """`configure` adds a thin volume, and a sparse file of 2 TiB. Both stay thin on the standby."""
    a, b = site.a, site.b
    in_parallel(lambda host: host.run("lvcreate --thinpool pool --size 64M --monitor n vg"), a, b)
    a.run(f"lvcreate --thin --name web-data --virtualsize 128M --monitor n vg/pool; truncate --size 2T {LARGE}")
    a.run(f"echo first | dd of={THIN} conv=fsync; echo last | dd of={LARGE} bs=1M seek={LAST_MIB} conv=notrunc,fsync")
    reconfigure(site, with_disks(xvdb=THIN, xvdc=LARGE))
    site.guest("printf ': second' | dd of=/dev/xvdb bs=1 seek=5 conv=fsync; tail -c 1M /dev/xvdc | head -c 4", "last")
    b.checkpointd(f"disk quiesce web -- dd if={THIN} iflag=direct count=1", "first: second")
    b.run(
        f"tail -c 1M {LARGE} | head -c 4; du -m {LARGE}; lvs -o pool_lv,data_percent {THIN}",
        r"(?s)last\d\s.*pool +\d\.",
    )


@step(after=add_disks)
def removed_disk(site: Site) -> None:
    """A removed disk that was modified is added again only after the commands that `configure` prints."""
    a = site.a
    reconfigure(site, PVH)
    a.checkpointd(f"disk unassign web {LARGE}")
    a.run(f"echo modified | dd of={THIN} conv=fsync")
    a.write(FILE, with_disks(xvdb=THIN))
    refusal = a.checkpointd(f"configure web {FILE} --restart", "(?s)disk accept.*lvremove vg/web-data", code=None)
    site.served_by(a)
    with a.stays_protected():
        run_remedies(refusal, a, site.b)
    reconfigure(site, with_disks(xvdb=THIN))
    site.b.checkpointd(f"disk quiesce web -- dd if={THIN} iflag=direct count=1", "modified")


# -- docs/guide/colo.md ----------------------------------------------------------------------------------------------


@step(after=protect)
def colo(site: Site) -> None:
    """In COLO mode, commits are confirmed without a checkpoint."""
    with site.a.stays_protected():
        # The VM shares one processor with dom0. With the default interval, a step's commands would cause a fallback.
        with site.a.logs("The mode in effect is colo"):
            site.b.checkpointd("protect web --mode colo --interval 500ms")
        wait_output_acked(site)
        assert site.protected_on(site.a)["primary"]["colo"]["released_by_comparison"] > 0


@step(after=colo)
def colo_failover(site: Site) -> None:
    """The secondary VM is promoted, and can then reboot."""
    with site.b.logs("The running secondary VM was promoted", limit=60):
        cut_power_after_output_ack(site)
        site.served_by(site.b)
    site.b.run("xl reboot web")
    site.served_by(site.b, booted=True)


@step(after=colo)
def colo_both_vms_lost(site: Site) -> None:
    """After the loss of both VMs, the guest boots on the standby with every commit."""
    cut_power_after_output_ack(site)
    site.b.run("xl destroy web--secondary-vm || true")  # the secondary may complete that first
    site.served_by(site.b, booted=True)


@step(after=colo)
def colo_vm_lost(site: Site) -> None:
    """The loss of the secondary VM causes a fallback to Remus, and COLO returns."""
    wait_output_acked(site)
    site.b.run("xl destroy web--secondary-vm || true")
    assert site.protected_on(site.a)["primary"]["colo"]["fallbacks"] > 0
    wait_output_acked(site)


@step(after=colo)
def colo_secondary_killed(site: Site) -> None:
    """COLO returns after a crash of the secondary. The guest survives another crash, during its promotion."""
    site.b.run("systemctl set-environment CHECKPOINTD_FAULTS=xl.vm-disk-moved=kill")
    with site.a.logs("syncing -> protected"):
        site.b.run("systemctl kill --signal KILL --kill-whom main checkpointd-secondary")
    wait_output_acked(site)
    assert site.b.run("systemctl unset-environment CHECKPOINTD_FAULTS; xl list").count("web") == 1
    with site.b.logs("checkpointd-secondary.service: Main process exited, code=killed", limit=60):
        cut_power_after_output_ack(site)
        site.served_by(site.b)


@step(after=colo)
def colo_neighbour(site: Site) -> None:
    """A second guest stays protected while COLO compares a flood of packets. Both guests then fail over."""
    a, b = site.a, site.b
    a.run(f"xl create /dev/null '{IDLE_GUEST}; memory=160; uuid=\"{UUID[:-1]}2\"'")
    a.checkpointd("protect idle", "is protected by b")
    wait_output_acked(site)
    compared = 'colo_released_packets_total.*"comparison"'
    before = metric(a, compared)
    with a.stays_protected():
        a.run(f"ping -q -f -l 32 -s 1400 -w 4 {ADDRESS}")
        site.protected_on(a)
    assert metric(a, compared) > before + 32
    fail_over(site, a, b)
    b.run("until xl list idle | grep -e ' -b---- '; do sleep 1; done")


@step(after=colo)
def colo_throttle(site: Site) -> None:
    """A guest in COLO mode that becomes busy is throttled, if necessary under Remus, and fails over."""
    wait_output_acked(site)
    procedures.fail_over_while_throttled(site)
