"""Two hosts with six guests each have an outage of all links, a restart of each daemon, and then lose a host."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from deploy.demos.kv import KvClient, UdpTransport
from tests.campaign.runs import Run
from tests.support.docs.tables import quantity, span, table
from tests.support.harness.processes import command_line, send_signal, until
from tests.support.rigs.maintenance import MaintainedCluster
from tests.support.rigs.namespace_cluster import FIRST_PORT, SETTLE_LIMIT, Host, in_box

GUESTS = 12
MEMORY_MIB = 16  # of each guest
FILLED_PAGES = 3000  # of those, with random data
OUTAGE = 10.0  # s; as long as the reboot of a small switch
INTERVAL = "--interval=500ms"  # 24 daemons and guests share the CPUs of one machine
# The secondary has the default, which decides the time of a failover.
TIMEOUTS = '[primary]\nheartbeat = "250ms"\n'


def cut_all_links(cluster: MaintainedCluster) -> None:
    repairs = [host.pull_cable(kind) for host in cluster.hosts for kind in ("link", "users")]
    time.sleep(OUTAGE)
    for repair in repairs:
        repair()


def cut_replication_link(cluster: MaintainedCluster) -> None:
    """The owners keep their quorum, and each guest continues on one of its hosts."""
    repair = cluster.hosts[0].pull_cable("link")
    time.sleep(OUTAGE)
    repair()


def restart(command: str, number: int) -> Callable[[MaintainedCluster], None]:
    """Return the interruption that signals each process of a command on one host after the other."""

    def interrupt(cluster: MaintainedCluster) -> None:
        for host in cluster.hosts:
            pids = {pid for pid, _ in host.pids() if f" {command} " in command_line(pid)}
            for pid in pids:
                send_signal(pid, number)
            until(lambda: not pids & {pid for pid, _ in host.pids()}, "the exit", SETTLE_LIMIT)  # noqa: B023 - at once
            if command == "agent" and (agent := host.running("agent")):
                agent.wait()  # it is a zombie before it has an exit code
            until(host.start_agent().is_ready, "the agent", SETTLE_LIMIT)
            assert cluster.settle() == []

    return interrupt


INTERRUPTIONS = {
    f"all links fail for {OUTAGE:g} s": cut_all_links,
    f"the replication link fails for {OUTAGE:g} s": cut_replication_link,
    "each secondary is restarted": restart("secondary", signal.SIGTERM),
    "each secondary is killed": restart("secondary", signal.SIGKILL),
    "each primary is killed": restart("primary", signal.SIGKILL),
    "each agent is restarted": restart("agent", signal.SIGTERM),
}


def link_bytes(cluster: MaintainedCluster) -> int:
    """Return the bytes that have crossed the replication link, in both directions."""
    command = "ip", "-json", "-statistics", "link", "show", cluster.hosts[1].interface("link")
    counters = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)[0]["stats64"]
    return int(counters["rx"]["bytes"] + counters["tx"]["bytes"])


def fill_memory(owner: Host, number: int) -> None:
    with closing(UdpTransport(f"{owner.client_address}:{FIRST_PORT + number}")) as transport:
        client = KvClient(transport, "fill", timeout=SETTLE_LIMIT)
        client.request("load", f"{FILLED_PAGES}@64")
        time.sleep(1)
        client.request("load", "0")


def reset_waits(cluster: MaintainedCluster) -> None:
    for guest in cluster.guests:
        guest.client.longest_wait = 0.0


def measure(cluster: MaintainedCluster, name: str) -> tuple[float, list[str]]:
    """Run an interruption, and return the MiB that were sent, and its row of the report."""
    began, before = time.time(), link_bytes(cluster)
    reset_waits(cluster)
    INTERRUPTIONS[name](cluster)
    for guest in cluster.guests:
        guest.wait_served()
    assert cluster.settle() == []
    sent = (link_bytes(cluster) - before) / 2**20
    seconds = [sum(cluster.unprotected_periods(guest, began)) for guest in cluster.guests]
    wait = max(guest.client.longest_wait for guest in cluster.guests)
    return sent, [name, quantity(sent, "MiB"), span(seconds, "s"), quantity(wait, "s")]


def lose_host(cluster: MaintainedCluster) -> str:
    """Cut the power of the host that runs the most guests, and return their clients' waits as a sentence."""
    owners = {guest.name: guest.client.answers[-1].host for guest in cluster.guests}
    lost = max(cluster.hosts, key=lambda host: [*owners.values()].count(host.name))
    reset_waits(cluster)
    lost.power_off()
    for guest in cluster.guests:
        guest.wait_served()
    moved, others = (
        span([each.client.longest_wait for each in cluster.guests if (owners[each.name] == lost.name) is on], "s")
        for on in (True, False)
    )
    return f"\nAfter the loss of a host, the clients of its guests waited for {moved}, and the others for {others}.\n"


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_interruptions_resend_only_changed_pages_and_boot_no_guest(short_tmp_path: Path) -> None:
    with Run("interruptions") as run, MaintainedCluster(short_tmp_path, hosts=2, timeouts=TIMEOUTS) as cluster:
        for number in range(GUESTS):
            cluster.add_guest(owner := cluster.hosts[number % 2], INTERVAL, memory=f"{MEMORY_MIB}MiB")
            fill_memory(owner, number)
        assert cluster.settle() == []
        first = link_bytes(cluster) / 2**20
        run.counts["MiB"].update(
            {"memory of all guests": GUESTS * MEMORY_MIB, "sent before the first interruption": round(first)}
        )

        heads = ["interruption", "sent", "a guest's time unprotected", "longest wait of a client"]
        rows = []
        for name in run.rounds(each for each in INTERRUPTIONS if run.options.only in each):
            sent, row = measure(cluster, name)
            rows.append(row)
            run.details = table(heads, rows)
            run.record(name, [f"{sent:.1f} MiB were sent"] if sent > GUESTS * MEMORY_MIB / 4 else [])
        run.details += lose_host(cluster)
        run.violations += cluster.violations()
        run.violations += (f"{each.name} has booted" for each in cluster.guests if cluster.boots(each) > 1)
        run.counts["Checked"]["replies"] = sum(guest.client.answered for guest in cluster.guests)
