"""PostgreSQL stays protected beside a load that replication cannot keep up with, and loses its engine and its host.

Both daemons have their default options and timeouts, which requires virtual time (docs/design/lab.md).
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.lab import daemons, kill_throttled, requirements
from tests.support.lab.database import DATABASE, DRIVE, UUID, DatabaseGuest, boot, plugged_in, shut_down, ssh
from tests.support.lab.machine import HostConfig
from tests.support.lab.rig import Rig, RunningGuest
from tests.support.lab.switch import Wire
from tests.support.lab.tellers import CHECK, PSQL, TABLES, TELLERS, Teller, check_books

HOST = HostConfig(virtual_time=True)
GUEST = DatabaseGuest(DATABASE.name, settings="memory = 320")
LIMIT = 3600.0  # s of the wall clock for each step; a busy host's second takes up to a minute
BOOKINGS = 5  # per teller, under the load before and after the power failure
# Each pass has new random data, so neither compression nor deltas reduce it. /run/load ends both loops.
START_LOAD = r"""
touch /run/load
exec </dev/null >/dev/console 2>&1
flock -s /run/loops perl -e '
    open my $random, "<", "/dev/urandom";
    my @memory = ("") x 100;
    for (my $pass = 1; -e "/run/load"; $pass++) {
        read $random, my $block, 1 << 20;
        substr $_, 0, 1 << 20, $block for @memory;
        syswrite STDOUT, "memory pass $pass\n";
    }' &
flock -s /run/loops sh -ec '
    while [ -e /run/load ]; do cp -rT /usr/lib/postgresql/15/bin /copy; sync; echo files copied; done' &
"""
STOP_LOAD = "rm /run/load; flock /run/loops true"
# A teller sends each booking when the previous one is confirmed. The guest's wall clock includes its suspends.
TIMESTAMPS = "ALTER TABLE booking ADD at timestamptz DEFAULT clock_timestamp()"
WAITS = """
SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY ms), max(ms) FROM (
    SELECT teller, number,
        round(1000 * extract(epoch FROM at - lag(at) OVER (PARTITION BY teller ORDER BY number))) ms FROM booking
) waits WHERE number > (ARRAY{first})[teller] AND number <= (ARRAY{last})[teller]
"""


@pytest.mark.loses_host
@pytest.mark.host_configs(a=HOST, b=HOST)
def test_busy_database_is_throttled_and_fails_over_with_every_commit(
    file_system: Path, rig: Rig, wire: Wire, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    drives = [shutil.copyfile(file_system, tmp_path / name) for name in "ab"]  # equal, to shorten the initial sync
    wire.run("sysctl", "net.ipv4.tcp_retries2=50")  # the clients run in real time, and must outlast a sync
    with plugged_in(rig.a, drives[0]), plugged_in(rig.b, drives[1]):
        rig.assign(UUID, DRIVE, discard=True)
        running = boot(rig, rig.a, GUEST)
        wire.run(*PSQL, f"--command={TABLES}", f"--command={TIMESTAMPS}")
        daemons.start(rig.b, "secondary", "secondary", "--listen", rig.b.address, "--fence-command", "lab-fence")
        primary = protect(rig, running, "primary")
        with ExitStack() as working:
            tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
            unloaded = wait_bookings(tellers)
            wire.run(*ssh(rig.a.place), START_LOAD)
            running.console.wait_for("memory pass 2", LIMIT)
            running.console.wait_for("files copied", LIMIT)
            loaded = wait_bookings(tellers)
            throttle = rig.protected(running, primary, limit=LIMIT)["throttle"]
            log = primary.read_log()
            assert "protected ->" not in log, log
            assert throttle, log

            killed = rig.a.ssh(f"{daemons.python_program(kill_throttled)} {running.domid} {primary.pid}", timeout=LIMIT)
            record_property("resumed_after_kill_s", killed.out)
            running.console.clear()
            running.console.wait_for("memory pass", LIMIT)
            protect(rig, running, "second-primary")
            wait_bookings(tellers)

            rig.a.pull_plug()
            wait_bookings(tellers)
        confirmed = [teller.confirmed for teller in tellers]
        console = rig.console(rig.b, GUEST.name)
        console.wait_for("memory pass", LIMIT)
        console.wait_for("files copied", LIMIT)
        wire.run(*ssh(rig.b.place), f"{STOP_LOAD}; echo 3 >/proc/sys/vm/drop_caches")
        check_books(wire, confirmed)
        wire.run(*PSQL, f"--command={CHECK}")
        record_property("confirmed_commits", sum(confirmed))
        record_property("throttle", round(throttle["share"], 2))
        record_property("sustained_mib_s", throttle["bytes_per_s"] >> 20)
        for name, first, last in (("unloaded", [0] * TELLERS, unloaded), ("loaded", unloaded, loaded)):
            waits = wire.run(*PSQL, "-At", "-F/", f"--command={WAITS.format(first=first, last=last)}")
            record_property(f"{name}_wait_ms_median/longest", waits.strip())
        shut_down(rig, rig.b)
        assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives[1]), "the file system was not unmounted"


def protect(rig: Rig, running: RunningGuest, name: str) -> daemons.Daemon:
    """Start a primary with a log of that name, and wait until the guest is protected."""
    primary = daemons.start(rig.a, name, "primary", GUEST.name, "--secondary", rig.b.address)
    rig.protected(running, primary, limit=LIMIT)
    return primary


def wait_bookings(tellers: list[Teller]) -> list[int]:
    """Wait until each teller has BOOKINGS more confirmations, and return their numbers of bookings."""
    for teller, count in [(teller, teller.confirmed) for teller in tellers]:
        teller.wait(count + BOOKINGS, LIMIT)
    return [teller.confirmed for teller in tellers]
