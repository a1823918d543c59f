"""PostgreSQL and nginx in COLO mode: how often they diverge, and what survives the loss of their host.

All clients are outside both hosts, keep their connections, and wait for each reply before they send the next request.
"""

from __future__ import annotations

import http.client
import os
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.lab import database, requirements
from tests.support.lab.database import BOOTED, DATABASE, DRIVE, SIZE, UUID, plugged_in
from tests.support.lab.guests import ADDRESS
from tests.support.lab.rig import COLO, COLO_INTERVAL, FAILOVER_LIMIT, PROTECT_LIMIT, Rig
from tests.support.lab.switch import REMOTE_NET, Wire
from tests.support.lab.tellers import CHECK, PSQL, TABLES, TELLERS, Teller, check_books

PERIOD = 45.0  # s for which each workload is measured
BOOKINGS = 5  # per teller, just before and after the power failure
ATTEMPTS = 10  # to commit without a periodic checkpoint in between
# The secondary's heartbeat timeout while the test reads its status and destroys its VM, which takes seconds.
LONG_PEER_TIMEOUT = "60s"
VM = f"{DATABASE.name}--secondary-vm"

Report = Callable[[str, object], None]


@pytest.fixture
def report(record_property: Report) -> Report:
    def report(name: str, value: object) -> None:
        sys.stderr.write(f"{name}: {value}\n")
        record_property(name, value)

    return report


@pytest.fixture
def drives(file_system: Path, tmp_path: Path) -> list[Path]:
    """The guest's disk for host a, and an empty one for host b."""
    drives = [tmp_path / "a", tmp_path / "b"]
    shutil.copyfile(file_system, drives[0])
    drives[1].touch()
    os.truncate(drives[1], SIZE)
    return drives


@pytest.mark.loses_host
def test_database_in_colo_mode_loses_no_committed_transaction(
    drives: list[Path], rig: Rig, wire: Wire, report: Report
) -> None:
    with plugged_in(rig.a, drives[0]), plugged_in(rig.b, drives[1]), ExitStack() as working:
        rig.assign(UUID, DRIVE)
        rig.secondary()
        running = database.boot(rig, rig.a)
        wire.run(*PSQL, f"--command={TABLES}")
        primary = rig.primary(running, *COLO, interval=f"{COLO_INTERVAL}s")
        status = partial(rig.protected, running, primary, epochs=1)
        status()

        with closing(http.client.HTTPConnection(ADDRESS)) as web:
            web.sock = wire.connect(ADDRESS, http.client.HTTP_PORT, PROTECT_LIMIT)
            status(colo=True)
            get_pages(web, 0)
            with measured(status, "nginx", report) as replies:
                replies.append(get_pages(web, PERIOD))

        tellers: list[Teller] = []
        for count in (1, TELLERS):
            tellers += [working.enter_context(Teller(wire, number + 1)) for number in range(len(tellers), count)]
            status(colo=True)
            wait_commits(tellers, PROTECT_LIMIT)
            with measured(status, f"PostgreSQL, {count} clients", report) as replies:
                before = commits(tellers)
                time.sleep(PERIOD)
                replies.append(commits(tellers) - before)

        vm = rig.b.ssh(f"xl domid {VM}").out
        wait_commits(tellers, PROTECT_LIMIT)
        rig.a.pull_plug()
        pulled = time.monotonic()
        wait_commits(tellers, FAILOVER_LIMIT)
        report("from the power failure to further commits (s)", round(time.monotonic() - pulled))
        report("promoted", "secondary VM" if rig.b.ssh(f"xl domid {DATABASE.name}").out == vm else "checkpoint")
        working.close()
        confirmed = [teller.confirmed for teller in tellers]
        report("confirmed commits", sum(confirmed))
        check_books(wire, confirmed)

        database.shut_down(rig, rig.b)
        assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives[1]), "the file system was not unmounted"
        database.boot(rig, rig.b)
        wire.run(*PSQL, f"--command={CHECK}")
        check_books(wire, confirmed)
        database.shut_down(rig, rig.b)  # the drive must be unused when it is detached


