"""PostgreSQL on a replicated disk loses its host, but no committed transaction.

The clients are outside both hosts, and keep their connections through the failover. The guest is then shut down cleanly
and booted again, which would expose a disk that does not match the guest's memory.
"""

from __future__ import annotations

import os
import random
import shutil
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from checkpointd.util.closing import Closing
from tests.support.lab import database, requirements
from tests.support.lab.database import DATABASE, DRIVE, SIZE, UUID, plugged_in
from tests.support.lab.guests import ADDRESS
from tests.support.lab.machine import Machine
from tests.support.lab.paths import LabError, Place
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import Wire
from tests.support.processes import TIMEOUT, until

FULL_ROUNDS = 3  # power failures in a campaign
TELLERS = 3
BOOKINGS = 5  # per teller, before and after the power failure; each takes seconds under emulation
BOOTED = 600.0  # s from `xl create` until the database accepts connections
PSQL = ("psql", f"--host={ADDRESS}", "--username=postgres", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1")
TABLES = f"""
CREATE EXTENSION amcheck;
CREATE TABLE booking (teller int, number int, PRIMARY KEY (teller, number));
CREATE TABLE account (teller int, number int, balance int, note text, PRIMARY KEY (teller, number));
INSERT INTO account SELECT teller, number, 0, repeat('-', 100)
    FROM generate_series(1, {TELLERS}) teller, generate_series(1, 200) number;
"""
# psql sends all four as one request.
BOOK = r"""BEGIN\; INSERT INTO booking VALUES ({teller}, {number})\;
UPDATE account SET balance = balance + 1 WHERE teller = {teller}\; COMMIT;
\warn {number}
"""
BOOKS = """
SELECT teller, count(*), max(booking.number), least, most
FROM booking JOIN (SELECT teller, min(balance) least, max(balance) most FROM account GROUP BY teller) a USING (teller)
GROUP BY teller, least, most ORDER BY teller
"""
# Its findings appear on the guest's console.
CHECK = "COPY (SELECT) TO PROGRAM '/usr/lib/postgresql/15/bin/pg_amcheck --heapallindexed --database=postgres >&2'"


class Teller(Closing):
    """Commits bookings in a loop over one persistent connection, and counts the confirmed ones."""

    def __init__(self, wire: Wire, teller: int) -> None:
        self.teller = teller
        self.confirmed = 0
        self._ended = ""  # psql's last output, if it was not a confirmation
        self._changed = threading.Condition()
        self._psql = wire.start(*PSQL)
        self._thread = threading.Thread(target=self._book, name=f"teller-{teller}", daemon=True)
        self._thread.start()

    def _book(self) -> None:
        while not self._ended:
            number = self.confirmed + 1
            output = self._ask(BOOK.format(teller=self.teller, number=number))
            with self._changed:
                if output == f"{number}\n":
                    self.confirmed = number
                else:
                    self._ended = output or "psql has exited"
                self._changed.notify_all()

    def _ask(self, sql: str) -> str:
        """Send SQL to psql, and return one line of output; "" if it has exited."""
        assert self._psql.stdin
        assert self._psql.stdout
        with suppress(BrokenPipeError):
            self._psql.stdin.write(sql)
            self._psql.stdin.flush()
        return self._psql.stdout.readline()

    def wait(self, count: int, limit: float) -> None:
        """Wait until `count` bookings are confirmed."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self.confirmed >= count, limit)
            if self.confirmed < count:
                raise LabError(f"teller {self.teller} has {self.confirmed} bookings of {count}: {self._ended}")

    def close(self) -> None:
        self._psql.kill()
        self._thread.join()
        self._psql.communicate()


def check_books(wire: Wire, confirmed: Sequence[int]) -> None:
    """Check that each teller's bookings exist up to the last confirmed one or the one in flight, and that each has
    updated all accounts.
    """
    rows = wire.run(*PSQL, "--tuples-only", "--no-align", f"--command={BOOKS}").split()
    assert len(rows) == TELLERS, rows
    for row, least in zip(rows, confirmed, strict=True):
        _teller, *counts = map(int, row.split("|"))
        assert counts[0] in (least, least + 1), f"{least} were confirmed, and the database has {row}"
        assert len(set(counts)) == 1, f"partial transaction: {row}"


@pytest.fixture(scope="session")
def file_system(lab: Place) -> Path:
    return database.ensure(lab, print)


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
    choose = random.Random(pytestconfig.getoption("--seed"))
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
            kill_to_commit, tellers = lose_host_a(rig, wire, choose.uniform(0, 2))
            shut_down(rig)
            assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives[1]), (
                "the file system was not unmounted"
            )
            boot(rig, rig.b)
            wire.run(*PSQL, f"--command={CHECK}")
            check_books(wire, tellers)
            shut_down(rig)  # the drive must be unused when it is detached
        longest, confirmed = max(longest, kill_to_commit), confirmed + sum(tellers)
    record_property("failovers", iteration + 1)
    record_property("confirmed_commits", confirmed)
    record_property("kill_to_commit_s_at_most", round(longest, 1))


def boot(rig: Rig, host: Machine) -> RunningGuest:
    """Boot the guest from its disk on this host. The database must find a clean shutdown."""
    running = rig.create(DATABASE, ticks=0, host=host)
    running.console.wait_for("database system is ready to accept connections", BOOTED)
    assert "database system was shut down at" in running.console.text, running.console.text
    return running


def lose_host_a(rig: Rig, wire: Wire, delay: float) -> tuple[float, list[int]]:
    """Cut host a's power after `delay`, while the tellers work. Return the seconds until all had a new commit, and the
    number of bookings of each.
    """
    rig.secondary()
    running = boot(rig, rig.a)
    wire.run(*PSQL, f"--command={TABLES}")
    rig.protected(running, rig.primary(running))
    with ExitStack() as working:
        tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
        for teller in tellers:
            teller.wait(BOOKINGS, PROTECT_LIMIT)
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


def shut_down(rig: Rig) -> None:
    rig.b.ssh(f"xl shutdown -w {DATABASE.name}", timeout=FAILOVER_LIMIT)
    until(lambda: not rig.state(rig.b, DATABASE.name), "xl has not destroyed the domain", TIMEOUT)
