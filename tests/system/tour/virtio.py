"""The same guest is converted to virtio, gets light epochs, and survives the loss of its host or its QEMU.

These steps follow docs/guide/guest-types.md.
"""

from __future__ import annotations

import random
import re
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.docs.examples import code_block
from tests.support.lab.guests import ADDRESS, PING_IN_VLAN, join_vlan
from tests.support.lab.requirements import compile_static
from tests.support.tour.plan import step
from tests.support.tour.site import LIMIT, Host, Site, in_parallel, until
from tests.support.tour.transfer import Transfer
from tests.system.tour import procedures
from tests.system.tour.installation import FILE, PVH, cluster
from tests.system.tour.procedures import fail_over, reconfigure
from tests.system.tour.pvh import protect

OBSERVER = Path(__file__).with_name("observer.c")
DEVICE_MODEL = "$(xenstore-read /local/domain/$(xl domid web)/image/device-model-pid)"
CLOCK_ERROR = 0.2  # s; a reading may wait for a checkpoint and for the processor
QEMU = "/usr/libexec/xen-qemu-system-i386"
THRESHOLDS = "/usr/lib/python3/dist-packages/checkpointd/hypervisor/xen/devices/device_model.py"
LOW_MEMORY = 350 << 10  # KiB that dom0 has left; between the limits of the renewal and of the warning
LIGHT, FULL = "light_epochs_total", "full_epochs_total"
AUDITS, MISMATCHES = "light_epoch_audits_total", "light_epoch_mismatches_total"
COMMITS = 10  # each needs an epoch, so that the periodic full one is a minority
CHUNKS = 4  # of a transfer, before a failover and after it
RANDOM_DELAY = 10.0  # s at most; longer than a chunk, and than many epochs


def from_guide(text: str) -> str:
    return code_block("guide/guest-types.md", text)


def without(config: str, *settings: str) -> str:
    return re.sub(rf"(?m)^({'|'.join(settings)}) = .*\n", "", config)


# The guest's kernel starts only one vCPU. Two share the host's processor, and waste it when one spins for the other.
VIRTIO = without(PVH, "type", "kernel", "ramdisk", "extra", "vif", "disk").replace("vcpus = 1", "vcpus = 2")
VIRTIO += from_guide('type = "hvm"').replace("xenbr0", "guests")


def count_epochs(host: Host) -> Counter[str]:
    """Return the counters of this host's primary. None of its audits may have failed."""
    counts: Counter[str] = Counter()
    for name, value in procedures.samples(host, r"\(light\|full\)_epoch"):
        counts[name] += int(value)
    assert counts.get(MISMATCHES) == 0, counts
    return counts


@contextmanager
def mostly_light(site: Site, owner: Host) -> Iterator[None]:
    """Most epochs during the block must be light ones."""
    before = count_epochs(owner)
    yield
    counts = count_epochs(owner) - before
    assert counts[LIGHT] > counts[FULL], counts
    site.notes.append(f"{counts[LIGHT]} of {counts[LIGHT] + counts[FULL]} epochs light")


def check_light_epochs(site: Site, owner: Host) -> None:
    """Commits must mostly cause light epochs."""
    pause, site.client.pause = site.client.pause, 0
    with mostly_light(site, owner):
        assert site.client.wait(COMMITS, LIMIT)
    site.client.pause = pause


def check_audited_light_epochs(site: Site) -> None:
    """Like check_light_epochs() on host a, and wait for an audit."""
    check_light_epochs(site, site.a)
    until(lambda: site.client.wait(2, LIMIT) and count_epochs(site.a)[AUDITS], "an audit of the light epochs")


def check_restart(site: Site) -> None:
    """The restarted guest must get light epochs, and pass their audit."""
    if site.build.cpus > 1:
        start_second_vcpu(site)
    check_audited_light_epochs(site)


def start_second_vcpu(site: Site) -> None:
    site.guest("echo 1 >/sys/devices/system/cpu/cpu1/online; cat /sys/devices/system/cpu/online", "0-1")


def check_devices(site: Site, owner: Host, cache_type: str) -> None:
    """The guest must be reachable in its VLAN, and its disk must report this cache mode to a rescan."""
    owner.run(PING_IN_VLAN)
    site.guest("cd /sys/block/sda/device; echo 1 >rescan; cat scsi_disk/*/cache_type", f"^{cache_type}$")


def prepare(site: Site) -> None:
    commands = from_guide("checkpointd-prepare-virtio").strip().replace("@web", f"@{ADDRESS}")
    site.a.run(commands, "The guest is prepared")


def create_again(site: Site, config: str) -> None:
    """Shut down the unprotected guest on host a, and start it with another configuration."""
    site.a.run("xl shutdown -w web; while xl domid web; do sleep 0.5; done")  # its destruction follows
    site.a.write(FILE, config)
    site.a.run(f"xl create {FILE}")
    site.served_by(site.a, booted=True)