@pytest.mark.loses_host
def test_loss_of_both_vms_boots_database_with_every_commit_of_routed_clients(
    drives: list[Path], rig: Rig, wire: Wire, report: Report
) -> None:
    wire.add_router()
    with plugged_in(rig.a, drives[0]), plugged_in(rig.b, drives[1]), ExitStack() as working:
        rig.assign(UUID, DRIVE)
        rig.secondary("--peer-timeout", LONG_PEER_TIMEOUT)
        running = database.boot(rig, rig.a)
        assert f"{REMOTE_NET}.2" in wire.run(*PSQL, f"--command={TABLES} SELECT inet_client_addr()")
        primary = rig.primary(running, *COLO, interval=f"{COLO_INTERVAL}s")
        rig.protected(running, primary, epochs=1, colo=True)
        tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
        wait_commits(tellers, PROTECT_LIMIT)

        # Stop host a when it has confirmed commits that began after the last checkpoint.
        for _ in range(ATTEMPTS):
            epoch = rig.protected(running, primary, epochs=1, colo=True)["acked_epoch"]
            begun = commits(tellers) + TELLERS  # each teller has one in flight
            wait_commits(tellers, PROTECT_LIMIT)
            rig.a.monitor("stop")
            replica = rig.domain(rig.b, "secondary")
            if (replica["committed_epoch"], replica["uncommitted"]) == (epoch, 0):
                break
            rig.a.monitor("cont")
        else:
            pytest.fail("the clients' commits need checkpoints")
        assert (replica["state"], replica["copy_to_promote"]) == ("standby", "secondary-vm")

        rig.a.pull_plug()
        pulled = time.monotonic()
        rig.b.ssh(f"xl destroy {VM}", timeout=FAILOVER_LIMIT, check=False)  # the secondary may finish that first
        working.close()
        report("confirmed commits", commits(tellers))
        report("of those in no checkpoint, at least", commits(tellers) - begun)

        console = rig.console(rig.b, DATABASE.name)
        console.wait_for("automatic recovery in progress", BOOTED)
        console.wait_for("database system is ready to accept connections", BOOTED)
        report("from the power failure to the end of recovery (s)", round(time.monotonic() - pulled))
        replica = rig.domain(rig.b, "secondary")
        assert (replica["promoted_copy"], replica["acked_epoch"]) == ("disks", epoch)
        check_books(wire, [teller.confirmed for teller in tellers])
        wire.run(*PSQL, f"--command={CHECK}")
        database.shut_down(rig, rig.b)
        assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives[1]), "the file system was not unmounted"


def get_pages(web: http.client.HTTPConnection, seconds: float) -> int:
    """Request nginx's page repeatedly for this long, and at least once. Return the number of replies."""
    deadline, count = time.monotonic() + seconds, 0
    while not count or time.monotonic() < deadline:
        web.request("GET", "/")
        assert b"nginx" in web.getresponse().read()
        count += 1
    return count


def commits(tellers: Sequence[Teller]) -> int:
    return sum(teller.confirmed for teller in tellers)


def wait_commits(tellers: Sequence[Teller], limit: float) -> None:
    for teller, count in [(teller, teller.confirmed) for teller in tellers]:
        teller.wait(count + BOOKINGS, limit)


@contextmanager
def measured(status: Callable[[], dict[str, Any]], workload: str, report: Report) -> Iterator[list[int]]:
    """Report what the primary has counted during the block. The block appends its number of replies."""
    replies: list[int] = []
    before, began = status(), time.monotonic()
    yield replies
    after, seconds = status(), time.monotonic() - began
    old, new = before["colo"], after["colo"]
    report(
        workload,
        {
            "seconds": round(seconds),
            "replies": sum(replies),
            "checkpoints": after["acked_epoch"] - before["acked_epoch"],
            "divergences": dict(Counter(new["divergences"]) - Counter(old["divergences"])),
            **{key: new[key] - old[key] for key in ("released_by_comparison", "released_by_checkpoint", "fallbacks")},
            "rollback_ns": new["rollback_ns"],
        },
    )
