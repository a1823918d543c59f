"""A guest with a disk and a TCP connection is switched over and back on real Xen hosts, without a fence."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.daemon.config import PRIMARY_METRICS_BASE
from tests.support.lab import database, requirements
from tests.support.lab.clients import Client
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import STORED, wait_disk_io
from tests.support.lab.guests import Guest
from tests.support.lab.metrics import scrape
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import Wire
from tests.support.lab.tellers import PSQL, TABLES, TELLERS, Teller, check_books, wait_commits

PVH = replace(STORED, network=True, service=True, requests=8)
HVM = replace(PVH, name="stored-hvm", hvm=True)


@pytest.mark.parametrize("guest", [pytest.param(PVH, id="pvh"), pytest.param(HVM, id="hvm")])
def test_switchover_there_and_back_keeps_the_connection_and_resyncs_by_change_logs(
    rig: Rig, wire: Wire, guest: Guest
) -> None:
    rig.make_volumes(guest if guest.hvm else None)
    running = rig.create(guest)
    with Rig(rig.b, rig.a) as reverse, Client(wire) as client:
        for name, each in (("forward", rig), ("reverse", reverse)):
            each.secondary(name=f"secondary-{name}", fence=False)
            primary = each.primary(running, name=f"primary-{name}")
            each.protected(running, primary)
            assert ("the change logs show" in primary.read_log()) == (each is reverse)
            each.warm()
            client.wait(3, after=time.monotonic())
            console = each.console(each.b, guest.name)
            result = each.a.ssh(f"checkpointd switchover {guest.name} --to {each.b.address}", timeout=FAILOVER_LIMIT)
            moved = time.monotonic()
            assert "paused for" in result.out
            assert primary.wait() == 0
            assert not each.state(each.a, guest.name)
            client.wait(3, after=moved)  # also checks that no reply was lost or repeated
            wait_disk_io(console, moved, FAILOVER_LIMIT)
            running = each.running(each.b, guest, console)


@pytest.mark.loses_host
def test_database_is_switched_over_and_back_without_resending_its_memory_and_then_fails_over(
    file_system: Path, rig: Rig, wire: Wire, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    """The second switchover and the failover each start a replica that consists mostly of retained pages."""
    with ExitStack() as stack:
        reverse = stack.enter_context(Rig(rig.b, rig.a))
        for host in (rig.a, rig.b):  # equal volumes shorten the first sync
            stack.enter_context(database.plugged_in(host, shutil.copyfile(file_system, tmp_path / host.name)))
        with ThreadPoolExecutor() as pool:  # each host needs minutes
            booted = pool.submit(database.boot, rig, rig.a)
            rig.assign(database.UUID, database.DRIVE, discard=True)
            rig.secondary()
        running = booted.result()
        reverse.secondary(fence=False)
        wire.run(*PSQL, f"--command={TABLES}")
        primary, full = protect(rig, running, "first")
        resent = []
        with ExitStack() as working:
            tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
            wait_commits(tellers)
            for name, old, new in (("there", rig, reverse), ("back", reverse, rig)):
                old.a.ssh(f"checkpointd switchover {running.guest.name}", timeout=PROTECT_LIMIT)
                assert primary.wait() == 0
                running = new.running(new.a, running.guest, running.console)
                primary, pages = protect(new, running, name)
                resent.append(pages)
                assert "(null)" not in old.a.ssh("xl list").out, "the old domain still has memory"
                wait_commits(tellers)
                replica = scrape(new.b)
                assert replica["audit_mismatches_total"] == replica["delta_parts_rejected_total"] == 0
            rig.a.pull_plug()
            wait_commits(tellers)
        confirmed = [teller.confirmed for teller in tellers]
        check_books(wire, confirmed)
        record_property("confirmed_commits", sum(confirmed))
        record_property("whole_pages_sent", [full, *resent])
        database.shut_down(rig, rig.b)
        assert "recover" not in requirements.run("e2fsck", "-f", "-n", tmp_path / "b"), "it was not unmounted"
    assert max(resent) < full / 2  # the database writes throughout, for minutes under emulation


def protect(rig: Rig, running: RunningGuest, name: str) -> tuple[Daemon, int]:
    """Start a primary. Return it, and the number of pages that it has sent whole when the guest is protected."""
    primary = rig.primary(running, name=f"primary-{name}")
    rig.protected(running, primary)
    return primary, int(scrape(rig.a, PRIMARY_METRICS_BASE + running.domid)["staged_pages_total:data"])