def check_conversion(site: Site) -> None:
    """The guest must have booted on host a, with GRUB and virtio devices, and must get light epochs."""
    site.served_by(site.a, booted=True)
    check_restart(site)
    site.a.checkpointd("check web", r"HVM with virtio devices\.\s+Xen\s+stops\s+it")
    site.guest("cat /proc/cmdline; findmnt /", "(?s)BOOT_IMAGE.*xen_nopv.*/dev/sda1")


@step(after=protect)
def virtio_prepare(site: Site) -> None:
    """The guide's script, run as printed, installs GRUB and the drivers in the protected guest."""
    with site.a.stays_protected():
        prepare(site)


@step(after=virtio_prepare)
def virtio_convert(site: Site) -> None:
    """`protect --restart --virtio` restarts it as a virtio guest, with GRUB. Its light epochs pass an audit."""
    site.a.checkpointd("unprotect web")
    site.a.run(f"sed -i 's/vcpus = 1/vcpus = 2/' {FILE}")  # as in VIRTIO
    command = from_guide("--restart --virtio").strip().partition(" --probe")[0]  # the guest has no web server
    site.a.run(command.replace(" web ", f" web {FILE} "), "web is protected by b")  # the name applies that edit
    check_conversion(site)


def observe(host: Host) -> list[float]:
    """Return dom0's clock, and the reply of observer.c."""
    request = "sent=$EPOCHREALTIME; echo >&3; reply=$(head -n 1 <&3)"  # the first may wait for ARP
    return [*map(float, host.run(f"exec 3<>/dev/udp/{ADDRESS}/7001; {request}; {request}; echo $sent $reply").split())]


@step(after=virtio_convert)
def virtio_failover(site: Site) -> None:
    """Checkpoints and `fsfreeze` disturb neither 1,000 threads nor the clocks. The guest then fails over."""
    with tempfile.TemporaryDirectory() as directory:
        compile_static(OBSERVER, program := Path(directory, "observer"))
        site.a.machine.put("/root", program)
    site.a.run(f"scp observer {ADDRESS}:")
    site.guest("systemd-run --property TasksMax=infinity /root/observer 7001; sleep 1")
    with site.a.stays_protected(), mostly_light(site, site.a):
        before = observe(site.a)
        site.guest("dmesg --clear; fsfreeze -f /; sleep 6; fsfreeze -u /; dmesg", r"\A\Z")
        dom0, monotonic, realtime, *effects = (new - old for old, new in zip(before, observe(site.a), strict=True))
    assert max(abs(monotonic - dom0), abs(realtime - dom0)) < CLOCK_ERROR
    assert not any(effects)
    fail_over(site, site.a, site.b)
    *_, interruptions, _clock_steps, reversals = observe(site.b)
    assert interruptions == reversals == 0
    site.notes += re.findall(r"again after [\d.]+ s", site.b.checkpointd("history web"))


@step(after=virtio_convert)
def virtio_switchover(site: Site) -> None:
    """The disk grows, and a switchover retains the memory. That replica then takes over."""
    procedures.grow_disk(site, "sda")
    procedures.switch_over_with_retained_memory(site)
    check_light_epochs(site, site.b)
    fail_over(site, site.b, site.a)


@step(after=virtio_convert)
def virtio_restart_secondary(site: Site) -> None:
    """A restart of the secondary retains the replica's pages. That replica then takes over."""
    procedures.restart_secondary(site)
    check_light_epochs(site, site.a)
    fail_over(site, site.a, site.b)


@step(after=virtio_convert)
def virtio_drill(site: Site) -> None:
    """A drill passes, and a failover aborts the next."""
    with mostly_light(site, site.a):
        procedures.drill(site)
    procedures.fail_over_during_drill(site)


@step(after=virtio_convert)
def virtio_throttle(site: Site) -> None:
    """A busy guest with two vCPUs is throttled, stays protected, and fails over."""
    in_parallel(lambda host: host.run("xl sched-credit2 --schedparam --ratelimit_us 0"), site.a, site.b)
    start_second_vcpu(site)
    procedures.fail_over_while_throttled(site, mostly_light(site, site.a))


@step(after=virtio_convert)
def virtio_unprotected(site: Site) -> None:
    """After `unprotect`, `check --estimate` samples the guest, and xl restores what `save` has written."""
    site.a.checkpointd("unprotect web")
    procedures.estimate(site, "virtio")
    site.a.checkpointd("save web web.save --destroy")
    site.a.run("xl restore web.save")


@step(after=virtio_convert)
def device_model_killed(site: Site) -> None:
    """The guest fails over when its QEMU is killed."""
    site.a.run(f"kill -KILL {DEVICE_MODEL}")
    site.served_by(site.b, limit=180)


