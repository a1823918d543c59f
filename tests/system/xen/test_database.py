"""A database on a protected disk: Debian with PostgreSQL loses its host, and nothing of what it has confirmed.

Its users are outside both hosts. After the failover they go on over the connections that they have. Then the guest is
shut down in order and boots again: a disk that did not fit the guest's memory would be broken by then.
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
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Living, Rig
from tests.support.lab.switch import Wire
from tests.support.processes import TIMEOUT, until

JUDGED = 3  # power failures in a campaign
TELLERS = 3
BOOKINGS = 5  # by each teller, before and after the power failure; one takes seconds in software emulation
BOOTED = 600.0  # s from `xl create` to a database that answers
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
# What it finds is on the guest's console.
CHECK = "COPY (SELECT) TO PROGRAM '/usr/lib/postgresql/15/bin/pg_amcheck --heapallindexed --database=postgres >&2'"


class Teller(Closing):
    """Makes booking after booking over one connection, which has to last, and counts those that are confirmed."""

    def __init__(self, wire: Wire, teller: int) -> None:
        self.teller = teller
        self.confirmed = 0
        self._ended = ""  # what psql said last, if not that a booking was made
        self._changed = threading.Condition()
        self._psql = wire.start(*PSQL)
        self._thread = threading.Thread(target=self._book, name=f"teller-{teller}", daemon=True)
        self._thread.start()

    def _book(self) -> None:
        while not self._ended:
            number = self.confirmed + 1
            said = self._ask(BOOK.format(teller=self.teller, number=number))
            with self._changed:
                if said == f"{number}\n":
                    self.confirmed = number
                else:
                    self._ended = said or "psql has ended"
                self._changed.notify_all()

    def _ask(self, sql: str) -> str:
        """Return the line that psql says to this; "" if it has ended."""
        assert self._psql.stdin
        assert self._psql.stdout
        with suppress(BrokenPipeError):
            self._psql.stdin.write(sql)
            self._psql.stdin.flush()
        return self._psql.stdout.readline()

    def wait(self, count: int, limit: float) -> None:
        """Wait until so many bookings are confirmed."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self.confirmed >= count, limit)
            if self.confirmed < count:
                raise LabError(f"teller {self.teller} has {self.confirmed} bookings of {count}: {self._ended}")

    def close(self) -> None:
        self._psql.kill()
        self._thread.join()
        self._psql.communicate()


def books_are_right(wire: Wire, confirmed: Sequence[int]) -> None:
    """Check that each teller's bookings are all there, up to the last confirmed one or the one that was under way, and
    that each changed all accounts.
    """
    rows = wire.run(*PSQL, "--tuples-only", "--no-align", f"--command={BOOKS}").split()
    assert len(rows) == TELLERS, rows
    for row, least in zip(rows, confirmed, strict=True):
        _teller, *figures = map(int, row.split("|"))
        assert figures[0] in (least, least + 1), f"{least} were confirmed, and the database has {row}"
        assert len(set(figures)) == 1, f"no whole transactions: {row}"


@pytest.fixture(scope="session")
def file_system(lab: Place) -> Path:
    return database.ensure(lab, print)


@pytest.mark.loses_host
def test_a_database_loses_its_host_and_nothing_that_it_has_confirmed(
    file_system: Path,
    hosts: Mapping[str, Machine],
    wire: Wire,
    power_again: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
    tmp_path: Path,
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
) -> None:
    choose = random.Random(pytestconfig.getoption("--seed"))
    drives = [tmp_path / "a", tmp_path / "b"]
    longest, confirmed = 0.0, 0
    drives[1].touch()
    os.truncate(drives[1], SIZE)  # empty at first; each further turn finds the outdated disk of the one before
    for turn in range(rounds(JUDGED)):
        if turn:
            hosts = power_again()
        shutil.copyfile(file_system, drives[0])
        with Rig(hosts["a"], hosts["b"]) as rig, plugged_in(rig.a, drives[0]), plugged_in(rig.b, drives[1]):
            rig.assign(UUID, DRIVE, discard=turn > 0)
            kill_to_commit, tellers = lose_host_a(rig, wire, choose.uniform(0, 2))
            shut_down(rig)
            assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives[1]), (
                "the file system was not unmounted"
            )
            boot(rig, rig.b)
            wire.run(*PSQL, f"--command={CHECK}")
            books_are_right(wire, tellers)
            shut_down(rig)  # for nobody may use a drive that is unplugged
        longest, confirmed = max(longest, kill_to_commit), confirmed + sum(tellers)
    record_property("failovers", turn + 1)
    record_property("confirmed_commits", confirmed)
    record_property("kill_to_commit_s_at_most", round(longest, 1))


def boot(rig: Rig, host: Machine) -> Living:
    """Start the guest from its disk on this host. Its database has to find that it was shut down in order."""
    living = rig.create(DATABASE, ticks=0, host=host)
    living.console.wait_for("database system is ready to accept connections", BOOTED)
    assert "database system was shut down at" in living.console.text, living.console.text
    return living


def lose_host_a(rig: Rig, wire: Wire, delay: float) -> tuple[float, list[int]]:
    """Pull host a's plug while tellers work; `delay` chooses the moment. Return the seconds until each of them had a
    booking confirmed again, and how many each has.
    """
    rig.secondary()
    living = boot(rig, rig.a)
    wire.run(*PSQL, f"--command={TABLES}")
    rig.protected(living, rig.primary(living))
    with ExitStack() as working:
        tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
        for teller in tellers:
            teller.wait(BOOKINGS, PROTECT_LIMIT)
        time.sleep(delay)
        pulled = time.monotonic()
        rig.a.pull_plug()
        before = [teller.confirmed for teller in tellers]
        for teller, count in zip(tellers, before, strict=True):
            teller.wait(count + 2, FAILOVER_LIMIT)  # one may have been on its way
        kill_to_commit = time.monotonic() - pulled
        for teller, count in zip(tellers, before, strict=True):
            teller.wait(count + BOOKINGS, FAILOVER_LIMIT)
    confirmed = [teller.confirmed for teller in tellers]
    books_are_right(wire, confirmed)
    return kill_to_commit, confirmed


def shut_down(rig: Rig) -> None:
    rig.b.ssh(f"xl shutdown -w {DATABASE.name}", timeout=FAILOVER_LIMIT)
    until(lambda: not rig.state(rig.b, DATABASE.name), "xl has not destroyed the domain", TIMEOUT)
