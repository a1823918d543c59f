"""PostgreSQL on a replicated disk loses its host, but no committed transaction.

The clients are outside both hosts, and keep their connections through the failover. The guest is then shut down cleanly
and booted again, which would expose a disk that does not match the guest's memory.

Before that, the guest freezes its file system, with the settings of deploy/guest. Both share one boot and full sync.
"""

from __future__ import annotations

import os
import random
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.lab import guest_settings, requirements
from tests.support.lab.daemons import Daemon
from tests.support.lab.database import DRIVE, SIZE, UUID, boot, plugged_in, shut_down, ssh
from tests.support.lab.machine import Machine
from tests.support.lab.metrics import check_hot_pages
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import Wire
from tests.support.lab.tellers import CHECK, PSQL, TABLES, TELLERS, Teller, check_books

FULL_ROUNDS = 3  # power failures in a campaign
BOOKINGS = 5  # per teller, before and after the power failure; each takes seconds under emulation
DEFAULT_FREEZE_TIMEOUT = 20  # s; of Linux


@pytest.mark.loses_host
def test_database_failover_loses_no_committed_transaction(
    file_system: Path,
    hosts: Mapping[str, Machine],
    wire: Wire,
    restore_hosts: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
    tmp_path: Path,
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
) -> None:
    choose = random.Random(pytestconfig.getoption("--xen-seed"))
    drives = [tmp_path / "a", tmp_path / "b"]
    longest, confirmed = 0.0, 0
    drives[1].touch()
    os.truncate(drives[1], SIZE)  # empty at first; later iterations find the previous one's outdated disk
    for iteration in range(rounds(FULL_ROUNDS)):
        if iteration:
            hosts = restore_hosts()
        shutil.copyfile(file_system, drives[0])
        with Rig(hosts["a"], hosts["b"]) as rig, plugged_in(rig.a, drives[0]), plugged_in(rig.b, drives[1]):
            rig.assign(UUID, DRIVE, discard=iteration > 0)
            kill_to_commit, tellers = lose_host_a(rig, wire, choose.uniform(0, 2), record_property)
            shut_down(rig, rig.b)
            assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives[1]), (
                "the file system was not unmounted"
            )
            boot(rig, rig.b)
            wire.run(*PSQL, f"--command={CHECK}")
            check_books(wire, tellers)
            shut_down(rig, rig.b)  # the drive must be unused when it is detached
        longest, confirmed = max(longest, kill_to_commit), confirmed + sum(tellers)
    record_property("failovers", iteration + 1)
    record_property("confirmed_commits", confirmed)
    record_property("kill_to_commit_s_at_most", round(longest, 1))


def check_fsfreeze_keeps_protection(
    rig: Rig, running: RunningGuest, primary: Daemon, shell: guest_settings.GuestShell
) -> list[float]:
    """Return the seconds for which each refused suspend has stalled the guest."""
    stalls = guest_settings.freeze_file_system(shell)
    assert max(stalls) < DEFAULT_FREEZE_TIMEOUT
    rig.protected(running, primary)
    log = primary.read_log()
    assert "The guest has refused to suspend" in log, log
    assert "protected ->" not in log, log
    guest_settings.check_logs(shell, running.console.text)
    return stalls


def lose_host_a(
    rig: Rig, wire: Wire, delay: float, record_property: Callable[[str, object], None]
) -> tuple[float, list[int]]:
    """Cut host a's power after `delay`, while the tellers work. Return the seconds until all had a new commit, and the
    number of bookings of each.
    """
    rig.secondary()
    running = boot(rig, rig.a)
    wire.run(*PSQL, f"--command={TABLES}")
    with ExitStack() as working:
        shell = working.enter_context(guest_settings.GuestShell(wire, ssh(rig.a.place)))
        guest_settings.install(shell)
        primary = rig.primary(running, interval=None)
        rig.protected(running, primary)
        record_property("refused_suspends_s", check_fsfreeze_keeps_protection(rig, running, primary, shell))
        tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
        for teller in tellers:
            teller.wait(BOOKINGS, PROTECT_LIMIT)
        record_property("log_kept", check_hot_pages(rig, running))
        time.sleep(delay)
        pulled = time.monotonic()
        rig.a.pull_plug()
        before = [teller.confirmed for teller in tellers]
        for teller, count in zip(tellers, before, strict=True):
            teller.wait(count + 2, FAILOVER_LIMIT)  # one confirmation may have been in transit
        kill_to_commit = time.monotonic() - pulled
        for teller, count in zip(tellers, before, strict=True):
            teller.wait(count + BOOKINGS, FAILOVER_LIMIT)
    confirmed = [teller.confirmed for teller in tellers]
    check_books(wire, confirmed)
    return kill_to_commit, confirmed
