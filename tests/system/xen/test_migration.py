"""`xl migrate` and `xl save` use the same dirty log as a primary. Neither may corrupt the guest."""

from __future__ import annotations

import shlex

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import Guest
from tests.support.lab.rig import Rig, RunningGuest

EXIT_LIMIT = 600  # s from the operation until the daemon exits; a guest alone takes 20 s to power off


def protect(rig: Rig, guest: Guest) -> tuple[RunningGuest, Daemon, Daemon]:
    """Protect a new guest, and return it with its primary and its secondary."""
    running = rig.create(guest)
    secondary = rig.secondary()
    primary = rig.primary(running)
    rig.protected(running, primary)
    return running, primary, secondary


def check_exited_for_migration(primary: Daemon) -> None:
    """Check that the primary has exited because another tool migrates the guest. The exit is clean unless host b was
    too slow to confirm the invalidation.
    """
    code, log = primary.wait(EXIT_LIMIT), primary.read_log()
    assert "The guest has ended: moved" in log, log
    assert code == (1 if "did not confirm" in log else 0), log


MIGRATION = "printf 'xl migration receiver ready, send binary domain data.\\n'; exec cat"


def begin_migration(rig: Rig, running: RunningGuest, way: str = "migrate") -> None:
    """Start `xl migrate` or `xl save` into an unread pipe, so that it stalls in pre-copy while the guest runs."""
    xl = {
        "migrate": f"xl migrate -s '' {running.guest.name} \"{MIGRATION} >/root/sink\"",
        "save": f"xl save {running.guest.name} /root/sink",
    }[way]
    rig.a.ssh(
        "mkfifo /root/sink; exec </dev/null >/root/migrate.log 2>&1;"
        f" sleep 3600 3<>/root/sink & echo $! >/root/holder.pid; {xl} &"
    )
    # libxl's helper prints this before it sends anything, and its progress only later.
    rig.a.ssh("timeout 120 sh -c 'until grep -q Saving /root/migrate.log; do sleep 2; done'")


def abort_migration(rig: Rig) -> None:
    """Kill the migration's receiver. xl leaves the guest running on this host."""
    rig.a.ssh("kill $(cat /root/holder.pid); pkill -f 'exec cat'; rm -f /root/sink", check=False)
    # Exclude the xl process that created the guest and monitors it.
    gone = "while pgrep -f '[x]l (migrate|save) ' >/dev/null; do sleep 2; done"
    rig.a.ssh(f"timeout 300 sh -c {shlex.quote(gone)}")


@pytest.mark.parametrize("way", ["migrate", "save"])
def test_guest_in_migration_is_refused(rig: Rig, way: str) -> None:
    """The refusal must not disturb the guest."""
    running = rig.create(Guest("lived", pages=4096, rate=200))
    rig.secondary()
    begin_migration(rig, running, way)
    primary = rig.primary(running)
    code = primary.wait(EXIT_LIMIT)
    log = primary.read_log()
    abort_migration(rig)
    assert code not in (0, 137), log
    assert "It is being saved or migrated" in log, log
    rig.check_runs_on_a(running)


def test_completed_migration_leaves_the_guest_intact_and_unprotected(rig: Rig) -> None:
    """The guest migrates to the same host, and gets a new domid. Its memory must be intact, including the pages that it
    wrote while both xl and the engine read the dirty log.
    """
    loaded = Guest("lived", pages=4096, rate=1000)
    running, primary, secondary = protect(rig, loaded)
    rig.a.ssh(f"xl migrate -s '' {running.guest.name} 'xl migrate-receive'", timeout=EXIT_LIMIT)
    check_exited_for_migration(primary)
    moved = rig.running(rig.a, loaded, running.console)
    assert moved.uuid == running.uuid
    assert moved.domid != running.domid
    rig.check_runs_on_a(moved)
    rig.check_not_started_on_b(running)
    assert secondary.alive()
