"""Procedures that several steps repeat with different guests."""

from __future__ import annotations

import re
import secrets
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext

from checkpointd.daemon.config import AGENT_METRICS_PORT
from checkpointd.util.errors import DrillAbortedError
from tests.support.lab.guests import ADDRESS
from tests.support.lab.switch import REMOTE_NET
from tests.support.tour import debian
from tests.support.tour.site import LIMIT, Host, Site, until
from tests.system.tour.installation import FILE, VOLUME, write_configuration

# Rewrites 64 MiB with new random data, so that neither compression nor deltas reduce it, and verifies the last pass.
BUSY = """
perl -e '
    open my $random, "<", "/dev/urandom";
    my ($old, @memory) = ("") x 65;
    until (-e "/run/stop") {
        read $random, my $new, 1 << 20;
        for (@memory) { $_ eq $old or die "corrupt"; substr $_, 0, 1 << 20, $new }
        $old = $new;
    }
    print "intact"' </dev/null >/run/busy 2>&1 &
"""
SOAK = 200  # commits, each with a checkpoint. It is for Xen's libraries; tests/campaign/test_soak.py is far longer
# Prints lines of a resource, its owner and its amount, for the host and each process that takes part in a checkpoint.
USAGE = """
for pid in $(pgrep 'checkpointd|python|xenstored|qemu'); do
    [ "$(ps -o etimes= $pid)" -ge 5 ] 2>/dev/null || continue
    cd /proc/$pid
    printf "%s $pid:$(<comm) %s\\n" $(awk '/^(VmData|RssAnon|Threads):/ {print $1, $2}' status) \\
        descriptors: $(ls fd | wc -l) mappings: $(wc -l <maps)
done
awk '/^(SUnreclaim|PageTables|KernelStack|Percpu):/ {sum += $2} END {print "kernel: dom0", sum}' /proc/meminfo
echo kernel: xen $((($(xl info total_memory) - $(xl info free_memory)) * 1024))
"""
# KiB, and mappings: a heap that shrinks can split one, while a leak adds one per checkpoint. Nothing else may grow.
GROWTH_MAX = {"VmData:": 1024, "RssAnon:": 1024, "kernel:": 4096, "mappings:": 4}
SENT = "uncompressed_bytes_total"  # counts from the start of the primary
RESENT_MAX = 64 << 20  # bytes: a quarter of the guest's memory


def samples(host: Host, series: str, port: int = AGENT_METRICS_PORT) -> list[tuple[str, float]]:
    """Return the name and value of a daemon's samples that match `series`, a pattern. There must be one. Both the
    names and the pattern are without the prefix.
    """
    request = rf"exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3"
    lines = host.run(f"{request}; grep {shlex.quote(f'^checkpointd_{series}')} <&3").splitlines()
    return [(re.findall(r"checkpointd_(\w+)", line)[0], float(line.split()[-1])) for line in lines]


def metric(host: Host, series: str, port: int = AGENT_METRICS_PORT) -> float:
    """Return the sum of samples()."""
    return sum(value for _, value in samples(host, series, port))


def check_replica(site: Site, standby: Host) -> None:
    """Without a failover: the standby's volume must have one of the guest's programs, and a new write."""
    token, sector = secrets.token_hex(), debian.PARTITION // debian.SECTOR - 1  # unused
    checksum = site.guest(f"echo {token} | dd of=/dev/xvda seek={sector} conv=fsync status=none; cksum </bin/bash")
    standby.checkpointd(f"disk quiesce web -- dd if={VOLUME} skip={sector} count=1", token)
    standby.run(f"debugfs -cR 'cat /usr/bin/bash' '{VOLUME}?offset={debian.PARTITION}' | cksum", checksum)


def estimate(site: Site, kind: str) -> None:
    output = site.a.checkpointd("check web --estimate", kind)
    assert re.search("xvda .* is replicated", output)
    assert re.search(r"dirty pages +[1-9]\d* a second", output)
    assert re.search(r"link rate +[\d.]+MiB/s", output)
    site.served_by(site.a)


def protect_with_restart(site: Site, command: str) -> None:
    """Run a guide's `protect --restart` on host a. The guest has no web server, so a ping replaces the probe."""
    command = re.sub("'curl .*'", f"'ping -c 1 -W 5 {ADDRESS}'", command)
    site.a.run(f"{command} --restart-timeout 10m", "(?s)The probe has passed.*web is protected by b")


def reconfigure(site: Site, config: str) -> None:
    """Restart the guest on host a with another configuration."""
    write_configuration(site, config)
    site.a.checkpointd(f"configure web {FILE} --restart", "is protected by b")
    site.served_by(site.a, booted=True)


def fail_over(site: Site, owner: Host, standby: Host) -> None:
    """The guest must also still write to its disk and read from it, without an error."""
    site.cut_power(owner)
    site.served_by(standby)
    checksums = "grep ' bin/' /var/lib/dpkg/info/coreutils.md5sums"
    site.guest(f"echo 3 >/proc/sys/vm/drop_caches; cd /; {checksums} | md5sum --quiet --check")