@step(after=virtio_convert)
def device_model_hung(site: Site) -> None:
    """The guest fails over when its QEMU hangs. The former owner then becomes the standby, with its retained memory."""
    with site.a.logs(r"The replica starts with 2\d\d MiB of retained memory"):
        site.a.run(f"kill -STOP {DEVICE_MODEL}")
        site.served_by(site.b)
    site.protected_on(site.b)
    check_light_epochs(site, site.b)


@step(after=virtio_convert)
def device_model_renewed(site: Site) -> None:
    """After an upgrade of QEMU, `protect` compares the running version. Low memory renews QEMU by a switchover."""
    a = site.a
    a.checkpointd("unprotect web")
    # The leak would take days to reach the limits for QEMU's size and age.
    a.run(f"sed -Ei 's/^(MIN_BYTES|RENEWAL_AGE): Final = .*/\\1: Final = 0/' {THRESHOLDS}")
    a.run(f"mv {QEMU} old-qemu")
    a.write(QEMU, "#!/bin/sh\necho QEMU emulator version 99.0.0\n")  # the standby would refuse that
    a.run(f"chmod +x {QEMU}")
    a.checkpointd("protect web", "is protected by b")
    a.run(f"mv old-qemu {QEMU}")
    site.served_by(a)
    with a.logs("because its device model has grown"):
        a.run("mount -o remount,size=100% /dev/shm")
        a.run(f"fallocate --length $(awk '/MemAvailable/ {{print $2 - {LOW_MEMORY}}}' /proc/meminfo)K /dev/shm/ballast")
    site.served_by(site.b)
    a.run("rm /dev/shm/ballast")
    site.protected_on(site.b)
    check_light_epochs(site, site.b)


@step(after=virtio_convert)
def dm_restrict(site: Site) -> None:
    """A virtio guest with `dm_restrict` gets light epochs, and fails over."""
    in_parallel(lambda host: host.run("useradd --system --uid 131072 xen-qemuuser-range-base"), site.a, site.b)
    reconfigure(site, f"{VIRTIO}dm_restrict = 1\n")
    check_restart(site)
    fail_over(site, site.a, site.b)


@step(after=virtio_prepare)
def undo_conversion(site: Site) -> None:
    """With GRUB and the drivers, the guest still boots as PVH, with pygrub."""
    reconfigure(site, without(PVH, "kernel", "ramdisk", "extra") + 'bootloader = "pygrub"\n')
    assert "xen_nopv" not in site.guest("cat /proc/cmdline")


# -- a guest that is new to the cluster ------------------------------------------------------------------------------


@step(after=cluster)
def first_virtio_prepare(site: Site) -> None:
    """The guide's script prepares a guest that has never been protected."""
    prepare(site)


@step(after=first_virtio_prepare)
def first_virtio_protect(site: Site) -> None:
    """The guide's `protect --restart --virtio --probe` finds its file, converts it, and protects it."""
    procedures.protect_with_restart(site, from_guide("--restart --virtio").strip().splitlines()[0])
    check_conversion(site)


@step(after=first_virtio_protect)
def virtio_devices(site: Site) -> None:
    """A failover keeps the guest's VLAN and its write cache."""
    site.guest(join_vlan("enX0", 2))
    site.guest("cat /sys/block/sda/queue/write_zeroes_max_bytes", "^262144$")
    check_devices(site, site.a, "write back")
    fail_over(site, site.a, site.b)
    check_devices(site, site.b, "write back")


# -- hosts with two processors ---------------------------------------------------------------------------------------


@step(after=cluster, cpus=2)
def unprotected_convert(site: Site) -> None:
    """The guest is converted before it is protected, and starts its second vCPU."""
    prepare(site)
    create_again(site, VIRTIO)
    start_second_vcpu(site)


@step(after=unprotected_convert)
def virtio_protect(site: Site) -> None:
    """`protect` copies the running virtio guest. Its light epochs pass an audit."""
    site.a.checkpointd("protect web", "web is protected by b")
    check_audited_light_epochs(site)


def fail_over_at_random(site: Site) -> None:
    time.sleep(random.uniform(0, RANDOM_DELAY))  # no seed could reproduce the instant
    site.a.machine.pull_plug()
    site.served_by(site.b)


@step(after=virtio_protect)
def virtio_commits(site: Site) -> None:
    """The guest fails over at a random instant, while its client commits without a pause."""
    site.client.pause = 0
    check_light_epochs(site, site.a)
    fail_over_at_random(site)


@step(after=virtio_protect)
def virtio_transfer(site: Site) -> None:
    """The guest fails over at a random instant, while it commits, and data flows through ssh to its disk and back."""
    site.client.pause = 0
    with Transfer(site) as transfer:
        with site.a.stays_protected(), mostly_light(site, site.a):
            transfer.wait(CHUNKS)
        fail_over_at_random(site)
        transfer.wait(CHUNKS)
        size = transfer.finish()
    site.guest("nproc", f"^{site.build.cpus}$")
    site.notes.append(f"{size / 2**20:.1f} MiB each way")