def drill(site: Site) -> None:
    """The copy must have every commit. If its deletion reached the guest or its client, the client would report it."""
    inventory = "xenstore-list /vm; dmsetup ls; ls /sys/class/net"
    site.b.run("until [ $(xenstore-list /vm | wc -l) = 1 ]; do sleep 1; done")  # a new standby tests a scratch domain
    before, confirmed = site.b.run(inventory), site.client.confirmed
    probe = f"/usr/lib/postgresql/15/bin/psql -h {ADDRESS} -U postgres -c 'DELETE FROM commits' -c CHECKPOINT"
    output = site.b.checkpointd(f"drill web --probe {shlex.quote(probe)} --probe-source {REMOTE_NET}.2", r"DELETE \d+")
    assert int(re.findall(r"DELETE (\d+)", output)[0]) >= confirmed
    assert site.b.run(inventory) == before
    site.served_by(site.a)


def fail_over_during_drill(site: Site) -> None:
    with ThreadPoolExecutor() as pool:
        command = "drill web --probe 'logger the probe runs; sleep 600'"
        aborted = pool.submit(site.b.checkpointd, command, code=DrillAbortedError.exit_code)
        until(lambda: aborted.done() or b": the probe runs" in site.b.journal.read_bytes(), "the probe")
        assert not aborted.done()
        fail_over(site, site.a, site.b)
        aborted.result()
    assert "drill" not in site.b.run("xl list")


def fail_over_while_throttled(site: Site, check: AbstractContextManager[None] | None = None) -> None:
    """The guest must stay protected, and afterwards find its memory intact. `check` spans the time of the load."""
    with site.a.stays_protected(), check or nullcontext():
        site.guest(BUSY)
        until(lambda: site.client.wait(1, LIMIT) and metric(site.a, "throttle_ratio"), "the throttle")
        site.served_by(site.a)
    site.cut_power(site.a)
    site.served_by(site.b)
    site.guest("touch /run/stop; until [ -s /run/busy ]; do sleep 0.2; done; cat /run/busy", "^intact")


def check_resent(site: Site, size: float) -> None:
    """Record the bytes of a sync with retained memory, and of the epochs around it."""
    assert size < RESENT_MAX, size
    site.notes.append(f"{size / 2**20:.0f} MiB of memory and disk resent")


def switch_over_with_retained_memory(site: Site) -> None:
    with site.a.logs(r"The replica starts with 2\d\d MiB of retained memory", limit=60):
        site.b.checkpointd("switchover web", "(?s)now runs on b.*is protected by a")
    site.served_by(site.b)
    check_resent(site, metric(site.b, SENT))


def restart_secondary(site: Site) -> None:
    """Restart b's secondary. The full sync must send a small part of the memory."""
    a, b = site.a, site.b
    sent_before = metric(a, SENT)
    with a.logs("syncing -> protected"), b.logs(r"The replica starts with 2\d\d MiB of retained memory"):
        b.run("systemctl restart checkpointd-secondary")
    site.protected_on(a)
    check_resent(site, metric(a, SENT) - sent_before)
    assert b.run("xl list").count("web") == 1


def grow_disk(site: Site, device: str) -> None:
    for host in (site.b, site.a):
        host.run("lvextend --size 512M vg/web")
    site.a.checkpointd("disk resize web")
    site.guest(f"until [ $(blockdev --getsize64 /dev/{device}) = {512 << 20} ]; do sleep 1; done")
    assert site.protected_on(site.a)["primary"]["disks"]["bytes"] == 512 << 20


def soak(site: Site) -> None:
    """Compare the usage of each process on both hosts after a warm-up, and after SOAK further checkpoints."""

    def usage() -> dict[tuple[str, ...], int]:
        rows = [(host.name, *line.split()) for host in (site.a, site.b) for line in host.run(USAGE).splitlines()]
        return {row[:-1]: int(row[-1]) for row in rows}

    site.client.pause = 0
    with site.a.stays_protected():
        assert site.client.wait(SOAK // 2, LIMIT)
        before = usage()
        assert site.client.wait(SOAK, LIMIT)
        after = usage()
    grown = {key: after[key] - old for key, old in before.items() if after[key] - old > GROWTH_MAX.get(key[1], 0)}
    assert not grown, grown
    site.notes.append(f"{SOAK} checkpoints")


def wait_output_acked(site: Site, port: int = AGENT_METRICS_PORT) -> None:
    """Wait until the client has a confirmation that is in no checkpoint."""
    until(lambda: site.client.wait(1, 60) and metric(site.b, "secondary_vm_output_acked", port), "an output ack")


def cut_power_after_output_ack(site: Site, port: int = AGENT_METRICS_PORT) -> None:
    """The owner is stopped during the check, so that no checkpoint follows. That takes less than a peer timeout."""

    def stop_owner() -> bool:
        wait_output_acked(site, port)
        site.a.machine.monitor("stop")
        if not (is_acked := bool(metric(site.b, "secondary_vm_output_acked", port))):
            site.a.machine.monitor("cont")
        return is_acked

    until(stop_owner, "an output ack without a later checkpoint")
    site.a.machine.pull_plug()
